//! Measures from `/proc` what the processes of a running job use at this moment, for `sstat` and for the samples.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use gpun_node::usage::{TaskCounters, TaskId};
use gpun_proto::pb::{StepUse, TaskUse};
use nix::unistd::{SysconfVar, sysconf};

use crate::gpu::NodeGpus;
use crate::gpu::monitor::read_energy_j;
use crate::launch::folder::JobDir;
use crate::launch::gpus::GpuKind;
use crate::launch::spec::LaunchSpec;
use crate::launch::usage;
use crate::step::own_container;
use crate::step::record::StepFiles;
use crate::sys::cgroup::{BESIDE, Cgroups};
use crate::sys::process::differs_in_namespace;

/// The most processes of one cgroup that are measured.
const PROCESSES_MAX: usize = 4096;

/// The most ancestors of a process among which its task is searched. A deeper process counts for the first task.
const ANCESTORS_MAX: usize = 64;

/// The counters of one process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ProcessUsage {
    pid: i32,
    parent: i32,
    /// The leader of the process's session. Each task starts a session.
    session: i32,
    /// The CPU time of the process and of its children that have ended, in clock ticks.
    ticks: u64,
    /// The part of `ticks` that was spent in the kernel.
    system_ticks: u64,
    page_faults: u64,
    virtual_bytes: u64,
    peak_virtual_bytes: u64,
    resident_pages: u64,
    /// The CPU on which the process last ran.
    cpu: u32,
    peak_bytes: u64,
    /// As in Slurm, the bytes of all system calls that read, also from the page cache or a pipe.
    read_bytes: u64,
    written_bytes: u64,
    /// The GPU memory in bytes, and the GPU utilisation in percent.
    gpu: Option<(u64, u64)>,
}

/// The units of the kernel's counters.
#[derive(Clone, Copy, Debug)]
struct KernelUnits {
    page_bytes: u64,
    tick_ms: u64,
}

impl KernelUnits {
    fn detect() -> Self {
        Self {
            page_bytes: read_sysconf(SysconfVar::PAGE_SIZE).unwrap_or(4096),
            tick_ms: 1000 / read_sysconf(SysconfVar::CLK_TCK).unwrap_or(100).max(1),
        }
    }
}

fn read_sysconf(name: SysconfVar) -> Option<u64> {
    sysconf(name).ok()??.try_into().ok()
}

/// Measures the batch script of a job and its steps, as far as they run on this node.
pub fn job(cgroups: &Cgroups, dir: &JobDir, spec: &LaunchSpec) -> Vec<StepUse> {
    with_gpus(cgroups, dir, spec, &NodeGpus::default())
}

/// Like [`job`], but adds what the processes used of `gpus` at the last sample.
pub(crate) fn with_gpus(cgroups: &Cgroups, dir: &JobDir, spec: &LaunchSpec, gpus: &NodeGpus) -> Vec<StepUse> {
    // AMD's driver does not say which process uses a GPU.
    let has_sampled_gpu = spec.gpus.iter().flat_map(|given| &given.found.units).any(|unit| unit.sort != GpuKind::Amd);
    let mut steps = read_steps(cgroups, dir, spec, has_sampled_gpu.then_some(gpus), cpu_khz);
    add_samples(&mut steps, dir);
    add_energy(&mut steps, dir);
    if let Ok(Some(running)) = dir.read_running() {
        for step in &mut steps {
            step.has_own_namespaces = step.pids.iter().any(|pid| differs_in_namespace(*pid as i32, running.init_pid));
        }
    }
    steps
}

/// Returns the present counters of a job's tasks.
pub(crate) fn sample(cgroups: &Cgroups, dir: &JobDir, spec: &LaunchSpec) -> Vec<(TaskId, TaskCounters)> {
    let mut tasks = Vec::new();
    // The frequency is left out, because it may take a reading of `/proc/cpuinfo` for each task.
    for step in read_steps(cgroups, dir, spec, None, |_| 0) {
        tasks.extend(step.tasks.iter().map(|task| (TaskId { step: step.step, task: task.task }, to_counters(task))));
    }
    tasks
}

