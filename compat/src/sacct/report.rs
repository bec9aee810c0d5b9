//! Turns the records of the job history into the lines that `sacct` prints.
//!
//! A record yields a [`SacctLine`] for the job, one for its batch script and one for each step. The history has no step
//! record for the batch script, so its line is derived from the job.

use gpun_core::{
    JobId, MemoryMib, TimeMs,
    gpu::GpuUsage,
    gpu_use::sum_energy,
    history::{AttemptEnd, AttemptRecord, StepId, StepRecord},
    job::{ArrayRole, ExitStatus, Job, JobState, Reason, Usage},
    run::Run,
    step::Distribution,
    task_usage::TaskUsage,
    view::JobView,
};

use super::{
    fields::FIELDS,
    options::{DEFAULT_FIELDS, List, Options, Window},
};
use crate::{
    format::{
        CommandOutput, FormatContext,
        columns::{Table, name_grid},
        job::JobRow,
    },
    names::{job_state, reason},
    text::{jobid::Selector, tres::Tres},
};

/// A line of output: a job, its batch script or one of its steps.
#[derive(Clone, Copy)]
pub struct SacctLine<'a> {
    pub record: &'a AttemptRecord,
    /// The job as it is recorded.
    pub row: JobRow<'a>,
    /// The job as if it had not started, so that it shows the requested resources.
    pub asked: JobRow<'a>,
    pub part: LinePart<'a>,
    /// The unit of sizes (`--units`).
    pub unit: Option<char>,
    /// The window to which times are clamped (`--truncate`).
    pub cut: Option<Window>,
    /// Whether the patterns in file names are expanded.
    pub expand_patterns: bool,
}

/// The part of a job that a [`SacctLine`] shows.
#[derive(Clone, Copy)]
pub enum LinePart<'a> {
    /// The job as a whole.
    Job,
    /// The batch script.
    Batch,
    /// A step with a record of its own.
    Step(&'a StepRecord),
}

impl<'a> SacctLine<'a> {
    /// Returns whether this is the line of the job itself.
    pub(crate) fn is_job(&self) -> bool {
        matches!(self.part, LinePart::Job)
    }

    /// Returns the text after the dot in a step's id, or `None` on the job's line.
    fn step_name(&self) -> Option<String> {
        Some(match self.part {
            LinePart::Job => return None,
            LinePart::Batch => "batch".to_owned(),
            LinePart::Step(step) => step_name(step.id),
        })
    }

    fn with_step(&self, id: String) -> String {
        match self.step_name() {
            Some(step) => format!("{id}.{step}"),
            None => id,
        }
    }

    /// Returns the field `JobID`, such as `7_3.batch`.
    pub fn id(&self, shown: &FormatContext<'_>) -> String {
        self.with_step(self.row.id(shown))
    }

    /// Returns the field `JobIDRaw`, which uses the job's own id even for an array task.
    pub(crate) fn raw_id(&self) -> String {
        self.with_step(self.record.view.job.id.to_string())
    }

    /// Returns the start time, clamped to the window with `--truncate`.
    pub fn started(&self) -> Option<TimeMs> {
        let started = match self.part {
            LinePart::Step(step) => step.started,
            _ if self.row.has_run() => self.row.start()?,
            _ => return None,
        };
        Some(self.cut.map_or(started, |cut| started.max(time_from_seconds(cut.from_s))))
    }

    /// Returns the end time. With `--truncate`, a line that has started ends with the window at the latest.
    pub fn ended(&self) -> Option<TimeMs> {
        let job = &self.record.view.job;
        let ended = match self.part {
            LinePart::Step(step) => step.ended,
            // The record of an earlier attempt has an end although its job is not over.
            _ if job.state.is_final() || self.record.end != AttemptEnd::WithJob => job.ended,
            LinePart::Batch => job.in_epilog().map(|end| end.at),
            LinePart::Job => None,
        };
        match self.cut {
            Some(cut) if self.started().is_some() => {
                Some(ended.unwrap_or(TimeMs(u64::MAX)).min(time_from_seconds(cut.until_s)))
            }
            _ => ended,
        }
    }

