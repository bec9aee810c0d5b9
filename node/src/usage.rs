//! The counters of a job's tasks on one node, and how samples, final figures and earlier attempts combine.
//!
//! Every figure is a lower bound: a sample misses what happens after it, and the kernel's figures for a task that has
//! ended miss the processes that it did not wait for. So two figures for one attempt combine to the greater.

use std::collections::BTreeMap;

use gpun_core::task_usage::{Spread, TaskUsage};
use serde::{Deserialize, Serialize};

/// The most tasks whose counters are taken over from a checkpoint, which may come from an untrusted machine.
const CARRIED_TASKS_MAX: usize = 4096;

/// The usage of one task, together with the processes that it has started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskCounters {
    pub user_ms: u64,
    pub system_ms: u64,
    /// The peak of resident memory.
    pub resident_bytes: u64,
    /// The peak size of the address space.
    pub virtual_bytes: u64,
    pub page_faults: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
}

impl TaskCounters {
    /// Combines two figures for the same attempt.
    #[must_use]
    pub fn at_least(self, other: Self) -> Self {
        // The kernel splits CPU time by estimate, so both parts come from the same figure.
        let busier = if other.cpu_ms() > self.cpu_ms() { other } else { self };
        Self {
            user_ms: busier.user_ms,
            system_ms: busier.system_ms,
            resident_bytes: self.resident_bytes.max(other.resident_bytes),
            virtual_bytes: self.virtual_bytes.max(other.virtual_bytes),
            page_faults: self.page_faults.max(other.page_faults),
            read_bytes: self.read_bytes.max(other.read_bytes),
            written_bytes: self.written_bytes.max(other.written_bytes),
        }
    }

    /// Adds what the task used up to its checkpoint, because a restored process counts from zero. CPU time is not
    /// added: it is compared with the run time, which belongs to one attempt.
    fn after(self, earlier: Self) -> Self {
        Self {
            resident_bytes: self.resident_bytes.max(earlier.resident_bytes),
            virtual_bytes: self.virtual_bytes.max(earlier.virtual_bytes),
            page_faults: self.page_faults.saturating_add(earlier.page_faults),
            read_bytes: self.read_bytes.saturating_add(earlier.read_bytes),
            written_bytes: self.written_bytes.saturating_add(earlier.written_bytes),
            ..self
        }
    }

    pub fn cpu_ms(self) -> u64 {
        self.user_ms.saturating_add(self.system_ms)
    }

    /// Returns the counters in the form of a report about the task with this number.
    pub fn report(self, task: u32) -> TaskUsage {
        TaskUsage {
            tasks: 1,
            cpu_ms: Spread::of_task(task, self.cpu_ms()),
            system_ms: self.system_ms,
            resident_bytes: Spread::of_task(task, self.resident_bytes),
            // Only samples see the address space, which is never smaller than its resident part.
            virtual_bytes: Spread::of_task(task, self.virtual_bytes.max(self.resident_bytes)),
            page_faults: Spread::of_task(task, self.page_faults),
            read_bytes: Spread::of_task(task, self.read_bytes),
            written_bytes: Spread::of_task(task, self.written_bytes),
        }
    }
}

/// Summarises the tasks of a step, by their numbers, for the controller.
pub fn summarize(tasks: &BTreeMap<u32, TaskCounters>) -> Option<Box<TaskUsage>> {
    let reports = tasks.iter().map(|(task, counters)| counters.report(*task));
    reports.reduce(|sum, report| sum.merge(&report)).map(Box::new)
}

/// The counters that are reported with the end of an attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TasksAtEnd {
    /// The batch script without its steps.
    pub script: Option<TaskCounters>,
    /// The tasks that continue elsewhere, by the numbers of their step and of the task.
    pub saved_steps: BTreeMap<u32, BTreeMap<u32, TaskCounters>>,
}

impl TasksAtEnd {
    pub(crate) fn report_saved_steps(&self) -> Vec<(u32, TaskUsage)> {
        self.saved_steps.iter().filter_map(|(step, tasks)| Some((*step, *summarize(tasks)?))).collect()
    }
}

/// Identifies a task within its job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TaskId {
    /// `None` for the batch script.
    pub step: Option<u32>,
    pub task: u32,
}

impl TaskId {
    pub const SCRIPT: Self = Self { step: None, task: 0 };
}

/// The counters of a job's tasks. They are stored as a list, because the keys of JSON are strings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(TaskId, TaskCounters)>", into = "Vec<(TaskId, TaskCounters)>")]
pub struct JobCounters(BTreeMap<TaskId, TaskCounters>);

