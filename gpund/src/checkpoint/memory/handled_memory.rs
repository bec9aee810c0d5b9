//! Estimates how much memory a dump of a running job handles.
//!
//! A control group counts each page once, but CRIU reads a page that forked processes share once for each of them. The
//! estimate serves forecasts and time limits. It refuses no dump, because such copies mostly take no room on the disk.

use std::fs;

use crate::sys::Linux;
use crate::sys::cgroup::Cgroups;
use crate::sys::process::is_in_vfork;

/// The most processes of a job that are counted, because the daemon estimates at each request of the owner.
const PROCESSES_MAX: usize = 512;

/// Returns the private memory of each process of a group, plus the group's shared memory and files in memory.
pub(crate) fn handled_bytes(cgroups: &Cgroups, group: &str) -> u64 {
    let mut bytes = cgroups.shared_bytes(&Linux, group);
    for pid in cgroups.processes(&Linux, group).into_iter().take(PROCESSES_MAX) {
        // A child in `vfork` shows its parent's memory, and a dump waits until that is over.
        if !is_in_vfork(pid) {
            let status = fs::read(format!("/proc/{pid}/status")).unwrap_or_default();
            bytes = bytes.saturating_add(private_bytes(&String::from_utf8_lossy(&status)));
        }
    }
    bytes.max(cgroups.anonymous_bytes(&Linux, group))
}

/// Returns the anonymous memory in a `/proc/PID/status`, including that in swap.
fn private_bytes(status: &str) -> u64 {
    let mut kib: u64 = 0;
    for line in status.lines() {
        if let Some(("RssAnon" | "VmSwap", amount)) = line.split_once(':') {
            kib = kib.saturating_add(amount.trim_end_matches("kB").trim().parse().unwrap_or(0));
        }
    }
    kib.saturating_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_counts_with_its_anonymous_and_swapped_memory() {
        let status = "Name:\tRssAnon: 9 kB\nRssAnon:\t     380 kB\nRssShmem:\t      80 kB\nVmSwap:\t      20 kB\n";
        assert_eq!(private_bytes(status), 400 << 10);
        assert_eq!(private_bytes(""), 0);
    }
}
