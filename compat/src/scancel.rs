//! The options of `scancel`, and the action that they request for a job.

use gpun_core::{
    IndexSet, JobId,
    command::{Act, JobRef},
    job::{ArrayRole, Job, JobState, SignalScope},
    view::JobView,
};

use crate::{
    names::job_state,
    option::{
        Command, Context, GivenOption, OptionError, Row, SetResult, Show, Source,
        Support::{Done, Harmless, Refused},
        Takes::{Nothing, Value},
        ValueError, list, man,
        rows::{common, define_row, ignore},
    },
    text::{
        jobid::{self, Selector},
        signal,
    },
};

/// The options and operands of `scancel`. A filter that is empty or `None` matches all jobs.
#[derive(Debug, Clone, Default)]
pub struct Options {
    pub accounts: Vec<String>,
    /// Signal the batch script only.
    pub batch: bool,
    /// The value of `--clusters`, unparsed.
    pub clusters: Option<String>,
    /// Signal the batch script and all steps.
    pub full: bool,
    /// Ask before each job.
    pub interactive: bool,
    /// Match only the caller's jobs.
    pub me: bool,
    pub names: Vec<String>,
    /// Node names, expanded from a hostlist.
    pub nodes: Vec<String>,
    pub partitions: Vec<String>,
    /// Print no warnings.
    pub quiet: bool,
    pub qos: Vec<String>,
    pub reservation: Option<String>,
    /// The signal to send. `None` cancels the job.
    pub signal: Option<i32>,
    /// Base states.
    pub states: Vec<job_state::Name>,
    /// User name or id.
    pub user: Option<String>,
    /// How often `-v` was given.
    pub verbose: u32,
    /// Workload characterization key.
    pub wckey: Option<String>,
    /// The jobs named as operands. If empty, all jobs that match the filters are meant.
    pub jobs: Vec<Selector>,
    /// Print this instead of cancelling.
    pub show: Option<Show>,
}

impl Options {
    /// Returns true if any option restricts the jobs.
    pub fn has_filter(&self) -> bool {
        let lists = [&self.accounts, &self.names, &self.nodes, &self.partitions, &self.qos];
        lists.iter().any(|list| !list.is_empty())
            || !self.states.is_empty()
            || self.user.is_some()
            || self.me
            || self.wckey.is_some()
            || self.reservation.is_some()
    }

    /// Returns the state filter as numbers, for the request to the controller.
    pub fn state_numbers(&self) -> Vec<u32> {
        self.states.iter().filter_map(job_state::named).map(JobState::number).collect()
    }

    /// Returns true if the job has not ended or will recur, and matches the filters that the request to the controller
    /// cannot express.
    pub fn lets_through(&self, view: &JobView) -> bool {
        let spec = &view.job.spec;
        // The view's partitions are used because they include the default one for a job that named none.
        (self.partitions.is_empty() || self.partitions.iter().any(|name| view.partitions.contains(name)))
            && (self.qos.is_empty() || self.qos.iter().any(|qos| qos == spec.qos.as_deref().unwrap_or(DEFAULT_QOS)))
            && self.wckey.as_ref().is_none_or(|key| spec.wckey.as_ref() == Some(key))
            && self.reservation.as_ref().is_none_or(|name| spec.reservation.as_ref() == Some(name))
            && (!view.job.state.is_final() || view.job.recurs())
    }

    /// Returns the action to request for `jobs`, or for one of their steps.
    pub fn act(&self, jobs: JobRef, step: Option<u32>) -> Act {
        let signal = self.signal.unwrap_or(SIGKILL);
        match step {
            Some(step) => Act::SignalStep { jobs, step, signal },
            None if self.batch => Act::Signal { jobs, signal, scope: SignalScope::Batch },
            None if signal == SIGKILL => Act::Cancel(jobs),
            None if self.full => Act::Signal { jobs, signal, scope: SignalScope::All },
            None => Act::Signal { jobs, signal, scope: SignalScope::Steps },
        }
    }

