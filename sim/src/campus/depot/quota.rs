//! Counts the room that jobs have in their users' quotas. A job needs room for one state, because a state does not count
//! while the next one arrives.

use std::collections::BTreeMap;

use gpun_core::JobId;

use super::Occasion;

/// The depot keeps a quarter of each quota for results.
const RESULTS_DIVISOR: u64 = 4;

#[derive(Debug)]
pub(super) struct Quotas {
    limit: u64,
    /// The bytes of each uid.
    used: BTreeMap<u32, u64>,
    /// The uid and the bytes of each job that has room.
    rooms: BTreeMap<JobId, (u32, u64)>,
}

impl Quotas {
    pub(super) fn new(limit: u64) -> Self {
        Self { limit, used: BTreeMap::new(), rooms: BTreeMap::new() }
    }

    /// Takes room for a job's next state, or returns false. Only a job that leaves may use the share of results.
    pub(super) fn reserve(&mut self, job: JobId, uid: u32, bytes: u64, occasion: Occasion) -> bool {
        let limit = match occasion {
            Occasion::Periodic => self.limit - self.limit / RESULTS_DIVISOR,
            Occasion::Leaving => self.limit,
        };
        let held = self.rooms.get(&job).map_or(0, |(_, held)| *held);
        let used = self.used.entry(uid).or_default();
        let of_other_jobs = *used - held;
        if of_other_jobs.saturating_add(bytes) > limit {
            return false;
        }
        *used = of_other_jobs + bytes.max(held);
        self.rooms.insert(job, (uid, bytes.max(held)));
        true
    }

    pub(super) fn release(&mut self, job: JobId) {
        if let Some((uid, bytes)) = self.rooms.remove(&job) {
            self.used.entry(uid).and_modify(|used| *used -= bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Occasion::{Leaving, Periodic},
        *,
    };

    #[test]
    fn a_quota_must_hold_one_state_of_each_job() {
        let mut quotas = Quotas::new(100);
        // The job, its user, the state's size, the occasion, and whether it fits.
        let rows = [
            (1, 7, 70, Periodic, true),
            (1, 7, 70, Periodic, true),
            (2, 7, 30, Periodic, false),
            (2, 7, 30, Leaving, true),
            (3, 7, 1, Leaving, false),
            (1, 7, 70, Leaving, true),
            (4, 8, 101, Leaving, false),
            (5, 8, 75, Periodic, true),
        ];
        for (job, uid, bytes, occasion, fits) in rows {
            assert_eq!(quotas.reserve(JobId(job), uid, bytes, occasion), fits, "{job} {bytes} {occasion:?}");
        }
        quotas.release(JobId(1));
        assert!(quotas.reserve(JobId(3), 7, 70, Leaving));
    }
}