fn to_counters(task: &TaskUse) -> TaskCounters {
    TaskCounters {
        user_ms: task.cpu_ms.saturating_sub(task.system_ms),
        system_ms: task.system_ms,
        resident_bytes: task.peak_bytes,
        virtual_bytes: task.virtual_bytes,
        page_faults: task.page_faults,
        read_bytes: task.read_bytes,
        written_bytes: task.written_bytes,
    }
}

/// Gives the energy of each step to its first task, since it is not measured by task.
fn add_energy(steps: &mut [StepUse], dir: &JobDir) {
    for step in steps {
        let Some(task) = step.tasks.first_mut() else { continue };
        task.energy_j = match step.step {
            Some(number) => StepFiles::new(dir.path(), number).energy_j(),
            None => read_energy_j(dir),
        };
    }
}

/// Adds what `/proc` no longer shows: earlier peaks, and the usage before a move.
fn add_samples(steps: &mut [StepUse], dir: &JobDir) {
    let samples = usage::read_samples(dir);
    for step in steps {
        for task in &mut step.tasks {
            let id = TaskId { step: step.step, task: task.task };
            let total = samples.total(id, Some(to_counters(task))).unwrap_or_default();
            task.cpu_ms = total.cpu_ms();
            task.system_ms = total.system_ms;
            task.peak_bytes = total.resident_bytes;
            task.virtual_bytes = total.virtual_bytes;
            task.page_faults = total.page_faults;
            task.read_bytes = total.read_bytes;
            task.written_bytes = total.written_bytes;
        }
    }
}

/// Reads the script's processes and those of each step. `frequency` returns the speed of a CPU in kHz.
fn read_steps(
    cgroups: &Cgroups,
    dir: &JobDir,
    spec: &LaunchSpec,
    gpus: Option<&NodeGpus>,
    frequency: fn(u32) -> u64,
) -> Vec<StepUse> {
    let Some(job_cgroup) = cgroups.folder("freezer", &spec.cgroup()) else { return Vec::new() };
    let units = KernelUnits::detect();
    let mut steps = Vec::new();

    let script = read_processes(|| script_pids(dir, &job_cgroup), gpus);
    // A job that only holds its resources has no script.
    if !spec.hold
        && let Some(first_pid) = script.iter().map(|process| process.pid).min()
    {
        steps.push(sum_by_task(None, &[(0, first_pid)], &script, units, frequency));
    }
    for (step, cgroup) in step_cgroups(&job_cgroup) {
        let processes = read_processes(|| read_pids(&cgroup), gpus);
        if !processes.is_empty() {
            let tasks = StepFiles::new(dir.path(), step).read_tasks();
            steps.push(sum_by_task(Some(step), &tasks, &processes, units, frequency));
        }
    }
    steps.sort_by_key(|usage| usage.step);
    steps
}

/// Lists the processes of a job that belong to no step, without the container's process 1.
fn script_pids(dir: &JobDir, job_cgroup: &Path) -> Vec<i32> {
    let init_pid = dir.read_running().ok().flatten().map(|running| running.init_pid);
    let mut pids = read_pids(job_cgroup);
    pids.extend(read_pids(&job_cgroup.join(BESIDE)));
    pids.retain(|pid| Some(*pid) != init_pid);
    pids
}

/// Lists the number and the cgroup of each step of a job.
fn step_cgroups(job_cgroup: &Path) -> Vec<(u32, PathBuf)> {
    // A step with a container of its own has its cgroup below that container's.
    let mut parents: Vec<PathBuf> = subfolders(job_cgroup)
        .into_iter()
        .filter(|(name, _)| own_container::is_part(name))
        .map(|(_, path)| path)
        .collect();
    parents.push(job_cgroup.to_owned());
    let mut steps = Vec::new();
    for (name, path) in parents.iter().flat_map(|parent| subfolders(parent)) {
        // A container without a name is called after its step, so `step_1/step_1` is the step's cgroup.
        let is_container = path.join(&name).is_dir();
        if !is_container && let Some(step) = name.strip_prefix("step_").and_then(|step| step.parse().ok()) {
            steps.push((step, path));
        }
    }
    steps
}

