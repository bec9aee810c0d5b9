//! `gpun token` and `scontrol token` print tokens for the REST interface.

use std::io::{IsTerminal, Read, read_to_string, stdin};

use anyhow::{Context, ensure};
use clap::Args;
use gpun_compat::text::{printable::printable, time};
use gpun_proto::{pb, quick::CallError};

use crate::{
    catalog::examples,
    controller,
    out::{Out, complain},
};

/// How long a token of `scontrol token` is valid without `lifespan=`.
const DEFAULT_LIFESPAN_S: u64 = 1800;

/// The lifespan that Slurm uses for `infinite`.
const INFINITE_LIFESPAN_S: u64 = i32::MAX as u64 - 1;

const INPUT_BYTES_MAX: u64 = 64 << 10;

/// Print a token for Slurm's REST interface, or the key that signs tokens.
///
/// A client sends the token in the header X-SLURM-USER-TOKEN. `scontrol token` prints the same, as SLURM_JWT=TOKEN.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun token --for=8h", "a token of your own"),
    ("echo $SLURM_JWT | gpun token --revoke", "the token has leaked"),
    ("sudo gpun token --key > jwt.key", "the key, for a service that signs its own tokens"),
]))]
pub(crate) struct Options {
    /// How long the token is valid, such as 30m, 8h or 90d
    #[arg(long = "for", value_name = "TIME", default_value = "30m")]
    span: String,
    /// The token's user; only root may name another user
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Print the key instead; for root. Whoever has the key can act as any user, root included
    #[arg(long, conflicts_with_all = ["span", "user"])]
    key: bool,
    /// Revoke the token on standard input; anybody who has a token can do that
    #[arg(long, conflicts_with_all = ["span", "user", "key"])]
    revoke: bool,
}

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    if args.revoke {
        return revoke(out);
    }
    if args.key {
        let mut client = controller::connect().inspect_err(controller::hint)?;
        out.document(&client.show_token_key(&pb::ShowTokenKeyRequest {})?.key);
        return Ok(0);
    }
    let lifespan_s = time::span(&args.span)
        .filter(|seconds| *seconds > 0)
        .with_context(|| format!("--for={}: expected a time such as 30m, 8h or 90d", args.span))?;
    let request = pb::MakeTokenRequest { user: args.user.clone().unwrap_or_default(), lifespan_s };
    out.line(&fetch_token(&request)?);
    Ok(0)
}

/// The token is not an argument, because other users can read those.
fn revoke(out: &mut Out) -> anyhow::Result<u8> {
    if stdin().is_terminal() {
        complain("Paste the token, then press Enter and Ctrl-D.");
    }
    let text = read_to_string(stdin().take(INPUT_BYTES_MAX)).context("cannot read the token")?;
    let token = text.trim_start_matches('\u{feff}').trim().trim_start_matches("SLURM_JWT=").to_owned();
    ensure!(token.split_whitespace().count() == 1, "--revoke reads exactly one token from standard input");
    let mut client = controller::connect().inspect_err(controller::hint)?;
    let user = client.revoke_token(&pb::RevokeTokenRequest { token })?.user;
    out.line(&format!("This token of {} is revoked.", printable(&user)));
    Ok(0)
}

/// Asks the controller for a token. A request with an empty user is for the caller.
fn fetch_token(request: &pb::MakeTokenRequest) -> Result<String, CallError> {
    let mut client = controller::connect().inspect_err(controller::hint)?;
    Ok(client.make_token(request)?.token)
}

/// Runs `scontrol token [username=USER] [lifespan=SECONDS]`, and returns its exit status.
pub(crate) fn scontrol(words: &[String], out: &mut Out) -> u8 {
    match fetch_token_for_scontrol(words) {
        Ok(token) => {
            out.line(&format!("SLURM_JWT={token}"));
            0
        }
        Err(message) => {
            complain(&format!("scontrol: error: {message}"));
            1
        }
    }
}

/// Returns the token that `words` ask for. The error is in Slurm's words.
fn fetch_token_for_scontrol(words: &[String]) -> Result<String, String> {
    let mut request = pb::MakeTokenRequest { user: String::new(), lifespan_s: DEFAULT_LIFESPAN_S };
    for word in words {
        match word.split_once('=') {
            Some((key, name)) if key.to_lowercase() == "username" => name.clone_into(&mut request.user),
            Some((key, value)) if key.to_lowercase() == "lifespan" => {
                request.lifespan_s = parse_lifespan(value).ok_or_else(|| format!("Invalid lifespan {value}."))?;
            }
            _ => return Err(format!("Invalid option: {word}")),
        }
    }
    fetch_token(&request)
        .map_err(|error| format!("slurm_fetch_token: error with request: {}", controller::error_message(&error)))
}

fn parse_lifespan(text: &str) -> Option<u64> {
    match text.to_lowercase().as_str() {
        "infinite" | "unlimited" => Some(INFINITE_LIFESPAN_S),
        _ => text.parse().ok().filter(|seconds| *seconds > 0),
    }
}
