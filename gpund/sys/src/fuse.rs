//! Frees killed processes that wait for a FUSE file system of their own job.
//!
//! The kernel does not interrupt a request that the server has read, until the server's descriptor is closed. So a
//! process that waits for its own server survives SIGKILL, until the connection is aborted.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use gpun_host::log::Discard as _;
use gpun_host::mountinfo;

use super::Sys;

/// The kernel's folder with a subfolder for each connection. systemd mounts it.
const CONNECTIONS: &str = "/sys/fs/fuse/connections";

/// Aborts the FUSE connections that these processes' job has mounted. The whole job must have been killed.
///
/// A connection is left alone if the machine has it mounted too, or if it is another user's.
pub fn abort_own_mounts(sys: &dyn Sys, pids: &[i32]) {
    let Some(machine_table) = read_text(sys, mountinfo::PATH) else { return };
    for pid in pids {
        let Some((uid, table)) = read_uid_and_mounts(sys, *pid) else { continue };
        for number in own_connections(&table, &machine_table) {
            let file = Path::new(CONNECTIONS).join(number.to_string()).join("abort");
            if fs::metadata(&file).is_ok_and(|metadata| metadata.uid() == uid) {
                // The connection may have ended meanwhile.
                sys.write(&file, b"1").log_err();
            }
        }
    }
}

fn read_text(sys: &dyn Sys, path: &str) -> Option<String> {
    Some(String::from_utf8_lossy(&sys.read(Path::new(path)).ok()?).into_owned())
}

/// Asks any thread that is left, because the first one may have exited.
fn read_uid_and_mounts(sys: &dyn Sys, pid: i32) -> Option<(u32, String)> {
    let folder = format!("/proc/{pid}/task");
    sys.list(Path::new(&folder)).ok()?.iter().find_map(|thread| {
        let status = read_text(sys, &format!("{folder}/{thread}/status"))?;
        let uids = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
        let uid = uids.split_whitespace().next()?.parse().ok()?;
        Some((uid, read_text(sys, &format!("{folder}/{thread}/mountinfo"))?))
    })
}

/// Returns the numbers of the connections that are in the first table of mounts, and not in the machine's.
fn own_connections(table: &str, machine_table: &str) -> BTreeSet<u32> {
    &connections(table) - &connections(machine_table)
}

/// A connection is named after the minor number of its file system's device.
fn connections(table: &str) -> BTreeSet<u32> {
    mountinfo::parse(table)
        .filter(|mount| mount.file_system.split('.').next() == Some("fuse"))
        .filter_map(|mount| mount.device.strip_prefix("0:")?.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_fuse_mounts_that_the_machine_lacks_are_a_jobs_own() {
        let machine = "1 0 0:40 / /cvmfs/a ro - fuse cvmfs2 ro\n2 0 0:41 / /home/a/far rw - fuse.sshfs far: rw\n";
        let job = "7 0 0:40 / /elsewhere ro - fuse cvmfs2 ro\n8 0 0:41 / /home/a/far rw - fuse.sshfs far: rw\n\
                   9 0 0:45 / /tmp/a rw - fuse a rw\n10 0 0:46 / /tmp/b rw - fuse.squashfuse b rw\n\
                   11 0 0:47 / /tmp/c rw - tmpfs fuse rw\n12 0 0:48 / /tmp/d rw - fusectl d rw\n";
        assert_eq!(own_connections(job, machine), BTreeSet::from([45, 46]));
    }
}
