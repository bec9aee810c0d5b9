//! Repeats the search for GPUs, because a driver may be late or new, and a GPU may return or be partitioned anew.
//!
//! All parts of the daemon rely on the positions of its GPUs. So it takes a new list by starting again, which jobs outlast.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::driver_command;
use super::offer::{QUERY_TIMEOUT, found_file, has_gpu_jobs};
use crate::launch::folder::read_json;
use crate::launch::gpus::{GpuSet, GpuUnit};
use crate::sys::wait_until;

/// The time between two searches after one that has met a problem, and otherwise.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(60);

/// Starts a thread that calls `restart` once the machine below `root` has other GPUs than the node has found.
pub fn start(
    shim: PathBuf,
    node_dir: PathBuf,
    root: PathBuf,
    restart: impl FnOnce() + Send + 'static,
) -> io::Result<()> {
    let watch = move || {
        let known = read_json::<GpuSet>(&found_file(&node_dir)).ok();
        let has_problem = known.as_ref().is_none_or(|known| known.problem.is_some());
        let known = known.unwrap_or_default();
        loop {
            std::thread::sleep(if has_problem { RETRY_INTERVAL } else { INTERVAL });
            // Positions must not shift under a job.
            if has_gpu_jobs(&node_dir) {
                continue;
            }
            match find(&shim, &node_dir, &root) {
                Ok(found) if supersedes(&found, &known) && !has_gpu_jobs(&node_dir) => return restart(),
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "cannot search for GPUs; trying again"),
            }
        }
    };
    std::thread::Builder::new().name("gpu-search".to_owned()).spawn(watch).map(drop)
}

fn find(shim: &Path, node_dir: &Path, root: &Path) -> io::Result<GpuSet> {
    let file = node_dir.join("gpus-found-again.json");
    let mut child = driver_command(shim, "find", root).stdout(File::create(&file)?).spawn()?;
    wait_until(&mut child, Instant::now() + QUERY_TIMEOUT)?;
    // A child that hangs in the kernel gets no successor.
    child.wait()?;
    read_json(&file)
}

/// Returns true if `found` should replace `known`. A GPU that has gone stays in the list, so that its fault is shown.
fn supersedes(found: &GpuSet, known: &GpuSet) -> bool {
    let is_same = |one: &GpuUnit, other: &GpuUnit| {
        one.uuid == other.uuid && one.chip == other.chip && one.devices == other.devices
    };
    found.units.iter().any(|unit| !known.units.iter().any(|old| is_same(old, unit)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gpu::character_device;

    #[test]
    fn only_a_new_or_changed_gpu_restarts_the_daemon() {
        // Each GPU has a UUID and the major number of a device.
        let set = |units: &[(&str, u32)]| {
            let unit = |&(uuid, major): &(&str, u32)| GpuUnit {
                uuid: uuid.to_owned(),
                devices: vec![character_device("/dev/nvidia-uvm".to_owned(), major, 0)],
                ..GpuUnit::default()
            };
            GpuSet { units: units.iter().map(unit).collect(), ..GpuSet::default() }
        };
        let known = set(&[("a", 509), ("b", 509)]);
        let rows: [(&[_], bool); 5] = [
            (&[], false),
            (&[("b", 509)], false),
            (&[("a", 509), ("b", 509)], false),
            (&[("a", 510), ("b", 510)], true),
            (&[("a", 509), ("MIG-1", 509)], true),
        ];
        for (found, expected) in rows {
            assert_eq!(supersedes(&set(found), &known), expected, "{found:?}");
        }
    }
}
