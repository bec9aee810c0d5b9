//! `sstat`: what the tasks of running steps use, as lines of fields.

use super::options::{Options, PIDS, USUAL};
use crate::{
    format::columns::{Named, Table, rows},
    text::{hostlist, time},
};

/// What one task uses, with all processes that it started.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Task {
    /// Its number.
    pub number: u32,
    /// Its node.
    pub node: String,
    /// Memory, in bytes.
    pub resident: u64,
    /// The most memory that it ever had, in bytes.
    pub peak: u64,
    /// Address space, in bytes.
    pub virtual_size: u64,
    /// Processor time, in milliseconds.
    pub cpu_ms: u64,
    /// Pages that had to be read from disk.
    pub pages: u64,
    /// Bytes read from disk.
    pub read: u64,
    /// Bytes written to it.
    pub written: u64,
    /// Speed of its CPU, in kHz.
    pub cpu_khz: u64,
    /// GPU memory, in bytes; none: its job has no GPU that tells.
    pub gpu_bytes: Option<u64>,
    /// Utilisation of GPUs, in percent.
    pub gpu_percent: u64,
}

/// A step that runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Step {
    /// `17.0`, `17.batch`.
    pub id: String,
    /// Its tasks on all nodes.
    pub tasks: Vec<Task>,
    /// Its nodes with the processes there.
    pub nodes: Vec<(String, Vec<u32>)>,
}

/// One line.
struct Line<'a> {
    step: &'a Step,
    nodes: &'a [(String, Vec<u32>)],
    noconvert: bool,
}

/// What is counted for each task.
type Count = fn(&Task) -> u64;

const CPU: Count = |task| task.cpu_ms / 1000;
const MEMORY: Count = |task| task.peak;
const VIRTUAL: Count = |task| task.virtual_size;
const PAGES: Count = |task| task.pages;
const READ: Count = |task| task.read;
const WRITTEN: Count = |task| task.written;

/// The largest unit that leaves no rest.
fn size(bytes: u64, noconvert: bool) -> String {
    let (mut left, mut units) = (bytes, "KMGTP".chars());
    let mut unit = None;
    while !noconvert && left >= 1024 && left % 1024 == 0 {
        let Some(next) = units.next() else { break };
        (left, unit) = (left / 1024, Some(next));
    }
    unit.map_or_else(|| left.to_string(), |unit| format!("{left}{unit}"))
}

