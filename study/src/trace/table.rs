//! Reads a table of jobs whose header names its columns: CSV, or the output of `sacct -P`.

use gpun_core::MemoryMib;
use gpun_sim::{campus::CampusJob, message::Ms};

use super::{
    ParsedRow, SkipReason, Trace, cells,
    columns::{Columns, Role},
};

const MOMENT_ADVICE: &str = "seconds, or a moment such as 2026-01-31T09:00:00";
const DURATION_ADVICE: &str = "seconds, or a time such as 1:30:00 or 90m";

/// The most lines in which the header is looked for.
const TOP_LINES_MAX: usize = 20;

/// The line that names a table's columns. Lines with a lower number are titles.
#[derive(Clone, Copy)]
pub(super) struct HeaderLine<'a> {
    pub number: u64,
    pub text: &'a str,
}

/// Returns the first line that names the columns that a table needs. `choices` are those of [`Columns::find`].
pub(super) fn find_header<'a>(text: &'a str, choices: &[String]) -> Option<HeaderLine<'a>> {
    for (number, line) in (1..).zip(text.lines()).take(TOP_LINES_MAX) {
        // A comment, also one of SWF, may list the names of columns.
        if line.trim_start().starts_with('#') || line.starts_with("; ") {
            continue;
        }
        let names = line.split(char::from(delimiter_of(line))).map(|name| name.trim().trim_matches('"'));
        if Columns::find(names.collect(), choices).is_ok() {
            return Some(HeaderLine { number, text: line });
        }
    }
    None
}

/// Returns the most frequent delimiter of a header. In a tie, the later one of the list wins.
fn delimiter_of(header: &str) -> u8 {
    let delimiters = b"|\t;,".iter().copied();
    delimiters.max_by_key(|delimiter| header.matches(char::from(*delimiter)).count()).unwrap_or(b',')
}

/// Reads a table. `choices` are those of [`Columns::find`].
pub(super) fn read(text: &str, header: HeaderLine<'_>, choices: &[String]) -> Result<Trace, String> {
    let delimiter = delimiter_of(header.text);
    // `sacct` quotes nothing, so a `|` or a line break in a job's name or command line breaks that job's row.
    let is_sacct = delimiter == b'|' && !header.text.contains('"');
    // Without `flexible`, a line with the wrong number of fields would be dropped below instead of being reported.
    let reader = csv::ReaderBuilder::new()
        .delimiter(delimiter)
        .quoting(!is_sacct)
        .has_headers(false)
        .flexible(true)
        .trim(csv::Trim::All)
        .from_reader(text.as_bytes());
    let records = reader.into_records().filter_map(Result::ok).filter(has_content);
    let mut records = records.skip_while(|record| line_number(text, record) < header.number);
    let names = records.next().ok_or("it is empty")?;
    let header_line = line_number(text, &names);
    let columns = Columns::find(names.clone(), choices).map_err(|why| format!("line {header_line}: {why}"))?;

    let mut trace = Trace { column_notes: column_notes(&columns, is_sacct), ..Trace::default() };
    let mut last_job = String::new();
    // The id of the last job in the trace.
    let mut added_id = String::new();
    // Exports that were joined into one file repeat the header.
    for record in records.filter(|record| *record != names) {
        let row = if record.len() == columns.count() {
            Row { columns: &columns, record: &record }.parse(&mut last_job)
        } else if is_sacct {
            Ok(ParsedRow::Skipped(SkipReason::BrokenRow))
        } else {
            Err(format!("it has {} fields, and the header has {}", record.len(), columns.count()))
        };
        if let Ok(ParsedRow::Job(job)) = &row {
            let id = columns.cell(&record, Role::Id);
            // `sacct -D` has a row for each attempt of a job that has moved.
            if let Some(earlier) = trace.jobs.last_mut()
                && !id.is_empty()
                && id == added_id
                && earlier.submitted == job.submitted
            {
                add_attempt(earlier, job);
                continue;
            }
            id.clone_into(&mut added_id);
        }
        trace.add(line_number(text, &record), row)?;
    }
    Ok(trace)
}

/// Adds the run time of a later attempt to a job. Attempts that repeated work must not make it exceed its time limit.
fn add_attempt(job: &mut CampusJob, attempt: &CampusJob) {
    let longest = job.runs.max(attempt.runs);
    let most = attempt.limit_s.map_or(Ms::MAX, |limit_s| limit_s.saturating_sub(1).saturating_mul(1000));
    job.runs = job.runs.saturating_add(attempt.runs).min(most).max(longest);
    job.limit_s = attempt.limit_s;
}

fn column_notes(columns: &Columns, is_sacct: bool) -> Vec<String> {
    let mut notes = vec![format!("columns used: {}", columns.describe())];
    if !columns.has(Role::Gpus) {
        let advice = "name it with --column gpus=NAME, or add AllocTRES to sacct's format";
        notes.push(format!("warning: no column has the GPUs, so no job uses one; {advice}"));
    }
    if is_sacct && !columns.has(Role::Id) {
        notes.push("warning: without the column JobID, steps count as jobs; `sacct -X` leaves them out".to_owned());
    }
    notes
}

/// Returns true if a record is neither blank nor a comment.
fn has_content(record: &csv::StringRecord) -> bool {
    record.iter().any(|cell| !cell.is_empty()) && !record[0].starts_with('#')
}

