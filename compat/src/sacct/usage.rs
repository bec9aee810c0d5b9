//! The figures of `sacct` about a step's tasks, such as `MaxRSS`, `AveDiskRead` and `TRESUsageInTot`.

use gpun_core::{
    job::Usage,
    task_usage::{Extreme, Metric, Spread, TaskUsage},
};

use super::report::SacctLine;
use crate::{format::FormatContext, text::time};

/// How a field combines a metric over the tasks of a step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Aggregate {
    Average,
    Max,
    /// The node of the task with the highest value.
    MaxNode,
    /// The number of the task with the highest value.
    MaxTask,
    Min,
    MinNode,
    MinTask,
    Total,
}

/// The two groups of `TRESUsage*` fields.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    In,
    /// Only the bytes written.
    Out,
}

/// The value of an [`Aggregate`].
enum Figure<'a> {
    Amount(u64),
    Node(&'a str),
    Task(u32),
}

/// The usage of the tasks of a step that has ended.
pub(super) struct StepUsage<'a> {
    usage: TaskUsage,
    nodes: &'a [String],
    /// False if the tasks were not measured one by one. Only CPU time and memory are known then.
    is_by_task: bool,
}

impl<'a> StepUsage<'a> {
    /// Returns `None` for a job's line, and for a step that is running or was too short to be sampled.
    pub(super) fn of(line: &SacctLine<'a>, shown: &FormatContext<'_>) -> Option<Self> {
        let whole = line.sampled(shown)?;
        let by_task = line.task_usage().cloned();
        let is_by_task = by_task.is_some();
        let usage = by_task.unwrap_or_else(|| estimate(whole, line.tasks().unwrap_or(1)));
        Some(Self { usage, nodes: line.nodes(), is_by_task })
    }

    pub(super) fn spread(&self, metric: Metric) -> Option<Spread> {
        let is_known = self.is_by_task || matches!(metric, Metric::Cpu | Metric::Resident);
        is_known.then(|| self.usage.spread(metric))
    }

    pub(super) fn average(&self, spread: Spread) -> u64 {
        spread.total / u64::from(self.usage.tasks.max(1))
    }

    pub(super) fn node(&self, extreme: Extreme) -> &'a str {
        self.nodes.get(extreme.node as usize).map_or("", String::as_str)
    }

    fn figure(&self, spread: Spread, aggregate: Aggregate) -> Figure<'a> {
        match aggregate {
            Aggregate::Average => Figure::Amount(self.average(spread)),
            Aggregate::Max => Figure::Amount(spread.max.amount),
            Aggregate::MaxNode => Figure::Node(self.node(spread.max)),
            Aggregate::MaxTask => Figure::Task(spread.max.task),
            Aggregate::Min => Figure::Amount(spread.min.amount),
            Aggregate::MinNode => Figure::Node(self.node(spread.min)),
            Aggregate::MinTask => Figure::Task(spread.min.task),
            Aggregate::Total => Figure::Amount(spread.total),
        }
    }

    /// Formats an aggregate, or returns `None` if the metric is unknown. `show` formats an amount.
    fn text(&self, metric: Metric, aggregate: Aggregate, show: impl Fn(u64) -> String) -> Option<String> {
        Some(match self.figure(self.spread(metric)?, aggregate) {
            Figure::Amount(amount) => show(amount),
            Figure::Node(name) => name.to_owned(),
            Figure::Task(number) => number.to_string(),
        })
    }

    /// Formats an energy that was not measured. As in Slurm without a plugin for it, it is 0 and belongs to no task.
    fn energy(&self, aggregate: Aggregate) -> Option<String> {
        match self.figure(Spread::default(), aggregate) {
            Figure::Amount(_) => Some("0".to_owned()),
            Figure::Node(name) => Some(name.to_owned()),
            Figure::Task(_) => None,
        }
    }
}

/// Estimates the tasks of a record from an earlier version: each has the largest one's memory and the mean CPU time.
fn estimate(whole: Usage, tasks: u32) -> TaskUsage {
    let count = u64::from(tasks.max(1));
    let cpu_ms = whole.user_ms.saturating_add(whole.system_ms);
    let bytes = whole.max_rss_kib.saturating_mul(1024);
    TaskUsage {
        tasks,
        cpu_ms: Spread { total: cpu_ms, ..Spread::of_task(0, cpu_ms / count) },
        resident_bytes: Spread { total: bytes.saturating_mul(count), ..Spread::of_task(0, bytes) },
        ..TaskUsage::default()
    }
}

