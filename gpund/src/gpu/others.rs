//! Judges what programs outside of the jobs do on a GPU: whether one of them works, and how much memory they hold.
//!
//! Being listed by the driver does not mean work: desktops, browsers and idle interpreters are listed all day. So a
//! process is judged by its load and its memory, and one that draws must show more of either than one that does not.

use std::collections::{BTreeMap, VecDeque};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fmt, fs};

use gpun_core::MemoryMib;
use gpun_core::gpu::held_to_report;

use super::sample::{GpuProcess, GpuSample};

/// The load from which a process that draws is at work. Beside a busy job it gets at most half of the GPU's time.
const DRAWING_PERCENT_MIN: u32 = 30;

/// A process that only computes is at work with this much memory, or with a quarter of a GPU that is smaller. An idle
/// CUDA context takes some hundred MiB.
const COMPUTING_MIB_MIN: u64 = 1024;

/// A process that computes and draws, as browsers do, is at work with a quarter of the GPU, but at least this much.
const DRAWING_MIB_MIN: u64 = 2048;

/// Drawing counts once this many of the last [`DRAWING_SAMPLES`] show it. A desktop's animation is shorter.
const DRAWING_SAMPLES_MIN: usize = 3;
const DRAWING_SAMPLES: usize = 5;

/// The memory of others is the median of this many samples. The driver reports a GPU's memory and that of its processes
/// one after the other, so a single sample may be far off.
const HELD_SAMPLES: usize = 3;

/// Whose a listed process is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The process is part of a job of this cluster, or a helper of a node.
    Guest,
    /// The process is somebody else's, and runs the program with this name.
    Other(String),
    /// The process no longer exists.
    Gone,
}

/// The origin of each process in a sample, by pid.
pub(super) type Origins = BTreeMap<i32, Origin>;

/// Looks up the processes of a sample in `/proc`. The cgroups of this cluster's jobs begin with one of `own_cgroups`.
pub(super) fn read_origins(sample: &GpuSample, own_cgroups: &[String]) -> Origins {
    let pids = sample.processes.iter().flat_map(BTreeMap::keys);
    pids.map(|&pid| (pid, read_origin(pid, own_cgroups).unwrap_or(Origin::Gone))).collect()
}

fn read_origin(pid: i32, own_cgroups: &[String]) -> Option<Origin> {
    let cgroups = fs::read(format!("/proc/{pid}/cgroup")).ok()?;
    let program = || fs::read_link(format!("/proc/{pid}/exe")).ok();
    let uid = fs::metadata(format!("/proc/{pid}")).ok()?.uid();
    origin_of(&String::from_utf8_lossy(&cgroups), own_cgroups, uid, program)
}

fn origin_of(cgroups: &str, own_cgroups: &[String], uid: u32, program: impl Fn() -> Option<PathBuf>) -> Option<Origin> {
    if own_cgroups.iter().any(|own| cgroups.contains(own)) {
        return Some(Origin::Guest);
    }
    // Any user can name a program, and the name is shown on the owner's terminal.
    let name = program()?.file_name()?.to_string_lossy().replace(char::is_control, "?");
    Some(if uid == 0 && name.starts_with("gpund") { Origin::Guest } else { Origin::Other(name) })
}

/// A process outside of the jobs that works on a GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OthersWork {
    pid: i32,
    name: String,
    percent: Option<u32>,
    memory_mib: Option<u64>,
    /// The process draws, and counts only for its load.
    may_be_animation: bool,
}

impl OthersWork {
    /// Returns false if the process has ended since the sample.
    pub(super) fn goes_on(&self) -> bool {
        Path::new(&format!("/proc/{}", self.pid)).exists()
    }
}

impl fmt::Display for OthersWork {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}, process {}", self.name, self.pid)?;
        if let Some(percent) = self.percent {
            write!(formatter, ", {percent} %")?;
        }
        if let Some(memory_mib) = self.memory_mib {
            write!(formatter, ", {memory_mib} MiB")?;
        }
        Ok(())
    }
}

impl GpuSample {
    /// Returns whether a program outside of the jobs works on the GPU.
    pub(crate) fn is_used_by_others(&self, own_cgroups: &[String]) -> bool {
        find_work(self, &read_origins(self, own_cgroups)).is_some()
    }
}

