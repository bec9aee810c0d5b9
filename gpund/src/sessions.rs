//! What the daemon does for jobs in which people work: it tells their terminals when they end, and reads how much sessions do.

use std::collections::BTreeMap;
use std::time::Duration;

use gpun_init::door::{self, Stay};
use gpun_node::agent::Key;
use gpun_node::idle::Work;
use gpun_node::{Node, Now};

use crate::gpu::monitor;
use crate::launch::attempts::Disk;
use crate::sys::Linux;
use crate::sys::cgroup::Cgroups;

/// What was done for them.
#[derive(Default)]
pub(crate) struct Sessions {
    /// The ends that were told, by the boot clock.
    told: BTreeMap<Key, Option<u64>>,
    /// When each session's work was last read.
    read_ms: BTreeMap<Key, u64>,
}

impl Sessions {
    /// Writes the [`Stay`] of each job that has had a step, when it has changed.
    pub(crate) fn tell_ends<L>(&mut self, node: &Node<L>, (disk, name): (&Disk, &str), now: Now) {
        self.told.retain(|key, _| node.runs(*key));
        for job in node.desired().iter().flat_map(|desired| &desired.jobs) {
            let key = Key { job: job.job, attempt: job.attempt };
            let is_wanted = self.told.contains_key(&key) || (!job.steps.is_empty() && node.runs(key));
            let Some(held) = node.ledger.view.held.get(&key).filter(|_| is_wanted) else { continue };
            let end_ms = held.end_ms(&held.wish);
            if self.told.insert(key, end_ms) == Some(end_ms) {
                continue;
            }
            let end = end_ms.map(|end_ms| now.wall.0.saturating_add(end_ms.saturating_sub(now.boot_ms)) / 1000);
            let stay =
                Stay { job: job.job.0, node: name.to_owned(), end: end.and_then(|at_s| Some((at_s, local(at_s)?))) };
            let file = disk.job_dir(key).run().join(door::STAY);
            if let Err(error) = gpun_proto::file::replace_unsynced(&file, stay.encode().as_bytes(), 0o644) {
                tracing::debug!(job = %key, %error, "its terminals are not told when it ends");
            }
        }
    }

    /// The readings that are due, and how long until the next one is.
    pub(crate) fn read<L>(
        &mut self,
        node: &Node<L>,
        (disk, cgroups): (&Disk, &Cgroups),
        now_ms: u64,
    ) -> (Vec<(Key, Work)>, Option<Duration>) {
        self.read_ms.retain(|key, _| node.runs(*key));
        let is_due =
            |(key, every_ms): &(Key, u64)| self.read_ms.get(key).is_none_or(|at_ms| at_ms + every_ms <= now_ms);
        let due: Vec<Key> = node.sessions().filter(is_due).map(|(key, _)| key).collect();
        self.read_ms.extend(due.iter().map(|key| (*key, now_ms)));
        let read = |key: Key| {
            let dir = disk.job_dir(key);
            let used = cgroups.usage(&Linux, &dir.read_launch().ok()?.cgroup());
            let gpu = monitor::used(&dir).map_or(0, |used| used.work());
            Some((key, Work { cpu_us: used.user_us.saturating_add(used.sys_us), gpu }))
        };
        let next =
            node.sessions().filter_map(|(key, every_ms)| Some(self.read_ms.get(&key)? + every_ms - now_ms)).min();
        (due.into_iter().filter_map(read).collect(), next.map(Duration::from_millis))
    }
}

/// Such as `Mon 04 Jan 17:12 CET`.
fn local(at_s: u64) -> Option<String> {
    let at = jiff::Timestamp::from_second(at_s.try_into().ok()?).ok()?;
    Some(at.to_zoned_datetime(jiff::tz::TimeZone::system()).strftime("%a %d %b %H:%M %Z").to_string())
}
