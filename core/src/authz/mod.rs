//! Authorization of all calls to the controller and the depot.
//!
//! Each [`Call`] has a row in the table of [`Rights`], which [`authorize`] applies to a [`Caller`] before the controller or the depot
//! serves it. The functions of this file run when an entry of the log is applied. They add the rules that depend on a change's values.

mod authorize;
mod caller;
mod table;

pub use self::{
    authorize::{ASK_ELSEWHERE, Denial, Subject, authorize, authorize_act},
    caller::Caller,
    table::{Call, Grant, Rights},
};
use crate::{
    Refusal, State, TimeLimit,
    accounting::{AdminLevel, Book, Change},
    command::{Act, Identity, JobChange},
    job::{Hold, Job, JobState},
    spec::JobSpec,
};

/// True for root, the configured operators, and users whom accounting makes operators.
pub fn is_operator(state: &State, who: &Identity) -> bool {
    who.uid == 0
        || state.settings().operators.contains(&who.uid)
        || state.book().admin_level(who.uid) >= AdminLevel::Operator
}

/// Decides whether `who` may do `act` to `job`; acts that concern no job take `None`.
///
/// # Errors
/// [`Refusal::AccessDenied`]; [`Refusal::JobHeld`] for a priority that would end a hold.
pub fn decide(state: &State, who: &Identity, act: &Act, job: Option<&Job>) -> Result<(), Refusal> {
    let subject = job.map_or(Subject::Other, Subject::Job);
    authorize(state, &Caller::User(who.clone()), Call::of_act(act), subject).map_err(|_| Refusal::AccessDenied)?;
    match (act, job) {
        (Act::UpdateJob { change, .. }, Some(job)) if !is_operator(state, who) => decide_own_change(state, job, change),
        _ => Ok(()),
    }
}

/// Decides field by field, against the job's present values, what a user may change of an own job.
fn decide_own_change(state: &State, job: &Job, change: &JobChange) -> Result<(), Refusal> {
    if wants_out_of_hold(job, change) {
        return Err(Refusal::JobHeld);
    }
    let pending = job.state == JobState::Pending;
    let standing = Standing { nice: job.spec.nice, priority: job.priority };
    let allowed = reserved(change.admin_comment.is_some(), change.nice, change.priority, standing).is_none()
        && (!pending || (change.oversubscribe.is_none() && change.ntasks_per_node.is_none()))
        && change.end_time.is_none_or(|end| job.limit_to_end_at(end).is_none_or(|new| new <= job.time_limit))
        && change.deadline.is_none()
        && change.contiguous.is_none()
        && change.time_limit.is_none_or(|limit| limit <= job.time_limit || may_grow_to(state, job, limit));
    if allowed { Ok(()) } else { Err(Refusal::AccessDenied) }
}

/// What only operators may ask for, in a submission as in a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reserved {
    AdminComment,
    Nice,
    Priority,
}

/// What a job has already. A new job has none of either.
#[derive(Debug, Clone, Copy, Default)]
struct Standing {
    nice: i32,
    priority: u32,
}

/// Returns the first thing asked for that is reserved for operators: their comment, and whatever lets a job overtake others.
fn reserved(admin_comment: bool, nice: Option<i32>, priority: Option<u32>, has: Standing) -> Option<Reserved> {
    if admin_comment {
        Some(Reserved::AdminComment)
    } else if nice.is_some_and(|nice| nice < has.nice) {
        Some(Reserved::Nice)
    } else if priority.is_some_and(|priority| priority > has.priority) {
        Some(Reserved::Priority)
    } else {
        None
    }
}

/// Decides whether `submitter` may submit this, and removes what Slurm passes over: a user's priority has no effect, and a
/// priority of 0 is a hold of the user's own.
///
/// Slurm lets users submit with `--contiguous`, `--deadline`, `--oversubscribe`, `--ntasks-per-node` and any time limit,
/// although it lets only operators change these later. None of them brings a job forward.
///
/// # Errors
/// [`Refusal::AccessDenied`] for a comment of operators, [`Refusal::Nice`] for a negative nice value.
pub fn decide_submission(state: &State, submitter: u32, spec: &mut JobSpec) -> Result<(), Refusal> {
    if is_operator(state, &Identity { uid: submitter, gid: 0 }) {
        return Ok(());
    }
    match reserved(spec.admin_comment.is_some(), Some(spec.nice), spec.priority, Standing::default()) {
        Some(Reserved::AdminComment) => return Err(Refusal::AccessDenied),
        Some(Reserved::Nice) => return Err(Refusal::Nice),
        Some(Reserved::Priority) | None => {}
    }
    spec.hold |= spec.priority == Some(0);
    spec.priority = None;
    Ok(())
}

/// True where a priority would end a hold: a release does that.
fn wants_out_of_hold(job: &Job, change: &JobChange) -> bool {
    job.state == JobState::Pending && job.hold != Hold::None && change.priority.is_some_and(|priority| priority > 0)
}

/// True for a waiting job whose limit may be raised as far as a partition of it lets every job go.
fn may_grow_to(state: &State, job: &Job, limit: TimeLimit) -> bool {
    job.state == JobState::Pending && state.partitions_of(job).any(|partition| limit <= partition.max_time)
}

/// True if `who` may see the script and the environment of a job.
pub fn may_read_script(state: &State, who: &Identity, job: &Job) -> bool {
    authorize(state, &Caller::User(who.clone()), Call::InspectJob, Subject::Job(job)).is_ok()
}

/// Decides whether `who` may do a change of accounting. Operators may do everything, but raise nobody above themselves;
/// coordinators may change what is in their accounts; users may choose among their own accounts.
///
/// # Errors
/// [`Refusal::AccessDenied`].
pub fn decide_accounting(state: &State, book: &Book, who: &Identity, change: &Change) -> Result<(), Refusal> {
    let all = who.uid == 0 || state.book().admin_level(who.uid) == AdminLevel::Administrator;
    let operator = is_operator(state, who);
    let coordinates = |account: &str| book.coordinates(who.uid, account);
    let allowed = match change {
        Change::ChangeUser { admin: Some(level), .. } => all || (operator && *level <= AdminLevel::Operator),
        _ if operator => true,
        Change::Found | Change::AddQos { .. } | Change::ChangeQos { .. } | Change::RemoveQos { .. } => false,
        Change::AddAccount { parent, .. } => parent.as_deref().is_some_and(coordinates),
        Change::AddUser { .. } => book.user_of(who.uid).is_some_and(|user| !user.coordinates.is_empty()),
        Change::AddAssociation { place }
        | Change::ChangeAssociation { place, .. }
        | Change::RemoveAssociation { place } => coordinates(&place.account),
        Change::AddCoordinator { account, .. } | Change::RemoveCoordinator { account, .. } => coordinates(account),
        Change::ChangeAccount { name, parent, .. } => coordinates(name) && parent.as_deref().is_none_or(coordinates),
        Change::ChangeUser { name, uid: _, default_account: Some(_), admin: None, default_wckey: None } => {
            book.user_of(who.uid).is_some_and(|user| user.name == *name)
        }
        Change::ChangeUser { .. } => false,
        Change::RemoveUser { name } => book.associations_of(name).all(|one| coordinates(&one.account)),
        Change::RemoveAccount { name } => {
            book.account(name).and_then(|one| one.parent.as_deref()).is_some_and(coordinates)
        }
    };
    if allowed { Ok(()) } else { Err(Refusal::AccessDenied) }
}