    /// Returns the run time in seconds, without suspensions.
    pub fn elapsed_s(&self, shown: &FormatContext<'_>) -> u64 {
        let Some(started) = self.started() else { return 0 };
        let until = self.ended().unwrap_or_else(|| shown.now());
        until.since_s(started).saturating_sub(self.suspended_s(shown))
    }

    /// Returns how long the job was suspended, in seconds. It is 0 for a step.
    pub(crate) fn suspended_s(&self, shown: &FormatContext<'_>) -> u64 {
        match self.part {
            LinePart::Step(_) => 0,
            _ => self.record.view.job.suspended_ms(shown.now()) / 1000,
        }
    }

    /// Returns how long the job waited while it was eligible, in seconds, or `None` if it becomes eligible later.
    pub fn planned_s(&self, shown: &FormatContext<'_>) -> Option<u64> {
        let Some(eligible) = self.record.view.job.eligible.or(self.row.eligible()) else { return Some(0) };
        let until = self.started().or(self.ended()).unwrap_or_else(|| shown.now());
        until.as_s().checked_sub(eligible.as_s())
    }

    /// Returns the number of allocated CPUs. The batch script has those of the first node.
    pub fn cpus(&self) -> u64 {
        match self.part {
            LinePart::Job if !self.row.has_run() => 0,
            LinePart::Job => self.row.cpu_count(),
            LinePart::Batch => {
                self.record.view.job.run.as_ref().and_then(|run| run.allocs.first()).map_or(0, |first| first.cpus.len())
            }
            LinePart::Step(step) => step.cpus,
        }
    }

