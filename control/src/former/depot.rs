//! The lease and the takeover of a depot with a copy, as releases 0.4 and 0.5 decide them.

use gpun_core::{TimeMs, depot::DepotPrimary};

pub use self::PrimaryFacts as KeeperFacts;
use crate::depot::primary_among;
pub use crate::depot::primary_among as keeper_among;

/// The cluster as it is known to a controller whose depot has a copy.
#[derive(Debug, Clone, Copy)]
pub struct PrimaryFacts<'a> {
    pub own: u64,
    pub members: &'a [u64],
    pub recorded: Option<DepotPrimary>,
    /// For how long this controller has led a majority without an answer from the primary. 0 if it does not lead.
    pub keeper_silent_ms: u64,
    /// 0 means that nobody ever counts as down.
    pub node_down_s: u64,
}

/// Adds up the time for which a leader has heard its majority, but not the primary.
#[derive(Debug, Default)]
pub struct PrimarySilence {
    term: u64,
    silent_ms: u64,
}

impl PrimarySilence {
    /// Returns [`PrimaryFacts::keeper_silent_ms`] after `passed_ms` more. `led_term` is `None` without a majority.
    ///
    /// A gap only pauses the count: if the term is the same afterwards, no other leader has renewed the primary's
    /// lease.
    pub fn count(&mut self, led_term: Option<u64>, passed_ms: u64, since_answer_ms: u64) -> u64 {
        let Some(term) = led_term else { return 0 };
        let counted_ms = if term == self.term { self.silent_ms.saturating_add(passed_ms) } else { 0 };
        *self = Self { term, silent_ms: counted_ms.min(since_answer_ms) };
        self.silent_ms
    }
}

impl PrimaryFacts<'_> {
    /// Returns the record with which this controller should claim the depot now, if it should. `random` identifies a
    /// cluster that has no record yet.
    pub fn claim(&self, now: TimeMs, random: u64) -> Option<DepotPrimary> {
        let is_due = if primary_among(self.members, self.recorded)? == self.own {
            self.recorded.is_none_or(|recorded| recorded.controller != self.own)
        } else {
            // A primary that has never recorded itself has no copy from which to continue.
            self.recorded.is_some() && self.node_down_s > 0 && self.keeper_silent_ms / 1000 >= self.node_down_s
        };
        let previous_term = self.recorded.map_or(0, |recorded| recorded.term);
        is_due.then_some(DepotPrimary {
            controller: self.own,
            term: now.0.max(previous_term.saturating_add(1)),
            previous_term,
            cluster: self.recorded.map_or(random, |recorded| recorded.cluster),
        })
    }

    /// Returns whether a controller that has taken the depot over may begin to serve. `keeper_silent_ms` is then about
    /// the former primary, and `recorded_ms` is the time since this controller has seen its own claim applied.
    ///
    /// A claim can take long to reach the log. If the former primary was heard meanwhile, or another controller has led,
    /// its lease may have been renewed until just before.
    pub fn is_former_lease_over(&self, recorded_ms: u64) -> bool {
        self.keeper_silent_ms.max(recorded_ms) / 1000 >= self.node_down_s
    }

    /// Returns for how long the primary may serve after the leader has confirmed it. `None` means that nobody can take
    /// the depot from it, so that it need not ask.
    pub fn lease_ms(&self) -> Option<u64> {
        (self.members.len() > 1 && self.node_down_s > 0).then_some(self.node_down_s.saturating_mul(750))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(own: u64, members: &[u64], recorded: Option<u64>, silent_s: u64, node_down_s: u64) -> PrimaryFacts<'_> {
        let recorded = recorded.map(|controller| DepotPrimary { controller, term: 50, previous_term: 0, cluster: 7 });
        PrimaryFacts { own, members, recorded, keeper_silent_ms: silent_s * 1000, node_down_s }
    }

    #[test]
    fn the_depot_moves_only_from_a_silent_or_removed_primary_that_has_a_copy() {
        let all = [1, 2, 3];
        let rows = [
            ("the first primary records itself", facts(1, &all, None, 0, 10), true),
            ("it does so once", facts(1, &all, Some(1), 0, 10), false),
            ("a primary without a copy stays", facts(2, &all, None, 99, 10), false),
            ("a short silence", facts(2, &all, Some(1), 9, 10), false),
            ("a long silence", facts(2, &all, Some(1), 10, 10), true),
            ("nobody is ever down", facts(2, &all, Some(1), 99, 0), false),
            ("a former primary returns", facts(1, &all, Some(2), 0, 10), false),
            ("the lowest follows a removed primary", facts(2, &[2, 3], Some(1), 0, 10), true),
            ("the others do not", facts(3, &[2, 3], Some(1), 0, 10), false),
            ("a controller that is joining", facts(4, &[], None, 0, 10), false),
        ];
        for (case, facts, claims) in rows {
            assert_eq!(facts.claim(TimeMs(100), 1).is_some(), claims, "{case}");
        }
    }

    #[test]
    fn a_term_grows_even_if_the_clock_is_behind_and_the_cluster_keeps_its_identity() {
        for (now, term) in [(100, 100), (20, 51)] {
            let claim = facts(2, &[1, 2], Some(1), 10, 10).claim(TimeMs(now), 1);
            assert_eq!(claim, Some(DepotPrimary { controller: 2, term, previous_term: 50, cluster: 7 }));
        }
    }

    #[test]
    fn a_silent_majority_pauses_the_wait_for_the_primary_and_a_new_term_restarts_it() {
        let mut silence = PrimarySilence::default();
        let rows =
            [(Some(1), 99, 0), (Some(1), 99, 10), (None, 99, 0), (Some(1), 99, 20), (Some(1), 3, 3), (Some(3), 99, 0)];
        for (term, since_answer_ms, expected) in rows {
            assert_eq!(silence.count(term, 10, since_answer_ms), expected);
        }
    }

    #[test]
    fn a_lease_ends_before_the_depot_can_move() {
        assert_eq!(facts(1, &[1, 2], Some(1), 0, 10).lease_ms(), Some(7500));
        assert_eq!(facts(1, &[1], Some(1), 0, 10).lease_ms(), None);
        assert_eq!(facts(1, &[1, 2], Some(1), 0, 0).lease_ms(), None);
    }

    #[test]
    fn a_successor_waits_only_if_the_former_primary_may_have_been_heard() {
        for (silent_s, recorded_ms, may_serve) in [(10, 0, true), (1, 7500, false), (0, 10_000, true)] {
            assert_eq!(facts(2, &[1, 2, 3], Some(2), silent_s, 10).is_former_lease_over(recorded_ms), may_serve);
        }
    }
}
