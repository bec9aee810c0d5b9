//! Bounds what callers can add to the audit trail. What is not stored is counted.
//!
//! A refusal or a look that repeats one of this or the last minute is counted with it. Beyond that, each [`Source`] has
//! [`ENTRIES_PER_HOUR`]. What operators and coordinators are allowed to do has no limit, so they cannot hide an act
//! behind a flood.

use std::collections::BTreeMap;

use gpun_core::{
    State,
    audit::{Action, Actor, AuditOutcome, AuditRecord, AuditedCall},
    authz::{Caller, is_operator},
};

const ENTRIES_PER_HOUR: usize = 1000;
const INTERVALS_PER_HOUR: u32 = 60;

/// Whose allowance an entry uses. Refusals have their own, so they displace nothing else.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source {
    /// Without what the caller can vary at will.
    actor: Actor,
    is_refusal: bool,
}

impl Source {
    /// Returns `None` if no limit applies.
    pub(super) fn of(state: &State, caller: Option<&Caller>, call: &AuditedCall) -> Option<Self> {
        let is_refusal = call.outcome == AuditOutcome::Refused;
        let mut actor = call.actor.clone();
        match caller {
            Some(caller) if caller.confined_to().is_some() => actor.person = None,
            Some(caller) if !is_refusal && is_privileged(state, caller) => return None,
            // A node, or a machine with a valid invitation.
            None if call.outcome == AuditOutcome::Done => {}
            _ => actor.machine.clear(),
        }
        Some(Self { actor, is_refusal })
    }
}

fn is_privileged(state: &State, caller: &Caller) -> bool {
    is_operator(state, caller.identity())
        || state.book().user_of(caller.uid()).is_some_and(|user| !user.coordinates.is_empty())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Repeats {
    Stored,
    Counted,
}

#[derive(Debug, Default)]
pub(crate) struct Limiter {
    /// The records that were lately stored, each with its repeats in this interval.
    recent: BTreeMap<AuditRecord, (Option<Source>, u64)>,
    entries_this_hour: BTreeMap<Source, usize>,
    calls_over_limit: BTreeMap<Source, u64>,
    intervals: u32,
}

impl Limiter {
    pub(super) fn has_room(&self, source: Option<&Source>) -> bool {
        source.and_then(|source| self.entries_this_hour.get(source)).is_none_or(|used| *used < ENTRIES_PER_HOUR)
    }

    /// Returns whether a record is to be stored, and else counts it.
    pub(super) fn admit(&mut self, record: &AuditRecord, source: Option<Source>, repeats: Repeats) -> bool {
        if let Some((_, count)) = self.recent.get_mut(record).filter(|_| repeats == Repeats::Counted) {
            *count += 1;
            return false;
        }
        let is_stored = self.charge(record, source.as_ref());
        if is_stored && repeats == Repeats::Counted {
            self.recent.insert(record.clone(), (source, 0));
        }
        is_stored
    }

    fn charge(&mut self, record: &AuditRecord, source: Option<&Source>) -> bool {
        let has_room = self.has_room(source);
        match source.cloned() {
            Some(source) if has_room => *self.entries_this_hour.entry(source).or_default() += record.actions.len(),
            Some(source) => *self.calls_over_limit.entry(source).or_default() += record.call.repeats.max(1),
            None => {}
        }
        has_room
    }

    /// Returns the records with the counts of the interval that ends now.
    pub(super) fn end_interval(&mut self) -> Vec<AuditRecord> {
        let mut counts = Vec::new();
        for (record, (source, repeats)) in std::mem::take(&mut self.recent) {
            let mut count = record.clone();
            count.call.repeats = repeats;
            if repeats > 0 && self.charge(&count, source.as_ref()) {
                counts.push(count);
                self.recent.insert(record, (source, 0));
            }
        }
        for (Source { actor, is_refusal }, calls) in std::mem::take(&mut self.calls_over_limit) {
            let mut call = AuditedCall::new(actor, None);
            call.outcome = if is_refusal { AuditOutcome::Refused } else { AuditOutcome::Done };
            call.reason = format!("beyond {ENTRIES_PER_HOUR} entries in an hour, calls are only counted");
            call.repeats = calls;
            counts.push(AuditRecord::new(call, vec![Action::new("other calls", "")]));
        }
        self.intervals = (self.intervals + 1) % INTERVALS_PER_HOUR;
        if self.intervals == 0 {
            self.entries_this_hour.clear();
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::command::Identity;

    use super::*;

    /// Makes `calls` calls in each minute of two hours. Returns the entries, and the calls for which they stand.
    fn flood(calls: u32, outcome: AuditOutcome, call_of: impl Fn(u32) -> (Option<Caller>, u32)) -> (usize, u64) {
        let state = State::default();
        let mut limiter = Limiter::default();
        let mut stored = Vec::new();
        for minute in 0..2 * INTERVALS_PER_HOUR {
            for number in minute * calls..(minute + 1) * calls {
                let (caller, job) = call_of(number);
                let actor = match &caller {
                    Some(caller) => Actor::of(&state, caller, "ctl"),
                    None => Actor::without_person("network", &format!("address {number}")),
                };
                let mut call = AuditedCall::new(actor, None);
                call.outcome = outcome;
                let record = AuditRecord::new(call, vec![Action::new("read script", format!("job {job}"))]);
                if limiter.admit(&record, Source::of(&state, caller.as_ref(), &record.call), Repeats::Counted) {
                    stored.push(record);
                }
            }
            stored.extend(limiter.end_interval());
        }
        (stored.len(), stored.iter().map(|record| record.call.repeats.max(1)).sum())
    }

    #[test]
    fn a_flood_is_counted_in_full_and_stored_within_bounds() {
        let user = |uid| Identity { uid, gid: uid };
        let eve = || Some(Caller::User(user(1000)));
        let lent = |uid| Some(Caller::LentMachine { user: user(uid), machine: "lab".to_owned() });
        let most = 2 * (ENTRIES_PER_HOUR + INTERVALS_PER_HOUR as usize);
        let rows = [
            ("one refusal again and again", flood(100, AuditOutcome::Refused, |_| (eve(), 7)), 121),
            ("ever new refusals", flood(100, AuditOutcome::Refused, |number| (eve(), number)), most),
            ("each twice", flood(100, AuditOutcome::Refused, |number| (eve(), number / 2)), most),
            ("a lent machine names anybody", flood(100, AuditOutcome::Done, |number| (lent(number), 7)), most),
            ("strangers from many addresses", flood(100, AuditOutcome::Refused, |_| (None, 7)), most),
        ];
        for (case, (entries, calls), entries_max) in rows {
            assert!(entries <= entries_max, "{case}: {entries}");
            assert_eq!(calls, 12_000, "{case}");
        }
        let root = || Some(Caller::User(Identity::ROOT));
        assert_eq!(flood(100, AuditOutcome::Done, |number| (root(), number)), (12_000, 12_000));
    }
}
