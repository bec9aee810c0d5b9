//! `scancel`: ends jobs, or sends them signals.

use std::io::{self, BufRead, Write};

use gpun_compat::{
    names::error,
    scancel::{self, COMMAND, Options},
    text::{
        jobid::{Selector, shown_id},
        printable::printable,
    },
};
use gpun_proto::{
    core::{
        Outcome, Refusal,
        authz::ASK_ELSEWHERE,
        command::{Act, JobRef},
        job::JobState,
        view::JobView,
    },
    pb,
    quick::{BlockingClient, CallError},
};
use jiff::tz::TimeZone;
use nix::libc::SIGKILL;

use crate::{controller, out::complain, slurm};

/// The exit status for "Access/permission denied". It is the low byte of Slurm's error number 2002.
const ACCESS_STATUS: u8 = 210;
/// The exit status for "Job can not be altered now". It is the low byte of Slurm's error number 2020.
const TRY_AGAIN_STATUS: u8 = 228;
const TRY_AGAIN: &str = "Job can not be altered now, try again later";

/// Runs the command and returns its exit status.
pub fn run(args: &[String]) -> u8 {
    let utc = TimeZone::UTC;
    let mut options = match scancel::parse(args, &slurm::variable, &slurm::context(&utc)) {
        Ok(options) => options,
        Err(error) => return slurm::refuse(&error),
    };
    if let Some(show) = options.show {
        return slurm::show(show, &COMMAND, "[OPTIONS...] [JOB_ID[_TASK]...]", "[job_id[_array_id][.step_id]]");
    }
    crate::desk::use_cluster_name(options.user.as_mut_slice());
    // The parser drops numbers that no job can have. If it has dropped all, the filters must not select other jobs.
    let has_operands = COMMAND.split(args).is_ok_and(|line| !line.operands.is_empty());
    if has_operands && options.jobs.is_empty() {
        return 0;
    }
    let mut client = match controller::connect() {
        Ok(client) => client,
        Err(error) => {
            let prefix = match options.jobs.first() {
                Some(job) if !options.has_filter() => format!("scancel: error: Kill job error on job id {job}: "),
                _ => "slurm_load_jobs error: ".to_owned(),
            };
            return slurm::failed(&prefix, &error);
        }
    };
    if let Err(text) = slurm::check_clusters(&mut client, COMMAND.program, options.clusters.as_deref()) {
        complain(&text);
        return 1;
    }
    let mut targets = match find_targets(&mut client, &options) {
        Ok(targets) => targets,
        Err(status) => return status,
    };
    if options.interactive {
        targets.retain(confirm);
    }
    cancel_all(&mut client, &options, &targets)
}

/// A job or step that is cancelled or signalled.
struct Target {
    jobs: JobRef,
    /// The target's id in messages.
    id: String,
    /// The step, if only that step is meant.
    step: Option<u32>,
    /// Whether the step `batch` is meant.
    is_script: bool,
    /// The job's name and partition, for the question of `--interactive`. They are empty unless the job was looked up.
    name: String,
    partition: String,
}

impl Target {
    /// Creates a target from the command line.
    ///
    /// The error is the exit status, after the reason has been printed.
    fn from_selector(job: &Selector) -> Result<Self, u8> {
        let (id, step) = match job.step.as_deref() {
            None | Some("batch") => (job.to_string(), None),
            Some(step) => {
                let id = format!("{job}.{step}");
                let Ok(number) = step.parse() else {
                    complain(&format!("scancel: error: Kill job error on job step id {id}: Invalid job id specified"));
                    return Err(1);
                };
                (id, Some(number))
            }
        };
        let is_script = job.step.as_deref() == Some("batch");
        Ok(Self { jobs: job.reference(), id, step, is_script, name: String::new(), partition: String::new() })
    }

    /// Creates a target from a listed job. `named` are the jobs on the command line, which may limit it to some tasks.
    fn from_view(view: &JobView, named: &[JobRef]) -> Self {
        Self {
            jobs: scancel::meant(&view.job, named),
            id: shown_id(&view.job),
            step: None,
            is_script: false,
            name: view.job.spec.name.clone(),
            partition: view.partitions.first().cloned().unwrap_or_default(),
        }
    }

