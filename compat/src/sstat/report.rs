//! Aggregates the usage of the tasks of running steps, and prints it as `sstat` does.

use super::options::{DEFAULT_FIELDS, Options, PIDS};
use crate::{
    format::columns::{FieldSpec, Table, name_grid},
    sacct::usage::Aggregate,
    text::{energy, hostlist, time},
};

/// The usage of one task, including all processes that it started.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Task {
    /// The task's rank in its step.
    pub number: u32,
    pub node: String,
    /// The current resident memory, in bytes.
    pub resident: u64,
    /// The highest resident memory so far, in bytes.
    pub peak: u64,
    /// The highest size of the address space so far, in bytes.
    pub virtual_size: u64,
    pub cpu_ms: u64,
    /// The number of pages that had to be read from disk.
    pub pages: u64,
    /// The bytes read, also from the page cache or a pipe.
    pub read: u64,
    /// The bytes written, also to a pipe.
    pub written: u64,
    /// The clock frequency of the task's CPU.
    pub cpu_khz: u64,
    /// The GPU memory in use. `None` means that the job has no GPU that reports it.
    pub gpu_bytes: Option<u64>,
    /// The utilisation of the GPUs.
    pub gpu_percent: u64,
    /// The energy of the job's GPUs on this node during the step. Only one task on each node has it.
    pub energy_j: Option<u64>,
}

/// A running step with the usage of its tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Step {
    /// The id as it is printed, such as `17.0` or `17.batch`.
    pub id: String,
    /// The tasks on all nodes.
    pub tasks: Vec<Task>,
    /// The name of each node, with the pids of the step's processes on it.
    pub nodes: Vec<(String, Vec<u32>)>,
}

/// A line of output. It covers all nodes of a step, or one node with `--pidformat`.
struct Line<'a> {
    step: &'a Step,
    nodes: &'a [(String, Vec<u32>)],
    noconvert: bool,
}

/// Returns one measured quantity of a task.
type Metric = fn(&Task) -> u64;

const CPU: Metric = |task| task.cpu_ms / 1000;
const MEMORY: Metric = |task| task.peak;
const VIRTUAL: Metric = |task| task.virtual_size;
const PAGES: Metric = |task| task.pages;
const READ: Metric = |task| task.read;
const WRITTEN: Metric = |task| task.written;
const ENERGY: Metric = |task| task.energy_j.unwrap_or(0);

/// Formats a size in the largest unit that divides it evenly, or in bytes with `noconvert`.
fn size(bytes: u64, noconvert: bool) -> String {
    let mut amount = bytes;
    let mut unit = "";
    for larger in ["K", "M", "G", "T", "P"] {
        if noconvert || amount == 0 || !amount.is_multiple_of(1024) {
            break;
        }
        amount /= 1024;
        unit = larger;
    }
    format!("{amount}{unit}")
}