/// Returns the number of the line of `text` on which a record begins.
fn line_number(text: &str, record: &csv::StringRecord) -> u64 {
    let Some(position) = record.position() else { return 0 };
    // The reader's position is before the empty lines that it has skipped.
    let line_ends = text.bytes().skip(position.byte() as usize).take_while(|byte| matches!(byte, b'\r' | b'\n'));
    let skipped = line_ends.filter(|byte| *byte == b'\n').count();
    position.line() + skipped as u64
}

struct Row<'a> {
    columns: &'a Columns,
    record: &'a csv::StringRecord,
}

impl Row<'_> {
    /// Parses the row. `last_job` is the last id so far that has no dot, and is kept up to date.
    fn parse(&self, last_job: &mut String) -> Result<ParsedRow, String> {
        if self.is_step(last_job) {
            return Ok(ParsedRow::Skipped(SkipReason::Step));
        }
        if !self.cell(Role::Id).contains('.') {
            self.cell(Role::Id).clone_into(last_job);
        }
        let runs = self.run_time()?;
        if runs == 0 {
            return Ok(ParsedRow::Skipped(SkipReason::NoRunTime));
        }
        let submitted = self.value(Role::Submit, MOMENT_ADVICE, cells::moment)?;
        let gpus = self.value(Role::Gpus, "a whole number", cells::gpus)?.unwrap_or(0);
        let cpus = self.cpus()?.unwrap_or(gpus).max(1);
        let is_interactive = self.value(Role::Interactive, "yes or no", cells::yes_or_no)?.unwrap_or(false);
        Ok(ParsedRow::Job(CampusJob {
            submitted: submitted.ok_or_else(|| self.error(Role::Submit, MOMENT_ADVICE))?,
            user: self.cell(Role::User).to_owned(),
            lab: self.cell(Role::Lab).to_owned(),
            cpus,
            gpus,
            memory: MemoryMib(self.memory_mib(cpus)? / u64::from(cpus)),
            runs,
            limit_s: self.limit_s()?,
            patience: is_interactive.then_some(0),
            ..CampusJob::default()
        }))
    }

    /// Returns whether the row is a step. pandas writes job 7 as `7.0`, and a spreadsheet writes step `7.0` as `7`.
    fn is_step(&self, last_job: &str) -> bool {
        let id = self.cell(Role::Id);
        if last_job.is_empty() {
            return cells::is_step(id) && !id.ends_with(".0");
        }
        // `sacct` names no user in the row of a step.
        cells::is_step(id) || (id == last_job && self.columns.has(Role::User) && self.cell(Role::User).is_empty())
    }

    /// Returns how long the job ran, or 0 if the row does not say.
    fn run_time(&self) -> Result<Ms, String> {
        if self.columns.has(Role::Runtime) {
            return Ok(self.value(Role::Runtime, DURATION_ADVICE, cells::duration)?.unwrap_or(0));
        }
        let Some(start) = self.value(Role::Start, MOMENT_ADVICE, cells::moment)? else { return Ok(0) };
        let Some(end) = self.value(Role::End, MOMENT_ADVICE, cells::moment)? else { return Ok(0) };
        Ok(end.saturating_sub(start))
    }

    /// Returns the job's CPUs. A part of one, which Kubernetes can give, counts as a whole one.
    fn cpus(&self) -> Result<Option<u32>, String> {
        let per_cpu = if self.columns.is_called(Role::Cpus, "cpu_milli") { 1000.0 } else { 1.0 };
        let number = self.value(Role::Cpus, "a number", cells::number)?;
        Ok(number.map(|number| (number / per_cpu).ceil() as u32))
    }

    fn memory_mib(&self, cpus: u32) -> Result<u64, String> {
        let nodes = self.value(Role::Nodes, "a whole number", cells::count).ok().flatten().unwrap_or(1);
        let mib = self.value(Role::Memory, "a size such as 16G", |cell| cells::memory_mib(cell, cpus, nodes))?;
        Ok(mib.unwrap_or(0))
    }

    fn limit_s(&self) -> Result<Option<u64>, String> {
        let Some(ms) = self.value(Role::Limit, DURATION_ADVICE, cells::duration)? else { return Ok(None) };
        let unit_s = if self.columns.is_called(Role::Limit, "timelimitraw") { 60 } else { 1 };
        Ok((ms > 0).then_some(ms.div_ceil(1000) * unit_s))
    }

    /// Returns the cell of a role. Of a list of resources, the CPUs and the memory get only their own entry.
    fn cell(&self, role: Role) -> &str {
        let cell = self.columns.cell(self.record, role);
        match role {
            Role::Cpus if cells::is_tres_list(cell) => cells::tres_value(cell, "cpu").unwrap_or_default(),
            Role::Memory if cells::is_tres_list(cell) => cells::tres_value(cell, "mem").unwrap_or_default(),
            _ => cell,
        }
    }

    /// Parses the cell of a role. Returns `None` if it has no value, and an error with `advice` if it is invalid.
    fn value<T>(&self, role: Role, advice: &str, parse: impl FnOnce(&str) -> Option<T>) -> Result<Option<T>, String> {
        let cell = self.cell(role);
        if !cells::has_value(cell) {
            return Ok(None);
        }
        parse(cell).map(Some).ok_or_else(|| self.error(role, advice))
    }

    fn error(&self, role: Role, advice: &str) -> String {
        format!("{} is {:?}: write {advice}", role.name(), self.cell(role))
    }
}
