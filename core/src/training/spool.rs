//! Decides when a save counts whose files the ranks have left on their nodes' own disks, in the *spools*.
//!
//! Each node copies its spool to the job's state folder after the job's processes have ended, and before it reports the
//! end of its part. The ranks may be killed once all have answered, but the save counts only when all of it has arrived.

use minicbor::{Decode, Encode};

use super::{JobTraining, LeaveAnswer, PartTraining};

/// How far one node's files of a spooled save are. Before they have arrived, [`PartTraining::saved`] is an earlier save.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum SpoolProgress {
    #[n(0)]
    Waiting,
    /// The part's processes have been killed.
    #[n(1)]
    Sending,
    #[n(2)]
    Arrived,
    #[n(3)]
    Failed,
}

impl PartTraining {
    pub(super) fn has_unsent_save(&self) -> bool {
        self.spool.is_some_and(|progress| progress != SpoolProgress::Arrived)
    }
}

impl JobTraining {
    /// Returns true if the save that the part with this `progress` has reported may lack the files of another node.
    pub(crate) fn awaits_other_spools(&self, progress: Option<SpoolProgress>) -> bool {
        let has_unsent_part = self.parts.values().any(PartTraining::has_unsent_save);
        match progress {
            None => has_unsent_part,
            Some(SpoolProgress::Arrived) => has_unsent_part || self.has_unreported_spool(),
            Some(SpoolProgress::Waiting | SpoolProgress::Sending | SpoolProgress::Failed) => false,
        }
    }

    /// At the time limit only the script's node asks for the save, and the others notice it later.
    fn has_unreported_spool(&self) -> bool {
        let mut with_fits = self.parts.values().filter(|part| part.live_fits > 0);
        with_fits.any(|part| part.spool.is_none() && part.leave != Some(LeaveAnswer::Saved))
    }

    pub(super) fn has_killed_part(&self) -> bool {
        self.parts.values().any(|part| part.spool == Some(SpoolProgress::Sending))
    }
}
