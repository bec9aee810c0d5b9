//! The commands of `scontrol` that change jobs, nodes and partitions: `hold`, `release`, `requeue`, `update` and their
//! like.

use std::collections::BTreeSet;

use gpun_compat::{
    names::error::{self, Operation},
    scontrol::update::{self, JobSelection, Update},
    text::{array, hostlist, jobid},
};
use gpun_proto::{
    core::{
        Outcome, Refusal, TimeLimit,
        authz::ASK_ELSEWHERE,
        command::{Act, JobChange, JobRef, NodeChange},
        job::ArrayRole,
    },
    pb,
    quick::{BlockingClient, CallError},
};

use crate::{
    controller,
    machine::{eviction::NodeSocket, reach::ReachProbe},
    out::{Out, complain},
    slurm,
};

/// A command that applies to a list of jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JobAction {
    Hold {
        /// Whether the hold counts as the user's own, so that the user may release it.
        as_user: bool,
    },
    Release,
    Suspend,
    Resume,
    Requeue {
        /// Whether the jobs are held once they are back in the queue.
        hold: bool,
        /// Whether only running jobs are requeued.
        incomplete: bool,
        /// Whether the jobs get the state `SPECIAL_EXIT`.
        special_exit: bool,
    },
}

impl JobAction {
    fn act(self, jobs: JobRef) -> Act {
        match self {
            Self::Hold { as_user } => Act::Hold { jobs, as_user },
            Self::Release => Act::Release(jobs),
            Self::Suspend => Act::Suspend(jobs),
            Self::Resume => Act::Resume(jobs),
            Self::Requeue { hold, incomplete: false, special_exit: false } => Act::Requeue { jobs, hold },
            Self::Requeue { hold, incomplete, special_exit } => {
                Act::RequeueWith { jobs, hold, incomplete, special_exit }
            }
        }
    }

    /// Returns whether Slurm repeats the last error of this command in a line of its own.
    fn has_summary_line(self) -> bool {
        matches!(self, Self::Hold { .. } | Self::Release)
    }

    fn doing(self) -> Operation {
        if self.has_summary_line() { Operation::Change } else { Operation::Other }
    }
}

/// A job or array that the user has named.
struct NamedJob {
    /// The job's id in messages.
    text: String,
    jobs: JobRef,
}

/// Why a word names no jobs. The error has already been printed.
enum ResolveError {
    /// The word is not a valid id. Slurm repeats this reason in its summary line.
    InvalidId(String),
    /// No job was found by the name.
    NameLookup,
}

/// Runs `requeue` or `requeuehold`. `words` are the jobs, optionally after `Incomplete` and `State=SpecialExit`.
pub(super) fn requeue(hold: bool, mut words: &[String]) -> u8 {
    let mut incomplete = false;
    let mut special_exit = false;
    while let [word, rest @ ..] = words {
        match word.to_ascii_lowercase().as_str() {
            "incomplete" => incomplete = true,
            "state=specialexit" | "state=se" => special_exit = true,
            _ => break,
        }
        words = rest;
    }
    apply(JobAction::Requeue { hold, incomplete, special_exit }, words)
}

/// Applies `action` to every job that `words` name. If one word names no job, no job is changed.
pub(super) fn apply(action: JobAction, words: &[String]) -> u8 {
    let mut client = match controller::connect() {
        Ok(client) => client,
        Err(error) => return slurm::failed("slurm_suspend error: ", &error),
    };
    let mut jobs = Vec::new();
    for word in words {
        match resolve_word(&mut client, word) {
            Ok(named) => jobs.extend(named),
            Err(ResolveError::InvalidId(reason)) => return fail_with_summary(action, &reason),
            Err(ResolveError::NameLookup) => return 1,
        }
    }
    let mut last_error = None;
    for job in &jobs {
        if matches!(action, JobAction::Requeue { .. })
            && let Err(error) = crate::desk::allow_again(&mut client, &job.jobs)
        {
            complain(&format!("scontrol: error: cannot requeue job {}: {error:#}", job.text));
            return 1;
        }
        if let Err(reason) = change_job(&mut client, job, &action.act(job.jobs.clone()), action.doing()) {
            last_error = Some(reason);
        }
    }
    match last_error {
        Some(reason) => fail_with_summary(action, &reason),
        None => 0,
    }
}

fn fail_with_summary(action: JobAction, reason: &str) -> u8 {
    if action.has_summary_line() {
        complain(&format!("slurm_suspend error: {reason}"));
    }
    1
}

/// Returns the jobs that a word names, such as `17`, `17,18_3`, `jobid=17` or `name=x`.
fn resolve_word(client: &mut BlockingClient, word: &str) -> Result<Vec<NamedJob>, ResolveError> {
    match word.split_once('=') {
        Some((key, name)) if key.to_ascii_lowercase().contains("name") => resolve_name(client, name),
        Some((key, ids)) if key.to_ascii_lowercase().starts_with("job") => parse_ids(ids),
        _ => parse_ids(word),
    }
}

