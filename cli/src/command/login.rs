//! `gpun login`: a login to a registry of images.

use std::io::{self, IsTerminal};

use anyhow::{Context, ensure};
use clap::Args;
use gpun_depot::name;
use gpun_proto::pb::{DepotPin, depot_ask::Ask};
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};

use crate::{
    catalog::examples,
    job::{credentials, depot::with_depot},
    out::Out,
};

/// Log in to a registry, for private images.
///
/// The password or token is read from the terminal or from standard input. It is checked, and kept in
/// ~/.config/enroot/.credentials; the logins of `docker login` are used too. The cluster's depot has it in memory while it
/// fetches an image for you. No node gets it.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun login ghcr.io --user alice", "asks for the token"),
    ("gpun login docker.io --user alice", "for private images of Docker Hub"),
]))]
pub struct Options {
    /// Its host name, such as nvcr.io
    registry: String,
    /// Your name there (default: it is asked for)
    #[arg(long, short, value_name = "NAME")]
    user: Option<String>,
}

/// Reads a line, and asks for it on a terminal.
fn ask(question: &str, is_secret: bool) -> anyhow::Result<String> {
    let (input, mut line) = (io::stdin(), String::new());
    let before = tcgetattr(&input).ok().filter(|_| is_secret);
    if let Some(mut quiet) = before.clone() {
        quiet.local_flags = quiet.local_flags & !LocalFlags::ECHO | LocalFlags::ECHONL;
        tcsetattr(&input, SetArg::TCSANOW, &quiet)?;
    }
    if input.is_terminal() {
        eprint!("{question}: ");
    }
    let read = input.read_line(&mut line);
    before.map_or(Ok(()), |before| tcsetattr(&input, SetArg::TCSANOW, &before))?;
    read.with_context(|| format!("{question} cannot be read"))?;
    Ok(line.trim_start_matches('\u{feff}').trim().to_owned())
}

/// Logs in.
///
/// # Errors
/// The registry refuses, or the file cannot be written.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let file = credentials::file().context("HOME is not set, so the login could not be kept")?;
    let user = args.user.clone().map_or_else(|| ask("User", false), Ok)?;
    let login = DepotPin { name: name::registry(&args.registry), user, password: ask("Password or token", true)? };
    let is_word = |text: &str| !text.is_empty() && !text.contains(char::is_whitespace);
    ensure!(
        is_word(&login.user) && is_word(&login.password),
        "name and password are one word each: use a token of the registry"
    );
    with_depot(|depot| depot.ask(Ask::Login(login.clone())))?;
    credentials::keep(&file, &login).with_context(|| format!("cannot write {}", file.display()))?;
    out.line(&format!("Logged in to {}; kept in {}.", login.name, file.display()));
    Ok(0)
}
