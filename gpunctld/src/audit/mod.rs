//! Writes the audit trail (ADR 0083). [`crate::api::audit`] reads it.
//!
//! Two places see everything, so that a new call is recorded without code of its own:
//!
//! - Each command passes [`propose`], which puts its record into the same entry of the log.
//! - Each call runs inside [`serve`]. Checking its rights with [`check`] notes the caller and the row of the table. If
//!   the row asks for it, or the call is refused, an entry is written before the answer leaves.
//!
//! A handler only adds words, with [`name`] or [`note`].

pub(crate) mod journal;
pub(crate) mod layer;
mod limit;
mod open_call;

use std::{sync::Arc, time::Duration};

use gpun_compat::audit::describe;
use gpun_core::{
    Command, Outcome, Refusal, State,
    audit::{Action, Actor, AuditOutcome, AuditPerson, AuditRecord, AuditedCall},
    authz::{Call, Caller, Denial, Subject, authorize},
};
use gpun_host::log::Discard as _;
use gpun_proto::{encode, pb};
use gpun_raft_store::ProposeError;
use parking_lot::Mutex;

pub(crate) use self::{limit::Limiter, open_call::Ending};
use self::{
    limit::{Repeats, Source},
    open_call::OpenCall,
};
use crate::{api::Error, log::propose::Proposer};

/// How often the counted calls are written.
const COUNT_INTERVAL: Duration = Duration::from_secs(60);

tokio::task_local! {
    static CALL: Arc<Mutex<OpenCall>>;
}

/// Changes the call that this task serves. The leader's own work has none.
fn with_call<T>(change: impl FnOnce(&mut OpenCall) -> T) -> Option<T> {
    CALL.try_with(|call| change(&mut call.lock())).ok()
}

/// Applies the table of rights to the present call. To select what a list shows, use [`authorize`].
pub(crate) fn check(state: &State, caller: &Caller, row: Call, subject: Subject<'_>) -> Result<(), Denial> {
    let decision = authorize(state, caller, row, subject);
    with_call(|call| call.checked(state, caller, row, subject, decision));
    decision
}

/// Notes who calls, where the log or a signature decides in place of [`check`].
pub(crate) fn identify(caller: &Caller, row: Call) {
    with_call(|call| call.identify(caller, row));
}

/// Names the call's action, in case it gets an entry.
pub(crate) fn name(name: &str) {
    with_call(|call| name.clone_into(&mut call.action.name));
}

/// Names the person as whom the caller acts.
pub(crate) fn acts_as(person: AuditPerson) {
    with_call(|call| call.action = describe::on_user(&call.action.name, person));
}

/// Adds a field to each of the call's entries, such as the token that it shows.
pub(crate) fn add_field(field: String) {
    with_call(|call| call.fields.push(field));
}

/// Gives the call an entry with this action, whatever its row says.
pub(crate) fn note(action: Action) {
    with_call(|call| call.note(action));
}

/// Notes a refusal that does not come from [`check`], and that the answer's status does not show.
pub(crate) fn refuse(why: impl ToString) {
    with_call(|call| call.end(Ending::refused(why)));
}

/// Describes a call that this controller has served, for a leader that may be another.
pub(crate) fn report(caller: &Caller, row: Call, origin: &str, action: &Action) -> pb::ReportCallRequest {
    pb::ReportCallRequest {
        caller: encode(caller),
        row: row.name().to_owned(),
        origin: origin.to_owned(),
        action: encode(action),
        refusal: String::new(),
    }
}

/// Makes the present call stand for one that another controller has served.
pub(crate) fn stand_for(caller: &Caller, row: Call, origin: &str, action: Action) {
    with_call(|call| {
        *call = OpenCall::new(origin, "");
        call.identify(caller, row);
        call.note(action);
    });
}

/// Runs a call from `origin`, and records it if that is due. `ending_of` says whether its answer is an error.
///
/// # Errors
/// The answer is withheld, because the call has succeeded and its entry cannot be written.
pub(crate) async fn serve<T>(
    proposer: &Proposer,
    origin: &str,
    request: &str,
    work: impl Future<Output = T>,
    ending_of: impl FnOnce(&T) -> Option<Ending>,
) -> Result<T, Error> {
    let call = Arc::new(Mutex::new(OpenCall::new(origin, request)));
    let mut unfinished = Unfinished { call: Some(call.clone()), proposer };
    let answer = CALL.scope(call.clone(), work).await;
    unfinished.call = None;
    let Some(record) = admit(proposer, &call, ending_of(&answer)) else { return Ok(answer) };
    let has_succeeded = record.call.outcome == AuditOutcome::Done;
    match write(proposer, record).await {
        // A backup must be possible on a full disk.
        Err(error) if has_succeeded && !matches!(error, ProposeError::DiskFull { .. }) => Err(error.into()),
        _ => Ok(answer),
    }
}

/// Records a call whose caller hangs up, which may be after it has taken effect.
struct Unfinished<'a> {
    call: Option<Arc<Mutex<OpenCall>>>,
    proposer: &'a Proposer,
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        let Some(call) = &self.call else { return };
        let ending = Ending::failed("the connection ended before the answer; the call may have taken effect");
        if let Some(record) = admit(self.proposer, call, Some(ending))
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let proposer = self.proposer.clone();
            runtime.spawn(async move { write(&proposer, record).await.log_err() });
        }
    }
}