/// Lists the name and path of each folder in `folder`.
fn subfolders(folder: &Path) -> Vec<(String, PathBuf)> {
    let Ok(entries) = fs::read_dir(folder) else { return Vec::new() };
    let folders = entries.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    folders.filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.path()))).collect()
}

fn read_pids(cgroup: &Path) -> Vec<i32> {
    let text = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
    text.lines().filter_map(|pid| pid.parse().ok()).take(PROCESSES_MAX).collect()
}

/// Reads the counters of the processes that `list_pids` returns both before and after the reading.
///
/// A process that ends meanwhile adds its counters to its parent's, and would count twice. Its pid may also be reused.
fn read_processes(list_pids: impl Fn() -> Vec<i32>, gpus: Option<&NodeGpus>) -> Vec<ProcessUsage> {
    let mut processes = Vec::new();
    for pid in list_pids() {
        let [stat, status, io] = ["stat", "status", "io"].map(|file| read_proc_file(pid, file));
        if let Some(process) = parse(pid, &stat, &status, &io) {
            processes.push(ProcessUsage { gpu: gpus.map(|gpus| gpus.used_by(pid)), ..process });
        }
    }
    let remaining: BTreeSet<i32> = list_pids().into_iter().collect();
    processes.retain(|process| remaining.contains(&process.pid));
    processes
}

/// Returns a file of a process, or nothing if it has exited. A process chooses its name, which need not be UTF-8.
fn read_proc_file(pid: i32, file: &str) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default()).into_owned()
}

/// The fields of `/proc/PID/stat` that follow the program's name.
struct StatFields<'a>(Vec<&'a str>);

impl StatFields<'_> {
    /// Returns a field by its number in proc(5), where the first after the name is number 3. A missing field is 0.
    fn get(&self, number: usize) -> u64 {
        self.0.get(number - 3).and_then(|text| text.parse().ok()).unwrap_or(0)
    }
}

/// Parses `/proc/PID/stat`, `status` and `io`. Returns `None` if `stat` is empty because the process has exited.
fn parse(pid: i32, stat: &str, status: &str, io: &str) -> Option<ProcessUsage> {
    // The program's name may contain blanks and parentheses.
    let (_, after_name) = stat.rsplit_once(')')?;
    let fields = StatFields(after_name.split_whitespace().collect());
    Some(ProcessUsage {
        pid,
        parent: i32::try_from(fields.get(4)).unwrap_or(0),
        session: i32::try_from(fields.get(6)).unwrap_or(0),
        system_ticks: fields.get(15).saturating_add(fields.get(17)),
        ticks: (14..=17).map(|number| fields.get(number)).fold(0, u64::saturating_add),
        page_faults: fields.get(12).saturating_add(fields.get(13)),
        virtual_bytes: fields.get(23),
        peak_virtual_bytes: labelled_number(status, "VmPeak").saturating_mul(1024),
        resident_pages: fields.get(24),
        cpu: u32::try_from(fields.get(39)).unwrap_or(0),
        peak_bytes: labelled_number(status, "VmHWM").saturating_mul(1024),
        read_bytes: labelled_number(io, "rchar"),
        written_bytes: labelled_number(io, "wchar"),
        gpu: None,
    })
}

