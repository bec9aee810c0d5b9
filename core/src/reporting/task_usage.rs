//! Summarises the usage of a step's tasks in a record whose size does not depend on their number.

use minicbor::{Decode, Encode};

/// A quantity that is measured for each task. A task includes the processes that it has started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Metric {
    /// CPU time in milliseconds.
    Cpu,
    /// The peak of resident memory, in bytes.
    Resident,
    /// The peak size of the address space, in bytes.
    Virtual,
    /// Page faults that had to wait for a disk.
    PageFaults,
    /// Bytes read.
    Read,
    /// Bytes written.
    Written,
}

/// The highest or lowest amount of a metric, and the task that had it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
pub struct Extreme {
    #[n(0)]
    pub amount: u64,
    #[n(1)]
    pub task: u32,
    /// The position of the task's node among the step's nodes.
    #[n(2)]
    pub node: u32,
}

/// One metric over several tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
pub struct Spread {
    #[n(0)]
    pub max: Extreme,
    #[n(1)]
    pub min: Extreme,
    #[n(2)]
    pub total: u64,
}

impl Spread {
    /// Returns the spread of one task, on the step's first node.
    pub fn of_task(task: u32, amount: u64) -> Self {
        let only = Extreme { amount, task, node: 0 };
        Self { max: only, min: only, total: amount }
    }

    /// Combines two spreads. Among equal amounts the lower task wins, so the order of the nodes' reports is irrelevant.
    fn merge(self, other: Self) -> Self {
        let is_higher = (other.max.amount, self.max.task) > (self.max.amount, other.max.task);
        let is_lower = (other.min.amount, other.min.task) < (self.min.amount, self.min.task);
        Self {
            max: if is_higher { other.max } else { self.max },
            min: if is_lower { other.min } else { self.min },
            total: self.total.saturating_add(other.total),
        }
    }
}

/// The usage of a step's tasks, or of a batch script as a step with one task.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct TaskUsage {
    /// The number of tasks that were measured.
    #[n(0)]
    pub tasks: u32,
    #[n(1)]
    pub cpu_ms: Spread,
    /// The part of the total of `cpu_ms` that was spent in the kernel.
    #[n(2)]
    pub system_ms: u64,
    #[n(3)]
    pub resident_bytes: Spread,
    #[n(4)]
    pub virtual_bytes: Spread,
    #[n(5)]
    pub page_faults: Spread,
    #[n(6)]
    pub read_bytes: Spread,
    #[n(7)]
    pub written_bytes: Spread,
}

impl TaskUsage {
    /// Returns the CPU time of all tasks, and the peak memory of the largest.
    pub(crate) fn totals(&self) -> crate::job::Usage {
        crate::job::Usage {
            max_rss_kib: self.resident_bytes.max.amount / 1024,
            user_ms: self.cpu_ms.total.saturating_sub(self.system_ms),
            system_ms: self.system_ms,
            gpu: None,
            energy_j: None,
        }
    }

    pub fn spread(&self, metric: Metric) -> Spread {
        match metric {
            Metric::Cpu => self.cpu_ms,
            Metric::Resident => self.resident_bytes,
            Metric::Virtual => self.virtual_bytes,
            Metric::PageFaults => self.page_faults,
            Metric::Read => self.read_bytes,
            Metric::Written => self.written_bytes,
        }
    }

    /// Combines the usage of two sets of tasks.
    #[must_use]
    pub fn merge(&self, other: &Self) -> Self {
        Self {
            tasks: self.tasks.saturating_add(other.tasks),
            cpu_ms: self.cpu_ms.merge(other.cpu_ms),
            system_ms: self.system_ms.saturating_add(other.system_ms),
            resident_bytes: self.resident_bytes.merge(other.resident_bytes),
            virtual_bytes: self.virtual_bytes.merge(other.virtual_bytes),
            page_faults: self.page_faults.merge(other.page_faults),
            read_bytes: self.read_bytes.merge(other.read_bytes),
            written_bytes: self.written_bytes.merge(other.written_bytes),
        }
    }

    /// Attributes every extreme to the node at `position`, whatever the report of that node says.
    pub(crate) fn on_node(&self, position: u32) -> Self {
        let place = |spread: Spread| Spread {
            max: Extreme { node: position, ..spread.max },
            min: Extreme { node: position, ..spread.min },
            total: spread.total,
        };
        Self {
            tasks: self.tasks,
            cpu_ms: place(self.cpu_ms),
            system_ms: self.system_ms,
            resident_bytes: place(self.resident_bytes),
            virtual_bytes: place(self.virtual_bytes),
            page_faults: place(self.page_faults),
            read_bytes: place(self.read_bytes),
            written_bytes: place(self.written_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(task: u32, node: u32, bytes: u64) -> TaskUsage {
        TaskUsage { tasks: 1, read_bytes: Spread::of_task(task, bytes), ..TaskUsage::default() }.on_node(node)
    }

    #[test]
    fn the_order_of_reports_does_not_change_the_extremes() {
        let parts = [reading(0, 0, 5), reading(1, 1, u64::MAX), reading(2, 2, u64::MAX), reading(3, 3, 5)];
        let expected = Spread {
            max: Extreme { amount: u64::MAX, task: 1, node: 1 },
            min: Extreme { amount: 5, task: 0, node: 0 },
            total: u64::MAX,
        };
        for order in [[0, 1, 2, 3], [3, 2, 1, 0], [2, 0, 3, 1]] {
            let merged = order.into_iter().map(|index| parts[index].clone()).reduce(|sum, part| sum.merge(&part));
            assert_eq!(merged.map(|usage| (usage.tasks, usage.read_bytes)), Some((4, expected)), "{order:?}");
        }
    }
}