impl Line<'_> {
    fn highest(&self, metric: Metric) -> Option<&Task> {
        // `max_by_key` returns the last of equal elements, and the first is wanted.
        self.step.tasks.iter().rev().max_by_key(|task| metric(task))
    }

    fn lowest(&self, metric: Metric) -> Option<&Task> {
        self.step.tasks.iter().min_by_key(|task| metric(task))
    }

    fn total(&self, metric: Metric) -> u64 {
        self.step.tasks.iter().map(metric).fold(0, u64::saturating_add)
    }

    fn average(&self, metric: Metric) -> u64 {
        self.total(metric) / (self.step.tasks.len() as u64).max(1)
    }

    fn size(&self, bytes: u64) -> String {
        size(bytes, self.noconvert)
    }

    /// Formats an aggregate of a metric. `show` is used if the aggregate is an amount rather than a node or task.
    fn aggregated(&self, aggregate: Aggregate, metric: Metric, show: impl Fn(u64) -> String) -> String {
        match aggregate {
            Aggregate::Average => show(self.average(metric)),
            Aggregate::Max => show(self.highest(metric).map_or(0, metric)),
            Aggregate::MaxNode => node_of(self.highest(metric)),
            Aggregate::MaxTask => number_of(self.highest(metric)),
            Aggregate::Min => show(self.lowest(metric).map_or(0, metric)),
            Aggregate::MinNode => node_of(self.lowest(metric)),
            Aggregate::MinTask => number_of(self.lowest(metric)),
            Aggregate::Total => show(self.total(metric)),
        }
    }

    fn aggregated_size(&self, aggregate: Aggregate, metric: Metric) -> String {
        self.aggregated(aggregate, metric, |bytes| self.size(bytes))
    }

    fn aggregated_number(&self, aggregate: Aggregate, metric: Metric) -> String {
        self.aggregated(aggregate, metric, |number| number.to_string())
    }

    /// Formats a field `TRESUsageIn*`.
    fn usage_in(&self, aggregate: Aggregate) -> String {
        let gpus = if self.step.tasks.iter().any(|task| task.gpu_bytes.is_some()) {
            let memory = self.aggregated_size(aggregate, |task| task.gpu_bytes.unwrap_or(0));
            let percent = self.aggregated_number(aggregate, |task| task.gpu_percent);
            format!("gres/gpumem={memory},gres/gpuutil={percent},")
        } else {
            String::new()
        };
        format!(
            "cpu={},energy={},fs/disk={},{gpus}mem={},pages={},vmem={}",
            self.aggregated(aggregate, CPU, time::long),
            self.aggregated_number(aggregate, ENERGY),
            self.aggregated_size(aggregate, READ),
            self.aggregated_size(aggregate, MEMORY),
            self.aggregated_number(aggregate, PAGES),
            self.aggregated_size(aggregate, VIRTUAL)
        )
    }

    /// Formats a field `TRESUsageOut*`.
    fn usage_out(&self, aggregate: Aggregate) -> String {
        format!(
            "energy={},fs/disk={}",
            self.aggregated_number(aggregate, |_| 0),
            self.aggregated_size(aggregate, WRITTEN)
        )
    }

    /// Formats the energy, or nothing for GPUs that do not report their power.
    fn energy(&self, is_raw: bool) -> String {
        let has_gpus = self.step.tasks.iter().any(|task| task.gpu_bytes.is_some());
        let is_known = self.step.tasks.iter().any(|task| task.energy_j.is_some());
        if has_gpus && !is_known { String::new() } else { energy::show(self.total(ENERGY), is_raw) }
    }

    fn frequency(&self) -> String {
        let khz = self.average(|task| task.cpu_khz);
        match khz {
            0 => "0".to_owned(),
            _ if self.noconvert => format!("{khz}K"),
            _ => format!("{}.{:02}G", khz / 1_000_000, khz % 1_000_000 / 10_000),
        }
    }
}

fn node_of(task: Option<&Task>) -> String {
    task.map_or_else(String::new, |task| task.node.clone())
}

fn number_of(task: Option<&Task>) -> String {
    task.map_or_else(String::new, |task| task.number.to_string())
}

/// A field that `sstat` can print.
struct Field {
    named: FieldSpec,
    value: fn(&Line<'_>) -> String,
}

const fn field(name: &'static str, width: i16, value: fn(&Line<'_>) -> String) -> Field {
    Field { named: (name, width), value }
}

