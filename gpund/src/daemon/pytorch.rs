//! Notices batch jobs that run PyTorch without `--checkpoint=training`, so that `gpun why` can name the option.
//!
//! The search reads only `/proc`, and rarely: the intervals double from [`FIRST_LOOK_MS`] to [`INTERVAL_MAX_MS`]. The
//! reading has a thread of its own, because it waits for a process whose memory is locked by a hanging file server.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::time::Duration;

use gpun_host::log::Discard as _;
use gpun_node::agent::{Key, Stage};
use tokio::task::{JoinHandle, spawn_blocking};

use super::Daemon;
use crate::event::Event;
use crate::launch::folder::JobDir;
use crate::sys::cgroup::Cgroups;
use crate::sys::{Linux, clock};

/// The age at which a job is first looked at.
const FIRST_LOOK_MS: u64 = 5_000;
const INTERVAL_MAX_MS: u64 = 900_000;

/// The most processes of a job that are looked at.
const PROCESSES_MAX: usize = 64;

/// The most bytes that are read of one process's list of mappings.
const MAPS_BYTES_MAX: u64 = 1 << 20;

/// The library that `import torch` loads.
const LIBRARY: &[u8] = b"/libtorch_python.so";

/// The schedule of the looks at the node's jobs.
#[derive(Default)]
pub(super) struct PyTorchWatch {
    /// When each attempt is looked at next, by the boot clock.
    next_look_ms: BTreeMap<Key, u64>,
    looking: Option<JoinHandle<()>>,
}

impl Daemon {
    /// Starts to look at the jobs that are due, unless the last look is still under way. Returns the time until the
    /// next.
    pub(super) fn check_pytorch(&mut self) -> Option<Duration> {
        let now_ms = clock::boot_ms();
        let scheduled = std::mem::take(&mut self.pytorch.next_look_ms);
        let mut due = Vec::new();
        for (&key, held) in &self.node.ledger.view.held {
            let Stage::Running { since_ms } = held.stage else { continue };
            if held.wish.training.is_some() || self.node.ledger.entry(key).is_none_or(|entry| entry.runs_pytorch) {
                continue;
            }
            let mut next_ms = scheduled.get(&key).copied().unwrap_or(since_ms + FIRST_LOOK_MS);
            if next_ms <= now_ms {
                due.push((key, self.disk.job_dir(key)));
                next_ms = now_ms + now_ms.saturating_sub(since_ms).clamp(FIRST_LOOK_MS, INTERVAL_MAX_MS);
            }
            self.pytorch.next_look_ms.insert(key, next_ms);
        }
        if !due.is_empty() && self.pytorch.looking.as_ref().is_none_or(JoinHandle::is_finished) {
            let cgroups = self.cgroups.clone();
            let events = self.events();
            self.pytorch.looking = Some(spawn_blocking(move || {
                for (key, dir) in due {
                    if runs_pytorch(&cgroups, &dir) {
                        // Sending fails only if the daemon is stopping.
                        events.send(Event::RunsPyTorch(key)).ignore_closed();
                    }
                }
            }));
        }
        self.pytorch.next_look_ms.values().min().map(|next_ms| Duration::from_millis(next_ms - now_ms))
    }
}

fn runs_pytorch(cgroups: &Cgroups, dir: &JobDir) -> bool {
    let Ok(spec) = dir.read_launch_outline() else { return false };
    // Only a batch job can have the option, and only its first node has a script.
    if spec.hold || spec.moves.session {
        return false;
    }
    let pids = cgroups.processes(&Linux, &spec.cgroup());
    pids.iter().take(PROCESSES_MAX).any(|pid| File::open(format!("/proc/{pid}/maps")).is_ok_and(lists_pytorch))
}

fn lists_pytorch(maps: impl Read) -> bool {
    BufReader::new(maps.take(MAPS_BYTES_MAX)).split(b'\n').map_while(Result::ok).any(|line| line.ends_with(LIBRARY))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_library_counts_only_within_the_limit() {
        let other = "7f00-7f10 r-xp 00000000 08:01 12 /usr/lib/libc.so.6\n";
        let torch = "7f10-7f20 r-xp 00000000 08:01 13 /env/torch/lib/libtorch_python.so\n";
        let rows = [(1, "", false), (1, torch, true), (MAPS_BYTES_MAX as usize / other.len() + 1, torch, false)];
        for (others, last, expected) in rows {
            assert_eq!(lists_pytorch((other.repeat(others) + last).as_bytes()), expected, "{others} {last}");
        }
    }
}