/// Returns the number in the line `LABEL: NUMBER`, or 0 if there is no such line.
fn labelled_number(text: &str, label: &str) -> u64 {
    let value = text.lines().find_map(|line| line.strip_prefix(label)?.strip_prefix(':'));
    value.and_then(|value| value.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

/// Adds up the processes of each task. `tasks` holds each task's number and pid. A process that belongs to no task
/// counts for the first.
fn sum_by_task(
    step: Option<u32>,
    tasks: &[(u32, i32)],
    processes: &[ProcessUsage],
    units: KernelUnits,
    frequency: fn(u32) -> u64,
) -> StepUse {
    let parents: BTreeMap<i32, i32> = processes.iter().map(|process| (process.pid, process.parent)).collect();
    let mut sums: Vec<TaskUse> = tasks
        .iter()
        .map(|(task, pid)| TaskUse { task: *task, pid: pid.unsigned_abs(), ..TaskUse::default() })
        .collect();
    if sums.is_empty() {
        sums.push(TaskUse::default());
    }
    let task_indexes: BTreeMap<i32, usize> = tasks.iter().enumerate().map(|(index, (_, pid))| (*pid, index)).collect();
    let mut virtual_peaks = vec![0; sums.len()];
    for process in processes {
        // An orphan has lost its ancestors, but is usually still in its task's session.
        let by_session = || task_indexes.get(&process.session).copied();
        let index = find_task(process.pid, &parents, &task_indexes).or_else(by_session).unwrap_or(0);
        virtual_peaks[index] = process.peak_virtual_bytes.max(virtual_peaks[index]);
        let sum = &mut sums[index];
        add_process(sum, process, units);
        if task_indexes.contains_key(&process.pid) {
            sum.cpu_khz = frequency(process.cpu);
        }
    }
    for (sum, virtual_peak) in sums.iter_mut().zip(virtual_peaks) {
        sum.virtual_bytes = sum.virtual_bytes.max(virtual_peak);
        sum.peak_bytes = sum.peak_bytes.max(sum.resident_bytes);
    }
    let pids = processes.iter().map(|process| process.pid.unsigned_abs()).collect();
    StepUse { step, tasks: sums, pids, ..StepUse::default() }
}

/// Returns the index of the task that is the process itself or its nearest ancestor.
fn find_task(mut pid: i32, parents: &BTreeMap<i32, i32>, task_indexes: &BTreeMap<i32, usize>) -> Option<usize> {
    for _ in 0..ANCESTORS_MAX {
        if let Some(index) = task_indexes.get(&pid) {
            return Some(*index);
        }
        pid = *parents.get(&pid)?;
    }
    None
}

fn add_process(sum: &mut TaskUse, process: &ProcessUsage, units: KernelUnits) {
    add(&mut sum.resident_bytes, process.resident_pages.saturating_mul(units.page_bytes));
    add(&mut sum.virtual_bytes, process.virtual_bytes);
    add(&mut sum.cpu_ms, process.ticks.saturating_mul(units.tick_ms));
    add(&mut sum.system_ms, process.system_ticks.saturating_mul(units.tick_ms));
    add(&mut sum.page_faults, process.page_faults);
    add(&mut sum.read_bytes, process.read_bytes);
    add(&mut sum.written_bytes, process.written_bytes);
    if let Some((bytes, percent)) = process.gpu {
        add(sum.gpu_bytes.get_or_insert(0), bytes);
        add(&mut sum.gpu_percent, percent);
    }
    sum.peak_bytes = sum.peak_bytes.max(process.peak_bytes);
}

fn add(sum: &mut u64, amount: u64) {
    *sum = sum.saturating_add(amount);
}

/// Returns the present frequency of a CPU, or 0 if it is unknown.
fn cpu_khz(cpu: u32) -> u64 {
    let path = format!("/sys/devices/system/cpu/cpu{cpu}/cpufreq/scaling_cur_freq");
    if let Some(khz) = fs::read_to_string(path).ok().and_then(|text| text.trim().parse().ok()) {
        return khz;
    }
    cpuinfo_khz(&fs::read_to_string("/proc/cpuinfo").unwrap_or_default(), cpu).unwrap_or(0)
}

/// Finds a CPU's frequency in the text of `/proc/cpuinfo`. It is rounded down to whole MHz.
fn cpuinfo_khz(cpuinfo: &str, cpu: u32) -> Option<u64> {
    let mut blocks = cpuinfo.split("\n\n");
    let block =
        blocks.find(|block| cpuinfo_value(block, "processor").is_some_and(|number| number.parse() == Ok(cpu)))?;
    let mhz: u64 = cpuinfo_value(block, "cpu MHz")?.split('.').next()?.parse().ok()?;
    Some(mhz * 1000)
}

fn cpuinfo_value<'a>(block: &'a str, label: &str) -> Option<&'a str> {
    let (_, value) = block.lines().find_map(|line| line.strip_prefix(label)?.split_once(':'))?;
    Some(value.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNITS: KernelUnits = KernelUnits { page_bytes: 4096, tick_ms: 10 };

    #[test]
    fn a_process_is_read_whatever_its_name() {
        let stat = "7 (a) R 1 (b) S 5 7 7 0 -1 4194560 100 200 3 4 10 20 30 40 20 0 1 0 900 8192 2 \
            18446744073709551615 1 1 0 0 0 0 0 0 0 0 0 0 17 6 0 0 0 0 0";
        let read = parse(7, stat, "VmPeak:\t16 kB\nVmHWM:\t      12 kB\n", "rchar: 4096\nwchar: 512\nread_bytes: 9\n");
        let expected = ProcessUsage {
            pid: 7,
            parent: 5,
            session: 7,
            ticks: 100,
            system_ticks: 60,
            peak_virtual_bytes: 16 << 10,
            page_faults: 7,
            virtual_bytes: 8192,
            resident_pages: 2,
            cpu: 6,
            peak_bytes: 12 << 10,
            read_bytes: 4096,
            written_bytes: 512,
            gpu: None,
        };
        assert_eq!(read, Some(expected));
        assert_eq!(parse(7, "", "", ""), None, "it has ended");
        assert!(parse(7, "7 (x) Z", "", "").is_some(), "short");
    }

    #[test]
    fn children_count_for_their_task_and_strays_for_the_first() {
        let process = |pid, parent, pages| ProcessUsage {
            pid,
            parent,
            resident_pages: pages,
            ticks: 1,
            ..ProcessUsage::default()
        };
        // 30 is below 20, 40 lost its parent, 50 and 51 are each other's.
        let all = [
            process(10, 1, 1),
            process(20, 1, 2),
            process(30, 20, 4),
            process(40, 1, 8),
            process(50, 51, 16),
            process(51, 50, 32),
        ];
        let step = sum_by_task(Some(3), &[(4, 10), (5, 20)], &all, UNITS, |_| 0);
        let tasks: Vec<_> =
            step.tasks.iter().map(|task| (task.task, task.resident_bytes / 4096, task.cpu_ms)).collect();
        assert_eq!((tasks, step.pids.len()), (vec![(4, 57, 40), (5, 6, 20)], 6));
        assert_eq!(sum_by_task(None, &[], &all, UNITS, |_| 0).tasks.len(), 1, "nothing is known of its tasks");
    }

    #[test]
    fn an_orphan_counts_for_the_task_of_its_session() {
        let orphan = ProcessUsage { pid: 40, parent: 1, session: 20, read_bytes: 9, ..ProcessUsage::default() };
        let step = sum_by_task(Some(0), &[(0, 10), (1, 20)], &[orphan], UNITS, |_| 0);
        assert_eq!(step.tasks.iter().map(|task| task.read_bytes).collect::<Vec<_>>(), [0, 9]);
    }

    #[test]
    fn a_cpus_speed_is_found() {
        let text = "processor\t: 0\ncpu MHz\t\t: 2600.123\n\nprocessor\t: 1\ncpu MHz\t\t: 800\n";
        assert_eq!([0, 1, 2].map(|cpu| cpuinfo_khz(text, cpu)), [Some(2_600_000), Some(800_000), None]);
    }
}