    /// Returns the names of the allocated nodes. The batch script has the first one.
    pub fn nodes(&self) -> &'a [String] {
        match self.part {
            LinePart::Job if !self.row.has_run() => &[],
            LinePart::Job => &self.record.view.nodes,
            LinePart::Batch => self.record.view.nodes.get(..1).unwrap_or_default(),
            LinePart::Step(step) => &step.nodes,
        }
    }

    /// Returns the exit code and signal. The line of a job that the controller ended shows `0:0`.
    pub fn exit(&self) -> ExitStatus {
        let job = &self.record.view.job;
        let ended_by_controller = matches!(job.state, JobState::Cancelled | JobState::Timeout | JobState::NodeFail)
            || self.record.end != AttemptEnd::WithJob;
        match self.part {
            LinePart::Job if ended_by_controller => ExitStatus::default(),
            LinePart::Step(step) => step.exit,
            _ => job.in_epilog().map_or(job.exit, |end| end.exit),
        }
    }

    /// Returns the field `State`, such as `RUNNING` or `CANCELLED by 1000`.
    pub fn state(&self) -> String {
        let job = &self.record.view.job;
        match self.part {
            LinePart::Job => match (self.record.end, job.state) {
                (AttemptEnd::Requeued, _) => "REQUEUED".to_owned(),
                (AttemptEnd::NodeFail, _) => job_state::base(JobState::NodeFail).long.to_owned(),
                (_, JobState::Cancelled) => cancelled_text(job.cancelled_by),
                (_, state) => job_state::base(state).long.to_owned(),
            },
            LinePart::Step(step) if step.state == JobState::Cancelled => cancelled_text(step.cancelled_by),
            LinePart::Step(step) => job_state::base(step.state).long.to_owned(),
            LinePart::Batch => self.batch_state().to_owned(),
        }
    }

    /// Derives the state of the batch script from the job's state and exit status.
    fn batch_state(&self) -> &'static str {
        let job = &self.record.view.job;
        let ended = (self.ended().is_some() && self.cut.is_none()) || job.state.is_final();
        let was_launched = job.run.as_ref().is_some_and(|run| run.launched.is_some());
        let state = match (job.state, self.exit()) {
            (state @ (JobState::Running | JobState::Suspended), _) if !ended => state,
            (state @ (JobState::NodeFail | JobState::OutOfMemory), _) => state,
            _ if self.record.end == AttemptEnd::NodeFail => JobState::NodeFail,
            _ if self.record.end == AttemptEnd::Requeued => JobState::Cancelled,
            // A script that never ran also has the exit status 0:0, which must not count as success.
            (JobState::Failed, ExitStatus { signal: 0, .. })
                if !was_launched || job.reason == Reason::LaunchFailure =>
            {
                JobState::Failed
            }
            (state, ExitStatus { code: 0, signal: 0 }) if !was_launched && state != JobState::Completed => {
                JobState::Cancelled
            }
            (_, ExitStatus { code: 0, signal: 0 }) => JobState::Completed,
            (_, ExitStatus { signal: 0, .. }) => JobState::Failed,
            _ => JobState::Cancelled,
        };
        job_state::base(state).long
    }

    /// Returns the measured usage. A job's is that of its batch script and all its steps together, on all its nodes.
    pub fn usage(&self) -> Usage {
        let run = self.record.view.job.run.as_ref();
        let whole = match self.part {
            LinePart::Job => return self.job_usage(),
            LinePart::Batch => run.map(|run| run.usage).unwrap_or_default(),
            LinePart::Step(step) => step.usage,
        };
        let Some(by_task) = self.task_usage() else { return whole };
        Usage {
            max_rss_kib: by_task.resident_bytes.max.amount / 1024,
            user_ms: by_task.cpu_ms.total.saturating_sub(by_task.system_ms),
            system_ms: by_task.system_ms,
            ..whole
        }
    }

    /// Returns the energy of the GPUs, which on a job's line includes the runs before a move. It is `None` if they
    /// have reported no power, and 0 if no GPU was sampled, as in a Slurm that measures none.
    pub(super) fn energy_j(&self) -> Option<u64> {
        let job = &self.record.view.job;
        let earlier_j = if self.is_job() { job.earlier_energy_j } else { None };
        let has_gpus = job.run.iter().flat_map(Run::usage_by_node).any(|usage| usage.gpu.is_some());
        sum_energy([earlier_j, self.usage().energy_j, (!has_gpus).then_some(0)])
    }

    fn job_usage(&self) -> Usage {
        let run = self.record.view.job.run.as_ref();
        let nodes = run.into_iter().flat_map(Run::usage_by_node).fold(Usage::default(), add_usage);
        let steps = self.record.steps.iter().map(|step| step.usage).fold(Usage::default(), add_usage);
        // A node's figure includes its steps. Theirs are needed while the job runs, and if a node was lost.
        let cpu_ms = |usage: Usage| usage.user_ms.saturating_add(usage.system_ms);
        let busier = if cpu_ms(steps) > cpu_ms(nodes) { steps } else { nodes };
        Usage {
            max_rss_kib: nodes.max_rss_kib.max(steps.max_rss_kib),
            gpu: nodes.gpu,
            energy_j: nodes.energy_j,
            ..busier
        }
    }

    /// Returns the usage task by task, if all tasks of the line were measured that way.
    pub(crate) fn task_usage(&self) -> Option<&'a TaskUsage> {
        let usage = match self.part {
            LinePart::Job => return None,
            LinePart::Batch => self.record.view.job.run.as_ref()?.script_usage.as_deref()?,
            LinePart::Step(step) => step.task_usage.as_deref()?,
        };
        (Some(usage.tasks) == self.tasks()).then_some(usage)
    }

    /// Returns the order in which a step's ranks were assigned to its nodes.
    pub(super) fn layout(&self) -> &'static str {
        let LinePart::Step(step) = self.part else { return "Unknown" };
        match step.layout {
            None => "Unknown",
            Some(Distribution::Plane(_)) => "Plane",
            Some(Distribution::Block) if step.tasks as usize > step.nodes.len() => "Block",
            // With one task on each node both orders are the same, and Slurm's default has this name.
            Some(Distribution::Block | Distribution::Cyclic) => "Cyclic",
        }
    }

    /// Returns the quality of service that the job asked for, or nothing if it got the default.
    pub(super) fn requested_qos(&self) -> &'a str {
        let job = &self.record.view.job;
        if job.has_default_qos { "" } else { job.spec.qos.as_deref().unwrap_or_default() }
    }

    /// Returns the field `Reason`: what a job that has started waited for last, other than resources or its turn.
    pub(super) fn last_wait(&self) -> String {
        let job = &self.record.view.job;
        let became_eligible_later = job.eligible.is_some_and(|eligible| eligible > job.submitted);
        let wait = if !self.row.has_run() {
            Reason::None
        } else if job.was_throttled {
            Reason::ArrayTaskLimit
        } else if became_eligible_later && job.eligible == job.spec.begin {
            Reason::BeginTime
        } else if became_eligible_later && job.restarts == 0 && job.spec.dependency.is_some() {
            Reason::Dependency
        } else {
            Reason::None
        };
        reason::text(wait)
    }

    /// Returns the usage of a step that has ended and ran long enough to be sampled. A job's line has no samples.
    pub fn sampled(&self, shown: &FormatContext<'_>) -> Option<Usage> {
        let usage = self.usage();
        let ended = self.ended().is_some();
        (!self.is_job() && ended && usage.max_rss_kib > 0 && self.elapsed_s(shown) > 0).then_some(usage)
    }

    /// Returns the name of the job or step.
    pub fn name(&self) -> &'a str {
        match self.part {
            LinePart::Job => &self.record.view.job.spec.name,
            LinePart::Batch => "batch",
            LinePart::Step(step) => &step.name,
        }
    }

    /// Returns the allocated resources.
    pub fn allocated(&self, shown: &FormatContext<'_>) -> Tres {
        let run = match &self.record.view.job.run {
            Some(run) if self.row.has_run() => run,
            _ => return Tres::default(),
        };
        match self.part {
            LinePart::Job => self.row.tres(shown),
            LinePart::Batch => {
                let Some(first) = run.allocs.first() else { return Tres::default() };
                let mut all = Tres { cpus: first.cpus.len(), memory_mib: first.memory.0, nodes: 1, ..Tres::default() };
                for gres in &first.gres {
                    all.add_gres(&gres.name, gres.indexes.len());
                }
                all
            }
            LinePart::Step(step) => {
                let nodes = step.nodes.len() as u64;
                let mut all = Tres { cpus: step.cpus, memory_mib: step.memory.0, nodes, ..Tres::default() };
                for (name, count) in &step.gres {
                    all.add_gres(name, *count);
                }
                all
            }
        }
    }

    /// Returns the highest exit status of the steps that `srun` started.
    pub(crate) fn derived_exit(&self) -> ExitStatus {
        let exits = self.record.steps.iter().map(|step| (step.exit.code, step.exit.signal));
        let (code, signal) = exits.max().unwrap_or_default();
        ExitStatus { code, signal }
    }

    /// Returns the number of a step's tasks, or `None` on the job's line.
    pub fn tasks(&self) -> Option<u32> {
        match self.part {
            LinePart::Job => None,
            LinePart::Batch => Some(1),
            LinePart::Step(step) => Some(step.tasks),
        }
    }
}

