//! What the processes of a job use at this moment, by the kernel's count. For `sstat`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use gpun_proto::pb::{StepUse, TaskUse};
use nix::unistd::{SysconfVar, sysconf};

use crate::gpu::Gpus;
use crate::launch::folder::JobDir;
use crate::launch::gpus::Sort;
use crate::launch::spec::LaunchSpec;
use crate::step::own_container;
use crate::step::record::StepFiles;
use crate::sys::cgroup::{BESIDE, Cgroups};

/// Most processes of a step that are looked at.
const PROCESSES_MAX: usize = 4096;

/// How far up a task is looked for. What is further below it counts for the first task.
const ANCESTORS_MAX: usize = 64;

/// One process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Process {
    pid: i32,
    parent: i32,
    /// Its own, and of children that have ended, in clock ticks.
    ticks: u64,
    page_faults: u64,
    virtual_bytes: u64,
    resident_pages: u64,
    cpu: u32,
    peak_bytes: u64,
    read_bytes: u64,
    written_bytes: u64,
    /// Bytes and percent.
    gpu: Option<(u64, u64)>,
}

/// What the machine counts in.
#[derive(Clone, Copy, Debug)]
struct Units {
    page_bytes: u64,
    tick_ms: u64,
}

/// Measures the batch script of a job and its steps, as far as they run here.
pub fn job(cgroups: &Cgroups, dir: &JobDir, spec: &LaunchSpec) -> Vec<StepUse> {
    with_gpus(cgroups, dir, spec, &Gpus::default())
}

/// The same, with what their processes had of these GPUs at the last sample.
pub(crate) fn with_gpus(cgroups: &Cgroups, dir: &JobDir, spec: &LaunchSpec, gpus: &Gpus) -> Vec<StepUse> {
    let tell = spec.gpus.iter().flat_map(|given| &given.found.units).any(|unit| unit.sort != Sort::Amd);
    let process = |pid| Some(Process { gpu: tell.then(|| gpus.used_by(pid)), ..process(pid)? });
    let Some(group) = cgroups.folder("freezer", &spec.cgroup()) else { return Vec::new() };
    let ask = |name, usual| sysconf(name).ok().flatten().and_then(|value| u64::try_from(value).ok()).unwrap_or(usual);
    let units =
        Units { page_bytes: ask(SysconfVar::PAGE_SIZE, 4096), tick_ms: 1000 / ask(SysconfVar::CLK_TCK, 100).max(1) };
    let mut found = Vec::new();
    let init = dir.read_running().ok().flatten().map(|running| running.init_pid);
    let beside = group.join(BESIDE);
    let own = pids(&group).chain(pids(&beside));
    let script: Vec<Process> = own.filter(|pid| Some(*pid) != init).filter_map(process).collect();
    if let Some(first) = script.iter().map(|process| process.pid).min().filter(|_| !spec.hold) {
        found.push(usage(None, &[(0, first)], &script, units));
    }
    // A step with a container of its own has its group below that, which may have the same name.
    let containers =
        folders(&group).into_iter().filter(|(name, _)| own_container::is_part(name)).map(|(_, folder)| folder);
    for container in containers.chain([group.clone()]) {
        for (name, folder) in folders(&container).into_iter().filter(|(name, folder)| !folder.join(name).is_dir()) {
            let Some(step) = name.strip_prefix("step_").and_then(|step| step.parse().ok()) else { continue };
            let processes: Vec<Process> = pids(&folder).filter_map(process).collect();
            if !processes.is_empty() {
                let tasks = StepFiles::new(dir.path(), step).read_tasks();
                found.push(usage(Some(step), &tasks, &processes, units));
            }
        }
    }
    found.sort_by_key(|one| one.step);
    found
}

fn folders(folder: &Path) -> Vec<(String, PathBuf)> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let folders = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    folders.filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.path()))).collect()
}

fn pids(group: &Path) -> impl Iterator<Item = i32> {
    let text = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    let pids: Vec<i32> = text.lines().filter_map(|pid| pid.parse().ok()).take(PROCESSES_MAX).collect();
    pids.into_iter()
}

/// Reads a process; none: it has ended.
fn process(pid: i32) -> Option<Process> {
    let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    parse(pid, &read("stat"), &read("status"), &read("io"))
}

/// From `/proc/PID/stat`, `status` and `io`.
fn parse(pid: i32, stat: &str, status: &str, io: &str) -> Option<Process> {
    // The program's name may hold blanks and parentheses.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    // Counted as in proc(5), where the third field follows the name.
    let field = |number: usize| fields.get(number - 3).and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
    let line = |text: &str, name: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.and_then(|value| value.split_whitespace().next()?.parse::<u64>().ok()).unwrap_or(0)
    };
    Some(Process {
        pid,
        parent: i32::try_from(field(4)).unwrap_or(0),
        ticks: (14..=17).map(field).fold(0, u64::saturating_add),
        page_faults: field(12).saturating_add(field(13)),
        virtual_bytes: field(23),
        resident_pages: field(24),
        cpu: u32::try_from(field(39)).unwrap_or(0),
        peak_bytes: line(status, "VmHWM").saturating_mul(1024),
        read_bytes: line(io, "read_bytes"),
        written_bytes: line(io, "write_bytes"),
        gpu: None,
    })
}