/// Every field, in the order of `--helpformat`. In the closures, `l` is the [`Line`].
#[rustfmt::skip]
static FIELDS: &[Field] = &[
    field("AveCPU", 10, |l| time::long(l.average(CPU))),
    field("AveCPUFreq", 10, |l| l.frequency()),
    field("AveDiskRead", 12, |l| l.size(l.average(READ))),
    field("AveDiskWrite", 12, |l| l.size(l.average(WRITTEN))),
    field("AvePages", 10, |l| l.average(PAGES).to_string()),
    field("AveRSS", 10, |l| l.size(l.average(|task| task.resident))),
    field("AveVMSize", 10, |l| l.size(l.average(VIRTUAL))),
    field("ConsumedEnergy", 14, |l| l.energy(l.noconvert)),
    field("ConsumedEnergyRaw", 17, |l| l.energy(true)),
    field("JobID", -12, |l| l.step.id.clone()),
    field("MaxDiskRead", 12, |l| l.size(l.highest(READ).map_or(0, READ))),
    field("MaxDiskReadNode", 15, |l| node_of(l.highest(READ))),
    field("MaxDiskReadTask", 15, |l| number_of(l.highest(READ))),
    field("MaxDiskWrite", 12, |l| l.size(l.highest(WRITTEN).map_or(0, WRITTEN))),
    field("MaxDiskWriteNode", 16, |l| node_of(l.highest(WRITTEN))),
    field("MaxDiskWriteTask", 16, |l| number_of(l.highest(WRITTEN))),
    field("MaxPages", 8, |l| l.highest(PAGES).map_or(0, PAGES).to_string()),
    field("MaxPagesNode", 12, |l| node_of(l.highest(PAGES))),
    field("MaxPagesTask", 14, |l| number_of(l.highest(PAGES))),
    field("MaxRSS", 10, |l| l.size(l.highest(MEMORY).map_or(0, MEMORY))),
    field("MaxRSSNode", 10, |l| node_of(l.highest(MEMORY))),
    field("MaxRSSTask", 10, |l| number_of(l.highest(MEMORY))),
    field("MaxVMSize", 10, |l| l.size(l.highest(VIRTUAL).map_or(0, VIRTUAL))),
    field("MaxVMSizeNode", 14, |l| node_of(l.highest(VIRTUAL))),
    field("MaxVMSizeTask", 14, |l| number_of(l.highest(VIRTUAL))),
    field("MinCPU", 10, |l| time::long(l.lowest(CPU).map_or(0, CPU))),
    field("MinCPUNode", 10, |l| node_of(l.lowest(CPU))),
    field("MinCPUTask", 10, |l| number_of(l.lowest(CPU))),
    field("Nodelist", 20, |l| hostlist::compress(l.nodes.iter().map(|(name, _)| name.as_str()))),
    field("NTasks", 8, |l| l.step.tasks.len().to_string()),
    field("Pids", 20, |l| l.nodes.iter().flat_map(|(_, pids)| pids).map(u32::to_string).collect::<Vec<_>>().join(",")),
        // A frequency cannot be requested.
    field("ReqCPUFreq", 13, |_| "Unknown".to_owned()),
    field("ReqCPUFreqMin", 13, |_| "Unknown".to_owned()),
    field("ReqCPUFreqMax", 13, |_| "Unknown".to_owned()),
    field("ReqCPUFreqGov", 13, |_| "Unknown".to_owned()),
    field("TRESUsageInAve", 14, |l| l.usage_in(Aggregate::Average)),
    field("TRESUsageInMax", 14, |l| l.usage_in(Aggregate::Max)),
    field("TRESUsageInMaxNode", 18, |l| l.usage_in(Aggregate::MaxNode)),
    field("TRESUsageInMaxTask", 18, |l| l.usage_in(Aggregate::MaxTask)),
    field("TRESUsageInMin", 14, |l| l.usage_in(Aggregate::Min)),
    field("TRESUsageInMinNode", 18, |l| l.usage_in(Aggregate::MinNode)),
    field("TRESUsageInMinTask", 18, |l| l.usage_in(Aggregate::MinTask)),
    field("TRESUsageInTot", 14, |l| l.usage_in(Aggregate::Total)),
    field("TRESUsageOutAve", 15, |l| l.usage_out(Aggregate::Average)),
    field("TRESUsageOutMax", 15, |l| l.usage_out(Aggregate::Max)),
    field("TRESUsageOutMaxNode", 19, |l| l.usage_out(Aggregate::MaxNode)),
    field("TRESUsageOutMaxTask", 19, |l| l.usage_out(Aggregate::MaxTask)),
    field("TRESUsageOutMin", 15, |l| l.usage_out(Aggregate::Min)),
    field("TRESUsageOutMinNode", 19, |l| l.usage_out(Aggregate::MinNode)),
    field("TRESUsageOutMinTask", 19, |l| l.usage_out(Aggregate::MinTask)),
    field("TRESUsageOutTot", 15, |l| l.usage_out(Aggregate::Total)),
];

/// The output of `sstat`, built step by step.
pub struct Listing<'o> {
    options: &'o Options,
    table: Table,
}