/// Returns the record of a call that has ended, unless none is due or the call is only counted.
fn admit(proposer: &Proposer, call: &Mutex<OpenCall>, ending: Option<Ending>) -> Option<AuditRecord> {
    let mut call = call.lock();
    if let Some(ending) = ending {
        call.end(ending);
    }
    let action = call.due_action()?;
    let state = proposer.state();
    let record = call.record(&state, vec![action]);
    let source = Source::of(&state, call.caller.as_ref(), &record.call);
    proposer.audit_limiter().admit(&record, source, call.repeats()).then_some(record)
}

/// Writes a record by itself. One that cannot be stored goes to the daemon's log.
async fn write(proposer: &Proposer, record: AuditRecord) -> Result<(), ProposeError> {
    let written = proposer.propose_with_record(Command::Audit(Box::new(record.clone())), None).await;
    match &written {
        Ok(Outcome::Refused(refusal)) => log_unstored(&record, refusal),
        Err(error) => log_unstored(&record, error),
        Ok(_) => {}
    }
    written.map(drop)
}

pub(crate) fn log_unstored(record: &AuditRecord, why: &dyn std::fmt::Display) {
    tracing::warn!(%why, call = ?record.call, actions = ?record.actions, "the audit trail cannot take an entry");
}

/// Proposes a command together with its record, if it has one.
pub(crate) async fn propose(proposer: &Proposer, command: Command) -> Result<Outcome, ProposeError> {
    let Some(Change { actions, record, source, is_own_business }) = Change::of(proposer, &command) else {
        return proposer.propose_with_record(command, None).await;
    };
    let is_stored = !is_own_business && proposer.audit_limiter().has_room(source.as_ref());
    let outcome = proposer.propose_with_record(command, is_stored.then(|| record.clone())).await?;
    match &outcome {
        Outcome::Refused(refusal) | Outcome::EntryRefused { refusal, .. } => {
            let ending = Ending::of_refusal(refusal);
            if !is_own_business || ending.outcome == AuditOutcome::Refused {
                with_call(|call| call.change_failed(describe::as_one(&actions), ending));
            }
        }
        _ if is_own_business => {}
        _ => {
            proposer.audit_limiter().admit(&record, source, Repeats::Stored);
            with_call(OpenCall::change_recorded);
        }
    }
    Ok(outcome)
}

/// A command as the trail would have it.
struct Change {
    actions: Vec<Action>,
    record: AuditRecord,
    source: Option<Source>,
    /// It gets an entry only if it is refused.
    is_own_business: bool,
}

impl Change {
    fn of(proposer: &Proposer, command: &Command) -> Option<Self> {
        let state = &proposer.state();
        let actions = describe::command(state, command);
        if actions.is_empty() {
            return None;
        }
        let of_call = with_call(|call| {
            // Only a machine that joins needs no caller. What else precedes one is the controller's own work.
            if call.caller.is_none() && !matches!(command, Command::Join { .. } | Command::SignIn(_)) {
                return None;
            }
            let mut record = call.record(state, actions.clone());
            record.call.outcome = AuditOutcome::Done;
            record.call.reason.clear();
            let caller = call.caller.as_ref();
            Some(Self {
                source: Source::of(state, caller, &record.call),
                is_own_business: caller.is_some_and(|who| describe::is_own_business(state, who.identity(), command)),
                record,
                actions: actions.clone(),
            })
        });
        of_call.flatten().or_else(|| {
            let node = if let Command::RegisterNode { name, .. } = command { Some(name.as_str()) } else { None };
            let actor = match node {
                Some(name) => Actor::without_person("node", name),
                None => Actor::without_person("controller", &gpun_proto::host_name()),
            };
            let record = AuditRecord::new(AuditedCall::new(actor, None), actions.clone());
            let source = node.and_then(|_| Source::of(state, None, &record.call));
            Some(Self { actions, record, source, is_own_business: false })
        })
    }
}

impl Ending {
    fn of_refusal(refusal: &Refusal) -> Self {
        if matches!(refusal, Refusal::AccessDenied | Refusal::Invitation) {
            Self::refused(refusal)
        } else {
            Self::failed(refusal)
        }
    }

    pub(crate) fn of_error(error: &Error) -> Self {
        match error {
            Error::Refused(refusal) => Self::of_refusal(refusal),
            Error::Denied(why) => Self::refused(why),
            other => Self::failed(other),
        }
    }
}

/// Writes the counts at intervals, until the task is aborted.
pub(crate) async fn run(proposer: Proposer) {
    loop {
        tokio::time::sleep(COUNT_INTERVAL).await;
        write_counts(&proposer).await;
    }
}

pub(crate) async fn write_counts(proposer: &Proposer) {
    let counts = proposer.audit_limiter().end_interval();
    // `write` logs what it cannot store.
    futures_util::future::join_all(counts.into_iter().map(|record| write(proposer, record))).await;
}