    /// Returns the action for `JOB.batch`: a signal reaches only the script, and a cancellation ends the job.
    pub fn act_on_script(&self, jobs: JobRef) -> Act {
        match self.act(jobs, None) {
            Act::Signal { jobs, signal, .. } => Act::Signal { jobs, signal, scope: SignalScope::Batch },
            act => act,
        }
    }
}

/// The quality of service of a job that did not request one.
const DEFAULT_QOS: &str = "normal";

const SIGKILL: i32 = 9;

/// Returns a reference to exactly this record of the queue, which a query for `refs` returned.
///
/// The record of an array's pending tasks has the array's id. That id alone would also select the tasks that are
/// running.
pub fn meant(job: &Job, refs: &[JobRef]) -> JobRef {
    match &job.array {
        None => JobRef { job: job.id, tasks: None, component: None },
        Some(ArrayRole::Task { array, task }) => {
            JobRef { job: *array, tasks: Some([*task].into_iter().collect()), component: None }
        }
        Some(ArrayRole::Waiting { tasks }) => {
            JobRef { job: job.id, tasks: Some(selected_tasks(job.id, tasks, refs)), component: None }
        }
    }
}

/// Returns those `waiting` tasks of an array that `refs` name. All are selected if `refs` name the whole array, or do
/// not mention it.
fn selected_tasks(array: JobId, waiting: &IndexSet, refs: &[JobRef]) -> IndexSet {
    let mut named = Vec::new();
    for reference in refs.iter().filter(|reference| reference.job == array) {
        match &reference.tasks {
            Some(tasks) => named.push(tasks),
            None => return waiting.clone(),
        }
    }
    if named.is_empty() {
        return waiting.clone();
    }
    waiting.iter().filter(|task| named.iter().any(|tasks| tasks.contains(*task))).collect()
}

define_row!(Options, man::SCANCEL);

fn state(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    for part in given.value.split(',') {
        match job_state::find(part) {
            Ok(name) if matches!(name.compact, "PD" | "R" | "S") => options.states.push(name),
            _ => {
                return Err(ValueError::Raw(format!(
                    "Invalid job state specified: {part}\nValid job states are PENDING, RUNNING, and SUSPENDED\n"
                )));
            }
        }
    }
    Ok(())
}

fn signal_number(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    options.signal = Some(
        signal::parse(given.value).ok_or_else(|| ValueError::Raw(format!("Unknown job signal: {}\n", given.value)))?,
    );
    Ok(())
}

fn nodes(options: &mut Options, given: &GivenOption<'_>) -> SetResult {
    options.nodes = crate::text::hostlist::expand(given.value)
        .map_err(|_| ValueError::Plain(format!("'{}' invalid entry for --nodelist", given.value)))?;
    Ok(())
}

/// The command-line syntax of `scancel`.
pub const COMMAND: Command<Options> =
    Command { program: "scancel", rows: ROWS, bad_option_status: 1, options_first: false };

