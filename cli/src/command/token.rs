//! `gpun token` and `scontrol token`: tokens for the REST interface.

use anyhow::Context;
use clap::Args;
use gpun_compat::text::time;
use gpun_proto::{pb, quick::CallError};

use crate::{
    catalog::examples,
    controller,
    out::{Out, complain},
};

/// How long a token counts unless it is said, in seconds.
const LIFESPAN_S: u64 = 1800;

/// What Slurm takes `infinite` for.
const INFINITE_S: u64 = i32::MAX as u64 - 1;

/// Print a token for Slurm's REST interface, or the key that signs tokens.
///
/// A client sends the token in the header X-SLURM-USER-TOKEN. `scontrol token` prints the same, as SLURM_JWT=TOKEN.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun token --for=8h", "a token of your own"),
    ("sudo gpun token --key > jwt.key", "the key, for a service that signs its own tokens"),
]))]
pub struct Options {
    /// How long it counts, such as 30m, 8h or 90d
    #[arg(long = "for", value_name = "TIME", default_value = "30m")]
    span: String,
    /// Whose it is; only root may name another user
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Print the key instead; for root. Whoever has the key can act as any user, root included
    #[arg(long, conflicts_with_all = ["span", "user"])]
    key: bool,
}

/// Asks and prints.
///
/// # Errors
/// Nobody answers, or it is not for the caller.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    if args.key {
        let mut quick = controller::connect().inspect_err(controller::hint)?;
        out.document(&quick.show_token_key(&pb::ShowTokenKeyRequest {})?.key);
        return Ok(0);
    }
    let lifespan_s = time::span(&args.span).filter(|seconds| *seconds > 0);
    let lifespan_s = lifespan_s.with_context(|| format!("--for={}: write a time such as 30m, 8h or 90d", args.span))?;
    out.line(&make(args.user.clone().unwrap_or_default(), lifespan_s)?);
    Ok(0)
}

fn make(user: String, lifespan_s: u64) -> Result<String, CallError> {
    let made =
        controller::connect().inspect_err(controller::hint)?.make_token(&pb::MakeTokenRequest { user, lifespan_s });
    Ok(made?.token)
}

/// `scontrol token [username=USER] [lifespan=SECONDS]`; gives the exit status.
pub fn scontrol(words: &[String], out: &mut Out) -> u8 {
    let made = read(words).and_then(|(user, lifespan_s)| {
        let failed = |error| format!("slurm_fetch_token: error with request: {}", controller::words(&error));
        make(user, lifespan_s).map_err(failed)
    });
    match &made {
        Ok(token) => out.line(&format!("SLURM_JWT={token}")),
        Err(why) => complain(&format!("scontrol: error: {why}")),
    }
    made.is_err().into()
}

fn read(words: &[String]) -> Result<(String, u64), String> {
    let (mut user, mut lifespan_s) = (String::new(), LIFESPAN_S);
    for word in words {
        match word.split_once('=').map(|(key, value)| (key.to_lowercase(), value)) {
            Some((key, name)) if key == "username" => name.clone_into(&mut user),
            Some((key, value)) if key == "lifespan" => {
                let is_infinite = ["infinite", "unlimited"].contains(&value.to_lowercase().as_str());
                let seconds = if is_infinite { Some(INFINITE_S) } else { value.parse().ok().filter(|s| *s > 0) };
                lifespan_s = seconds.ok_or_else(|| format!("Invalid lifespan {value}."))?;
            }
            _ => return Err(format!("Invalid option: {word}")),
        }
    }
    Ok((user, lifespan_s))
}
