//! Applies the table of rights to a caller and to what the call is about.

use super::{Call, Caller, Grant, Viewer, is_operator};
use crate::{
    State,
    command::{Act, JobChange},
    job::Job,
    node::Node,
    version,
};

/// The job, machine or account that a call reads or changes.
#[derive(Debug, Clone, Copy)]
pub enum Subject<'a> {
    /// The call has no subject, or it is not known yet. A grant that depends on the subject passes, and must be checked
    /// again once the subject is known.
    Any,
    /// A job, which may be from the history.
    Job(&'a Job),
    /// A machine, or its node.
    Machine(&'a str),
    /// An account's row in the fair-share tree, without the rows of its users.
    Account(&'a str),
    /// Something that belongs to no job, machine or lab.
    Other,
}

/// The reason why a call is not allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Denial {
    /// The machine that vouches for the caller has been removed from the cluster, or her sign-in there has ended.
    RemovedMachine,
    /// No caller of this kind may make the call.
    WrongKind,
    /// Only root may make the call.
    NotRoot,
    /// Only operators may make the call.
    NotOperator,
    /// The caller may make the call, but not about this subject.
    WrongSubject,
    /// A lent machine or a sealed job may change this job, but not in this way.
    WrongChange,
    /// An operator has barred the user.
    Barred,
}

/// The message for a barred user. Commands show it beside Slurm's words.
pub const BARRED: &str = "an operator has barred you from this cluster";

/// Ends each message that denies something because of where it is asked. Commands show such a message beside Slurm's
/// words.
pub const ASK_ELSEWHERE: &str = "do that where you submit jobs";

const ASK_ON_LOGIN_NODE: &str = "do that on a controller's machine or a login node";
const ASK_WHERE_SUBMITTED: &str = "do that where the job was submitted, or on a login node";
const SIGN_IN: &str = "run `gpun signin` first";
const SUBMIT_AGAIN: &str = "submit it again";

/// Returns whether the message of a denial says what to do, so that commands must show it beside Slurm's words.
pub fn has_advice(message: &str) -> bool {
    let advice = [ASK_ELSEWHERE, ASK_ON_LOGIN_NODE, ASK_WHERE_SUBMITTED, BARRED, SIGN_IN, SUBMIT_AGAIN];
    advice.iter().any(|end| message.ends_with(end))
}

impl Denial {
    /// Returns the message for the caller.
    pub fn explain(self, caller: &Caller, call: Call) -> String {
        let what = call.description();
        let machine = caller.machine().unwrap_or_default();
        match (self, caller) {
            (Self::RemovedMachine, Caller::Desk { account, .. }) => {
                format!("{account} is no longer signed in: {SIGN_IN}")
            }
            (Self::RemovedMachine, _) => format!("{machine} no longer belongs to the cluster"),
            (Self::Barred, _) => BARRED.to_owned(),
            (Self::NotRoot, _) => format!("only root may {what}"),
            (Self::NotOperator, _) => format!("only operators may {what}"),
            (_, Caller::Desk { account, .. }) if caller.bound_account().is_none() => {
                format!("{account} has not signed in, and may not {what}: {SIGN_IN}")
            }
            (Self::WrongChange, Caller::Desk { .. }) => {
                format!("{machine} uses only the folder and the files that a job was submitted with: {SUBMIT_AGAIN}")
            }
            (Self::WrongSubject, Caller::Desk { account, .. }) => {
                format!("{account} reaches only the jobs that it has submitted: {ASK_WHERE_SUBMITTED}")
            }
            (_, Caller::Desk { .. }) => format!("on {machine} you may not {what}: {ASK_ON_LOGIN_NODE}"),
            (Self::WrongChange, _) => format!(
                "on {machine} a job may get labels, lower limits, or more time by `gpun extend`, but not this change: {ASK_ELSEWHERE}"
            ),
            (Self::WrongSubject, Caller::SealedJob { .. }) => {
                format!("a sealed job can only act on itself: {ASK_ELSEWHERE}")
            }
            (Self::WrongSubject, Caller::LentMachine { .. }) => {
                format!(
                    "{machine} is a lent machine, whose users reach only their own jobs that run there: {ASK_ELSEWHERE}"
                )
            }
            (_, Caller::SealedJob { .. }) => format!("a sealed job may not {what}: {ASK_ELSEWHERE}"),
            (_, Caller::LentMachine { .. }) => {
                format!("{machine} is a lent machine, whose users may not {what}: {ASK_ELSEWHERE}")
            }
            (_, Caller::DashboardLogin { lent_machine: Some(_), .. }) => {
                format!(
                    "this login was made on a lent machine, and may not {what}: run `gpun web` where you submit jobs"
                )
            }
            (Self::WrongSubject, _) => format!("only the job's user may {what}"),
            (Self::WrongKind, _) => format!("this kind of caller may not {what}"),
        }
    }
}

/// Decides whether `caller` may make `call` about `subject`.
pub fn authorize(state: &State, caller: &Caller, call: Call, subject: Subject<'_>) -> Result<(), Denial> {
    // A connection or a login can outlast the machine's membership.
    if caller.machine().is_some_and(|machine| !state.machines().members.contains_key(machine)) {
        return Err(Denial::RemovedMachine);
    }
    // An `srun` that waits out the bar must be able to follow a change of leader.
    if state.is_barred(caller.uid()) && call != Call::HoldAllocation {
        return Err(Denial::Barred);
    }
    let grant = match caller.bound_account() {
        None => call.rights().of(caller),
        Some(account) if state.binding(account, state.now()).is_some_and(|binding| binding.uid == caller.uid()) => {
            call.grant_at_desk()
        }
        Some(_) => return Err(Denial::RemovedMachine),
    };
    match grant {
        Grant::OwnLab if caller.bound_account().is_some() => {
            if state.settings().open_sign_in {
                Ok(())
            } else {
                Err(Denial::WrongKind)
            }
        }
        Grant::No => Err(Denial::WrongKind),
        Grant::Root | Grant::MachineRoot if caller.uid() != 0 => Err(Denial::NotRoot),
        Grant::Operator if !is_operator(state, caller.identity()) => Err(Denial::NotOperator),
        Grant::PlainJobHere if !has_plain_job_here(state, caller) => Err(Denial::WrongKind),
        Grant::Yes if call == Call::ListJobs && is_private(state, caller, subject) => Err(Denial::WrongSubject),
        _ if grant_covers(state, caller, grant, subject) => Ok(()),
        _ => Err(Denial::WrongSubject),
    }
}

/// Decides whether an act may be proposed to the log.
///
/// The log knows the user but not the kind of caller. It decides job by job for users of the cluster, so that an act on
/// an array is done to the tasks that allow it. All that depends on the kind is decided here.
pub fn authorize_act(state: &State, caller: &Caller, act: &Act) -> Result<(), Denial> {
    let call = Call::of_act(act);
    if caller.confined_to().is_none() {
        // The user's role is checked when the entry is applied.
        return match authorize(state, caller, call, Subject::Any) {
            Err(Denial::NotRoot | Denial::NotOperator) => Ok(()),
            decided => decided,
        };
    }
    if let Act::Dismiss { name } = act {
        return authorize(state, caller, call, Subject::Machine(name));
    }
    let jobs = match act.jobs() {
        Some(reference) => state.jobs_meant(std::slice::from_ref(reference)),
        None => Vec::new(),
    };
    let is_at_desk = caller.bound_account().is_some();
    // The log then refuses the act in Slurm's words. A job that is submitted in between has a number above these.
    let is_unknown = is_at_desk && act.jobs().is_some_and(|reference| reference.job < state.next_job());
    if jobs.is_empty() {
        return authorize(state, caller, call, if is_unknown { Subject::Any } else { Subject::Other });
    }
    for job in jobs {
        authorize(state, caller, call, Subject::Job(job))?;
        if let Act::UpdateJob { change, .. } = act
            && (if is_at_desk { changes_paths(job, change) } else { !is_change_for_own_node(state, job, change) })
        {
            return Err(Denial::WrongChange);
        }
    }
    Ok(())
}

/// Returns whether a grant extends to this subject. The caller's role has been checked already.
fn grant_covers(state: &State, caller: &Caller, grant: Grant, subject: Subject<'_>) -> bool {
    let is_root = caller.uid() == 0;
    match (grant, subject) {
        (Grant::Yes | Grant::Root | Grant::Operator | Grant::PlainJobHere | Grant::Ticket, _) | (_, Subject::Any) => {
            true
        }
        (Grant::Own | Grant::OwnOrOperator, Subject::Job(job)) if state.owns(caller.uid(), job) => {
            is_within_reach(caller, job)
        }
        (Grant::Own, _) => is_root,
        (Grant::OwnOrOperator, _) => is_operator(state, caller.identity()),
        (Grant::OwnHere, Subject::Job(job)) => state.owns(caller.uid(), job) && runs_here(state, caller, job),
        // An owner may ask where the evicted jobs went.
        (Grant::Guests, Subject::Job(job)) => {
            (is_root || state.owns(caller.uid(), job))
                && (runs_here(state, caller, job) || was_saved_here(state, caller, job))
        }
        (Grant::Itself, Subject::Job(job)) => is_itself(state, caller, job) && runs_here(state, caller, job),
        (Grant::MachineRoot, Subject::Machine(name)) => caller.machine() == Some(name),
        (Grant::OwnLab, Subject::Account(account)) => {
            node_of(state, caller).is_some_and(|node| node.inventory.lab.as_deref() == Some(account))
        }
        _ => false,
    }
}

/// Returns false if the caller is at a desk, and her account there has not submitted the job.
pub fn is_within_reach(caller: &Caller, job: &Job) -> bool {
    caller.desk_account().is_none_or(|account| job.desk() == Some(account))
}

/// Returns whether a change would let a job use other files than those which its desk has recorded.
fn changes_paths(job: &Job, change: &JobChange) -> bool {
    let patterns = [&job.spec.std_in, &job.spec.std_out, &job.spec.std_err];
    let has_name_in_path = patterns.into_iter().flatten().any(|pattern| pattern.contains("%x"));
    [&change.work_dir, &change.std_in, &change.std_out, &change.std_err].into_iter().any(Option::is_some)
        || (change.name.is_some() && has_name_in_path)
}

fn is_private(state: &State, caller: &Caller, subject: Subject<'_>) -> bool {
    matches!(subject, Subject::Job(job) if !Viewer::new(state, caller).sees_job(job))
}

/// Returns whether the caller is a process of this sealed job.
fn is_itself(state: &State, caller: &Caller, job: &Job) -> bool {
    let Caller::SealedJob { job: own, .. } = caller else { return false };
    state.owns(caller.uid(), job) && job.spec.is_sealed() && own.is_none_or(|own| own == job.id)
}

fn node_of<'a>(state: &'a State, caller: &Caller) -> Option<&'a Node> {
    state.node_named(caller.machine()?).map(|node| &**node)
}

