//! Keeps CRIU's own instructions out of the pages that it sends.
//!
//! CRIU puts no copies of the pages into the socket, but references to the job's own. After a process's last page it
//! removes its helper from that process, by a system call that it writes for a moment over the first bytes of the
//! process's code. If that page is read from the socket just then, the true bytes are read again from the process.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use crate::checkpoint::gpu::pid_in_job;
use crate::sys::Linux;
use crate::sys::cgroup::Cgroups;

/// The instructions that CRIU writes on x86-64, on 32-bit x86, and on AArch64: a system call and breakpoints.
pub(crate) const SYSTEM_CALLS: [[u8; 8]; 3] = [
    [0x0f, 0x05, 0xcc, 0xcc, 0xcc, 0xcc, 0xcc, 0xcc],
    [0xcd, 0x80, 0xcc, 0xcc, 0xcc, 0xcc, 0xcc, 0xcc],
    [0x01, 0x00, 0x00, 0xd4, 0x00, 0x00, 0x20, 0xd4],
];

/// Whether [`SYSTEM_CALLS`] covers this machine's processor.
pub(crate) const KNOWS_PROCESSOR: bool = cfg!(any(target_arch = "x86_64", target_arch = "aarch64"));

/// How long CRIU may take to put the true bytes back. After that, nobody can tell whether they are the job's own.
const RESTORE_TIMEOUT: Duration = Duration::from_millis(500);

/// The memory of a job's processes.
pub(crate) trait ProcessMemory: Sync {
    /// `pid` is the process's pid within the job.
    fn read_word(&self, pid: u64, address: u64) -> io::Result<[u8; 8]>;
}

/// A job that is being dumped, so that none of its processes can end or start.
pub(crate) struct FrozenJob {
    cgroup: String,
}

impl FrozenJob {
    pub(crate) fn new(cgroup: String) -> Self {
        Self { cgroup }
    }
}

impl ProcessMemory for FrozenJob {
    fn read_word(&self, pid: u64, address: u64) -> io::Result<[u8; 8]> {
        let mut members = Cgroups::detect(&Linux)?.processes(&Linux, &self.cgroup).into_iter();
        let member = members.find(|member| pid_in_job(*member).is_some_and(|found| u64::try_from(found) == Ok(pid)));
        let member = member.ok_or_else(|| io::Error::other(format!("the job has no process {pid}")))?;
        let mut word = [0; 8];
        File::open(format!("/proc/{member}/mem"))?.read_exact_at(&mut word, address)?;
        Ok(word)
    }
}

/// Corrects the `pages` that the process `pid` has at `address`.
pub(crate) fn remove(
    pages: &mut [u8],
    address: u64,
    page_bytes: u64,
    pid: u64,
    processes: &dyn ProcessMemory,
) -> io::Result<()> {
    for (index, page) in pages.chunks_mut(page_bytes as usize).enumerate() {
        if let Some(first_word) = page.first_chunk_mut()
            && SYSTEM_CALLS.contains(first_word)
        {
            *first_word = read_true_word(processes, pid, address + index as u64 * page_bytes)?;
        }
    }
    Ok(())
}

fn read_true_word(processes: &dyn ProcessMemory, pid: u64, address: u64) -> io::Result<[u8; 8]> {
    let started = Instant::now();
    while started.elapsed() < RESTORE_TIMEOUT {
        let word = processes.read_word(pid, address)?;
        if !SYSTEM_CALLS.contains(&word) {
            return Ok(word);
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Err(io::Error::other("one of its pages begins with instructions that may be CRIU's"))
}
