//! `seff`: its command line, and its report of how much of its CPUs, memory and GPUs a job has used.
//!
//! The lines are those that sites' manuals show. The figures are those of `sacct`, for all attempts of the job.

use gpun_core::{
    JobId,
    history::AttemptRecord,
    job::{ArrayRole, JobState, NodeAlloc, Usage},
    run::{PartEnd, PartState, Run},
};

use crate::{
    format::{FormatContext, job::JobRow},
    names::job_state,
    option::{
        Command, Context, OptionError, Row, Show, Source,
        rows::{common, define_row},
    },
    sacct::report::{LinePart, SacctLine, selects_job},
    text::{jobid::Selector, time},
};

/// The parsed command line of `seff`.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// A text such as the help, to print instead of the report.
    pub show: Option<Show>,
    pub operands: Vec<String>,
}

define_row!(Options, &[]);

/// How `seff` reads its command line.
pub const COMMAND: Command<Options> =
    Command { program: "seff", rows: ROWS, bad_option_status: 1, options_first: false };

static ROWS: &[Row<Options>] = &[common!(help, Some('h'), show), common!(usage, None, show), common!(version, show)];

/// Parses the command line.
pub fn parse(args: &[String], context: &Context<'_>) -> Result<Options, OptionError> {
    let parsed = COMMAND.split(args)?;
    let mut options = Options::default();
    COMMAND.apply(&mut options, &parsed.options, Source::CommandLine, context)?;
    options.operands = parsed.operands;
    Ok(options)
}

/// Returns the report on the job that `selector` names, or `None` if it is not among `records`.
pub fn report(selector: &Selector, records: &[AttemptRecord], shown: &FormatContext<'_>) -> Option<String> {
    let attempts = find_attempts(selector, records);
    let job = attempts.last()?;
    let mut lines = describe(job, shown);
    let state = job.record.view.job.state;
    if state == JobState::Pending {
        lines.push("Efficiency not available for jobs in the PENDING state.".to_owned());
    } else {
        lines.extend(cpu_lines(&attempts, shown));
        lines.extend(memory_lines(job, &attempts, shown));
        lines.extend(gpu_lines(job, &attempts, shown));
        let runs = attempts.iter().filter(|attempt| attempt.record.view.job.run.is_some()).count();
        lines.extend(warnings(job, runs));
    }
    Some(lines.join("\n") + "\n")
}

/// Finds the attempts of one job, in their order. The id of an array selects all its tasks, of which the one with that
/// id of its own is meant.
fn find_attempts<'a>(selector: &Selector, records: &'a [AttemptRecord]) -> Vec<SacctLine<'a>> {
    let wanted_task = selector.tasks.as_ref().and_then(|tasks| tasks.iter().next());
    let mut found = Vec::new();
    for record in records {
        let job = &record.view.job;
        let task = match &job.array {
            Some(ArrayRole::Waiting { tasks }) => wanted_task.filter(|task| tasks.contains(*task)),
            _ => None,
        };
        if selects_job(selector, job, task) {
            let row = JobRow { view: &record.view, task };
            let part = LinePart::Job;
            found.push(SacctLine { record, row, asked: row, part, unit: None, cut: None, expand_patterns: false });
        }
    }
    let ids: Vec<JobId> = found.iter().map(|line| line.record.view.job.id).collect();
    let meant = ids.iter().find(|id| **id == JobId(selector.job)).or(ids.first());
    found.retain(|line| Some(&line.record.view.job.id) == meant);
    gpun_core::history::keep_last_round(&mut found, |line| &line.record.view.job);
    found
}

