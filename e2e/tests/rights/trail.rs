//! Checks what each call has added to the audit trail.

use gpun_core::{
    audit::{AuditEntry, AuditOutcome},
    authz::{Audited, Call},
};
use gpun_proto::{CONTROLLER_SOCKET, decode, pb, quick::BlockingClient};

use super::scene::{Caller, CallerKind, DESK, Job, LAB, OPERATOR, Scene};

/// The requests that show a right only by what their answer leaves out. They are no refusals.
const FILTERED: [&str; 3] = ["GET campus", "is_yours", "Controller/ListJobs"];

/// Reads the trail as root.
pub(super) struct Trail {
    client: BlockingClient,
    last_number: u64,
    /// A call that repeats one of these is only counted.
    earlier: Vec<AuditEntry>,
}

impl Trail {
    pub(super) fn new(scene: &Scene) -> Self {
        let client = BlockingClient::connect(&scene.home().dir().join(CONTROLLER_SOCKET)).unwrap();
        Self { client, last_number: 0, earlier: Vec::new() }
    }

    /// Returns the caller's entries since the last call of this function.
    pub(super) fn read_new(&mut self, caller: &Caller) -> Vec<AuditEntry> {
        let mut entries: Vec<AuditEntry> = Vec::new();
        let request = pb::ListAuditRequest { last: Some(8), ..Default::default() };
        let collect = |chunk: pb::AuditChunk| entries.extend(chunk.items.iter().map(|item| decode(item).unwrap()));
        self.client.list_audit(&request, collect).unwrap();
        if entries.first().is_some_and(|first| first.number > self.last_number + 1) {
            // The counts of a minute have come in between.
            let request = pb::ListAuditRequest::default();
            entries.clear();
            let collect = |chunk: pb::AuditChunk| entries.extend(chunk.items.iter().map(|item| decode(item).unwrap()));
            self.client.list_audit(&request, collect).unwrap();
        }
        entries.retain(|entry| entry.number > self.last_number);
        self.last_number = entries.last().map_or(self.last_number, |entry| entry.number);
        entries.retain(|entry| entry.call.repeats == 0);
        self.earlier.extend(entries.iter().cloned());
        entries.retain(|entry| is_by(entry, caller));
        entries
    }

    /// Returns what is wrong with the trail after a request.
    pub(super) fn mismatch(
        &mut self,
        caller: &Caller,
        request: &str,
        call: Call,
        job: Option<&Job>,
        was_allowed: bool,
    ) -> Option<String> {
        let mut new = self.read_new(caller);
        // Reading the trail is itself a look by root.
        new.retain(|entry| entry.call.row != Call::ReadAudit.name() || call == Call::ReadAudit);
        if !needs_entry(caller, request, call, job, was_allowed) {
            return (!new.is_empty()).then(|| format!("no entry is due, but there is {new:?}"));
        }
        let fits = |entry: &AuditEntry| {
            let names_job = job.is_none_or(|job| {
                // A kind of caller that may not make the call at all is refused before the job is looked at.
                entry.action.subject == format!("job {}", job.id)
                    || (!was_allowed && !entry.action.subject.starts_with("job"))
            });
            is_by(entry, caller) && (entry.call.outcome == AuditOutcome::Refused) != was_allowed && names_job
        };
        let is_repeat =
            new.is_empty() && self.earlier.iter().any(|entry| fits(entry) && is_same_request(entry, request, call));
        let is_recorded = is_repeat || (!new.is_empty() && new.iter().all(fits));
        (!is_recorded).then(|| format!("an entry is due, but there is {new:?}"))
    }
}

/// A request may be refused by another row than the one that the test names, before it gets to that.
fn is_same_request(entry: &AuditEntry, request: &str, call: Call) -> bool {
    let last_word = |text: &str| text.rsplit('/').next().unwrap().replace(' ', "").to_lowercase();
    entry.call.row == call.name() || last_word(&entry.action.name) == last_word(request.rsplit(' ').next().unwrap())
}

/// Returns whether an entry names the caller's person, kind and machine.
fn is_by(entry: &AuditEntry, caller: &Caller) -> bool {
    let (via, machine) = match caller.kind {
        CallerKind::User => ("command", None),
        CallerKind::LoginNode => ("command", Some("m2")),
        CallerKind::LentMachine => ("lent machine", Some(LAB)),
        CallerKind::SealedJob(_) => ("sealed job", Some(LAB)),
        CallerKind::Token => ("token", None),
        CallerKind::Login => ("dashboard", Some("127.0.0.1")),
        CallerKind::LentLogin => ("dashboard of lent machine", Some(LAB)),
        CallerKind::Desk => ("desk", Some(DESK)),
    };
    let actor = &entry.call.actor;
    let uid = (caller.kind != CallerKind::Desk || caller.is_signed_in()).then_some(caller.uid);
    actor.person.as_ref().is_some_and(|person| person.uid == uid)
        && actor.via == via
        && machine.map_or(actor.machine != "m2", |machine| actor.machine == machine)
}

/// Says from the table's last column, and from what the test's requests change, whether one must be in the trail.
fn needs_entry(caller: &Caller, request: &str, call: Call, job: Option<&Job>, was_allowed: bool) -> bool {
    // A lent machine's connection for REST is closed before any request is read.
    if call == Call::UseRest && caller.kind == CallerKind::LentMachine {
        return false;
    }
    // Who is no operator gets her own entries instead.
    if call == Call::ReadAudit && !was_allowed {
        return !super::table_allows(caller, Call::ShowRecords, None);
    }
    if !was_allowed {
        return !FILTERED.contains(&request) || (call != Call::ListJobs && request != "is_yours");
    }
    let is_anothers = job.is_some_and(|job| job.uid != caller.uid || caller.has_reused_id);
    let is_operator = [0, OPERATOR].contains(&caller.uid) && caller.kind != CallerKind::Desk;
    match call {
        // An operator's change of her own job may use her rights.
        Call::ControlJob if request.contains("UpdateJob") || request.starts_with("POST slurm/job/") => {
            is_anothers || is_operator
        }
        Call::ShowRecords => is_anothers && is_operator,
        Call::ChangeCluster => !request.contains("Usage"),
        Call::RemoveMachine => request.contains("Act"),
        Call::SuspendJob => true,
        // This only records root's own name.
        Call::ActAsAnother if request.contains("ChangePer") => false,
        Call::OrderMachine => request.starts_with("POST"),
        _ => match call.audited() {
            Audited::Each | Audited::Looks => true,
            Audited::Others => is_anothers,
            _ => false,
        },
    }
}