impl Line<'_> {
    fn most(&self, count: Count) -> Option<&Task> {
        // Of several, the first.
        self.step.tasks.iter().rev().max_by_key(|task| count(task))
    }

    fn least(&self, count: Count) -> Option<&Task> {
        self.step.tasks.iter().min_by_key(|task| count(task))
    }

    fn total(&self, count: Count) -> u64 {
        self.step.tasks.iter().map(count).fold(0, u64::saturating_add)
    }

    fn average(&self, count: Count) -> u64 {
        self.total(count) / (self.step.tasks.len() as u64).max(1)
    }

    fn size(&self, bytes: u64) -> String {
        size(bytes, self.noconvert)
    }

    /// All that counts as taken in, with a text for each.
    fn taken_in(&self, text: impl Fn(Count) -> (u64, Option<String>)) -> String {
        let value = |count: Count, show: &dyn Fn(u64) -> String| {
            let (value, name) = text(count);
            name.unwrap_or_else(|| show(value))
        };
        let (bytes, number) = (|value| self.size(value), |value: u64| value.to_string());
        let energy = value(|_| 0, &number);
        let gpus = self.step.tasks.iter().any(|task| task.gpu_bytes.is_some()).then(|| {
            let memory = value(|task| task.gpu_bytes.unwrap_or(0), &bytes);
            format!("gres/gpumem={memory},gres/gpuutil={},", value(|task| task.gpu_percent, &number))
        });
        let gpus = gpus.unwrap_or_default();
        format!(
            "cpu={},energy={energy},fs/disk={},{gpus}mem={},pages={},vmem={}",
            value(CPU, &time::long),
            value(READ, &bytes),
            value(MEMORY, &bytes),
            value(PAGES, &number),
            value(VIRTUAL, &bytes)
        )
    }

    /// The same for what it gives out.
    fn given_out(&self, text: impl Fn(Count) -> (u64, Option<String>)) -> String {
        let (energy, disk) = (text(|_| 0), text(WRITTEN));
        format!(
            "energy={},fs/disk={}",
            energy.1.unwrap_or_else(|| energy.0.to_string()),
            disk.1.unwrap_or_else(|| self.size(disk.0))
        )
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

fn node(task: Option<&Task>) -> String {
    task.map_or_else(String::new, |task| task.node.clone())
}

fn number(task: Option<&Task>) -> String {
    task.map_or_else(String::new, |task| task.number.to_string())
}

/// One field.
struct Field {
    named: Named,
    value: fn(&Line<'_>) -> String,
}

const fn field(name: &'static str, width: i16, value: fn(&Line<'_>) -> String) -> Field {
    Field { named: (name, width), value }
}

/// All fields, in the order of `--helpformat`.
#[rustfmt::skip]
static FIELDS: &[Field] = &[
    field("AveCPU", 10, |l| time::long(l.average(CPU))),
    field("AveCPUFreq", 10, |l| l.frequency()),
    field("AveDiskRead", 12, |l| l.size(l.average(READ))),
    field("AveDiskWrite", 12, |l| l.size(l.average(WRITTEN))),
    field("AvePages", 10, |l| l.average(PAGES).to_string()),
    field("AveRSS", 10, |l| l.size(l.average(|task| task.resident))),
    field("AveVMSize", 10, |l| l.size(l.average(VIRTUAL))),
    // Nothing here measures it, and no frequency can be asked for.
    field("ConsumedEnergy", 14, |_| "0".to_owned()),
    field("ConsumedEnergyRaw", 17, |_| "0".to_owned()),
    field("JobID", -12, |l| l.step.id.clone()),
    field("MaxDiskRead", 12, |l| l.size(l.most(READ).map_or(0, READ))),
    field("MaxDiskReadNode", 15, |l| node(l.most(READ))),
    field("MaxDiskReadTask", 15, |l| number(l.most(READ))),
    field("MaxDiskWrite", 12, |l| l.size(l.most(WRITTEN).map_or(0, WRITTEN))),
    field("MaxDiskWriteNode", 16, |l| node(l.most(WRITTEN))),
    field("MaxDiskWriteTask", 16, |l| number(l.most(WRITTEN))),
    field("MaxPages", 8, |l| l.most(PAGES).map_or(0, PAGES).to_string()),
    field("MaxPagesNode", 12, |l| node(l.most(PAGES))),
    field("MaxPagesTask", 14, |l| number(l.most(PAGES))),
    field("MaxRSS", 10, |l| l.size(l.most(MEMORY).map_or(0, MEMORY))),
    field("MaxRSSNode", 10, |l| node(l.most(MEMORY))),
    field("MaxRSSTask", 10, |l| number(l.most(MEMORY))),
    field("MaxVMSize", 10, |l| l.size(l.most(VIRTUAL).map_or(0, VIRTUAL))),
    field("MaxVMSizeNode", 14, |l| node(l.most(VIRTUAL))),
    field("MaxVMSizeTask", 14, |l| number(l.most(VIRTUAL))),
    field("MinCPU", 10, |l| time::long(l.least(CPU).map_or(0, CPU))),
    field("MinCPUNode", 10, |l| node(l.least(CPU))),
    field("MinCPUTask", 10, |l| number(l.least(CPU))),
    field("Nodelist", 20, |l| hostlist::compress(l.nodes.iter().map(|(name, _)| name.as_str()))),
    field("NTasks", 8, |l| l.step.tasks.len().to_string()),
    field("Pids", 20, |l| l.nodes.iter().flat_map(|(_, pids)| pids).map(u32::to_string).collect::<Vec<_>>().join(",")),
    field("ReqCPUFreq", 13, |_| "Unknown".to_owned()),
    field("ReqCPUFreqMin", 13, |_| "Unknown".to_owned()),
    field("ReqCPUFreqMax", 13, |_| "Unknown".to_owned()),
    field("ReqCPUFreqGov", 13, |_| "Unknown".to_owned()),
    field("TRESUsageInAve", 14, |l| l.taken_in(|count| (l.average(count), None))),
    field("TRESUsageInMax", 14, |l| l.taken_in(|count| (l.most(count).map_or(0, count), None))),
    field("TRESUsageInMaxNode", 18, |l| l.taken_in(|count| (0, Some(node(l.most(count)))))),
    field("TRESUsageInMaxTask", 18, |l| l.taken_in(|count| (0, Some(number(l.most(count)))))),
    field("TRESUsageInMin", 14, |l| l.taken_in(|count| (l.least(count).map_or(0, count), None))),
    field("TRESUsageInMinNode", 18, |l| l.taken_in(|count| (0, Some(node(l.least(count)))))),
    field("TRESUsageInMinTask", 18, |l| l.taken_in(|count| (0, Some(number(l.least(count)))))),
    field("TRESUsageInTot", 14, |l| l.taken_in(|count| (l.total(count), None))),
    field("TRESUsageOutAve", 15, |l| l.given_out(|count| (l.average(count), None))),
    field("TRESUsageOutMax", 15, |l| l.given_out(|count| (l.most(count).map_or(0, count), None))),
    field("TRESUsageOutMaxNode", 19, |l| l.given_out(|count| (0, Some(node(l.most(count)))))),
    field("TRESUsageOutMaxTask", 19, |l| l.given_out(|count| (0, Some(number(l.most(count)))))),
    field("TRESUsageOutMin", 15, |l| l.given_out(|count| (l.least(count).map_or(0, count), None))),
    field("TRESUsageOutMinNode", 19, |l| l.given_out(|count| (0, Some(node(l.least(count)))))),
    field("TRESUsageOutMinTask", 19, |l| l.given_out(|count| (0, Some(number(l.least(count)))))),
    field("TRESUsageOutTot", 15, |l| l.given_out(|count| (l.total(count), None))),
];

/// A listing, step by step.
pub struct Listing<'o> {
    options: &'o Options,
    table: Table,
}