fn add_gpus(one: GpuUsage, other: GpuUsage) -> GpuUsage {
    GpuUsage {
        percent: one.percent.zip(other.percent).map(|(one, other)| one.saturating_add(other)),
        memory: MemoryMib(one.memory.0.saturating_add(other.memory.0)),
    }
}

/// Adds up the usage of two nodes or steps. The peak of memory is the greater one, and GPUs are summed.
fn add_usage(sum: Usage, more: Usage) -> Usage {
    Usage {
        max_rss_kib: sum.max_rss_kib.max(more.max_rss_kib),
        user_ms: sum.user_ms.saturating_add(more.user_ms),
        system_ms: sum.system_ms.saturating_add(more.system_ms),
        gpu: sum.gpu.into_iter().chain(more.gpu).reduce(add_gpus),
        energy_j: sum_energy([sum.energy_j, more.energy_j]),
    }
}

fn cancelled_text(by_uid: Option<u32>) -> String {
    match by_uid {
        Some(uid) => format!("CANCELLED by {uid}"),
        None => "CANCELLED".to_owned(),
    }
}

fn time_from_seconds(at_s: i64) -> TimeMs {
    TimeMs(u64::try_from(at_s).unwrap_or(0).saturating_mul(1000))
}

pub(crate) fn step_name(id: StepId) -> String {
    match id {
        StepId::Batch => "batch".to_owned(),
        StepId::Extern => "extern".to_owned(),
        StepId::Interactive => "interactive".to_owned(),
        StepId::Number(number) => number.to_string(),
    }
}