/// Returns the process outside of the jobs that works hardest on a GPU, if any works.
///
/// The whole GPU's load or memory replaces a value that the driver lacks for a process, unless a job may be its cause.
pub(super) fn find_work(sample: &GpuSample, origins: &Origins) -> Option<OthersWork> {
    let processes = sample.processes.as_ref()?;
    let has_guests = origins.values().any(|origin| *origin == Origin::Guest);
    let known_mib = processes.values().filter_map(|process| process.bytes).sum::<u64>() >> 20;
    let unexplained_mib = guests_mib(processes, origins).and(sample.used_mib).map(|mib| mib.saturating_sub(known_mib));
    let quarter_mib = sample.used_mib.zip(sample.free_mib).map_or(COMPUTING_MIB_MIN, |(used, free)| (used + free) / 4);
    let mut working = Vec::new();
    for (pid, process) in processes {
        let Some(Origin::Other(name)) = origins.get(pid) else { continue };
        let percent = if has_guests { process.percent } else { process.percent.or(sample.percent) };
        let memory_mib = process.bytes.map(|bytes| bytes >> 20).or(unexplained_mib);
        let least_mib =
            if process.draws { quarter_mib.max(DRAWING_MIB_MIN) } else { quarter_mib.min(COMPUTING_MIB_MIN) };
        let holds_much = !process.only_draws && memory_mib.is_some_and(|mib| mib >= least_mib);
        let is_busy = if process.draws {
            percent.is_some_and(|percent| percent >= DRAWING_PERCENT_MIN)
        } else {
            // A GPU in MIG mode measures no load at all, so the owner has the benefit of the doubt.
            percent.is_some_and(|percent| percent > 0) || sample.percent.is_none()
        };
        if holds_much || is_busy {
            let may_be_animation = process.draws && !holds_much;
            working.push(OthersWork { pid: *pid, name: name.clone(), percent, memory_mib, may_be_animation });
        }
    }
    working.into_iter().max_by_key(|work| (!work.may_be_animation, work.percent, work.memory_mib))
}

/// Returns the memory of the guests' processes, or `None` if that of one is unknown.
fn guests_mib(processes: &BTreeMap<i32, GpuProcess>, origins: &Origins) -> Option<u64> {
    let guests = processes.iter().filter(|(pid, _)| origins.get(*pid) == Some(&Origin::Guest));
    let bytes: Option<u64> = guests.map(|(_, process)| process.bytes).sum();
    bytes.map(|bytes| bytes >> 20)
}

/// Returns the memory of a GPU that no job holds, or `None` if the sample does not tell.
pub(super) fn held_mib(sample: &GpuSample, origins: &Origins, has_jobs: bool) -> Option<u64> {
    let used_mib = sample.used_mib?;
    match &sample.processes {
        Some(processes) => Some(used_mib.saturating_sub(guests_mib(processes, origins)?)),
        None if has_jobs => None,
        None => Some(used_mib),
    }
}

/// The other programs' work and memory in the last samples of one GPU, which smooth out single samples.
#[derive(Clone, Debug, Default)]
pub(super) struct OthersHistory {
    had_work: VecDeque<bool>,
    held_mib: VecDeque<u64>,
    /// The value for [`gpun_core::gpu::Gpu::held_by_others`].
    pub held: Option<MemoryMib>,
}

impl OthersHistory {
    /// Adds the work that a sample shows, and returns it unless it may still be a desktop's animation.
    pub(super) fn confirm_work(&mut self, work: Option<OthersWork>) -> Option<OthersWork> {
        push_newest(&mut self.had_work, work.is_some(), DRAWING_SAMPLES);
        let has_lasted = self.had_work.iter().filter(|had_work| **had_work).count() >= DRAWING_SAMPLES_MIN;
        work.filter(|work| has_lasted || !work.may_be_animation)
    }

    /// Adds a measurement of the memory that others hold.
    pub(super) fn add_held(&mut self, mib: u64) {
        push_newest(&mut self.held_mib, mib, HELD_SAMPLES);
        let mut sorted: Vec<u64> = self.held_mib.iter().copied().collect();
        sorted.sort_unstable();
        self.held = held_to_report(self.held, MemoryMib(sorted[(sorted.len() - 1) / 2]));
    }
}

fn push_newest<T>(values: &mut VecDeque<T>, value: T, kept: usize) {
    values.push_front(value);
    values.truncate(kept);
}

#[cfg(test)]
mod tests {
    use super::*;

    const GUEST: i32 = 1;
    const DEAD: i32 = 2;
    const OWNER: i32 = 3;

    /// Returns a process of a type that `nvidia-smi` prints: `C`, `G` or `C+G`.
    fn process(kind: &str, mib: u64, percent: u32) -> GpuProcess {
        GpuProcess { bytes: Some(mib << 20), percent: Some(percent), draws: kind != "C", only_draws: kind == "G" }
    }

    /// Returns a sample of a GPU with 24 GiB.
    fn sample(used_mib: u64, percent: u32, processes: &[(i32, GpuProcess)]) -> GpuSample {
        GpuSample {
            percent: Some(percent),
            used_mib: Some(used_mib),
            free_mib: Some(24_576 - used_mib),
            processes: Some(processes.iter().copied().collect()),
            ..GpuSample::default()
        }
    }

    fn origin(pid: i32) -> Origin {
        match pid {
            GUEST => Origin::Guest,
            DEAD => Origin::Gone,
            _ => Origin::Other("python".to_owned()),
        }
    }