fn parse_ids(ids: &str) -> Result<Vec<NamedJob>, ResolveError> {
    let mut jobs = Vec::new();
    for text in jobid::split(ids) {
        let Some(selector) = jobid::parse(text) else {
            let reason = error::of(&Refusal::UnknownJob, Operation::Other);
            complain(&format!("{reason} for job {ids}"));
            return Err(ResolveError::InvalidId(reason));
        };
        jobs.push(NamedJob { text: text.to_owned(), jobs: selector.reference() });
    }
    Ok(jobs)
}

/// Returns the jobs that have this name. An array counts as one job.
fn resolve_name(client: &mut BlockingClient, name: &str) -> Result<Vec<NamedJob>, ResolveError> {
    let request = pb::ListJobsRequest { names: vec![name.to_owned()], ..Default::default() };
    let listed = match controller::list_jobs(client, &request) {
        Ok(listed) => listed,
        Err(error) => {
            slurm::failed("slurm_load_jobs error: ", &error);
            return Err(ResolveError::NameLookup);
        }
    };
    let mut jobs: Vec<NamedJob> = Vec::new();
    for view in &listed.jobs {
        let id = view.job.array_id().unwrap_or(view.job.id);
        let text = id.to_string();
        if jobs.iter().all(|job| job.text != text) {
            jobs.push(NamedJob { text, jobs: JobRef { job: id, tasks: None, component: None } });
        }
    }
    if jobs.is_empty() {
        complain(&format!("Job name {name} not found"));
        return Err(ResolveError::NameLookup);
    }
    Ok(jobs)
}

/// Requests a change of one job. A failure is printed, and its reason is returned as the error.
fn change_job(client: &mut BlockingClient, job: &NamedJob, act: &Act, doing: Operation) -> Result<(), String> {
    let reason = match controller::act(client, act) {
        // Slurm says "Invalid user id" for another user's job, and "Access denied" for a change that only an
        // operator may make.
        Ok(Outcome::Refused(Refusal::AccessDenied)) if caller_owns(client, &job.jobs) => {
            error::of(&Refusal::AccessDenied, Operation::Other)
        }
        Ok(Outcome::Refused(refusal)) => error::of(&refusal, doing),
        Ok(_) => return Ok(()),
        Err(error) => controller::error_message(&error),
    };
    match array_tasks(client, &job.jobs) {
        Some(tasks) => complain(&format!("{}_{tasks}: {reason}", job.jobs.job)),
        None => complain(&format!("{reason} for job {}", job.text)),
    }
    Err(reason)
}

/// Returns the task list by which messages name a whole array, or `None` if `jobs` is not a whole array.
fn array_tasks(client: &mut BlockingClient, jobs: &JobRef) -> Option<String> {
    if jobs.tasks.is_some() {
        return None;
    }
    let listed = controller::list_jobs(client, &controller::request_jobs([jobs])).ok()?;
    let mut tasks = gpun_proto::core::IndexSet::new();
    for view in &listed.jobs {
        match &view.job.array {
            Some(ArrayRole::Waiting { tasks: waiting }) => tasks.insert_all(waiting),
            Some(ArrayRole::Task { task, .. }) => tasks.insert(*task),
            None => return None,
        }
    }
    (!tasks.is_empty()).then(|| array::show_short(&tasks, array::DEFAULT_SHOWN_LEN))
}

/// Runs `scontrol update`.
pub(super) fn update(words: &[String], out: &mut Out) -> u8 {
    let zone = crate::zone::local();
    let update = match update::parse(words, &slurm::context(&zone)) {
        Ok(update) => update,
        Err(error) => {
            complain(&error.to_string());
            return 1;
        }
    };
    let mut client = match controller::connect() {
        Ok(client) => client,
        Err(error) => return slurm::failed("slurm_update error: ", &error),
    };
    match update {
        Update::Jobs { jobs, change, time_limit_by_s } => {
            update_jobs(&mut client, &jobs, &change, time_limit_by_s, out)
        }
        Update::Nodes { names, changes } => update_nodes(&mut client, &names, &changes),
        Update::Reservation(change) => super::reservation::update(&mut client, *change, out),
        Update::Partition { name, change } => {
            let act = Act::UpdatePartition { name, change };
            request_update(&mut client, &act)
        }
    }
}

/// Requests a change of a node or a partition.
fn request_update(client: &mut BlockingClient, act: &Act) -> u8 {
    let reason = match controller::act(client, act) {
        Ok(Outcome::Refused(refusal)) => error::of(&refusal, Operation::Change),
        Ok(_) => return 0,
        Err(error) => match update_own_node(act, &error) {
            Some(Ok(())) => return 0,
            Some(Err(refusal)) => format!("{refusal:#}"),
            None => controller::error_message(&error),
        },
    };
    complain(&format!("slurm_update error: {reason}"));
    1
}