/// Returns a copy of a job as if it had not started, for [`SacctLine::asked`].
pub(super) fn as_requested(view: &JobView) -> JobView {
    let mut requested = view.clone();
    let job = requested.job.make_mut();
    job.run = None;
    job.state = JobState::Pending;
    requested
}

/// Returns the lines of a record without any options applied: the job, its batch script and its steps.
pub(super) fn lines_of<'a>(record: &'a AttemptRecord, asked: &'a JobView) -> Vec<SacctLine<'a>> {
    with_steps(SacctLine {
        record,
        row: JobRow::new(&record.view),
        asked: JobRow::new(asked),
        part: LinePart::Job,
        unit: None,
        cut: None,
        expand_patterns: false,
    })
}

/// Returns a job's line, followed by the lines of its batch script and its steps.
fn with_steps(job: SacctLine<'_>) -> Vec<SacctLine<'_>> {
    let mut lines = vec![job];
    if job.row.has_run() && job.record.view.job.has_batch_script() {
        lines.push(SacctLine { part: LinePart::Batch, ..job });
    }
    lines.extend(job.record.steps.iter().map(|step| SacctLine { part: LinePart::Step(step), ..job }));
    lines
}

/// Returns whether a selector of `--jobs` names this job, whatever step it names. `waiting_task` picks one of the
/// tasks that share the record of a waiting array.
pub(crate) fn selects_job(selector: &Selector, job: &Job, waiting_task: Option<u32>) -> bool {
    let task = waiting_task.or(job.array_task());
    let ids = [Some(job.id), job.array_id(), job.het.map(|het| het.leader)];
    ids.contains(&Some(JobId(selector.job)))
        && selector.tasks.as_ref().is_none_or(|tasks| task.is_some_and(|task| tasks.contains(task)))
        && selector.component.is_none_or(|wanted| job.het.is_some_and(|het| het.offset == wanted))
}

/// The output of `sacct`, built record by record so that it can be printed while records arrive.
pub struct Listing<'o> {
    options: &'o Options,
    window: Option<Window>,
    table: Table,
}

impl<'o> Listing<'o> {
    /// Starts a listing with its header. The error is Slurm's message for an unknown field.
    pub fn new(options: &'o Options, window: Option<Window>) -> Result<Self, String> {
        let fields: Vec<_> = FIELDS.iter().map(|field| (field.name, field.width)).collect();
        let format = options.format.as_deref().unwrap_or(DEFAULT_FIELDS);
        let mut table = Table::new(&fields, format, options.parsable, options.delimiter.as_deref())?;
        if !options.no_header {
            table.header();
        }
        Ok(Self { options, window, table })
    }

    /// Adds a record's lines.
    pub fn add(&mut self, record: &AttemptRecord, shown: &FormatContext<'_>) {
        let asked = as_requested(&record.view);
        match &record.view.job.array {
            Some(ArrayRole::Waiting { tasks }) if self.options.array || !self.selects_whole(&record.view.job) => {
                for task in tasks.iter() {
                    self.add_lines(record, &asked, Some(task), shown);
                }
            }
            _ => self.add_lines(record, &asked, None, shown),
        }
    }

    /// Returns whether `--jobs` selects a job's whole record, and not just some of the tasks that wait in it.
    fn selects_whole(&self, job: &Job) -> bool {
        let Some(selectors) = &self.options.jobs else { return true };
        selectors.iter().any(|selector| selector.step.is_none() && selects_job(selector, job, None))
    }

    fn add_lines(&mut self, record: &AttemptRecord, asked: &JobView, task: Option<u32>, shown: &FormatContext<'_>) {
        let job = SacctLine {
            record,
            row: JobRow { view: &record.view, task },
            asked: JobRow { view: asked, task },
            part: LinePart::Job,
            unit: self.options.unit,
            cut: if self.options.truncate { self.window } else { None },
            expand_patterns: self.options.expand_patterns,
        };
        // A step is never pending, so a query for that state alone lists no steps.
        let only_waiting = !self.options.states.is_empty()
            && self.options.states.iter().all(|state| *state == job_state::base(JobState::Pending));
        let lines = if self.options.allocations || only_waiting { vec![job] } else { with_steps(job) };
        for line in lines {
            if self.is_selected(&line) {
                self.table
                    .line(|index| FIELDS.get(index).map_or_else(String::new, |field| (field.value)(&line, shown)));
            }
        }
    }

