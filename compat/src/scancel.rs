//! `scancel`: its options, and what they do to a job.

use gpun_core::{
    command::{Act, JobRef},
    job::{ArrayRole, Job, JobState, SignalScope},
    view::JobView,
};

use crate::{
    names::job_state,
    option::{
        Bad, Command, Given, Row, Show,
        Support::{Done, Harmless, Refused},
        Takes::{Nothing, Value},
        list, man,
        rows::{common, define_row},
    },
    text::{
        jobid::{self, Selector},
        signal,
    },
};

/// What was asked for.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Only jobs of these accounts; empty: all. So for the other lists.
    pub accounts: Vec<String>,
    /// Signal the batch script only.
    pub batch: bool,
    /// Cluster; the text as given.
    pub clusters: Option<String>,
    /// Signal the batch script and all steps.
    pub full: bool,
    /// Ask before each job.
    pub interactive: bool,
    /// Only the caller's.
    pub me: bool,
    /// Job names.
    pub names: Vec<String>,
    /// Nodes; expanded.
    pub nodes: Vec<String>,
    /// Partitions.
    pub partitions: Vec<String>,
    /// No warnings.
    pub quiet: bool,
    /// Qualities of service.
    pub qos: Vec<String>,
    /// Signal to send; `None`: end the job.
    pub signal: Option<i32>,
    /// Base states.
    pub states: Vec<job_state::Name>,
    /// User name or id.
    pub user: Option<String>,
    /// How often `-v` was said.
    pub verbose: u32,
    /// Workload characterization key.
    pub wckey: Option<String>,
    /// The jobs named; empty: every one that the filters let through.
    pub jobs: Vec<Selector>,
    /// Print something else and do nothing.
    pub show: Option<Show>,
}

impl Options {
    /// Whether any filter is given.
    pub fn has_filter(&self) -> bool {
        let lists = [&self.accounts, &self.names, &self.nodes, &self.partitions, &self.qos];
        lists.iter().any(|l| !l.is_empty())
            || !self.states.is_empty()
            || self.user.is_some()
            || self.me
            || self.wckey.is_some()
    }

    /// The states, as the controller's request has them.
    pub fn state_numbers(&self) -> Vec<u32> {
        self.states.iter().filter_map(job_state::named).map(JobState::number).collect()
    }

    /// The filters that the controller's request does not have.
    pub fn lets_through(&self, view: &JobView) -> bool {
        let spec = &view.job.spec;
        // Jobs that named no partition are in the default one, which the view knows.
        (self.partitions.is_empty() || self.partitions.iter().any(|name| view.partitions.contains(name)))
            && (self.qos.is_empty() || self.qos.iter().any(|qos| qos == spec.qos.as_deref().unwrap_or(DEFAULT_QOS)))
            && self.wckey.as_ref().is_none_or(|key| spec.wckey.as_ref() == Some(key))
            && !view.job.state.is_final()
    }

    /// What is to be done to a job, or to a step of it.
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
}

/// What the quality of service of a job is called that asked for none.
const DEFAULT_QOS: &str = "normal";

const SIGKILL: i32 = 9;

/// A reference to just this record of the queue, which was found by `refs`.
pub fn meant(job: &Job, refs: &[JobRef]) -> JobRef {
    match &job.array {
        None => JobRef { job: job.id, tasks: None, component: None },
        Some(ArrayRole::Task { array, task }) => {
            JobRef { job: *array, tasks: Some([*task].into_iter().collect()), component: None }
        }
        // Of the tasks that still wait in one record only those that were named, if any were.
        Some(ArrayRole::Waiting { tasks }) => {
            let named: Vec<&JobRef> = refs.iter().filter(|one| one.job == job.id).collect();
            let tasks = if named.iter().all(|one| one.tasks.is_some()) && !named.is_empty() {
                let is_meant =
                    |task: &u32| named.iter().any(|one| one.tasks.as_ref().is_some_and(|some| some.contains(*task)));
                tasks.iter().filter(is_meant).collect()
            } else {
                tasks.clone()
            };
            JobRef { job: job.id, tasks: Some(tasks), component: None }
        }
    }
}

define_row!(Options, man::SCANCEL);

fn state(o: &mut Options, g: &Given<'_>) -> Result<(), Bad> {
    let bad = |text: &str| {
        Bad::Raw(format!("Invalid job state specified: {text}\nValid job states are PENDING, RUNNING, and SUSPENDED\n"))
    };
    for part in g.value.split(',') {
        let name = job_state::find(part).map_err(|_| bad(part))?;
        if !matches!(name.compact, "PD" | "R" | "S") {
            return Err(bad(part));
        }
        o.states.push(name);
    }
    Ok(())
}

fn signal_of(o: &mut Options, g: &Given<'_>) -> Result<(), Bad> {
    o.signal = Some(signal::parse(g.value).ok_or_else(|| Bad::Raw(format!("Unknown job signal: {}\n", g.value)))?);
    Ok(())
}

fn nodes(o: &mut Options, g: &Given<'_>) -> Result<(), Bad> {
    o.nodes = crate::text::hostlist::expand(g.value)
        .map_err(|_| Bad::Plain(format!("'{}' invalid entry for --nodelist", g.value)))?;
    Ok(())
}

