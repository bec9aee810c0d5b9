//! Decides which jobs leave a node whose disk is full although all are within their limits.
//!
//! The job that takes most beyond its request leaves first, as at a drain. Its room comes back only after it has been
//! saved, so no other job is sent away meanwhile unless it goes on writing. A leaving job that does so is killed.

use std::collections::{BTreeMap, BTreeSet};

use gpun_node::agent::{Eviction, Key};
use gpun_proto::EVICTION_GRACE_S;

/// A job with less than the reserve divided by this stays, because its departure would not help.
const SMALL_DIVISOR: u64 = 8;

/// While room is awaited, each job may write the reserve divided by this.
const GROWTH_DIVISOR: u64 = 4;

/// How long it may take to remove or send the files of a job that has left.
const ROOM_RETURN_MS: u64 = 10_000;

pub(super) const SAVED: Eviction = Eviction::Saved { within_s: EVICTION_GRACE_S };

/// Returns whether jobs must be paused before their writes fail. They are resumed only with twice as much room.
pub(super) fn is_exhausted(was_exhausted: bool, free: u64, reserve: u64) -> bool {
    free < if was_exhausted { reserve / 2 } else { reserve / 4 }
}

/// One measurement of the disk.
pub(super) struct Measurement {
    pub is_full: bool,
    pub reserve: u64,
    /// The bytes that each job takes beyond its request.
    pub excess: BTreeMap<Key, u64>,
    pub now_ms: u64,
}

#[derive(Default)]
pub(super) struct FullDisk {
    leaving: BTreeSet<Key>,
    /// The excess of each job at its last eviction, or else when the first job was sent away.
    baseline: BTreeMap<Key, u64>,
    /// Until when room is expected to come back.
    awaited_ms: Option<u64>,
}

impl FullDisk {
    /// Returns true if the disk must be measured although nothing has been written, which a full disk prevents.
    pub(super) fn is_due(&self, now_ms: u64) -> bool {
        self.awaited_ms.is_some_and(|until_ms| now_ms >= until_ms)
    }

    /// Notes that a job is being removed.
    pub(super) fn await_room(&mut self, now_ms: u64) {
        self.awaited_ms = Some(now_ms + ROOM_RETURN_MS);
    }

    /// Returns the jobs that have to leave now, and how.
    pub(super) fn decide(&mut self, measurement: Measurement) -> Vec<(Key, Eviction)> {
        let Measurement { is_full, reserve, mut excess, now_ms } = measurement;
        if !self.leaving.is_empty() {
            self.await_room(now_ms);
        } else if self.is_due(now_ms) {
            self.awaited_ms = None;
        }
        excess.retain(|_, bytes| *bytes >= reserve / SMALL_DIVISOR);
        self.leaving.retain(|key| excess.contains_key(key));
        if !is_full || self.awaited_ms.is_none() {
            self.baseline.clone_from(&excess);
        }
        let growth = |key: &Key| excess[key].saturating_sub(self.baseline.get(key).copied().unwrap_or(0));
        let chosen: Vec<Key> = if is_full && self.awaited_ms.is_none() {
            excess.keys().copied().max_by_key(|key| excess[key]).into_iter().collect()
        } else {
            excess.keys().copied().filter(|key| growth(key) > reserve / GROWTH_DIVISOR).collect()
        };
        let mut evictions = Vec::new();
        for key in chosen {
            self.await_room(now_ms);
            self.baseline.insert(key, excess[&key]);
            evictions.push((key, if self.leaving.insert(key) { SAVED } else { Eviction::Killed }));
        }
        evictions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second, whether the disk is full, the excess of jobs 0 to 2 beside a reserve of 80, and the eviction.
    type Row = (u64, bool, [u64; 3], Option<(u32, Eviction)>);

    fn check(rows: &[Row]) {
        let mut disk = FullDisk::default();
        for &(second, is_full, excess, expected) in rows {
            let excess = (0..).map(|job| Key::new(job, 1)).zip(excess).collect();
            let found = disk.decide(Measurement { is_full, reserve: 80, excess, now_ms: second * 1000 });
            assert_eq!(found, Vec::from_iter(expected.map(|(job, how)| (Key::new(job, 1), how))), "at {second} s");
        }
    }

    #[test]
    fn the_largest_job_leaves_and_the_next_only_if_that_was_not_enough() {
        check(&[
            (0, false, [50, 200, 9], None),
            (1, true, [50, 200, 9], Some((1, SAVED))),
            (600, true, [50, 200, 9], None),
            (610, true, [50, 0, 9], None),
            (619, true, [50, 0, 9], None),
            (620, true, [50, 0, 9], Some((0, SAVED))),
            (630, true, [0, 0, 9], None),
            (640, true, [0, 0, 9], None),
        ]);
    }

    #[test]
    fn a_job_that_goes_on_writing_to_a_full_disk_leaves_and_is_then_killed() {
        check(&[
            (0, true, [50, 200, 0], Some((1, SAVED))),
            (1, true, [70, 220, 0], None),
            (2, true, [71, 220, 0], Some((0, SAVED))),
            (3, true, [72, 221, 0], Some((1, Eviction::Killed))),
            (4, false, [150, 0, 0], None),
            (5, true, [151, 0, 21], Some((2, SAVED))),
        ]);
    }
}