    fn origins(sample: &GpuSample) -> Origins {
        sample.processes.iter().flatten().map(|(pid, _)| (*pid, origin(*pid))).collect()
    }

    fn work_in(sample: &GpuSample) -> Option<OthersWork> {
        find_work(sample, &origins(sample))
    }

    #[test]
    fn only_this_clusters_jobs_and_roots_helpers_are_guests() {
        let rows = [
            ("0::/gpun_aa_n1/job_7", 1000, "python", true),
            ("0::/gpun_bb_n1/job_7", 1000, "python", false),
            ("0::/system.slice/gpunion.service", 0, "gpund-shim", true),
            ("0::/user.slice", 1000, "gpund-mine", false),
        ];
        for (cgroups, uid, program, is_guest) in rows {
            let origin = origin_of(cgroups, &["/gpun_aa_".to_owned()], uid, || Some(Path::new("/bin").join(program)));
            assert_eq!(origin == Some(Origin::Guest), is_guest, "{cgroups} {program}");
        }
    }

    #[test]
    fn the_owners_process_is_judged_by_its_load_and_memory() {
        // Each row has a process's type, memory and load, and whether it works.
        let rows = [
            ("C+G", 20_000, 99, true),
            ("C+G", 20_000, 0, true),
            ("C+G", 500, 45, true),
            ("C+G", 1500, 10, false),
            ("C", 160, 0, false),
            ("C", 160, 1, true),
            ("C", 1024, 0, true),
            ("G", 9000, 5, false),
            ("G", 900, 45, true),
        ];
        for (kind, mib, percent, works) in rows {
            let sample =
                sample(mib + 4000, 100, &[(GUEST, process("C", 4000, 55)), (OWNER, process(kind, mib, percent))]);
            assert_eq!(work_in(&sample).map(|work| work.pid), works.then_some(OWNER), "{kind} {mib} {percent}");
        }
    }

    #[test]
    fn the_gpus_figures_stand_in_only_where_no_job_can_have_caused_them() {
        let unmeasured = GpuProcess::default();
        let rows = [
            (sample(160, 0, &[(OWNER, unmeasured)]), false),
            (sample(160, 80, &[(OWNER, unmeasured)]), true),
            (sample(20_000, 0, &[(OWNER, unmeasured)]), true),
            (sample(20_000, 80, &[(OWNER, unmeasured), (GUEST, unmeasured)]), false),
            (sample(20_000, 80, &[(OWNER, unmeasured), (GUEST, process("C", 19_800, 80))]), false),
            (sample(20_000, 80, &[(DEAD, process("C", 20_000, 80))]), false),
            (GpuSample { percent: None, ..sample(160, 0, &[(OWNER, unmeasured)]) }, true),
        ];
        for (sample, works) in rows {
            assert_eq!(work_in(&sample).is_some(), works, "{sample:?}");
        }
    }

    #[test]
    fn drawing_counts_once_it_has_lasted_and_computing_at_once() {
        // Each character is a sample in which a process draws, computes or rests. `!` marks those that count as work.
        for (activity, expected) in [("GG....GG", "........"), ("GG.GG.", "...!!."), (".C.", ".!.")] {
            let mut history = OthersHistory::default();
            let mut seen = String::new();
            for kind in activity.chars() {
                let owner = if kind == '.' { process("G", 400, 0) } else { process(&kind.to_string(), 400, 60) };
                let work = history.confirm_work(work_in(&sample(400, 60, &[(OWNER, owner)])));
                seen.push(if work.is_some() { '!' } else { '.' });
            }
            assert_eq!(seen, expected, "{activity}");
        }
    }

    #[test]
    fn others_hold_the_memory_that_no_job_holds() {
        let without_processes = GpuSample { processes: None, ..sample(9000, 0, &[]) };
        let rows = [
            (sample(9000, 0, &[]), false, Some(9000)),
            (sample(13_000, 0, &[(GUEST, process("C", 4000, 0)), (OWNER, process("G", 400, 0))]), true, Some(9000)),
            (sample(13_000, 0, &[(GUEST, GpuProcess::default())]), true, None),
            (without_processes.clone(), false, Some(9000)),
            (without_processes, true, None),
        ];
        for (sample, has_jobs, expected) in rows {
            assert_eq!(held_mib(&sample, &origins(&sample), has_jobs), expected, "{sample:?}");
        }
    }

    #[test]
    fn a_single_sample_does_not_change_the_memory_that_is_reported() {
        let mut history = OthersHistory::default();
        for (measured, reported) in [(2048, 2048), (20_000, 2048), (2048, 2048), (0, 2048), (2048, 2048), (1024, 1024)]
        {
            history.add_held(measured);
            assert_eq!(history.held, Some(MemoryMib(reported)), "{measured}");
        }
    }
}