impl<'o> Listing<'o> {
    /// Reads the fields that are asked for, and prints the header.
    ///
    /// # Errors
    /// The first field that does not exist.
    pub fn new(options: &'o Options) -> Result<Self, String> {
        let named: Vec<Named> = FIELDS.iter().map(|field| field.named).collect();
        let usual = if options.pids { PIDS } else { USUAL };
        let mut table = Table::new(&named, options.format.as_deref().unwrap_or(usual), options.parsable, None)?;
        if !options.no_header {
            table.header();
        }
        Ok(Self { options, table })
    }

    /// Adds a step: one line, or with `--pidformat` one for each of its nodes.
    pub fn add(&mut self, step: &Step) {
        let together = if self.options.pids { 1 } else { step.nodes.len().max(1) };
        for nodes in step.nodes.chunks(together) {
            let line = Line { step, nodes, noconvert: self.options.noconvert };
            self.table.line(|field| FIELDS.get(field).map_or_else(String::new, |field| (field.value)(&line)));
        }
    }

    /// What is printed so far.
    pub fn take(&mut self) -> String {
        self.table.take()
    }
}

/// The names of the fields.
pub fn fields() -> String {
    rows(FIELDS.iter().map(|field| field.named.0.to_owned()), 4, 19)
}

/// Names and usual widths of the fields.
pub fn widths() -> impl Iterator<Item = Named> {
    FIELDS.iter().map(|field| field.named)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step() -> Step {
        let task = |number, node: &str, kib: u64, cpu_ms| Task {
            number,
            node: node.to_owned(),
            resident: kib << 10,
            peak: kib << 10,
            cpu_ms,
            read: 5,
            cpu_khz: 2_600_000,
            ..Task::default()
        };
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
            parsable: Some(crate::format::columns::Ending::Nothing),
            no_header: true,
            ..Options::default()
        };
        assert_eq!(shown(&options), "7.0|300K|n1|1|238933|00:00:03|n1|1|00:00:22|3|2.60G|n[1-2]|10,11,12\n");
        let tres = Options { format: Some("tresusageinmax,tresusageinmaxnode,tresusageouttot".to_owned()), ..options };
        let right = "cpu=00:01:01,energy=0,fs/disk=5,mem=300K,pages=0,vmem=0|cpu=n1,energy=n1,fs/disk=n1,mem=n1,pages=n1,vmem=n1|\
            energy=0,fs/disk=0\n";
        assert_eq!(shown(&tres), right);
    }

    #[test]
    fn processes_are_listed_node_by_node() {
        let right = "JobID                    Nodelist                 Pids \n\
            ------------ -------------------- -------------------- \n\
            7.0                            n1                10,11 \n\
            7.0                            n2                   12 \n";
        assert_eq!(shown(&Options { pids: true, ..Options::default() }), right);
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
