//! `gpun login` checks and stores a user's login to an image registry.

use std::io::{self, IsTerminal};

use anyhow::{Context, bail, ensure};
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
/// ~/.config/enroot/.credentials; the logins of `docker login` are used too. The cluster's depot keeps it in memory
/// while it fetches an image for you. No node gets it.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun login ghcr.io --user alice", "asks for the token"),
    ("gpun login docker.io --user alice", "for private images of Docker Hub"),
]))]
pub(crate) struct Options {
    /// The registry's host name, such as nvcr.io
    registry: String,
    /// Your user name at the registry (default: ask for it)
    #[arg(long, short, value_name = "NAME")]
    user: Option<String>,
    /// Standard input holds only the password, as with `docker login`. Needs --user
    #[arg(long)]
    password_stdin: bool,
}

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let file = credentials::enroot_file().context("cannot save the login, because HOME is not set")?;
    let user = match &args.user {
        Some(user) => user.clone(),
        None if args.password_stdin => bail!("--password-stdin leaves no way to ask for your name: add --user NAME"),
        None => prompt("User")?,
    };
    let password = prompt_without_echo("Password or token")?;
    let login = DepotPin { name: name::registry(&args.registry), user, password };
    ensure!(
        // The login is stored in a netrc file, whose fields are separated by white space.
        is_single_word(&login.user) && is_single_word(&login.password),
        "the name and password must not be empty or contain spaces: use an access token for the registry"
    );
    // The depot tries the login first, so that a mistyped password does not replace one that works.
    with_depot(|depot| depot.ask(Ask::Login(login.clone())))?;
    credentials::store(&file, &login).with_context(|| format!("cannot write {}", file.display()))?;
    out.line(&format!("Logged in to {}; the login is saved in {}.", login.name, file.display()));
    Ok(0)
}

fn is_single_word(text: &str) -> bool {
    !text.is_empty() && !text.contains(char::is_whitespace)
}

/// Reads a line from standard input, without a byte order mark or surrounding white space. Shows `label` first if the
/// input is a terminal.
fn prompt(label: &str) -> anyhow::Result<String> {
    let input = io::stdin();
    if input.is_terminal() {
        eprint!("{label}: ");
    }
    let mut line = String::new();
    input.read_line(&mut line).with_context(|| format!("cannot read the answer to `{label}:`"))?;
    Ok(line.trim_start_matches('\u{feff}').trim().to_owned())
}

/// Works like [`prompt`], but a terminal does not show what is typed.
fn prompt_without_echo(label: &str) -> anyhow::Result<String> {
    let input = io::stdin();
    let Ok(original) = tcgetattr(&input) else { return prompt(label) };
    let mut silent = original.clone();
    silent.local_flags.remove(LocalFlags::ECHO);
    silent.local_flags.insert(LocalFlags::ECHONL);
    tcsetattr(&input, SetArg::TCSANOW, &silent)?;
    let answer = prompt(label);
    tcsetattr(&input, SetArg::TCSANOW, &original)?;
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dockers_option_for_a_piped_password_is_accepted() {
        let command = Options::augment_args(clap::Command::new("login"));
        let matches = command.try_get_matches_from(["login", "ghcr.io", "-u", "ann", "--password-stdin"]).unwrap();
        assert!(matches.get_flag("password_stdin"));
    }
}
