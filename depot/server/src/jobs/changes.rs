//! Wakes the sync agents and pulls of one user when one of that user's jobs may have work for them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::{Condvar, Mutex};

#[derive(Default)]
struct ChangeCounter {
    count: Mutex<u64>,
    changed: Condvar,
}

/// Counts changes for each user, so that one job's output does not make everybody's sync agent look at all its jobs.
#[derive(Default)]
pub(super) struct UserChanges(Mutex<BTreeMap<u32, Arc<ChangeCounter>>>);

impl UserChanges {
    fn counter(&self, uid: u32) -> Arc<ChangeCounter> {
        self.0.lock().entry(uid).or_default().clone()
    }

    pub(super) fn notify(&self, uid: u32) {
        let counter = self.counter(uid);
        *counter.count.lock() += 1;
        counter.changed.notify_all();
    }

    /// Waits until a user's count of changes differs from `seen`, for at most `longest`, and returns the count.
    pub(super) fn wait(&self, uid: u32, seen: u64, longest: Duration) -> u64 {
        let counter = self.counter(uid);
        let mut count = counter.count.lock();
        counter.changed.wait_while_for(&mut count, |count| *count == seen, longest);
        *count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_wakes_only_its_own_user() {
        let changes = UserChanges::default();
        std::thread::scope(|scope| {
            let sync_agent = scope.spawn(|| changes.wait(1, 0, Duration::from_secs(120)));
            changes.notify(1);
            assert_eq!(sync_agent.join().unwrap(), 1);
        });
        assert_eq!(changes.wait(2, 0, Duration::ZERO), 0);
    }
}
