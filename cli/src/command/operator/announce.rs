//! `gpun announce` sets, shows or removes the operators' message to all users.

use anyhow::{bail, ensure};
use clap::Args;
use gpun_compat::text::printable::printable;
use gpun_proto::core::{Outcome, Refusal, bounds::NAME_MAX, command::Act};

use crate::{catalog::examples, controller, out::Out};

/// Show a message to all users, in the dashboard and in `gpun status`.
///
/// The message is one paragraph of plain text. It stays until an operator replaces or clears it. The dashboard announces
/// reservations by itself.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun announce 'New drivers on Friday'", "set or replace the message"),
    ("gpun announce --clear", "remove it"),
]))]
pub(crate) struct Options {
    /// The text; without it, the present message is printed
    message: Option<String>,
    /// Remove the message
    #[arg(long, conflicts_with = "message")]
    clear: bool,
}

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let mut client = controller::connect().inspect_err(controller::hint)?;
    if args.message.is_none() && !args.clear {
        if let Some(text) = controller::show_cluster(&mut client)?.announcement() {
            out.line(&printable(text));
        }
        return Ok(0);
    }
    let text = args.message.iter().flat_map(|text| text.split_whitespace()).collect::<Vec<_>>().join(" ");
    ensure!(args.clear || !text.is_empty(), "the message is empty: to remove the present one, use --clear");
    ensure!(text.len() <= NAME_MAX, "the message has {} bytes: shorten it to {NAME_MAX}", text.len());
    match controller::act(&mut client, &Act::Announce(text))? {
        Outcome::Refused(Refusal::AccessDenied) => bail!("only operators can change the message"),
        Outcome::Refused(refusal) => bail!("{refusal}"),
        _ if args.clear => out.line("The message is removed."),
        _ => out.line("The dashboard and `gpun status` show the message until `gpun announce --clear`."),
    }
    Ok(0)
}
