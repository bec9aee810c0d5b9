//! Recorded loads: the Standard Workload Format, CSV, and a cluster's own history.

use std::collections::BTreeMap;

use gpun_compat::text::{memory, moment, time};
use gpun_core::{JobId, MemoryMib, history::Record};
use gpun_sim::{campus::Work, message::Ms};
use jiff::tz::TimeZone;

/// Most jobs of a trace.
pub const JOBS_MAX: usize = 1_000_000;

/// The columns of a CSV trace, each with the other names that it may have. The first two are needed.
const COLUMNS: [&[&str]; 9] = [
    &["submit", "submitted", "submit_time"],
    &["runtime", "run_time", "duration", "elapsed"],
    &["user"],
    &["lab", "account", "group"],
    &["gpus", "gpu"],
    &["cpus", "cpu", "ncpus"],
    &["memory", "mem"],
    &["limit", "timelimit", "time_limit"],
    &["interactive"],
];

/// Reads a trace; its first line tells the format. With `as_gpus`, the processors of an SWF trace are GPUs.
///
/// # Errors
/// The number of the first line that is broken, and how.
pub fn read(text: &str, as_gpus: bool) -> Result<Vec<Work>, String> {
    let first =
        text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#')).ok_or("it is empty")?;
    let is_swf = first.starts_with(';') || first.split_whitespace().all(|word| word.parse::<f64>().is_ok());
    let all: Box<dyn Iterator<Item = Line>> =
        if is_swf { Box::new(swf(text, as_gpus)) } else { Box::new(csv(text, first)?) };
    let mut work = Vec::new();
    for (number, line) in all {
        work.extend(line.map_err(|why| format!("line {number}: {why}"))?);
        if work.len() > JOBS_MAX {
            return Err(format!("line {number}: a trace may have {JOBS_MAX} jobs"));
        }
    }
    Ok(from_the_first(work))
}

/// A line's number, and its job if it has one.
type Line = (u64, Result<Option<Work>, String>);

fn from_the_first(mut work: Vec<Work>) -> Vec<Work> {
    let first = work.iter().map(|work| work.submitted).min().unwrap_or(0);
    work.iter_mut().for_each(|work| work.submitted -= first);
    work
}

/// Seconds as milliseconds, if they are a time that a trace can have.
fn ms(seconds: f64) -> Option<Ms> {
    (0.0..1e11).contains(&seconds).then_some((seconds * 1000.0) as Ms)
}

/// The format of the Parallel Workloads Archive: 18 numbers for each job, of which −1 is unknown.
fn swf(text: &str, as_gpus: bool) -> impl Iterator<Item = Line> {
    let job = move |line: &str| {
        let number = |word: &str| {
            word.parse::<f64>().ok().filter(|number| number.abs() < 1e11).ok_or(format!("{word:?} is not a number"))
        };
        let fields = line.split_whitespace().map(number).collect::<Result<Vec<f64>, _>>()?;
        let [_, submit, _, runs, given, _, _, asked, limit, kib, _, user, group, _, queue, _, _, _] = fields[..] else {
            return Err(format!("it has {} fields, and a job of SWF has 18", fields.len()));
        };
        let submitted = ms(submit).ok_or("the submit time is negative")?;
        let processors = if asked > 0.0 { asked } else { given } as u32;
        // Such a job was cancelled before it started.
        let Some(runs) = ms(runs).filter(|_| processors > 0) else { return Ok(None) };
        Ok(Some(Work {
            submitted,
            user: user.to_string(),
            lab: if group < 0.0 { String::new() } else { group.to_string() },
            cpus: processors,
            gpus: if as_gpus { processors } else { 0 },
            memory: MemoryMib((kib / 1024.0) as u64),
            runs,
            limit_s: (limit > 0.0).then_some((limit as u64).max(runs / 1000 + 1)),
            patience: (queue == 0.0).then_some(0),
            ..Work::default()
        }))
    };
    let lines =
        (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with([';', '#']));
    lines.map(move |(number, line)| (number, job(line)))
}

fn csv<'a>(text: &'a str, head: &str) -> Result<impl Iterator<Item = Line> + 'a, String> {
    let delimiter = [b',', b';', b'\t', b'|'].into_iter().find(|sign| head.as_bytes().contains(sign)).unwrap_or(b',');
    let mut reader = csv::ReaderBuilder::new();
    let reader =
        reader.delimiter(delimiter).has_headers(false).flexible(true).trim(csv::Trim::All).from_reader(text.as_bytes());
    // The reader's position is before the empty lines that it has passed over.
    let number = move |record: &csv::StringRecord| {
        let (line, byte) = record.position().map_or((0, 0), |at| (at.line(), at.byte() as usize));
        line + text.bytes().skip(byte).take_while(|byte| *byte == b'\n').count() as u64
    };
    let is_used =
        |record: &csv::StringRecord| record.iter().any(|cell| !cell.is_empty()) && !record[0].starts_with('#');
    let mut records = reader.into_records().filter_map(Result::ok).filter(is_used);
    let head = records.next().ok_or("it is empty")?;
    let places =
        COLUMNS.map(|names| head.iter().position(|name| names.iter().any(|known| name.eq_ignore_ascii_case(known))));
    if let Some(missing) = places[..2].iter().position(Option::is_none) {
        let all = COLUMNS.map(|names| names[0]).join(", ");
        return Err(format!(
            "line {}: no column is called {}. The first line of a CSV trace names its columns: {all}",
            number(&head),
            COLUMNS[missing][0]
        ));
    }
    let line = move |record: csv::StringRecord| {
        let job = match record.len() {
            count if count != head.len() => {
                Err(format!("it has {count} fields, and the first line has {}", head.len()))
            }
            _ => csv_job(places.map(|place| place.and_then(|at| record.get(at)).unwrap_or_default())).map(Some),
        };
        (number(&record), job)
    };
    Ok(records.map(line))
}

