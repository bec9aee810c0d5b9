//! The text side of the audit trail: [`describe`] words what a command does, and this file prints entries.

pub mod describe;
mod fields;

use gpun_core::audit::{AuditEntry, AuditPerson};
use jiff::{Timestamp, tz::TimeZone};
use serde_json::{Value, json};

use crate::text::{moment, printable::printable};

pub fn heading() -> String {
    columns(["TIME", "PERSON", "FROM", "OUTCOME", "WHAT"])
}

/// Formats an entry as one line below the [`heading`].
pub fn line(entry: &AuditEntry, zone: &TimeZone) -> String {
    let time = moment::show(entry.time.as_s().cast_signed(), 0, zone, &moment::Style::Standard);
    let person = entry.call.actor.person.as_ref().map_or("-", |person| &person.name);
    columns([&time, person, &origin(entry), entry.call.outcome.name(), &summary(entry)])
}

fn columns(cells: [&str; 5]) -> String {
    let [time, person, origin, outcome, what] = cells.map(printable);
    format!("{time:<19}  {person:<10}  {origin:<24}  {outcome:<7}  {what}")
}

/// Returns the machine of an entry's caller, with the kind of caller unless that is a command.
pub fn origin(entry: &AuditEntry) -> String {
    match (entry.call.actor.machine.as_str(), entry.call.actor.via.as_str()) {
        (machine, "command") => machine.to_owned(),
        ("", via) => via.to_owned(),
        (machine, via) => format!("{machine} ({via})"),
    }
}

/// Returns the action, its subject and what changed, such as `update job 7 of erik: priority=5`.
pub fn summary(entry: &AuditEntry) -> String {
    let AuditEntry { action, call, .. } = entry;
    let mut text = action.name.clone();
    // The action may end with the word with which its subject begins.
    let kind = action.subject.split(' ').next().unwrap_or_default();
    if let Some(verb) = action.name.strip_suffix(kind).filter(|verb| verb.ends_with(' ')) {
        text = format!("{verb}{}", action.subject);
    } else if !action.subject.is_empty() {
        text += &format!(", {}", action.subject);
    }
    if let Some(person) = &action.person
        && !action.subject.contains(&format!("user {}", person.name))
        && call.actor.person.as_ref() != Some(person)
    {
        text += &format!(" of {}", person.name);
    }
    if !action.change.is_empty() {
        text += &format!(": {}", action.change);
    }
    if !call.reason.is_empty() {
        text += &format!(" ({})", call.reason);
    }
    match call.repeats {
        0 => text,
        1 => format!("{text} [and 1 more call]"),
        repeats => format!("{text} [and {repeats} more calls]"),
    }
}

/// Returns an entry as `gpun audit --json` prints it. Fields are added, never changed.
pub fn json(entry: &AuditEntry) -> Value {
    let AuditEntry { number, time, call, action, .. } = entry;
    let name = |person: &Option<AuditPerson>| person.as_ref().map(|person| person.name.clone());
    let uid = |person: &Option<AuditPerson>| person.as_ref().and_then(|person| person.uid);
    json!({
        "number": (*number > 0).then_some(number),
        "time": format!("{:.3}", Timestamp::from_millisecond(time.0.cast_signed()).unwrap_or(Timestamp::MAX)),
        "user": name(&call.actor.person),
        "uid": uid(&call.actor.person),
        "via": call.actor.via,
        "machine": call.actor.machine,
        "call": call.row,
        "action": action.name,
        "subject": action.subject,
        "subject_user": name(&action.person),
        "subject_uid": uid(&action.person),
        "change": action.change,
        "outcome": call.outcome.name(),
        "reason": call.reason,
        "repeats": call.repeats,
    })
}
