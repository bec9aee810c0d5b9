//! Reads recorded loads: the Standard Workload Format (SWF), tables of jobs, and a cluster's own history.
//!
//! Every trace is shifted so that its first job is submitted at time 0. An interactive job gets a `patience` of
//! `Some(0)`, which the campus description replaces with its own value.

mod cells;
mod columns;
mod table;

use std::collections::BTreeMap;

use gpun_core::{JobId, MemoryMib, history::AttemptRecord};
use gpun_sim::campus::CampusJob;

use cells::seconds_to_ms;

/// The most jobs that a trace may have.
pub(crate) const JOBS_MAX: usize = 1_000_000;

/// How a trace is read.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReadOptions<'a> {
    /// Whether the processors of an SWF trace count as GPUs.
    pub swf_gpus: bool,
    /// Columns of a table that have unusual names, each as `ROLE=NAME`.
    pub columns: &'a [String],
}

/// The jobs of a file, and how they were read.
#[derive(Debug, Default)]
pub struct Trace {
    pub jobs: Vec<CampusJob>,
    column_notes: Vec<String>,
    skipped: BTreeMap<SkipReason, SkippedRows>,
}

#[expect(clippy::large_enum_variant, reason = "only one row exists at a time")]
enum ParsedRow {
    Job(CampusJob),
    Skipped(SkipReason),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SkipReason {
    Step,
    NoRunTime,
    BrokenRow,
}

#[derive(Debug)]
struct SkippedRows {
    count: u64,
    first_line: u64,
}

impl Trace {
    /// Reads a trace. It is a table if one of its first lines names columns, or else its first line decides.
    ///
    /// An error names the first invalid line and says what is wrong with it.
    pub fn read(text: &str, options: ReadOptions<'_>) -> Result<Self, String> {
        let mut lines = text.lines().map(str::trim);
        let first = lines.find(|line| !line.is_empty() && !line.starts_with('#')).ok_or("it is empty")?;
        let header = table::find_header(text, options.columns);
        let is_swf = header.is_none()
            && (first.starts_with(';') || first.split_whitespace().all(|word| word.parse::<f64>().is_ok()));
        if is_swf && !options.columns.is_empty() {
            return Err("it is in the Standard Workload Format, whose columns are fixed: leave --column out".to_owned());
        }
        let header = header.unwrap_or(table::HeaderLine { number: 0, text: first });
        let mut trace =
            if is_swf { read_swf(text, options.swf_gpus)? } else { table::read(text, header, options.columns)? };
        trace.jobs = shift_to_zero(trace.jobs);
        Ok(trace)
    }

    /// Returns lines for the user that say which columns were used, and which rows were left out.
    pub fn notes(&self) -> Vec<String> {
        let mut notes = self.column_notes.clone();
        for (reason, SkippedRows { count, first_line }) in &self.skipped {
            let rows = match reason {
                SkipReason::Step => "steps",
                SkipReason::NoRunTime => "jobs without a run time",
                SkipReason::BrokenRow => "lines with a `|` or a line break in a value",
            };
            notes.push(format!("{rows} skipped: {count}, the first in line {first_line}"));
        }
        notes
    }

    fn add(&mut self, line: u64, row: Result<ParsedRow, String>) -> Result<(), String> {
        match row.map_err(|why| format!("line {line}: {why}"))? {
            ParsedRow::Job(_) if self.jobs.len() >= JOBS_MAX => {
                return Err(format!("line {line}: a trace may have at most {JOBS_MAX} jobs"));
            }
            ParsedRow::Job(job) => self.jobs.push(job),
            ParsedRow::Skipped(reason) => {
                self.skipped.entry(reason).or_insert(SkippedRows { count: 0, first_line: line }).count += 1;
            }
        }
        Ok(())
    }
}

/// Returns only the jobs of [`Trace::read`]. With `as_gpus`, the processors of an SWF trace count as GPUs.
pub fn read(text: &str, as_gpus: bool) -> Result<Vec<CampusJob>, String> {
    Ok(Trace::read(text, ReadOptions { swf_gpus: as_gpus, columns: &[] })?.jobs)
}

fn shift_to_zero(mut work: Vec<CampusJob>) -> Vec<CampusJob> {
    let first = work.iter().map(|work| work.submitted).min().unwrap_or(0);
    for job in &mut work {
        job.submitted -= first;
    }
    work
}

fn read_swf(text: &str, as_gpus: bool) -> Result<Trace, String> {
    let mut trace = Trace::default();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if !line.is_empty() && !line.starts_with([';', '#']) {
            trace.add(number, swf_job(line, as_gpus))?;
        }
    }
    Ok(trace)
}

