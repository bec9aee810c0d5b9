//! Does the work that becomes due as time passes. [`crate::State::next_due`] tells the leader when to send a tick.

use imbl::OrdSet;

use super::Applier;
use crate::TimeMs;

/// The most records of each kind that one tick purges, so that no entry takes long. The next tick purges the rest.
const PURGE_MAX: usize = 5_000;

impl Applier<'_> {
    /// Handles what is due, and returns the number of records concerned.
    pub(super) fn tick(&mut self) -> u32 {
        let mut count = self.purge_ended_jobs();
        count += self.review_delayed_dependencies();
        count += self.end_reservations();
        count += self.end_late_jobs();
        // A new period comes first, so that a budget which it renews stops no job.
        self.follow_reset_period();
        count += self.read_due_meters();
        count += self.warn_of_budget_ends();
        count += self.stop_jobs_over_budget();
        count += self.end_gpu_waits();
        count += self.write_time_letters();
        count += self.purge_requests();
        count as u32
    }

    /// Removes the jobs that have not been needed for `min_job_age_s`. They remain in the history.
    fn purge_ended_jobs(&mut self) -> usize {
        let age_s = self.state.settings.min_job_age_s;
        let expired = due_ids(&self.state.derived.settled, PURGE_MAX, |ended| ended.plus_s(age_s) <= self.now);
        for &id in &expired {
            self.remove_job(id);
        }
        expired.len()
    }

    fn purge_requests(&mut self) -> usize {
        let expired = self.state.derived.request_ends.iter().take_while(|(forget, _)| *forget <= self.now);
        let expired: Vec<_> = expired.copied().take(PURGE_MAX).collect();
        for &(forget, request) in &expired {
            self.state.requests.remove(&request);
            self.state.derived.request_ends.remove(&(forget, request));
            self.dirty.requests.insert(request);
        }
        expired.len()
    }
}

/// Returns at most `max` ids from the front of an index by time, for as long as `is_due` holds.
pub(super) fn due_ids<T: Ord + Copy>(
    index: &OrdSet<(TimeMs, T)>,
    max: usize,
    is_due: impl Fn(TimeMs) -> bool,
) -> Vec<T> {
    index.iter().take_while(|(time, _)| is_due(*time)).map(|(_, id)| *id).take(max).collect()
}