impl<'o> Listing<'o> {
    /// Starts a listing with its header. The error is Slurm's message for an unknown field.
    pub fn new(options: &'o Options) -> Result<Self, String> {
        let named: Vec<FieldSpec> = FIELDS.iter().map(|field| field.named).collect();
        let default_format = if options.pids { PIDS } else { DEFAULT_FIELDS };
        let mut table =
            Table::new(&named, options.format.as_deref().unwrap_or(default_format), options.parsable, None)?;
        if !options.no_header {
            table.header();
        }
        Ok(Self { options, table })
    }

    /// Adds a step: one line, or with `--pidformat` one for each of its nodes.
    pub fn add(&mut self, step: &Step) {
        let nodes_per_line = if self.options.pids { 1 } else { step.nodes.len().max(1) };
        for nodes in step.nodes.chunks(nodes_per_line) {
            let line = Line { step, nodes, noconvert: self.options.noconvert };
            self.table.line(|field| FIELDS.get(field).map_or_else(String::new, |field| (field.value)(&line)));
        }
    }

    /// Removes and returns the text collected so far.
    pub fn take(&mut self) -> String {
        self.table.take()
    }
}

/// Returns the output of `--helpformat`.
pub fn fields() -> String {
    name_grid(FIELDS.iter().map(|field| field.named.0.to_owned()), 4, 19)
}

/// Returns the name and default width of each field.
pub fn widths() -> impl Iterator<Item = FieldSpec> {
    FIELDS.iter().map(|field| field.named)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(number: u32, node: &str, kib: u64, cpu_ms: u64) -> Task {
        Task {
            number,
            node: node.to_owned(),
            resident: kib << 10,
            peak: kib << 10,
            cpu_ms,
            read: 5,
            cpu_khz: 2_600_000,
            ..Task::default()
        }
    }

    fn step() -> Step {
        Step {
            id: "7.0".to_owned(),
            tasks: vec![task(0, "n1", 100, 61_000), task(1, "n1", 300, 3_000), task(2, "n2", 300, 3_500)],
            nodes: vec![("n1".to_owned(), vec![10, 11]), ("n2".to_owned(), vec![12])],
        }
    }

    fn shown(options: &Options) -> String {
        let mut listing = Listing::new(options).unwrap();
        listing.add(&step());
        listing.take()
    }

    #[test]
    fn tasks_are_compared_over_all_nodes() {
        let format = "jobid,maxrss,maxrssnode,maxrsstask,averss,mincpu,mincpunode,mincputask,avecpu,ntasks,avecpufreq,nodelist,pids";
        let options = Options {
            format: Some(format.to_owned()),
            parsable: Some(crate::format::columns::LineEnding::Nothing),
            no_header: true,
            ..Options::default()
        };
        assert_eq!(shown(&options), "7.0|300K|n1|1|238933|00:00:03|n1|1|00:00:22|3|2.60G|n[1-2]|10,11,12\n");
        let tres = Options { format: Some("tresusageinmax,tresusageinmaxnode,tresusageouttot".to_owned()), ..options };
        let expected = "cpu=00:01:01,energy=0,fs/disk=5,mem=300K,pages=0,vmem=0|cpu=n1,energy=n1,fs/disk=n1,mem=n1,pages=n1,vmem=n1|\
            energy=0,fs/disk=0\n";
        assert_eq!(shown(&tres), expected);
    }

    #[test]
    fn processes_are_listed_node_by_node() {
        let expected = "JobID                    Nodelist                 Pids \n\
            ------------ -------------------- -------------------- \n\
            7.0                            n1                10,11 \n\
            7.0                            n2                   12 \n";
        assert_eq!(shown(&Options { pids: true, ..Options::default() }), expected);
    }

    #[test]
    fn every_usual_field_exists() {
        assert!(Listing::new(&Options::default()).is_ok());
        assert_eq!(
            Listing::new(&Options { format: Some("foo".into()), ..Options::default() }).err().as_deref(),
            Some("Invalid field requested: \"foo\"")
        );
    }

    #[test]
    fn sizes_have_the_largest_unit_without_a_rest() {
        for (bytes, text) in
            [(0, "0"), (1023, "1023"), (1024, "1K"), (1_895_082, "1895082"), (3 << 30, "3G"), (3092 << 10, "3092K")]
        {
            assert_eq!(size(bytes, false), text);
            assert_eq!(size(bytes, true), bytes.to_string());
        }
    }
}