    fn act(&self, options: &Options) -> Act {
        let jobs = self.jobs.clone();
        if self.is_script { options.act_on_script(jobs) } else { options.act(jobs, self.step) }
    }
}

/// Returns the jobs that the command line means. The controller is only asked with filters or `--interactive`.
///
/// The error is the exit status, after the reason has been printed.
fn find_targets(client: &mut BlockingClient, options: &Options) -> Result<Vec<Target>, u8> {
    if !options.has_filter() && !options.interactive {
        return options.jobs.iter().map(Target::from_selector).collect();
    }
    let named: Vec<JobRef> = options.jobs.iter().map(Selector::reference).collect();
    let request = pb::ListJobsRequest {
        jobs: named.iter().map(gpun_proto::encode).collect(),
        users: options.user.iter().cloned().collect(),
        names: options.names.clone(),
        accounts: options.accounts.clone(),
        states: options.state_numbers(),
        nodes: options.nodes.clone(),
        mine: options.me,
        ..Default::default()
    };
    let listed =
        controller::list_jobs(client, &request).map_err(|error| slurm::failed("slurm_load_jobs error: ", &error))?;
    if let Some(user) = listed.unknown_users.first() {
        complain(&format!("scancel: error: Invalid user name: {user}"));
        return Err(1);
    }
    let mut targets = Vec::new();
    for view in listed.jobs.iter().filter(|view| options.lets_through(view)) {
        targets.extend(targets_in_job(view, &options.jobs, &named)?);
    }
    if listed.is_confined {
        complain(&format!(
            "scancel: warning: jobs that are pending or running elsewhere cannot be cancelled from here: \
             {ASK_ELSEWHERE}"
        ));
        if targets.is_empty() {
            return Err(1);
        }
    }
    if targets.is_empty() && options.verbose > 0 {
        complain(&format!(
            "scancel: error: No active jobs match ALL job filters, including: {}",
            describe_filters(options)
        ));
    }
    Ok(targets)
}

/// Returns the targets within one listed job: the steps of it that the command line names, or else the whole job.
fn targets_in_job(view: &JobView, selectors: &[Selector], named: &[JobRef]) -> Result<Vec<Target>, u8> {
    let mut steps = Vec::new();
    for selector in selectors.iter().filter(|selector| selector.reference().means(&view.job)) {
        let whole_job = Target::from_view(view, named);
        let selected = Target::from_selector(selector)?;
        match selected.step {
            Some(step) => steps.push(Target { id: format!("{}.{step}", whole_job.id), step: Some(step), ..whole_job }),
            None if selected.is_script => steps.push(Target { is_script: true, ..whole_job }),
            None => return Ok(vec![whole_job]),
        }
    }
    if steps.is_empty() {
        return Ok(vec![Target::from_view(view, named)]);
    }
    Ok(steps)
}

/// Lists the filters as Slurm does: `name=value`, each followed by a blank.
fn describe_filters(options: &Options) -> String {
    let states: Vec<String> = options.states.iter().map(|state| state.long.to_owned()).collect();
    let filters: [(&str, &[String]); 9] = [
        ("account", &options.accounts),
        ("job_name", &options.names),
        ("partition", &options.partitions),
        ("qos", &options.qos),
        ("reservation", options.reservation.as_slice()),
        ("state", &states),
        ("user_name", options.user.as_slice()),
        ("wckey", options.wckey.as_slice()),
        ("nodelist", &options.nodes),
    ];
    let mut text = String::new();
    for (name, values) in filters {
        for value in values {
            text.push_str(&format!("{name}={value} "));
        }
    }
    text
}

/// Asks whether to cancel a job. As in Slurm, the question goes to standard output.
fn confirm(target: &Target) -> bool {
    let Target { id, name, partition, .. } = target;
    let question = format!("Cancel job_id={id} name={name} partition={partition} [y/n]? ");
    let mut stdout = io::stdout().lock();
    loop {
        if stdout.write_all(printable(&question).as_bytes()).and_then(|()| stdout.flush()).is_err() {
            return false;
        }
        let mut answer = String::new();
        match io::stdin().lock().read_line(&mut answer) {
            Ok(0) | Err(_) => return false,
            Ok(_) if answer.starts_with(['y', 'Y']) => return true,
            Ok(_) if answer.starts_with(['n', 'N']) => return false,
            Ok(_) => {}
        }
    }
}