impl From<Vec<(TaskId, TaskCounters)>> for JobCounters {
    fn from(tasks: Vec<(TaskId, TaskCounters)>) -> Self {
        Self(tasks.into_iter().collect())
    }
}

impl From<JobCounters> for Vec<(TaskId, TaskCounters)> {
    fn from(counters: JobCounters) -> Self {
        counters.0.into_iter().collect()
    }
}

impl JobCounters {
    pub fn add_sample(&mut self, task: TaskId, sample: TaskCounters) {
        let known = self.0.entry(task).or_default();
        *known = known.at_least(sample);
    }

    /// Removes the tasks of the steps for which `is_needed` returns false.
    pub fn retain_steps(&mut self, is_needed: impl Fn(u32) -> bool) {
        self.0.retain(|id, _| id.step.is_none_or(&is_needed));
    }

    /// Limits the number of tasks. The script sorts first, and so is kept.
    #[must_use]
    pub fn bounded(self) -> Self {
        Self(self.0.into_iter().take(CARRIED_TASKS_MAX).collect())
    }
}

/// Everything that a node knows of a job's tasks from sampling them.
#[derive(Clone, Debug, Default)]
pub struct Samples {
    /// The counters up to the checkpoint from which the attempt continues.
    pub earlier: JobCounters,
    pub current: JobCounters,
}

impl Samples {
    /// Returns what a task has used, given the `latest` figure for this attempt. `None` if nothing is known of it.
    pub fn total(&self, task: TaskId, latest: Option<TaskCounters>) -> Option<TaskCounters> {
        let current = self.current.0.get(&task).copied().into_iter().chain(latest).reduce(TaskCounters::at_least);
        match self.earlier.0.get(&task) {
            Some(earlier) => Some(current.unwrap_or_default().after(*earlier)),
            None => current,
        }
    }

    /// Returns the counters that a checkpoint carries to the next attempt.
    pub fn for_checkpoint(&self) -> JobCounters {
        let tasks = self.earlier.0.keys().chain(self.current.0.keys());
        JobCounters(tasks.filter_map(|task| Some((*task, self.total(*task, None)?))).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TASK: TaskId = TaskId { step: Some(3), task: 1 };

    fn counters(user_ms: u64, resident_bytes: u64, read_bytes: u64) -> TaskCounters {
        TaskCounters { user_ms, resident_bytes, read_bytes, ..TaskCounters::default() }
    }

    #[test]
    fn peaks_and_sums_continue_across_moves() {
        let mut first = Samples::default();
        assert_eq!(first.total(TASK, None), None);
        first.current.add_sample(TASK, counters(10, 500, 7));
        first.current.add_sample(TASK, counters(20, 100, 9));
        assert_eq!(first.total(TASK, Some(counters(25, 200, 0))), Some(counters(25, 500, 9)));

        let mut second = Samples { earlier: first.for_checkpoint(), ..Samples::default() };
        second.current.add_sample(TASK, counters(5, 100, 1));
        let third = Samples { earlier: second.for_checkpoint(), ..Samples::default() };
        assert_eq!(third.total(TASK, Some(counters(2, 50, 4))), Some(counters(2, 500, 14)));
        assert_eq!(third.total(TASK, Some(counters(0, 0, u64::MAX))), Some(counters(0, 500, u64::MAX)));
    }

    #[test]
    fn the_script_outlasts_steps_that_are_dropped() {
        let tasks: Vec<_> = (0..5000).map(|task| (TaskId { step: Some(0), task }, counters(1, 1, 1))).collect();
        let mut all = JobCounters::from(tasks);
        all.add_sample(TaskId::SCRIPT, counters(1, 1, 1));
        let mut kept = all.bounded();
        assert_eq!(kept.0.len(), CARRIED_TASKS_MAX);
        kept.retain_steps(|step| step != 0);
        assert_eq!(Vec::from(kept), [(TaskId::SCRIPT, counters(1, 1, 1))]);
    }

    #[test]
    fn a_summary_names_the_tasks() {
        let tasks = BTreeMap::from([(4, counters(0, 10, 0)), (5, counters(0, 200, 0)), (6, counters(0, 15, 0))]);
        let usage = summarize(&tasks).unwrap();
        let Spread { max, min, total } = usage.resident_bytes;
        assert_eq!((usage.tasks, max.task, min.task, total), (3, 5, 4, 225));
        assert_eq!(summarize(&BTreeMap::new()), None);
    }
}
