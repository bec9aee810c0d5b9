//! `gpun resume` lends this machine to the cluster again after its owner has taken it back.

use anyhow::ensure;
use clap::Args;
use gpun_compat::text::printable::printable;
use gpun_proto::{
    DRAIN_CLAIM,
    pb::{ClaimState, OwnerLook, OwnerRelease, OwnerResume, owner_ask::Ask},
};

use crate::{
    catalog::examples,
    machine::{
        eviction::{WhichNode, claim, resume_lines},
        reach::{NOT_HEARD, Reach, ReachProbe},
    },
    out::Out,
};

/// Lend this machine to the cluster again after `gpun drain`.
///
/// Jobs that are still being saved stay and continue here. It also ends the quiet time of a GPU that you no longer
/// use. If there is no drain, it ends the claims of `gpun take`. A claim that was given a name ends only by that name.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun resume", "let jobs start here again"),
    ("gpun resume --claim backup", "end `gpun drain --claim backup`, and nothing else"),
]))]
pub(crate) struct Options {
    /// End only the claim with this name, which `gpun status` shows
    #[arg(long, value_name = "NAME")]
    claim: Option<String>,
    #[command(flatten)]
    node: WhichNode,
}

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let request = match args.claim.clone() {
        Some(name) => Ask::Release(OwnerRelease { name }),
        None => Ask::Resume(OwnerResume {}),
    };
    let before = args.node.connect().and_then(|mut node| node.ask(Ask::Look(OwnerLook {}))).unwrap_or_default();
    let (node, state) = claim::ask(&args.node, &request, args.claim.as_deref().unwrap_or(DRAIN_CLAIM))?;
    let Some(mut node) = node else {
        // The end of a named claim is all that was asked for. Otherwise success means that the machine is lent.
        let name = &state.node;
        ensure!(
            args.claim.is_some(),
            "the drain has ended, but {name} is lent only when its daemon runs: `sudo gpun up` starts it"
        );
        out.line(&format!("The claim has ended, but the daemon of {name} is stopped or hangs."));
        return Ok(0);
    };
    let has_ended = |old: &&ClaimState| state.claims.iter().all(|new| new.name != old.name);
    // Only the claims of programs end with the boot.
    for ClaimState { name, reason, .. } in before.claims.iter().filter(|old| old.ends_with_boot).filter(has_ended) {
        out.line(&printable(&format!(
            "The claim {name} ({reason}) has ended. If its program still runs, guests may come beside it."
        )));
    }
    for line in resume_lines(&state) {
        out.line(&printable(&line));
    }
    out.flush();
    if node.wait_until_heard(ReachProbe::start())? == Reach::Silent {
        out.line(NOT_HEARD);
    }
    Ok(0)
}
