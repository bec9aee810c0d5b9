//! Collects what is known about a call while it is served, and decides whether it gets an entry.

use gpun_compat::audit::describe;
use gpun_core::{
    Refusal, State,
    audit::{Action, Actor, AuditOutcome, AuditRecord, AuditedCall},
    authz::{Audited, Call, Caller, Denial, Subject},
};

use super::limit::Repeats;

/// How a call has ended, if not well.
#[derive(Debug, Clone)]
pub(crate) struct Ending {
    pub(super) outcome: AuditOutcome,
    reason: String,
}

impl Ending {
    pub(crate) fn refused(why: impl ToString) -> Self {
        Self { outcome: AuditOutcome::Refused, reason: why.to_string() }
    }

    pub(crate) fn failed(why: impl ToString) -> Self {
        Self { outcome: AuditOutcome::Failed, reason: why.to_string() }
    }
}

/// Why a call gets an entry of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Due {
    #[default]
    No,
    /// Its row asks for one, and no entry of a change tells of it yet.
    ByRow,
    /// Its handler has described it.
    Noted,
}

#[derive(Debug, Default)]
pub(super) struct OpenCall {
    origin: String,
    /// Stands in for the name of an action, unless the handler has one.
    request: String,
    /// The first caller who was named. Root stays the caller when it acts as somebody else.
    pub(super) caller: Option<Caller>,
    row: Option<Call>,
    pub(super) action: Action,
    pub(super) fields: Vec<String>,
    due: Due,
    ending: Option<Ending>,
}

impl OpenCall {
    pub(super) fn new(origin: &str, request: &str) -> Self {
        Self { origin: origin.to_owned(), request: request.to_owned(), ..Self::default() }
    }

    pub(super) fn identify(&mut self, caller: &Caller, row: Call) {
        self.caller.get_or_insert_with(|| caller.clone());
        self.row = Some(row);
    }

    pub(super) fn checked(
        &mut self,
        state: &State,
        caller: &Caller,
        row: Call,
        subject: Subject<'_>,
        decision: Result<(), Denial>,
    ) {
        if self.is_refused() {
            return;
        }
        let uid = self.caller.get_or_insert_with(|| caller.clone()).uid();
        let is_due = match (row.audited(), subject) {
            _ if decision.is_err() => true,
            (Audited::Each | Audited::Looks, _) | (Audited::Others, Subject::Other) => true,
            (Audited::Others, Subject::Job(job)) => !state.owns(uid, job),
            _ => false,
        };
        if !is_due && self.due != Due::No && self.row.is_some() {
            return;
        }
        self.row = Some(row);
        match subject {
            Subject::Job(job) if is_due => self.action = describe::on_job(&self.action.name, job),
            Subject::Machine(name) if is_due => self.action.subject = format!("machine {name}"),
            _ => {}
        }
        if is_due && self.due == Due::No {
            self.due = Due::ByRow;
        }
        match decision {
            // That is all that the caller is told, because operators and coordinators may be allowed too.
            Err(Denial::WrongSubject) if caller.confined_to().is_none() => {
                self.end(Ending::refused(Refusal::AccessDenied))
            }
            Err(denial) => self.end(Ending::refused(denial.explain(caller, row))),
            Ok(()) => {}
        }
    }

    pub(super) fn note(&mut self, action: Action) {
        self.action = action;
        self.due = Due::Noted;
    }

    /// The first refusal stays, because what follows only reports it.
    pub(super) fn end(&mut self, ending: Ending) {
        if self.ending.is_none() || (!self.is_refused() && ending.outcome == AuditOutcome::Refused) {
            self.ending = Some(ending);
        }
    }

    pub(super) fn change_failed(&mut self, action: Option<Action>, ending: Ending) {
        if self.due != Due::Noted {
            self.action = action.unwrap_or_default();
            self.due = Due::ByRow;
        }
        self.end(ending);
    }

    /// This also undoes [`Self::change_failed`], for a command that has succeeded at the second try.
    pub(super) fn change_recorded(&mut self) {
        if self.due == Due::ByRow && !self.is_refused() {
            self.due = Due::No;
            self.ending = None;
        }
    }

    fn is_refused(&self) -> bool {
        self.ending.as_ref().is_some_and(|ending| ending.outcome == AuditOutcome::Refused)
    }

    /// Returns the action of the call's own entry, if one is due.
    pub(super) fn due_action(&self) -> Option<Action> {
        if self.due == Due::No && !self.is_refused() {
            return None;
        }
        let mut action = self.action.clone();
        if action.name.is_empty() {
            action.name.clone_from(&self.request);
        }
        Some(action)
    }

    pub(super) fn repeats(&self) -> Repeats {
        let is_each = self.ending.is_none() && self.row.is_some_and(|row| row.audited() == Audited::Each);
        if is_each { Repeats::Stored } else { Repeats::Counted }
    }

    pub(super) fn record(&self, state: &State, mut actions: Vec<Action>) -> AuditRecord {
        for action in actions.iter_mut().filter(|_| !self.fields.is_empty()) {
            // They come first, where the limit on the length does not cut them off.
            action.change = format!("{} {}", self.fields.join(" "), action.change).trim_end().to_owned();
        }
        let actor = match &self.caller {
            Some(caller) => Actor::of(state, caller, &self.origin),
            None => Actor::without_person("network", &self.origin),
        };
        let mut call = AuditedCall::new(actor, self.row);
        if let Some(Ending { outcome, reason }) = self.ending.clone() {
            call.outcome = outcome;
            call.reason = reason;
        }
        AuditRecord::new(call, actions)
    }
}