/// Drains or resumes a lent machine through its own daemon, as its owner can, after the controller has refused that
/// with `error`. Returns `None` for other acts, other errors and other machines' nodes.
fn update_own_node(act: &Act, error: &CallError) -> Option<anyhow::Result<()>> {
    let Act::UpdateNode { name, change } = act else { return None };
    if !matches!(error, CallError::Status { message, .. } if message.ends_with(ASK_ELSEWHERE)) {
        return None;
    }
    let reason = match change {
        NodeChange::Drain { reason } => Some(reason.clone()),
        NodeChange::Resume | NodeChange::Idle | NodeChange::Undrain => None,
        _ => return None,
    };
    let mut node = NodeSocket::open(name).ok()?;
    let answer = node.ask(pb::owner_ask::Ask::Fault(pb::OwnerFault { reason }));
    Some(answer.and_then(|_| node.wait_until_heard(ReachProbe::start())).map(drop))
}

/// Applies `change` to each job. `limit_delta_s` is added to each job's own time limit, for `TimeLimit+=` and `-=`.
fn update_jobs(
    client: &mut BlockingClient,
    jobs: &JobSelection,
    change: &JobChange,
    limit_delta_s: Option<i64>,
    out: &mut Out,
) -> u8 {
    let resolved = match jobs {
        JobSelection::Ids(ids) => parse_ids(ids),
        JobSelection::Named(name) => resolve_name(client, name),
    };
    let Ok(jobs) = resolved else { return 1 };
    let mut status = 0;
    for job in &jobs {
        let mut job_change = Box::new(change.clone());
        if let Some(delta_s) = limit_delta_s {
            let Some(limit) = shifted_time_limit(client, job, delta_s) else {
                complain("Invalid job id specified or no time limit to change");
                status = 1;
                continue;
            };
            job_change.time_limit = Some(limit);
        }
        let act = Act::UpdateJob { jobs: job.jobs.clone(), change: job_change };
        if change_job(client, job, &act, Operation::Change).is_err() {
            status = 1;
        } else if change.nodes_min.is_some() || change.node_list.is_some() {
            status = status.max(super::resize::write_scripts(client, &job.jobs, out));
        }
    }
    status
}

fn caller_owns(client: &mut BlockingClient, jobs: &JobRef) -> bool {
    let own_uid = crate::desk::own_uid();
    let listed = controller::list_jobs(client, &controller::request_jobs([jobs]));
    listed.is_ok_and(|listed| listed.jobs.iter().all(|view| view.job.owner.uid == own_uid))
}

/// Returns the job's time limit plus `delta_s`, or `None` if the job is unknown, has no limit, or would get a negative
/// one.
fn shifted_time_limit(client: &mut BlockingClient, job: &NamedJob, delta_s: i64) -> Option<TimeLimit> {
    let listed = controller::list_jobs(client, &controller::request_jobs([&job.jobs])).ok()?;
    let limit_s = listed.jobs.first()?.job.time_limit.seconds()?;
    limit_s.checked_add_signed(delta_s).map(TimeLimit::Seconds)
}

/// Applies `changes` to each node in `host_list`. After a failure, the remaining changes of that node are skipped.
fn update_nodes(client: &mut BlockingClient, host_list: &str, changes: &[NodeChange]) -> u8 {
    let names = match resolve_nodes(client, host_list) {
        Ok(Some(names)) => names,
        Ok(None) => return super::fail("slurm_update error: Invalid node name specified"),
        Err(error) => return slurm::failed("slurm_update error: ", &error),
    };
    let mut status = 0;
    for name in names {
        for change in changes {
            if request_update(client, &Act::UpdateNode { name: name.clone(), change: change.clone() }) != 0 {
                status = 1;
                break;
            }
        }
    }
    status
}

/// Returns the nodes that a host list or `ALL` names, or `None` if the list is invalid or has an unknown node.
pub(super) fn resolve_nodes(
    client: &mut BlockingClient,
    host_list: &str,
) -> Result<Option<BTreeSet<String>>, CallError> {
    let requested = if host_list.eq_ignore_ascii_case("ALL") {
        Vec::new()
    } else {
        match hostlist::expand(host_list) {
            Ok(names) if !names.is_empty() => names,
            _ => return Ok(None),
        }
    };
    let (views, _) = controller::list_nodes(client, requested.clone())?;
    let known: BTreeSet<String> = views.into_iter().map(|view| view.node.name).collect();
    Ok(requested.iter().all(|name| known.contains(name)).then_some(known))
}
