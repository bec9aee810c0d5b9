//! Assigns job ids. After the last they begin again at the first, and skip those that the state still names.
//!
//! A job stays in the state while it has a save or files that are not at home, so those keep their id too.

use super::Applier;
use crate::{JobId, Refusal, State, version};

impl State {
    pub(super) fn next_job_id(&self) -> u32 {
        self.meta.next_job.0.max(self.settings.first_job_id).max(1)
    }

    fn names_job_id(&self, id: JobId) -> bool {
        self.jobs.contains_key(&id)
            || self.is_named_by_other_job(id)
            || self.array_tallies.contains_key(&id)
            || self.crontabs().flat_map(|table| &table.entries).any(|entry| entry.job == id)
            || self.machines.bars.values().any(|bar| bar.suspended.contains(&id))
    }
}

impl Applier<'_> {
    /// Returns the [round](crate::job::Job::id_round) and the first of `count` free ids in a row.
    pub(super) fn find_job_ids(&self, count: u32) -> Result<(u16, JobId), Refusal> {
        let state = &*self.state;
        let find = |round: u16, from: u32| {
            let is_free = |first: &u32| round == 0 || !(*first..first + count).any(|id| state.names_job_id(JobId(id)));
            Some((round, JobId((from..=state.settings.max_job_id.saturating_sub(count)).find(is_free)?)))
        };
        let round = state.meta.id_round.unwrap_or(0);
        let next_round = round.checked_add(1).filter(|_| self.version >= version::SOUND_REPLICAS);
        find(round, state.next_job_id())
            .or_else(|| find(next_round?, state.settings.first_job_id))
            .ok_or(Refusal::NoJobIds)
    }

    pub(super) fn allocate_job_ids(&mut self, count: u32) -> Result<JobId, Refusal> {
        let (round, first) = self.find_job_ids(count)?;
        self.state.meta.id_round = (round > 0).then_some(round);
        self.state.meta.next_job = JobId(first.0 + count);
        Ok(first)
    }

    /// Skips `count` job ids, but at most a quarter of those that are left. Returns how many were skipped.
    pub(super) fn skip_job_numbers(&mut self, count: u32) -> u32 {
        let next = self.state.next_job_id();
        let count = count.min(self.state.settings.max_job_id.saturating_sub(next) / 4);
        self.state.meta.next_job = JobId(next + count);
        count
    }
}