/// Adds up the processes for each task; what belongs to no task counts for the first.
fn usage(step: Option<u32>, tasks: &[(u32, i32)], processes: &[Process], units: Units) -> StepUse {
    let parents: BTreeMap<i32, i32> = processes.iter().map(|process| (process.pid, process.parent)).collect();
    let mut sums: Vec<TaskUse> = tasks.iter().map(|(task, _)| TaskUse { task: *task, ..TaskUse::default() }).collect();
    if sums.is_empty() {
        sums.push(TaskUse::default());
    }
    for process in processes {
        let line = std::iter::successors(Some(process.pid), |pid| parents.get(pid).copied()).take(ANCESTORS_MAX);
        let task = line.filter_map(|pid| tasks.iter().position(|(_, task)| *task == pid)).next().unwrap_or(0);
        let Some(sum) = sums.get_mut(task) else { continue };
        let add = |sum: &mut u64, more: u64| *sum = sum.saturating_add(more);
        add(&mut sum.resident_bytes, process.resident_pages.saturating_mul(units.page_bytes));
        add(&mut sum.virtual_bytes, process.virtual_bytes);
        add(&mut sum.cpu_ms, process.ticks.saturating_mul(units.tick_ms));
        add(&mut sum.page_faults, process.page_faults);
        add(&mut sum.read_bytes, process.read_bytes);
        add(&mut sum.written_bytes, process.written_bytes);
        if let Some((bytes, percent)) = process.gpu {
            add(sum.gpu_bytes.get_or_insert(0), bytes);
            add(&mut sum.gpu_percent, percent);
        }
        sum.peak_bytes = sum.peak_bytes.max(process.peak_bytes);
        if tasks.iter().any(|(_, pid)| *pid == process.pid) {
            sum.cpu_khz = frequency(process.cpu);
        }
    }
    sums.iter_mut().for_each(|sum| sum.peak_bytes = sum.peak_bytes.max(sum.resident_bytes));
    StepUse { step, tasks: sums, pids: processes.iter().map(|process| process.pid.unsigned_abs()).collect() }
}

/// How fast a CPU runs now, in kHz; 0: unknown.
fn frequency(cpu: u32) -> u64 {
    let path = format!("/sys/devices/system/cpu/cpu{cpu}/cpufreq/scaling_cur_freq");
    if let Some(khz) = fs::read_to_string(path).ok().and_then(|text| text.trim().parse().ok()) {
        return khz;
    }
    mhz(&fs::read_to_string("/proc/cpuinfo").unwrap_or_default(), cpu)
}

/// From `/proc/cpuinfo`, in kHz.
fn mhz(cpuinfo: &str, cpu: u32) -> u64 {
    let of_cpu = cpuinfo.split("\n\n").find(|block| {
        let number = block.lines().find_map(|line| line.strip_prefix("processor")?.split_once(':'));
        number.is_some_and(|(_, number)| number.trim().parse() == Ok(cpu))
    });
    let speed = of_cpu.and_then(|block| block.lines().find_map(|line| line.strip_prefix("cpu MHz")?.split_once(':')));
    speed.and_then(|(_, mhz)| mhz.trim().split('.').next()?.parse::<u64>().ok()).map_or(0, |mhz| mhz * 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNITS: Units = Units { page_bytes: 4096, tick_ms: 10 };

    #[test]
    fn a_process_is_read_whatever_its_name() {
        let stat = "7 (a) R 1 (b) S 5 7 7 0 -1 4194560 100 200 3 4 10 20 30 40 20 0 1 0 900 8192 2 \
            18446744073709551615 1 1 0 0 0 0 0 0 0 0 0 0 17 6 0 0 0 0 0";
        let read = parse(7, stat, "Name:\ta\nVmHWM:\t      12 kB\n", "rchar: 9\nread_bytes: 4096\nwrite_bytes: 512\n");
        let right = Process {
            pid: 7,
            parent: 5,
            ticks: 100,
            page_faults: 7,
            virtual_bytes: 8192,
            resident_pages: 2,
            cpu: 6,
            peak_bytes: 12 << 10,
            read_bytes: 4096,
            written_bytes: 512,
            gpu: None,
        };
        assert_eq!(read, Some(right));
        assert_eq!(parse(7, "", "", ""), None, "it has ended");
        assert!(parse(7, "7 (x) Z", "", "").is_some(), "short");
    }

    #[test]
    fn children_count_for_their_task_and_strays_for_the_first() {
        let process =
            |pid, parent, pages| Process { pid, parent, resident_pages: pages, ticks: 1, ..Process::default() };
        // 30 is below 20, 40 lost its parent, 50 and 51 are each other's.
        let all = [
            process(10, 1, 1),
            process(20, 1, 2),
            process(30, 20, 4),
            process(40, 1, 8),
            process(50, 51, 16),
            process(51, 50, 32),
        ];
        let step = usage(Some(3), &[(4, 10), (5, 20)], &all, UNITS);
        let tasks: Vec<_> =
            step.tasks.iter().map(|task| (task.task, task.resident_bytes / 4096, task.cpu_ms)).collect();
        assert_eq!((tasks, step.pids.len()), (vec![(4, 57, 40), (5, 6, 20)], 6));
        assert_eq!(usage(None, &[], &all, UNITS).tasks.len(), 1, "nothing is known of its tasks");
    }

    #[test]
    fn a_cpus_speed_is_found() {
        let text = "processor\t: 0\ncpu MHz\t\t: 2600.123\n\nprocessor\t: 1\ncpu MHz\t\t: 800\n";
        assert_eq!([mhz(text, 0), mhz(text, 1), mhz(text, 2)], [2_600_000, 800_000, 0]);
    }
}
