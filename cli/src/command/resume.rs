//! `gpun resume`: the owner lends this machine again.

use gpun_proto::pb::{OwnerResume, owner_ask::Ask};

use super::drain::NODE;
use crate::{
    args::{Args, Usage},
    machine::eviction::NodeSocket,
    out::Out,
};

/// Of `gpun resume`.
pub const RESUME: Usage = Usage {
    command: "gpun resume",
    operands: "",
    count: (0, 0),
    about: "Lends this machine to the cluster again, after `gpun drain`.\n\
            Jobs that are only being saved stay where they are and go on.",
    options: &[NODE],
    examples: &[("gpun resume", "my machine may be used")],
};

/// Lends the machine again.
///
/// # Errors
/// The node daemon cannot be reached, or refuses.
pub fn resume(args: &Args, out: &mut Out) -> anyhow::Result<u8> {
    let now = NodeSocket::find(args.get("--node"))?.ask(Ask::Resume(OwnerResume {}))?;
    out.line(&format!("{} is lent again.", now.node));
    Ok(0)
}