/// The options, sorted by name.
#[rustfmt::skip]
pub static ROWS: &[Row<Options>] = &[
    row("account", Some('A'), Value("names"), &["SCANCEL_ACCOUNT"], Done, |o, g| { o.accounts = list(g.value); Ok(()) }, "only jobs of this account"),
    row("batch", Some('b'), Nothing, &["SCANCEL_BATCH"], Done, |o, _| { o.batch = true; Ok(()) }, "signal the batch script only"),
    row("clusters", Some('M'), Value("names"), &["SLURM_CLUSTERS"], Done, |o, g| { o.clusters = Some(g.value.to_owned()); Ok(()) }, "cluster; only this one's own name"),
    row("cron", Some('c'), Nothing, &["SCANCEL_CRON"], Harmless("jobs of scrontab are ended without it"), ignore, "end scrontab jobs too"),
    row("ctld", None, Nothing, &["SCANCEL_CTLD"], Harmless("requests always go to the controller"), ignore, "send the request to the controller"),
    row("full", Some('f'), Nothing, &["SCANCEL_FULL"], Done, |o, _| { o.full = true; Ok(()) }, "signal the batch script and all steps"),
    common!(help, None, show),
    row("hurry", Some('H'), Nothing, &["SCANCEL_HURRY"], Harmless("there are no burst buffers to wait for"), ignore, "do not stage out burst buffers"),
    row("interactive", Some('i'), Nothing, &["SCANCEL_INTERACTIVE"], Done, |o, _| { o.interactive = true; Ok(()) }, "ask before each job"),
    row("jobname", None, Value("name"), &[], Done, |o, g| { o.names = list(g.value); Ok(()) }, "the same as --name"),
    row("me", None, Nothing, &[], Done, |o, _| { o.me = true; Ok(()) }, "only my own jobs"),
    row("name", Some('n'), Value("name"), &["SCANCEL_NAME"], Done, |o, g| { o.names = list(g.value); Ok(()) }, "only jobs of this name"),
    row("nodelist", Some('w'), Value("nodes"), &[], Done, nodes, "only jobs on these nodes"),
    row("partition", Some('p'), Value("name"), &["SCANCEL_PARTITION"], Done, |o, g| { o.partitions = list(g.value); Ok(()) }, "only jobs in this partition"),
    row("qos", Some('q'), Value("name"), &["SCANCEL_QOS"], Done, |o, g| { o.qos = list(g.value); Ok(()) }, "only jobs of this quality of service"),
    row("quiet", Some('Q'), Nothing, &[], Done, |o, _| { o.quiet = true; Ok(()) }, "no warnings"),
    row("reservation", Some('R'), Value("name"), &[], Done, |o, g| { o.reservation = Some(g.value.to_owned()); Ok(()) }, "only jobs of this reservation"),
    row("sibling", None, Value("cluster"), &[], Refused("there is one cluster"), ignore, "end a sibling job on that cluster"),
    row("signal", Some('s'), Value("signal"), &[], Done, signal_number, "send this signal instead of ending the job"),
    row("state", Some('t'), Value("name"), &["SCANCEL_STATE"], Done, state, "only PENDING, RUNNING or SUSPENDED jobs"),
    common!(usage, None, show),
    row("user", Some('u'), Value("name"), &["SCANCEL_USER"], Done, |o, g| { o.user = Some(g.value.to_owned()); Ok(()) }, "only jobs of this user"),
    row("verbose", Some('v'), Nothing, &["SCANCEL_VERBOSE"], Done, |o, _| { o.verbose += 1; Ok(()) }, "say more"),
    common!(version, show),
    row("wckey", None, Value("key"), &["SCANCEL_WCKEY"], Done, |o, g| { o.wckey = Some(g.value.to_owned()); Ok(()) }, "only jobs with this key"),
];

/// Parses the environment and then the command line. Job ids may be joined by commas. Fails if there is neither an id
/// nor a filter.
pub fn parse(
    args: &[String],
    env: &dyn Fn(&str) -> Option<String>,
    context: &Context<'_>,
) -> Result<Options, OptionError> {
    let parsed = COMMAND.split(args)?;
    let mut options = Options::default();
    COMMAND.apply_env(&mut options, env, context)?;
    COMMAND.apply(&mut options, &parsed.options, Source::CommandLine, context)?;
    for word in parsed.operands.iter().flat_map(|operand| jobid::split(operand)) {
        let selector = jobid::parse_numeric(word)
            .ok_or_else(|| OptionError::new("scancel", &format!("Invalid job id {word}"), 1))?;
        // A number that is too large for a job id counts as an unknown job, not as a syntax error.
        options.jobs.extend(selector);
    }
    if parsed.operands.is_empty() && !options.has_filter() && options.show.is_none() {
        return Err(OptionError::new("scancel", "No job identification provided", 1));
    }
    Ok(options)
}