/// Parses a job in the format of the Parallel Workloads Archive: 18 numbers, in which −1 means unknown.
fn swf_job(line: &str, as_gpus: bool) -> Result<ParsedRow, String> {
    let fields = line.split_whitespace().map(swf_number).collect::<Result<Vec<f64>, _>>()?;
    let [_, submit, _, runs, given, _, _, asked, limit, kib, _, user, group, _, queue, _, _, _] = fields[..] else {
        return Err(format!("it has {} fields, and a job of SWF has 18", fields.len()));
    };
    let submitted = seconds_to_ms(submit).ok_or("the submit time is negative")?;
    let processors = if asked > 0.0 { asked } else { given } as u32;
    // A job without a run time or without processors was cancelled before it started.
    let Some(runs) = seconds_to_ms(runs) else { return Ok(ParsedRow::Skipped(SkipReason::NoRunTime)) };
    if processors == 0 {
        return Ok(ParsedRow::Skipped(SkipReason::NoRunTime));
    }
    Ok(ParsedRow::Job(CampusJob {
        submitted,
        user: user.to_string(),
        lab: if group < 0.0 { String::new() } else { group.to_string() },
        cpus: processors,
        gpus: if as_gpus { processors } else { 0 },
        memory: MemoryMib((kib / 1024.0) as u64),
        runs,
        // A limit below the recorded run time is raised, or the simulated job would time out.
        limit_s: (limit > 0.0).then_some((limit as u64).max(runs / 1000 + 1)),
        // By the format's convention, queue 0 has the interactive jobs.
        patience: (queue == 0.0).then_some(0),
        ..CampusJob::default()
    }))
}

fn swf_number(word: &str) -> Result<f64, String> {
    match word.parse::<f64>() {
        Ok(number) if number.abs() < 1e11 => Ok(number),
        _ => Err(format!("{word:?} is not a number")),
    }
}

/// Collects a trace from the jobs of a cluster's history that ran and have ended.
///
/// A job's run time is that of its last attempt plus the work in the checkpoint from which that resumed.
#[derive(Debug, Default)]
pub struct History(BTreeMap<JobId, CampusJob>);

impl History {
    /// Adds the record of an attempt. The records of one job must be added in order, because the last one counts.
    pub fn add(&mut self, record: &AttemptRecord) {
        let job = &record.view.job;
        if self.0.len() >= JOBS_MAX {
            return;
        }
        let (Some(run), Some(ended)) = (&job.run, job.ended) else { return };
        let cpus = run.cpus().max(1);
        let memory: u64 = run.allocs.iter().map(|alloc| alloc.memory.0).sum();
        let ran = ended.0.saturating_sub(run.launched.unwrap_or(run.placed).0).saturating_sub(job.suspended_ms(ended));
        let work = CampusJob {
            submitted: job.submitted.0,
            user: job.owner.user.clone(),
            lab: run.bill.as_ref().and_then(|bill| bill.lab.clone()).or(job.spec.account.clone()).unwrap_or_default(),
            cpus: cpus as u32,
            gpus: run.allocs.iter().map(|alloc| alloc.gpus()).sum(),
            memory: MemoryMib(memory / cpus),
            runs: ran + run.resumed_s.unwrap_or(0) * 1000,
            limit_s: job.time_limit.seconds(),
            patience: job.spec.client.map(|_| 0),
            ..CampusJob::default()
        };
        self.0.insert(job.id, work);
    }

    /// Returns the collected jobs as a trace.
    pub fn finish(self) -> Vec<CampusJob> {
        shift_to_zero(self.0.into_values().collect())
    }
}
