//! `gpun bar` shuts a person out of the cluster, lifts such a bar, or lists the bars.

use anyhow::{bail, ensure};
use clap::Args;
use gpun_compat::text::printable::printable;
use gpun_proto::{
    core::{Outcome, Refusal, command::Act},
    pb,
};

use crate::{catalog::examples, controller, out::Out};

/// Shut a person out of the cluster, or list those who are.
///
/// A barred user's commands, tokens, notebooks, dashboard and the SSH keys that she has added there stop working at
/// once. Her running jobs are suspended, and her waiting ones do not start. Nothing is deleted: `--lift` resumes the
/// jobs, and makes her tokens, keys and logins valid again. At a desk she has to run `gpun signin` again. Only operators
/// can do this. A shell account on the machines themselves is not affected.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun bar alice", "her password has leaked"),
    ("gpun bar alice && scancel -u alice", "also free the nodes of her jobs"),
    ("gpun bar --lift alice", "let her in again"),
]))]
pub(crate) struct Options {
    /// The user's name; without it, the barred users are listed
    user: Option<String>,
    /// Lift the user's bar
    #[arg(long)]
    lift: bool,
}

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let mut client = controller::connect().inspect_err(controller::hint)?;
    let Some(name) = &args.user else {
        ensure!(!args.lift, "--lift needs a user's name: `gpun bar` lists the barred ones");
        for name in client.list_barred(&pb::ListBarredRequest {})?.users {
            out.line(&printable(&name));
        }
        return Ok(0);
    };
    let act = if args.lift { Act::LiftBar { name: name.clone() } } else { Act::Bar { name: name.clone(), uid: None } };
    let count = match controller::act(&mut client, &act)? {
        Outcome::Refused(Refusal::AccessDenied) => bail!("only operators can bar users"),
        Outcome::Refused(Refusal::UnknownRecord { .. }) if args.lift => bail!("{name} is not barred: see `gpun bar`"),
        Outcome::Refused(Refusal::UnknownRecord { .. }) => bail!("the controller's machine has no user {name}"),
        Outcome::Refused(Refusal::Invalid { .. }) => bail!("{name} cannot be barred"),
        Outcome::Refused(refusal) => bail!("{refusal}"),
        Outcome::Done { count } => count,
        _ => 0,
    };
    let jobs = if count == 1 { "1 job was".to_owned() } else { format!("{count} jobs were") };
    out.line(&match (args.lift, count) {
        (true, 0) => format!("{name} is no longer barred."),
        (true, _) => format!("{name} is no longer barred, and {jobs} resumed."),
        (false, 0) => format!("{name} is barred."),
        (false, _) => format!("{name} is barred, and {jobs} suspended. To free the nodes, run `scancel -u {name}`."),
    });
    Ok(0)
}
