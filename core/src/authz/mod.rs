//! Authorisation of all calls to the controller and the depot.
//!
//! Each [`Call`] has a row in the table of [`Rights`], which [`authorize`] applies to a [`Caller`] before the
//! controller or the depot serves it. The functions of this file run when an entry of the log is applied. They add the
//! rules that depend on a change's values.

mod authorize;
mod caller;
mod private;
mod table;

pub use self::{
    authorize::{ASK_ELSEWHERE, BARRED, Denial, Subject, authorize, authorize_act, has_advice, is_within_reach},
    caller::Caller,
    private::Viewer,
    table::{Audited, Call, Grant, Rights},
};
use crate::{
    Refusal, State, TimeLimit,
    accounting::{AdminLevel, Book, Change},
    command::{Act, Identity, JobChange},
    job::{Hold, Job, JobState},
    spec::JobSpec,
};

/// Returns whether a user is root, a configured operator, or an operator or administrator in accounting. Nobody is
/// at a desk.
pub fn is_operator(state: &State, who: &Identity) -> bool {
    if who.is_at_desk() {
        return false;
    }
    who.uid == 0
        || state.settings().operators.contains(&who.uid)
        || state.book().admin_level(who.uid) >= AdminLevel::Operator
}

/// Decides whether `who` may do `act` to `job`, which is `None` for acts that concern no job.
///
/// The refusal is [`Refusal::JobHeld`] for a priority that would end a hold, and [`Refusal::AccessDenied`] otherwise.
pub fn decide(state: &State, who: &Identity, act: &Act, job: Option<&Job>) -> Result<(), Refusal> {
    // A coordinator needs only the right to make such calls at all.
    let is_coordinated = job.is_some_and(|job| is_coordinators_act(act) && coordinates(state, who, job));
    let subject = if is_coordinated { Subject::Any } else { job.map_or(Subject::Other, Subject::Job) };
    authorize(state, &Caller::User(who.clone()), Call::of_act(act), subject).map_err(|_| Refusal::AccessDenied)?;
    match (act, job) {
        (Act::UpdateJob { change, .. }, Some(job)) if !is_operator(state, who) => decide_own_change(state, job, change),
        _ => Ok(()),
    }
}

/// Returns whether `who` coordinates the account that a job is charged to. Nobody does at a desk.
pub fn coordinates(state: &State, who: &Identity, job: &Job) -> bool {
    let association = job.association().and_then(|id| state.book().association(id));
    state.entry_version() >= crate::version::DESKS
        && !who.is_at_desk()
        && association.is_some_and(|association| state.book().coordinates(who.uid, &association.account))
}

/// Returns whether an act only stops or delays a job. A coordinator must not decide what runs as another user.
fn is_coordinators_act(act: &Act) -> bool {
    match act {
        Act::Cancel(_) | Act::Signal { .. } | Act::Hold { .. } | Act::Release(_) => true,
        Act::UpdateJob { change, .. } => {
            **change == JobChange { nice: change.nice, priority: change.priority, ..JobChange::default() }
        }
        _ => false,
    }
}

/// Decides whether a user who is not an operator may make this change to a job.
fn decide_own_change(state: &State, job: &Job, change: &JobChange) -> Result<(), Refusal> {
    if would_end_hold(job, change) {
        return Err(Refusal::JobHeld);
    }
    if sets_operator_field(job, change) || raises_rank(job, change) || extends_time(state, job, change) {
        return Err(Refusal::AccessDenied);
    }
    Ok(())
}

/// Returns whether a change sets a field that only operators may change.
fn sets_operator_field(job: &Job, change: &JobChange) -> bool {
    // For a job that has started, these two are refused later, because it is not pending.
    let changes_packing = change.oversubscribe.is_some() || change.ntasks_per_node.is_some();
    change.admin_comment.is_some()
        || change.deadline.is_some()
        || change.contiguous.is_some()
        || (job.state == JobState::Pending && changes_packing)
}

/// Returns whether a change would let a job overtake others.
fn raises_rank(job: &Job, change: &JobChange) -> bool {
    change.nice.is_some_and(|nice| nice < job.spec.nice)
        || change.priority.is_some_and(|priority| priority > job.priority)
}

/// Returns whether a change extends a job's time by more than its user may.
fn extends_time(state: &State, job: &Job, change: &JobChange) -> bool {
    let limit_by_end_time = change.end_time.and_then(|end| state.limit_to_end_at(job, end));
    limit_by_end_time.is_some_and(|limit| limit > job.time_limit)
        || change.time_limit.is_some_and(|limit| limit > job.time_limit && !may_grow_to(state, job, limit))
}