/// Formats a size in `unit`, one of `KMGTP`, with two decimal places.
fn size_with_decimals(bytes: u64, unit: char) -> String {
    let step = u128::from(bytes_in(unit));
    // Slurm rounds to the nearest.
    let hundredths = (u128::from(bytes) * 100 + step / 2) / step;
    format!("{}.{:02}{unit}", hundredths / 100, hundredths % 100)
}

/// Formats a size in `unit`, without decimal places if it is a whole number.
pub(super) fn size_in_unit(bytes: u64, unit: char) -> String {
    let step = bytes_in(unit);
    if bytes.is_multiple_of(step) { format!("{}{unit}", bytes / step) } else { size_with_decimals(bytes, unit) }
}

fn bytes_in(unit: char) -> u64 {
    1024 << (10 * "KMGTP".find(unit).unwrap_or(0))
}

/// Formats an amount as the `TRESUsage*` fields do.
fn amount_text(amount: u64, metric: Metric, line: &SacctLine<'_>, shown: &FormatContext<'_>) -> String {
    match (metric, line.unit) {
        (Metric::Cpu, _) => time::long(amount / 1000),
        (Metric::PageFaults, _) => amount.to_string(),
        (_, Some(unit)) => size_in_unit(amount, unit),
        (Metric::Resident | Metric::Virtual, None) if !shown.noconvert => format!("{}K", amount / 1024),
        (_, None) => amount.to_string(),
    }
}

/// Formats a field for one metric, such as `MaxRSSNode`.
pub(super) fn field_text(
    line: &SacctLine<'_>,
    shown: &FormatContext<'_>,
    metric: Metric,
    aggregate: Aggregate,
) -> String {
    let show = |amount| match (metric, line.unit) {
        // These are in MiB even with `--noconvert`.
        (Metric::Read | Metric::Written, None) => size_with_decimals(amount, 'M'),
        _ => amount_text(amount, metric, line, shown),
    };
    StepUsage::of(line, shown).and_then(|usage| usage.text(metric, aggregate, show)).unwrap_or_default()
}

/// Formats a field `TRESUsage*`.
pub(super) fn tres_usage_text(
    line: &SacctLine<'_>,
    shown: &FormatContext<'_>,
    direction: Direction,
    aggregate: Aggregate,
) -> String {
    let usage = StepUsage::of(line, shown);
    let text = |metric| usage.as_ref()?.text(metric, aggregate, |amount| amount_text(amount, metric, line, shown));
    let is_sum = matches!(aggregate, Aggregate::Average | Aggregate::Total);
    let energy = match &usage {
        Some(usage) => usage.energy(aggregate),
        None => (is_sum && !line.is_job() && line.ended().is_some()).then(|| "0".to_owned()),
    };
    // GPUs are measured for each node of a job, not for its tasks. So the job's own line has them too.
    let shows_gpus = is_sum || matches!(aggregate, Aggregate::Max | Aggregate::Min);
    let gpu = if shows_gpus { line.usage().gpu } else { None };
    let energy_in = match (line.energy_j(), aggregate) {
        (Some(0), _) => energy.clone(),
        (Some(joules), Aggregate::Total) => Some(joules.to_string()),
        (Some(joules), Aggregate::Average) => Some((joules / u64::from(line.tasks().unwrap_or(1).max(1))).to_string()),
        _ => None,
    };
    let entries = match direction {
        Direction::In => vec![
            ("cpu", text(Metric::Cpu)),
            ("energy", energy_in),
            ("fs/disk", text(Metric::Read)),
            ("gres/gpumem", gpu.map(|gpu| format!("{}M", gpu.memory.0))),
            ("gres/gpuutil", gpu.and_then(|gpu| gpu.percent).map(|percent| percent.to_string())),
            ("mem", text(Metric::Resident)),
            ("pages", text(Metric::PageFaults)),
            ("vmem", text(Metric::Virtual)),
        ],
        Direction::Out => vec![("energy", energy), ("fs/disk", text(Metric::Written))],
    };
    let known: Vec<String> = entries.into_iter().filter_map(|(name, text)| Some(format!("{name}={}", text?))).collect();
    known.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_in_a_unit() {
        for (kib, unit, want) in [
            (409_600, 'G', "0.39G"),
            (409_600, 'K', "409600K"),
            (8_192, 'G', "0.01G"),
            (1, 'G', "0.00G"),
            (3_145_728, 'G', "3G"),
            (0, 'P', "0P"),
        ] {
            assert_eq!(size_in_unit(kib * 1024, unit), want);
        }
    }
}