fn csv_job([submit, runs, user, lab, gpus, cpus, mem, limit, interactive]: [&str; 9]) -> Result<Work, String> {
    let wrong = |column: &str, cell: &str, right: &str| format!("{column} is {cell:?}: write {right}");
    let duration = |cell: &str| {
        let of_slurm = || time::span(cell).or_else(|| clock(cell));
        cell.parse().ok().or_else(|| of_slurm().map(|seconds| seconds as f64)).and_then(ms)
    };
    let count = |column: &str, cell: &str, usual: u32| {
        if cell.is_empty() { Ok(usual) } else { cell.parse().map_err(|_| wrong(column, cell, "a whole number")) }
    };
    let date = || {
        ms(moment::parse_past(submit.trim_end_matches('Z'), 0, &TimeZone::UTC).ok().filter(|_| submit.contains('-'))?
            as f64)
    };
    let submitted = submit.parse().ok().and_then(ms).or_else(date);
    let (gpus, span) = (count("gpus", gpus, 0)?, "seconds, or a time such as 1:30:00 or 90m");
    let cpus = count("cpus", cpus, gpus)?.max(1);
    let memory = if mem.is_empty() {
        0
    } else {
        memory::parse_mib(mem).map_err(|_| wrong("memory", mem, "a size such as 16G"))?
    };
    let is_endless = limit.is_empty() || limit.eq_ignore_ascii_case("unlimited");
    let limit = if is_endless { None } else { Some(duration(limit).ok_or_else(|| wrong("limit", limit, span))?) };
    Ok(Work {
        submitted: submitted
            .ok_or_else(|| wrong("submit", submit, "seconds, or a moment such as 2026-01-31T09:00:00"))?,
        user: user.to_owned(),
        lab: lab.to_owned(),
        cpus,
        gpus,
        memory: MemoryMib(memory / u64::from(cpus)),
        runs: duration(runs).ok_or_else(|| wrong("runtime", runs, span))?,
        limit_s: limit.map(|ms| ms.div_ceil(1000)).filter(|seconds| *seconds > 0),
        save_takes: None,
        patience: match interactive.to_lowercase().as_str() {
            "1" | "yes" | "true" => Some(0),
            "" | "0" | "no" | "false" => None,
            _ => return Err(wrong("interactive", interactive, "yes or no")),
        },
    })
}

/// `[DAYS-][HOURS:]MINUTES:SECONDS` in seconds. A time limit of Slurm would be rounded up to minutes.
fn clock(cell: &str) -> Option<u64> {
    let (days, rest) = cell.split_once('-').unwrap_or(("0", cell));
    if rest.matches(':').count() < 1 + usize::from(cell.contains('-')) {
        return time::Limit::parse(cell).ok()?.seconds();
    }
    let seconds = rest.split(':').try_fold(0_u64, |sum, part| sum.checked_mul(60)?.checked_add(part.parse().ok()?))?;
    days.parse::<u64>().ok()?.checked_mul(86_400)?.checked_add(seconds)
}

/// The jobs of a cluster's history that ran and have ended, each with the work of its last attempt and of the checkpoint before that.
#[derive(Debug, Default)]
pub struct History(BTreeMap<JobId, Work>);

impl History {
    /// Takes in an attempt. Those of one job have to come in order.
    pub fn add(&mut self, record: &Record) {
        let job = &record.view.job;
        let Some((run, ended)) = job.run.as_ref().zip(job.ended).filter(|_| self.0.len() < JOBS_MAX) else { return };
        let (cpus, memory) = (run.cpus().max(1), run.allocs.iter().map(|alloc| alloc.memory.0).sum::<u64>());
        let ran = ended.0.saturating_sub(run.launched.unwrap_or(run.placed).0).saturating_sub(job.suspended_ms(ended));
        let work = Work {
            submitted: job.submitted.0,
            user: job.owner.user.clone(),
            lab: run.bill.as_ref().and_then(|bill| bill.lab.clone()).or(job.spec.account.clone()).unwrap_or_default(),
            cpus: cpus as u32,
            gpus: run.allocs.iter().map(|alloc| alloc.gpus()).sum(),
            memory: MemoryMib(memory / cpus),
            runs: ran + run.resumed_s.unwrap_or(0) * 1000,
            limit_s: job.time_limit.seconds(),
            save_takes: None,
            patience: job.spec.client.map(|_| 0),
        };
        self.0.insert(job.id, work);
    }

    /// As a trace.
    pub fn finish(self) -> Vec<Work> {
        from_the_first(self.0.into_values().collect())
    }
}