/// Decides whether `submitter` may submit this request, and removes what Slurm ignores: a user's priority has no
/// effect, except that a priority of 0 is the user's own hold.
///
/// Only operators may set the operators' comment or a negative nice value. Slurm lets users submit with `--contiguous`,
/// `--deadline`, `--oversubscribe`, `--ntasks-per-node` and any time limit, although it lets only operators change
/// these later. None of them brings a job forward.
pub fn decide_submission(state: &State, submitter: u32, spec: &mut JobSpec) -> Result<(), Refusal> {
    let who = if spec.desk.is_some() { Identity::at_desk(submitter) } else { Identity { uid: submitter, gid: 0 } };
    if std::mem::take(&mut spec.is_filtered) || is_operator(state, &who) {
        return Ok(());
    }
    if spec.admin_comment.is_some() {
        return Err(Refusal::AccessDenied);
    }
    if spec.nice < 0 {
        return Err(Refusal::Nice);
    }
    spec.hold |= spec.priority == Some(0);
    spec.priority = None;
    Ok(())
}

/// Returns whether a change sets a priority that would end a hold. A user has to release the job instead.
fn would_end_hold(job: &Job, change: &JobChange) -> bool {
    job.state == JobState::Pending && job.hold != Hold::None && change.priority.is_some_and(|priority| priority > 0)
}

/// Returns whether a job still waits and one of its partitions allows any job this time limit.
fn may_grow_to(state: &State, job: &Job, limit: TimeLimit) -> bool {
    job.state == JobState::Pending && state.partitions_of(job).any(|partition| limit <= partition.max_time)
}

/// Returns whether `who` may see the script and the environment of a job.
pub fn may_read_script(state: &State, who: &Identity, job: &Job) -> bool {
    authorize(state, &Caller::User(who.clone()), Call::InspectJob, Subject::Job(job)).is_ok()
}

/// Decides whether `who` may make a change of accounting to `book`.
///
/// Operators may make any change, except to raise somebody above their own level. Coordinators may change what is in
/// their accounts, and users may choose their default among their own accounts.
pub(crate) fn decide_accounting(state: &State, book: &Book, who: &Identity, change: &Change) -> Result<(), Refusal> {
    let is_allowed = match change {
        Change::ChangeUser { admin: Some(level), .. } => {
            let is_administrator = who.uid == 0 || state.book().admin_level(who.uid) == AdminLevel::Administrator;
            is_administrator || (is_operator(state, who) && *level <= AdminLevel::Operator)
        }
        _ => is_operator(state, who) || user_may_change(book, who.uid, change),
    };
    if is_allowed { Ok(()) } else { Err(Refusal::AccessDenied) }
}

/// Returns whether a user who is not an operator may make a change of accounting.
fn user_may_change(book: &Book, uid: u32, change: &Change) -> bool {
    match change {
        Change::Found | Change::AddQos { .. } | Change::ChangeQos { .. } | Change::RemoveQos { .. } => false,
        Change::ResetAssociationUsage { .. } | Change::ResetQosUsage { .. } => false,
        Change::AddAccount { parent, .. } => parent.as_ref().is_some_and(|parent| book.coordinates(uid, parent)),
        Change::AddUser { .. } => book.user_of(uid).is_some_and(|user| !user.coordinates.is_empty()),
        Change::AddAssociation { place }
        | Change::ChangeAssociation { place, .. }
        | Change::RemoveAssociation { place } => book.coordinates(uid, &place.account),
        Change::AddCoordinator { account, .. } | Change::RemoveCoordinator { account, .. } => {
            book.coordinates(uid, account)
        }
        Change::ChangeAccount { name, parent, .. } => {
            book.coordinates(uid, name) && parent.as_ref().is_none_or(|parent| book.coordinates(uid, parent))
        }
        // The `uid` is not the user's choice: the controller replaces it with that of `name` before it proposes.
        Change::ChangeUser { name, uid: _, default_account: Some(_), admin: None, default_wckey: None } => {
            book.user_of(uid).is_some_and(|user| user.name == *name)
        }
        Change::ChangeUser { .. } => false,
        Change::RemoveUser { name } => {
            book.associations_of(name).all(|association| book.coordinates(uid, &association.account))
        }
        Change::RemoveAccount { name } => {
            let parent = book.account(name).and_then(|account| account.parent.as_ref());
            parent.is_some_and(|parent| book.coordinates(uid, parent))
        }
    }
}
