//! Rehearsals: the sealed jobs of `gpun try`, which show their user how a job survives a move.
//!
//! A request for a checkpoint makes a rehearsal leave its node as at a drain, although no machine is drained. The depot
//! delivers only its output, and discards its files when it ends.

use crate::{Refusal, job::Job, spec::JobSpec};

/// The [`crate::moves::Move::detail`] of a rehearsal whose memory and training were both saved. It starts again,
/// because that is the way in which more can go wrong, and the only one at a time limit.
pub const MEMORY_NOT_TRIED: &str = "its memory was saved too, but a rehearsal tries the save of its training";

/// The time that a rehearsal gets to leave. An owner allows as much by default.
const GRACE_S: u64 = 60;

impl JobSpec {
    /// Refuses a rehearsal that would change its user's files or saves.
    pub(crate) fn check_rehearsal(&self) -> Result<(), Refusal> {
        if self.is_rehearsal && (!self.is_sealed() || self.resume.is_some()) {
            let why =
                "a rehearsal works on a copy of its folder, so it can have neither --workspace=shared nor --resume";
            return Err(Refusal::Sealing { why: why.to_owned() });
        }
        Ok(())
    }
}

impl Job {
    /// Returns the seconds in which a rehearsal must leave its node, once it has been asked to.
    pub(crate) fn rehearsed_grace_s(&self) -> Option<u64> {
        (self.spec.is_rehearsal && self.saves > 0 && self.end_order.is_none()).then_some(GRACE_S)
    }
}