/// How `scancel` reads its command line.
pub const COMMAND: Command<Options> =
    Command { program: "scancel", rows: ROWS, bad_option_status: 1, options_first: false };

/// The options, sorted by name.
#[rustfmt::skip]
pub static ROWS: &[Row<Options>] = &[
    row("account", Some('A'), Value("names"), &["SCANCEL_ACCOUNT"], Done, |o, g| { o.accounts = list(g.value); Ok(()) }, "only jobs of this account"),
    row("batch", Some('b'), Nothing, &["SCANCEL_BATCH"], Done, |o, _| { o.batch = true; Ok(()) }, "signal the batch script only"),
    row("clusters", Some('M'), Value("names"), &["SLURM_CLUSTERS"], Done, |o, g| { o.clusters = Some(g.value.to_owned()); Ok(()) }, "cluster; only this one's own name"),
    row("cron", Some('c'), Nothing, &["SCANCEL_CRON"], Harmless("there are no scrontab jobs"), |_, _| Ok(()), "end scrontab jobs too"),
    row("ctld", None, Nothing, &["SCANCEL_CTLD"], Harmless("requests always go to the controller"), |_, _| Ok(()), "send the request to the controller"),
    row("full", Some('f'), Nothing, &["SCANCEL_FULL"], Done, |o, _| { o.full = true; Ok(()) }, "signal the batch script and all steps"),
    common!(help, None, show),
    row("hurry", Some('H'), Nothing, &["SCANCEL_HURRY"], Harmless("there are no burst buffers to wait for"), |_, _| Ok(()), "do not stage out burst buffers"),
    row("interactive", Some('i'), Nothing, &["SCANCEL_INTERACTIVE"], Done, |o, _| { o.interactive = true; Ok(()) }, "ask before each job"),
    row("jobname", None, Value("name"), &[], Done, |o, g| { o.names = list(g.value); Ok(()) }, "the same as --name"),
    row("me", None, Nothing, &[], Done, |o, _| { o.me = true; Ok(()) }, "only my own jobs"),
    row("name", Some('n'), Value("name"), &["SCANCEL_NAME"], Done, |o, g| { o.names = list(g.value); Ok(()) }, "only jobs of this name"),
    row("nodelist", Some('w'), Value("nodes"), &[], Done, nodes, "only jobs on these nodes"),
    row("partition", Some('p'), Value("name"), &["SCANCEL_PARTITION"], Done, |o, g| { o.partitions = list(g.value); Ok(()) }, "only jobs in this partition"),
    row("qos", Some('q'), Value("name"), &["SCANCEL_QOS"], Done, |o, g| { o.qos = list(g.value); Ok(()) }, "only jobs of this quality of service"),
    row("quiet", Some('Q'), Nothing, &[], Done, |o, _| { o.quiet = true; Ok(()) }, "no warnings"),
    row("reservation", Some('R'), Value("name"), &[], Refused("reservations come in a later release"), |_, _| Ok(()), "only jobs of this reservation"),
    row("sibling", None, Value("cluster"), &[], Refused("there is one cluster"), |_, _| Ok(()), "end a sibling job on that cluster"),
    row("signal", Some('s'), Value("signal"), &[], Done, signal_of, "send this signal instead of ending the job"),
    row("state", Some('t'), Value("name"), &["SCANCEL_STATE"], Done, state, "only PENDING, RUNNING or SUSPENDED jobs"),
    common!(usage, None, show),
    row("user", Some('u'), Value("name"), &["SCANCEL_USER"], Done, |o, g| { o.user = Some(g.value.to_owned()); Ok(()) }, "only jobs of this user"),
    row("verbose", Some('v'), Nothing, &["SCANCEL_VERBOSE"], Done, |o, _| { o.verbose += 1; Ok(()) }, "say more"),
    common!(version, show),
    row("wckey", None, Value("key"), &["SCANCEL_WCKEY"], Done, |o, g| { o.wckey = Some(g.value.to_owned()); Ok(()) }, "only jobs with this key"),
];

/// Reads a command line with its environment. Job ids may be joined by commas.
///
/// # Errors
/// What is refused, as `scancel` prints it; also when nothing says which jobs are meant.
pub fn parse(
    args: &[String],
    env: &dyn Fn(&str) -> Option<String>,
    context: &crate::option::Context<'_>,
) -> Result<Options, crate::option::OptionError> {
    let parsed = COMMAND.split(args)?;
    let mut out = Options::default();
    COMMAND.apply_env(&mut out, env, context)?;
    COMMAND.apply(&mut out, &parsed.options, crate::option::Source::CommandLine, context)?;
    for word in parsed.operands.iter().flat_map(|o| jobid::split(o)) {
        let selector = jobid::parse_numeric(word)
            .ok_or_else(|| crate::option::OptionError::new("scancel", &format!("Invalid job id {word}"), 1))?;
        // A number that no job can have is an unknown job, not a mistake.
        out.jobs.extend(selector);
    }
    let nothing = parsed.operands.is_empty() && !out.has_filter() && out.show.is_none();
    if nothing {
        return Err(crate::option::OptionError::new("scancel", "No job identification provided", 1));
    }
    Ok(out)
}
