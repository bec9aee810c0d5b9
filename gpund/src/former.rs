//! Paths and names that released versions had, so that programs written against them still compile. New code does not use them.

pub use gpun_node::{self as node, agent, phase, reports};

pub mod ledger {
    pub use gpun_node::ledger::*;

    use gpun_core::{checkpoint::Checkpoint, command::Ended};
    use gpun_node::{agent, ledger, phase};

    use crate::processor::found;

    pub fn checkpoint(saved: &phase::Leaving, started_ms: u64) -> Option<Checkpoint> {
        ledger::checkpoint(saved, started_ms, &found())
    }

    pub fn ended(exit: &phase::ExitRecord, sent: &agent::Done) -> Ended {
        ledger::ended(exit, sent, &found())
    }
}

pub mod shimlink {
    pub use crate::shim_client::{SOCKET, ShimClient, socket_path};
    pub use gpun_node::shimlink::*;
}

pub mod step {
    pub use gpun_node::told;
}
