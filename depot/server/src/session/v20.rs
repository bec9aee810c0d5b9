//! Adapts the requests that only nodes and sync agents of version 20 (52651ca) make.

use gpun_core::Digest;
use gpun_depot::error::DepotError;
use gpun_proto::pb::{DepotAnswer, DepotBegin, DepotDue, DepotPull};

use super::{Session, user::with_tasks};
use crate::jobs::{ClientVersion, JobFiles, JobKey};

impl Session<'_> {
    /// Begins an attempt that promises no last snapshot.
    pub(super) fn begin_in_version_20(&mut self, begin: &DepotBegin) -> Result<DepotAnswer, DepotError> {
        self.begin(&begin.lengths, ClientVersion::Version20, JobFiles::running_answer)
    }

    /// Records the results that a node of version 20 has sent.
    pub(super) fn enter_results(&mut self, list: Digest) -> Result<(), DepotError> {
        let state = self.depot.cluster.state();
        let job = self.running_sealed(&state)?;
        self.with_job(&state, JobKey::of(&job), |files, context| files.deposit_results(context, job.attempt.0, list))?;
        self.depot.jobs.notify(job.owner.uid);
        Ok(())
    }

    /// Returns a sync agent's tasks, or those of a pull.
    pub(super) fn due(&mut self, due: &DepotDue) -> Result<DepotAnswer, DepotError> {
        match due.pull {
            0 => self.claim(&due.node, ClientVersion::Version20),
            job_id => self.pull_in_version_20(job_id),
        }
    }

    /// Serves a pull of version 20. Such a client takes an answer without tasks for success, so this waits until there
    /// is a result, and reports missing files as an error.
    fn pull_in_version_20(&mut self, job_id: u32) -> Result<DepotAnswer, DepotError> {
        loop {
            let refresh = !self.has_pulled;
            self.has_pulled = true;
            let pulled = self.pull(DepotPull { job_id, all: false, refresh }, ClientVersion::Version20)?;
            match pulled.status {
                Some(status) if status.is_incomplete => return Err(DepotError::Missing(status.lines.join("; "))),
                _ if pulled.waits_for.is_empty() => return Ok(with_tasks(pulled.tasks)),
                _ => {}
            }
        }
    }
}
