//! `gpun resume` lends this machine to the cluster again after its owner has taken it back.

use clap::Args;
use gpun_compat::text::printable::printable;
use gpun_proto::pb::{OwnerResume, owner_ask::Ask};

use crate::{
    catalog::examples,
    machine::{
        eviction::{WhichNode, resume_lines},
        reach::{NOT_HEARD, Reach, ReachProbe},
    },
    out::Out,
};

/// Lend this machine to the cluster again after `gpun drain`.
///
/// Jobs that are still being saved stay and continue here.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun resume", "let jobs start here again"),
]))]
pub struct Options {
    #[command(flatten)]
    node: WhichNode,
}

/// Runs the command and returns its exit status.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let mut node = args.node.connect()?;
    let state = node.ask(Ask::Resume(OwnerResume {}))?;
    for line in resume_lines(&state) {
        out.line(&printable(&line));
    }
    out.flush();
    if node.wait_until_heard(ReachProbe::start())? == Reach::Silent {
        out.line(NOT_HEARD);
    }
    Ok(0)
}