    /// Returns whether `--jobs` selects a line. A selector that names a step selects only that step's line.
    fn is_selected(&self, line: &SacctLine<'_>) -> bool {
        let Some(selectors) = &self.options.jobs else { return true };
        selectors.iter().any(|selector| {
            selects_job(selector, &line.record.view.job, line.row.task)
                && (selector.step.is_none() || selector.step.as_deref() == line.step_name().as_deref())
        })
    }

    /// Removes and returns the text collected so far. More records can be added afterwards.
    pub fn take(&mut self) -> String {
        self.table.take()
    }
}

/// Returns the output of `--helpformat`, `--helpstate` or `--helpreason`.
pub fn list(which: List) -> CommandOutput {
    let stdout = match which {
        List::Fields => name_grid(FIELDS.iter().map(|field| field.name.to_owned()), 4, 19),
        List::States => name_grid(job_state::ALL.iter().map(|state| state.long.to_owned()), 4, 19),
        List::Reasons => name_grid(reason::ALL.iter().map(|known| reason::text(*known)), 2, 39),
    };
    CommandOutput { stdout, ..CommandOutput::default() }
}

/// Returns the header of `--env-vars` if `is_environment` is set, and that of `--batch-script` otherwise.
pub fn blob_header(job: &str, is_environment: bool) -> String {
    let rule = "-".repeat(80);
    if is_environment {
        format!("Environment used for {job} (must be batch to display)\n{rule}\n")
    } else {
        format!("Batch Script for {job}\n{rule}\n")
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::Shared;
    use jiff::tz::TimeZone;

    use super::*;
    use crate::{option::Context, sacct::options::parse, text::moment::Style};

    /// Returns the record of the array 7, whose tasks 2 to 4 wait.
    fn waiting_array() -> AttemptRecord {
        let array = ArrayRole::Waiting { tasks: (2..=4).collect() };
        let view = JobView {
            job: Shared::new(Job { id: JobId(7), array: Some(array), ..gpun_core::testing::job() }),
            nodes: Vec::new(),
            reason: Reason::None,
            start_estimate: None,
            planned_nodes: Vec::new(),
            partitions: Vec::new(),
            last_evaluated: None,
            memory_per_node: MemoryMib(1),
            default_memory: Default::default(),
            nodes_needed: None,
            unavailable_nodes: Vec::new(),
        };
        AttemptRecord { view, end: AttemptEnd::WithJob, steps: Vec::new(), step_places: 0 }
    }

    #[test]
    fn a_task_is_selected_while_it_waits_in_the_record_of_its_array() {
        let zone = TimeZone::UTC;
        let context = Context { now_s: 0, zone: &zone, is_root: false };
        let shown = FormatContext {
            now_s: 0,
            zone: &zone,
            style: Style::Standard,
            cluster: "c",
            user_name: &|_| None,
            def_mem_per_cpu_mib: None,
            bitstr_len: None,
            noconvert: false,
        };
        let rows = [
            ("-j 7", "7_[2-4]\n"),
            ("-j 7_3", "7_3\n"),
            ("-j 7_3 --array", "7_3\n"),
            ("-j 7_4,7_2", "7_2\n7_4\n"),
            ("-j 7,7_3", "7_[2-4]\n"),
            ("-j 7_1", ""),
            ("-j 7_3.batch", ""),
        ];
        for (line, expected) in rows {
            let args: Vec<String> = format!("-n -P -o jobid {line}").split(' ').map(str::to_owned).collect();
            let options = parse(&args, &|_| None, &context).unwrap();
            let mut listing = Listing::new(&options, None).unwrap();
            listing.add(&waiting_array(), &shown);
            assert_eq!(listing.take(), expected, "{line}");
        }
    }
}