/// The components of a plain heterogeneous job count as one job, because its script starts steps in all of them.
fn runs_here(state: &State, caller: &Caller, job: &Job) -> bool {
    let Some(node) = node_of(state, caller) else { return false };
    let mut components = state.components_or_self(job.id);
    components.retain(|component| !component.spec.is_sealed() && !job.spec.is_sealed());
    components.into_iter().chain([job]).any(|part| part.run.as_ref().is_some_and(|run| run.holds(node.id)))
}

fn was_saved_here(state: &State, caller: &Caller, job: &Job) -> bool {
    match (node_of(state, caller), &job.checkpoint) {
        (Some(node), Some(checkpoint)) => checkpoint.node == Some(node.id),
        _ => false,
    }
}

fn has_plain_job_here(state: &State, caller: &Caller) -> bool {
    let Some(node) = node_of(state, caller) else { return false };
    let mut jobs = node.taken.jobs.iter().filter_map(|id| state.job(*id));
    jobs.any(|job| state.owns(caller.uid(), job) && !job.spec.is_sealed())
}

/// Returns whether a lent machine or a sealed job may make this change: to a job's labels, or to give up time, priority
/// or nodes.
///
/// The fields are listed, because the job's state does not protect the others. A job that runs now may be back in the
/// queue when the change is applied, and its output files could then be changed. The limits are compared here, because
/// the log would let an operator's job raise them.
fn is_change_for_own_node(state: &State, job: &Job, change: &JobChange) -> bool {
    let mut allowed = JobChange {
        comment: change.comment.clone(),
        extra: change.extra.clone(),
        wckey: change.wckey.clone(),
        requeue: change.requeue,
        ..JobChange::default()
    };
    // Under earlier versions, a new name would change the files that a sealed job writes at its user's home.
    if !job.spec.is_sealed() || state.entry_version() >= version::CALLERS {
        allowed.name.clone_from(&change.name);
    }
    if !job.spec.is_sealed() {
        allowed.node_list.clone_from(&change.node_list);
        allowed.nodes_min = change.nodes_min;
        allowed.nodes_max = change.nodes_max;
    }
    allowed.time_limit = change.time_limit.filter(|limit| *limit <= job.time_limit);
    allowed.end_time =
        change.end_time.filter(|end| state.limit_to_end_at(job, *end).is_some_and(|new| new <= job.time_limit));
    allowed.nice = change.nice.filter(|nice| *nice >= job.spec.nice);
    allowed.priority = change.priority.filter(|priority| *priority <= job.priority);
    allowed == *change
}
