//! Keeps memory free for a machine's owner.
//!
//! A lent machine offers its memory less a reserve. When less than half of the reserve is available, it takes no new job, and its
//! guests are saved and moved one after the other, the largest first. If memory runs out faster than that, the kernel kills guests.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{MemoryMib, TimeMs};

use crate::agent::Key;
use crate::policy::{Decision, Tenant};

const RESERVE_MAX_MIB: u64 = 8 << 10;

/// How long a guest has to free its memory before the next one is sent away too, in seconds.
const NEXT_GUEST_S: u64 = 10;

/// A machine's memory at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MachineMemory {
    pub total: MemoryMib,
    /// Free, or in caches that the kernel can drop.
    pub available: MemoryMib,
}

impl MachineMemory {
    fn reserve_mib(self) -> u64 {
        (self.total.0 / 10).min(RESERVE_MAX_MIB)
    }

    /// Returns how much is lent unless the owner says otherwise.
    pub fn lendable(self) -> MemoryMib {
        MemoryMib(self.total.0 - self.reserve_mib())
    }

    fn is_short(self) -> bool {
        self.available.0 < self.reserve_mib() / 2
    }
}

/// The guests that have to leave because memory was short. They leave even if it no longer is, since saving them may be the cause.
#[derive(Clone, Debug, Default)]
pub struct MemoryGuard {
    last_shortage: Option<TimeMs>,
    last_eviction: Option<TimeMs>,
    leaving: BTreeSet<Key>,
}

impl MemoryGuard {
    pub fn observe(&mut self, memory: MachineMemory, now: TimeMs, tenants: &BTreeMap<Key, Tenant>) {
        self.leaving.retain(|key| tenants.contains_key(key));
        if !memory.is_short() {
            return;
        }
        self.last_shortage = Some(now);
        let evicted_recently = self.last_eviction.is_some_and(|last| now < last.plus_s(NEXT_GUEST_S));
        if evicted_recently && !self.leaving.is_empty() {
            return;
        }
        let staying = tenants.iter().filter(|(key, _)| !self.leaving.contains(key));
        if let Some((key, _)) = staying.max_by_key(|(_, tenant)| (tenant.memory, tenant.came)) {
            self.leaving.insert(*key);
            self.last_eviction = Some(now);
        }
    }

    /// Adds its guests to a decision, and closes the machine until memory has not been short for `quiet_s`.
    pub fn restrict(&self, decision: &mut Decision, now: TimeMs, quiet_s: u64) {
        decision.leaving.extend(&self.leaving);
        if self.last_shortage.is_some_and(|last| now < last.plus_s(quiet_s.max(NEXT_GUEST_S))) {
            decision.closed.get_or_insert("its memory has run short");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guests_leave_one_by_one_and_the_largest_first() {
        let sizes = [(1, 100), (2, 300), (3, 200)];
        let tenants = sizes.map(|(job, memory)| (Key::new(job, 1), Tenant { memory, ..Tenant::default() })).into();
        // The second, and the MiB that are available of 1000 → whether the machine is closed, and who leaves.
        let rows: [(u64, u64, bool, &[u32]); 6] = [
            (0, 50, false, &[]),
            (1, 49, true, &[2]),
            (10, 49, true, &[2]),
            (11, 49, true, &[2, 3]),
            (70, 500, true, &[2, 3]),
            (71, 500, false, &[2, 3]),
        ];
        let mut guard = MemoryGuard::default();
        for (second, available, is_closed, leaving) in rows {
            let now = TimeMs(second * 1000);
            guard.observe(MachineMemory { total: MemoryMib(1000), available: MemoryMib(available) }, now, &tenants);
            let mut decision = Decision::default();
            guard.restrict(&mut decision, now, 60);
            let jobs: Vec<u32> = decision.leaving.iter().map(|key| key.job.0).collect();
            assert_eq!((decision.closed.is_some(), &jobs[..]), (is_closed, leaving), "{second}");
        }
    }

    #[test]
    fn the_reserve_is_a_tenth_and_at_most_eight_gib() {
        for (total, lent) in [(1000, 900), (80 << 10, 72 << 10), (512 << 10, 504 << 10)] {
            assert_eq!(MachineMemory { total: MemoryMib(total), available: MemoryMib(0) }.lendable(), MemoryMib(lent));
        }
    }
}