/// Sends the requests for all targets as one batch. Returns the exit status of the last problem that is printed.
fn cancel_all(client: &mut BlockingClient, options: &Options, targets: &[Target]) -> u8 {
    let requests: Vec<pb::ActRequest> =
        targets.iter().map(|target| pb::ActRequest { act: gpun_proto::encode(&target.act(options)) }).collect();
    if options.verbose > 0 {
        for target in targets {
            complain(&match (options.batch, options.signal) {
                (true, signal) => format!("scancel: Signal {} to batch job {}", signal.unwrap_or(SIGKILL), target.id),
                (false, Some(signal)) if signal != SIGKILL => format!("scancel: Signal {signal} to job {}", target.id),
                _ => format!("scancel: Terminating job {}", target.id),
            });
        }
    }
    let mut status = report_waiting_tasks(client, options, targets);
    let result = client.acts(&requests, |index, reply| {
        let Some(target) = targets.get(index) else { return };
        if let Some(problem) = problem_in_reply(options, target, reply) {
            let kind = if target.step.is_some() { "job step" } else { "job" };
            complain(&format!("scancel: error: Kill job error on {kind} id {}: {}", target.id, problem.reason));
            status = problem.status;
        }
    });
    match result {
        Ok(()) => status,
        Err(error) => slurm::failed("scancel: error: ", &error),
    }
}

/// Reports the waiting tasks of arrays whose running tasks get a signal, because the controller refuses a signal only if
/// no task gets it. Returns the exit status.
fn report_waiting_tasks(client: &mut BlockingClient, options: &Options, targets: &[Target]) -> u8 {
    // Filters and `--interactive` make a target of each record.
    if options.has_filter() || options.interactive {
        return 0;
    }
    let mut status = 0;
    for target in targets.iter().filter(|target| matches!(target.act(options), Act::Signal { .. })) {
        // The signal's own reply reports a job that cannot be looked up.
        let Ok(listed) = controller::list_jobs(client, &controller::request_jobs([&target.jobs])) else { continue };
        let tasks: Vec<_> = listed.jobs.iter().filter(|view| view.job.array.is_some()).collect();
        if !tasks.iter().any(|view| view.job.state != JobState::Pending && !view.job.state.is_final()) {
            continue;
        }
        for view in tasks.iter().filter(|view| view.job.state == JobState::Pending) {
            complain(&format!("scancel: error: Kill job error on job id {}: {TRY_AGAIN}", shown_id(&view.job)));
            status = TRY_AGAIN_STATUS;
        }
    }
    status
}

/// Why a target was not cancelled, and the exit status that this causes.
struct Problem {
    reason: String,
    status: u8,
}

/// Returns the problem that must be printed for a reply, if there is one.
fn problem_in_reply(options: &Options, target: &Target, reply: Result<pb::ActReply, CallError>) -> Option<Problem> {
    let outcome = reply
        .and_then(|reply| gpun_proto::decode(&reply.outcome).map_err(|error| CallError::Protocol(error.to_string())));
    let refusal = match outcome {
        Ok(Outcome::Refused(refusal)) => refusal,
        Ok(_) => return None,
        Err(error) => return Some(Problem { reason: controller::error_message(&error), status: 1 }),
    };
    // If the goal is to end the job, it is no failure that the job has ended already.
    let ends_job = matches!(target.act(options), Act::Cancel(_)) || (options.batch && options.signal.is_none());
    let is_harmless = ends_job && matches!(refusal, Refusal::UnknownJob | Refusal::AlreadyDone);
    if is_harmless && options.verbose == 0 {
        return None;
    }
    let (reason, status) = match refusal {
        _ if is_harmless => (error::of(&refusal, error::Operation::Other), 0),
        Refusal::AccessDenied => (error::of(&refusal, error::Operation::Other), ACCESS_STATUS),
        Refusal::JobPending => (TRY_AGAIN.to_owned(), TRY_AGAIN_STATUS),
        // Slurm only looks among the running jobs, so it calls a job that has ended unknown.
        Refusal::AlreadyDone => (error::of(&Refusal::UnknownJob, error::Operation::Other), 1),
        _ => (error::of(&refusal, error::Operation::Other), 1),
    };
    Some(Problem { reason, status })
}
