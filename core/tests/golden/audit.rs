//! The commands of the audit trail.

use gpun_core::{
    Command, State, TimeMs,
    audit::{Action, Actor, AuditDeletion, AuditEntry, AuditOutcome, AuditPerson, AuditRecord, AuditedCall},
    authz::{Call, Caller},
    command::Identity,
    mirror::decode,
};

pub(super) fn commands() -> Vec<Command> {
    let actor = Actor::of(&State::default(), &Caller::Token(Identity::ROOT), "10.0.0.7");
    let mut call = AuditedCall::new(actor, Some(Call::InspectJob));
    call.outcome = AuditOutcome::Failed;
    call.reason = "no job 7".to_owned();
    call.repeats = 2;
    let action = Action::new("read script", "job 7").about(AuditPerson::new("erik", Some(1005))).with_change("none");
    let mut record = AuditRecord::new(call, vec![action.clone()]);
    record.is_of_previous_command = true;

    let entry = AuditEntry { number: 1, time: TimeMs(7), action, ..AuditEntry::default() };
    let mut old = AuditDeletion::default();
    old.entries.push(entry.keys());
    old.node_events.push(decode(b"\x42n1").expect("a string of two bytes"));
    vec![Command::Audit(Box::new(record)), Command::ForgetAudit(Box::new(old))]
}