fn describe(line: &SacctLine<'_>, shown: &FormatContext<'_>) -> Vec<String> {
    let job = &line.record.view.job;
    let mut lines = vec![format!("Job ID: {}", job.id)];
    if job.array.is_some() {
        lines.push(format!("Array Job ID: {}", line.id(shown)));
    }
    lines.push(format!("Cluster: {}", shown.cluster));
    lines.push(format!("User/Group: {}/{}", job.owner.user, job.owner.group));
    let state = job_state::base(job.state).long;
    if job.state.is_final() {
        lines.push(format!("State: {state} (exit code {})", line.exit().code));
    } else {
        lines.push(format!("State: {state}"));
    }
    let cpus = line.row.cpu_count();
    if cpus == 1 {
        lines.push("Cores: 1".to_owned());
    } else {
        let nodes = u64::from(line.row.node_count().max(1));
        lines.push(format!("Nodes: {nodes}"));
        lines.push(format!("Cores per node: {}", cpus / nodes));
    }
    lines
}

fn cpu_lines(attempts: &[SacctLine<'_>], shown: &FormatContext<'_>) -> [String; 3] {
    let mut used_ms: u64 = 0;
    let mut elapsed_s: u64 = 0;
    let mut allocated_s: u64 = 0;
    for attempt in attempts {
        let usage = attempt.usage();
        let attempt_s = attempt.elapsed_s(shown);
        used_ms = used_ms.saturating_add(usage.user_ms).saturating_add(usage.system_ms);
        elapsed_s = elapsed_s.saturating_add(attempt_s);
        allocated_s = allocated_s.saturating_add(attempt_s.saturating_mul(attempt.cpus()));
    }
    let used_s = used_ms.saturating_add(500) / 1000;
    [
        format!("CPU Utilized: {}", time::long(used_s)),
        format!("CPU Efficiency: {} of {} core-walltime", percent(used_s, allocated_s), time::long(allocated_s)),
        format!("Job Wall-clock time: {}", time::long(elapsed_s)),
    ]
}

fn memory_lines(job: &SacctLine<'_>, attempts: &[SacctLine<'_>], shown: &FormatContext<'_>) -> [String; 2] {
    let (used_kib, is_estimate) = attempts.iter().map(peak_memory).max().unwrap_or_default();
    let remark = if is_estimate { " (estimated maximum)" } else { "" };
    let allocated_kib = job.row.tres(shown).memory_mib.saturating_mul(1024);
    let share = match job.row.min_memory(shown) {
        ("CPU", _) => format!("{}/core", size(allocated_kib / job.row.cpu_count().max(1))),
        _ => format!("{}/node", size(allocated_kib / u64::from(job.row.node_count().max(1)))),
    };
    [
        format!("Memory Utilized: {}{remark}", size(used_kib)),
        format!("Memory Efficiency: {} of {} ({share})", percent(used_kib, allocated_kib), size(allocated_kib)),
    ]
}

/// Returns the memory of an attempt's largest step in KiB, and whether that is a sum of peaks that need not coincide.
fn peak_memory(attempt: &SacctLine<'_>) -> (u64, bool) {
    let mut peak = (SacctLine { part: LinePart::Batch, ..*attempt }.usage().max_rss_kib, false);
    for step in &attempt.record.steps {
        let line = SacctLine { part: LinePart::Step(step), ..*attempt };
        let step_kib = match line.task_usage() {
            Some(usage) => usage.resident_bytes.total / 1024,
            // Only the largest task was measured, so all are taken to be that large.
            None => step.usage.max_rss_kib.saturating_mul(step.tasks.into()),
        };
        if step_kib > peak.0 {
            peak = (step_kib, step.tasks > 1);
        }
    }
    peak
}

/// Counts the GPUs of an allocation. Shards count as one GPU, because the record does not say on how many they were.
fn gpu_count(alloc: &NodeAlloc) -> u64 {
    let count = |name: &str| alloc.gres.iter().filter(|lot| lot.name == name).map(|lot| lot.indexes.len()).sum::<u64>();
    count("gpu") + count("shard").min(1)
}

/// The use of GPUs over all nodes and attempts of a job.
#[derive(Default)]
struct GpuTotals {
    /// The GPU time whose utilisation is known, in seconds.
    measured_s: u64,
    /// A hundred times the busy part of `measured_s`.
    busy_percent_s: u64,
    /// The greatest sum of the nodes' peaks in one attempt. `None` if no node has measured its GPUs.
    peak_mib: Option<u64>,
    has_unmeasured_node: bool,
}

