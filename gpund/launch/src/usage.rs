//! The files in a job's folder that hold the counters of its tasks. The job itself cannot reach them.
//!
//! The daemon writes the samples, and the restore writes what the checkpoint has carried. The supervisor and the steps'
//! processes only read both. A missing or torn file counts as empty.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use gpun_init::{ResourceUsage, ScriptExit};
use gpun_node::usage::{JobCounters, Samples, TaskCounters, TaskId, TasksAtEnd};

use super::folder::{JobDir, read_json, write_json};
use crate::entry::JobEntry;

fn current_file(dir: &JobDir) -> PathBuf {
    dir.entry(JobEntry::Usage)
}

fn earlier_file(dir: &JobDir) -> PathBuf {
    dir.entry(JobEntry::EarlierUsage)
}

pub fn read_samples(dir: &JobDir) -> Samples {
    Samples {
        earlier: read_json(&earlier_file(dir)).unwrap_or_default(),
        current: read_json(&current_file(dir)).unwrap_or_default(),
    }
}

pub fn write_current(dir: &JobDir, counters: &JobCounters) -> io::Result<()> {
    write_json(&current_file(dir), counters, false)
}

pub fn write_earlier(dir: &JobDir, counters: &JobCounters) -> io::Result<()> {
    write_json(&earlier_file(dir), &counters.clone().bounded(), false)
}

/// Returns what a task that has ended has used. `reported` comes from process 1, which the job may have influenced, so
/// it can only raise the samples.
pub fn of_ended_task(dir: &JobDir, task: TaskId, reported: Option<ResourceUsage>) -> Option<TaskCounters> {
    read_samples(dir).total(task, reported.map(to_counters))
}

/// Returns what the batch script and the `saved_steps` have used, or `None` if nothing was sampled or reported.
pub fn at_end(
    dir: &JobDir,
    end: Option<&ScriptExit>,
    saved_steps: BTreeMap<u32, BTreeMap<u32, TaskCounters>>,
) -> Option<Box<TasksAtEnd>> {
    let script = of_ended_task(dir, TaskId::SCRIPT, end.and_then(|end| end.usage));
    (script.is_some() || !saved_steps.is_empty()).then(|| Box::new(TasksAtEnd { script, saved_steps }))
}

fn to_counters(usage: ResourceUsage) -> TaskCounters {
    TaskCounters {
        user_ms: usage.user_us / 1000,
        system_ms: usage.system_us / 1000,
        resident_bytes: usage.max_rss_kib.saturating_mul(1024),
        virtual_bytes: 0,
        page_faults: usage.major_faults,
        read_bytes: usage.read_bytes,
        written_bytes: usage.written_bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_and_the_report_of_process_1_are_combined() {
        let temp = tempfile::tempdir().unwrap();
        let dir = JobDir::new(temp.path());
        assert_eq!(at_end(&dir, None, BTreeMap::new()), None);

        let sample = TaskCounters { read_bytes: 700, written_bytes: 100, ..TaskCounters::default() };
        let counters = JobCounters::from(vec![(TaskId::SCRIPT, sample)]);
        write_current(&dir, &counters).unwrap();
        write_earlier(&dir, &counters).unwrap();
        let reported = ResourceUsage { max_rss_kib: u64::MAX, written_bytes: 1024, ..ResourceUsage::default() };
        let expected = TaskCounters { resident_bytes: u64::MAX, read_bytes: 1400, written_bytes: 1124, ..sample };
        assert_eq!(of_ended_task(&dir, TaskId::SCRIPT, Some(reported)), Some(expected));
    }
}
