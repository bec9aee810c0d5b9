//! Keeps the processes that work for jobs outside their containers under the owner's caps.
//!
//! These *helpers* cannot be in a job's control group: a checkpoint would freeze them, and the job's end or its lack of
//! memory would kill them. So a node has two groups for them beside those of its jobs, and its daemon keeps their
//! limits up to date.
//!
//! Both groups run on the lent CPUs. [`HelperGroup::Small`] also shares the memory that the jobs leave of the cap. The
//! node's group as a whole has no memory limit, because the kernel would then kill jobs that a lowered cap only sends
//! away.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use gpun_core::{IndexSet, MemoryMib};
use tokio::sync::watch;

use super::direct::groups::{enable, inherit};
use crate::launch::folder::JobDir;
use crate::sys::cgroup::Cgroups;
use crate::sys::probe::{self, cpu_list};
use crate::sys::{Linux, Sys, ensure_dirs, raw};

/// The memory that helpers get even if the jobs have all of the cap, so that networks and results do not stop.
const MEMORY_MIN_MIB: u64 = 128;
const MEMORY_MIN_PER_JOB_MIB: u64 = 64;

/// The pause after a failed update. cgroup v1 refuses a memory limit below what the group uses at that moment.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A control group for helpers. Each node has two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HelperGroup {
    /// Holds pasta and the processes that send output and files.
    Small,
    /// Has no memory limit. Holds work before and after a job, while the job's own memory is unused, and a transfer
    /// that the kernel has killed in the small group.
    Large,
}

impl HelperGroup {
    fn path(self, cgroup_parent: &str) -> String {
        let name = match self {
            Self::Small => "helpers",
            Self::Large => "large_helpers",
        };
        format!("{}/{name}", cgroup_parent.trim_end_matches('/'))
    }

    fn controllers(self) -> &'static [&'static str] {
        match self {
            Self::Small => &["cpuset", "memory"],
            Self::Large => &["cpuset"],
        }
    }

    /// Makes the group unless it exists, and returns its folders.
    fn make(self, sys: &dyn Sys, cgroups: &Cgroups, cgroup_parent: &str) -> io::Result<Vec<PathBuf>> {
        let mut folders = Vec::new();
        for controller in self.controllers() {
            let Some(folder) = cgroups.folder(controller, &self.path(cgroup_parent)) else { continue };
            ensure_dirs(sys, &folder)?;
            if cgroups.is_v2() {
                enable(sys, &folder, controller);
            } else if *controller == "cpuset" {
                inherit(sys, &folder, "cpuset.cpus")?;
                inherit(sys, &folder, "cpuset.mems")?;
            }
            folders.push(folder);
        }
        // In cgroup v2, all controllers share one folder.
        folders.dedup();
        Ok(folders)
    }

    /// Opens the files by which a process joins the group.
    fn open_member_lists(self, cgroup_parent: &str) -> io::Result<Vec<File>> {
        let folders = self.make(&Linux, &Cgroups::detect(&Linux)?, cgroup_parent)?;
        folders.iter().map(|folder| File::options().write(true).open(folder.join("cgroup.procs"))).collect()
    }

    /// Starts the command's child in the group, so that all its memory counts there. Call it before the command drops
    /// root's rights.
    pub(crate) fn place(self, command: &mut Command, cgroup_parent: &str) -> io::Result<()> {
        let lists = self.open_member_lists(cgroup_parent).map_err(|error| self.add_context(cgroup_parent, &error))?;
        raw::start_in_cgroups(command, lists);
        Ok(())
    }

    /// Moves this process into the group of the job's node.
    ///
    /// It is for helpers that are `gpund-shim` itself. Other programs, such as pasta, need [`Self::place`].
    pub fn join(self, dir: &JobDir) -> io::Result<()> {
        let cgroup_parent = dir.read_launch()?.cgroup_parent;
        let joined = self.open_member_lists(&cgroup_parent).and_then(|lists| raw::join_cgroups(&lists));
        joined.map_err(|error| self.add_context(&cgroup_parent, &error))
    }

    fn add_context(self, cgroup_parent: &str, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("cannot use the control group {}: {error}", self.path(cgroup_parent)))
    }
}

/// The limits of the helpers' groups. `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HelperLimits {
    /// Jobs get the CPUs with the lowest numbers, and helpers share those.
    cpus: Option<u32>,
    memory: Option<MemoryMib>,
}