impl GpuTotals {
    fn add(&mut self, run: &Run, elapsed_s: u64) {
        let mut attempt_mib = None;
        for (alloc, part) in run.allocs.iter().zip(&run.parts).filter(|(alloc, _)| gpu_count(alloc) > 0) {
            let PartState::Ended(PartEnd { usage: Usage { gpu: Some(gpu), .. }, .. }) = part else {
                self.has_unmeasured_node = true;
                continue;
            };
            attempt_mib = Some(gpu.memory.0.saturating_add(attempt_mib.unwrap_or(0)));
            if let Some(percent) = gpu.percent {
                self.measured_s = self.measured_s.saturating_add(elapsed_s.saturating_mul(gpu_count(alloc)));
                self.busy_percent_s = self.busy_percent_s.saturating_add(elapsed_s.saturating_mul(percent.into()));
            }
        }
        self.peak_mib = self.peak_mib.max(attempt_mib);
    }
}

fn gpu_lines(job: &SacctLine<'_>, attempts: &[SacctLine<'_>], shown: &FormatContext<'_>) -> Vec<String> {
    let count: u64 = job.record.view.job.run.iter().flat_map(|run| &run.allocs).map(gpu_count).sum();
    if count == 0 {
        return Vec::new();
    }
    let mut totals = GpuTotals::default();
    for attempt in attempts {
        if let Some(run) = &attempt.record.view.job.run
            && run.launched.is_some()
        {
            totals.add(run, attempt.elapsed_s(shown));
        }
    }
    let mut lines = vec![format!("GPUs: {count}")];
    let Some(peak_mib) = totals.peak_mib else {
        let is_over = job.record.view.job.state.is_final();
        let text = if is_over { "not measured" } else { "known when the job ends; `sstat -a` shows the present use" };
        lines.push(format!("GPU Efficiency: {text}"));
        return lines;
    };
    lines.push(match totals.measured_s {
        0 => "GPU Efficiency: not measured".to_owned(),
        measured_s => {
            let share = percent(totals.busy_percent_s, measured_s.saturating_mul(100));
            format!("GPU Efficiency: {share} of {} GPU-walltime", time::long(measured_s))
        }
    });
    lines.push(format!("GPU Memory Utilized: {}", size(peak_mib.saturating_mul(1024))));
    if totals.has_unmeasured_node {
        lines.push("WARNING: The GPU figures leave out nodes that have not reported any.".to_owned());
    }
    lines
}

fn warnings(line: &SacctLine<'_>, attempts: usize) -> Vec<String> {
    let job = &line.record.view.job;
    let mut warnings = Vec::new();
    if !job.state.is_final() {
        let state = job_state::base(job.state).long;
        warnings.push(format!("WARNING: Efficiency statistics may be misleading for {state} jobs."));
    }
    if attempts > 1 {
        warnings.push(format!("NOTE: The figures cover all {attempts} attempts, which `sacct -D` lists."));
    } else if let Some(earlier_s) = job.run.as_ref().and_then(|run| run.resumed_s) {
        let earlier = time::long(earlier_s);
        warnings
            .push(format!("WARNING: The job continued from a checkpoint. The {earlier} before it are not counted."));
    }
    warnings
}

fn percent(part: u64, whole: u64) -> String {
    let percent = if whole == 0 { 0.0 } else { 100.0 * part as f64 / whole as f64 };
    format!("{percent:.2}%")
}

/// Formats a size with the largest unit that it reaches. The units are powers of 1024.
fn size(kib: u64) -> String {
    let Some(bits) = kib.checked_ilog2() else { return "0.00 MB".to_owned() };
    let power = (bits / 10).min(3);
    let unit = ["KB", "MB", "GB", "TB"][power as usize];
    format!("{:.2} {unit}", kib as f64 / 1024_u64.pow(power) as f64)
}