/// The CPUs that the daemon may use.
struct MachineCpus {
    count: usize,
    /// See [`gpun_core::cpus::CpuLayout::renumbered`].
    numbers: Vec<(u32, u32)>,
}

impl HelperLimits {
    /// Returns the limits under the owner's caps, on a node whose jobs have these amounts of memory.
    pub(crate) fn new(cpu_cap: Option<u32>, memory_cap: Option<MemoryMib>, jobs: &[MemoryMib]) -> Self {
        let used_by_jobs = jobs.iter().fold(0_u64, |sum, job| sum.saturating_add(job.0));
        let minimum = MEMORY_MIN_MIB + MEMORY_MIN_PER_JOB_MIB * jobs.len() as u64;
        Self { cpus: cpu_cap, memory: memory_cap.map(|cap| MemoryMib(cap.0.saturating_sub(used_by_jobs).max(minimum))) }
    }

    fn apply(self, sys: &dyn Sys, cgroups: &Cgroups, cgroup_parent: &str, machine: &MachineCpus) -> io::Result<()> {
        HelperGroup::Large.make(sys, cgroups, cgroup_parent)?;
        HelperGroup::Small.make(sys, cgroups, cgroup_parent)?;
        // A kernel that refuses one limit must still get the other.
        let cpus = self.limit_cpus(sys, cgroups, cgroup_parent, machine);
        self.limit_memory(sys, cgroups, cgroup_parent).and(cpus)
    }

    fn limit_cpus(
        self,
        sys: &dyn Sys,
        cgroups: &Cgroups,
        cgroup_parent: &str,
        machine: &MachineCpus,
    ) -> io::Result<()> {
        for group in [HelperGroup::Large, HelperGroup::Small] {
            let Some(folder) = cgroups.folder("cpuset", &group.path(cgroup_parent)) else { continue };
            let list = match self.cpus {
                Some(count) if (count as usize) < machine.count => {
                    cpu_list::for_kernel(&IndexSet::first_n(count.max(1)), &machine.numbers).into_bytes()
                }
                // Copying the parent's list lifts an earlier cap. An empty list would do that only in cgroup v2.
                _ => sys.read(&folder.with_file_name("cpuset.cpus"))?,
            };
            sys.write(&folder.join("cpuset.cpus"), &list)?;
        }
        Ok(())
    }

    fn limit_memory(self, sys: &dyn Sys, cgroups: &Cgroups, cgroup_parent: &str) -> io::Result<()> {
        let group = HelperGroup::Small.path(cgroup_parent);
        match self.memory {
            Some(memory) => cgroups.set_memory(sys, &group, memory.0.saturating_mul(1 << 20)),
            None => cgroups.lift_memory_limit(sys, &group),
        }
    }
}

/// Applies the limits whenever they change. The kernel may take long to free memory, so the daemon's own thread does
/// not write them.
pub(crate) async fn keep_limited(
    cgroups: Cgroups,
    cgroup_parent: String,
    cpu_numbers: Vec<(u32, u32)>,
    mut wanted: watch::Receiver<HelperLimits>,
) {
    // Groups that an earlier daemon has left may have any limits.
    let has_groups = cgroups.folders(&HelperGroup::Small.path(&cgroup_parent)).iter().any(|folder| folder.exists());
    let mut applied = if has_groups { None } else { Some(HelperLimits::default()) };
    let mut is_failing = false;
    loop {
        let limits = *wanted.borrow_and_update();
        if applied == Some(limits) {
            if wanted.changed().await.is_err() {
                return;
            }
            continue;
        }
        let cgroups = cgroups.clone();
        let parent = cgroup_parent.clone();
        let machine = MachineCpus { count: probe::usable_cpus(), numbers: cpu_numbers.clone() };
        let work = tokio::task::spawn_blocking(move || limits.apply(&Linux, &cgroups, &parent, &machine));
        match work.await.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => {
                applied = Some(limits);
                is_failing = false;
            }
            Err(error) => {
                if !is_failing {
                    tracing::warn!(%error, ?limits, "cannot apply the owner's caps to the jobs' helpers; retrying");
                }
                applied = None;
                is_failing = true;
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::record::RecordingSys;

    const V1: &str = "1 1 0:1 / /cpuset rw - cgroup cgroup rw,cpuset\n1 1 0:2 / /memory rw - cgroup cgroup rw,memory\n";
    const V2: &str = "1 1 0:1 / /all rw - cgroup2 cgroup2 rw\n";

    #[test]
    fn helpers_get_the_memory_that_jobs_leave_and_never_too_little_to_work() {
        let rows: [(Option<u64>, &[u64], Option<u64>); 5] = [
            (None, &[100], None),
            (Some(1000), &[], Some(1000)),
            (Some(1000), &[200, 300], Some(500)),
            (Some(1000), &[1000], Some(192)),
            (Some(1000), &[u64::MAX, 1], Some(256)),
        ];
        for (cap, jobs, right) in rows {
            let jobs: Vec<MemoryMib> = jobs.iter().copied().map(MemoryMib).collect();
            assert_eq!(HelperLimits::new(None, cap.map(MemoryMib), &jobs).memory, right.map(MemoryMib), "{jobs:?}");
        }
    }

    static FOUR_CPUS: MachineCpus = MachineCpus { count: 4, numbers: Vec::new() };

    /// Returns the files that are written, with their values, on a machine of four CPUs.
    fn written(mounts: &str, limits: HelperLimits) -> String {
        let mut files = vec![("/all/n1/cpuset.cpus".to_owned(), "\n")];
        for group in ["n1", "n1/helpers", "n1/large_helpers"] {
            files.push((format!("/cpuset/{group}/cpuset.cpus"), "0-3\n"));
            files.push((format!("/cpuset/{group}/cpuset.mems"), "0\n"));
        }
        files.push(("/all/n1/cgroup.controllers".to_owned(), "cpuset memory\n"));
        files.push(("/all/n1/helpers/cgroup.controllers".to_owned(), "cpuset\n"));
        let files: Vec<(&str, &str)> = files.iter().map(|(path, text)| (path.as_str(), *text)).collect();
        let sys = RecordingSys::with(&files);
        limits.apply(&sys, &Cgroups::parse(mounts), "/n1", &FOUR_CPUS).unwrap();
        let acts = sys.acts.borrow();
        let writes: Vec<&str> = acts.iter().filter_map(|act| Some(act.strip_prefix("write ")?.trim_end())).collect();
        writes.join("\n")
    }

    #[test]
    fn limits_are_set_and_lifted_in_both_versions() {
        let capped = HelperLimits { cpus: Some(2), memory: Some(MemoryMib(1)) };
        let lifted = HelperLimits { cpus: Some(9), memory: None };
        let rows = [
            (
                V1,
                capped,
                "/cpuset/n1/large_helpers/cpuset.cpus 0-1\n/cpuset/n1/helpers/cpuset.cpus 0-1\n\
                 /memory/n1/helpers/memory.limit_in_bytes 1048576",
            ),
            (
                V1,
                lifted,
                "/cpuset/n1/large_helpers/cpuset.cpus 0-3\n/cpuset/n1/helpers/cpuset.cpus 0-3\n\
                 /memory/n1/helpers/memory.limit_in_bytes -1",
            ),
            (
                V2,
                capped,
                "/all/n1/cgroup.subtree_control +memory\n/all/n1/large_helpers/cpuset.cpus 0-1\n\
                 /all/n1/helpers/cpuset.cpus 0-1\n/all/n1/helpers/memory.max 1048576",
            ),
            (
                V2,
                lifted,
                "/all/n1/cgroup.subtree_control +memory\n/all/n1/large_helpers/cpuset.cpus\n\
                 /all/n1/helpers/cpuset.cpus\n/all/n1/helpers/memory.max max",
            ),
        ];
        for (mounts, limits, right) in rows {
            assert_eq!(written(mounts, limits), right);
        }
    }

    #[test]
    fn memory_is_limited_on_a_kernel_without_cpusets() {
        let sys = RecordingSys::with(&[]);
        let limits = HelperLimits { cpus: None, memory: Some(MemoryMib(1)) };
        assert!(limits.apply(&sys, &Cgroups::parse(V2), "/n1", &FOUR_CPUS).is_err());
        assert!(sys.acts.borrow().iter().any(|act| act == "write /all/n1/helpers/memory.max 1048576"));
    }
}
