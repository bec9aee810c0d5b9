//! The record of the controller that keeps a depot which has a copy.

use minicbor::{Decode, Encode};

use crate::State;

/// Says which controller keeps the depot. Only a controller whose depot has a copy records itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct DepotPrimary {
    #[n(0)]
    pub controller: u64,
    /// A number that grows with each record. It is derived from the time, so it also grows over a restore from a
    /// backup.
    #[n(1)]
    pub term: u64,
    /// The term of the record that this one replaces, or 0 for the first.
    #[n(2)]
    pub previous_term: u64,
    /// A random number from the first record, by which the copy tells this cluster from others.
    #[n(3)]
    pub cluster: u64,
}

impl DepotPrimary {
    /// Returns true if this record was decided with `current` in view. Of two that were, only the first counts.
    pub(crate) fn follows(&self, current: Option<Self>) -> bool {
        self.previous_term == current.map_or(0, |current| current.term) && self.term > self.previous_term
    }
}

impl State {
    /// Returns the last record of the depot's primary. That controller may have left the cluster since.
    pub fn depot_primary(&self) -> Option<DepotPrimary> {
        self.meta.depot_keeper
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn primary(previous_term: u64, term: u64) -> DepotPrimary {
        DepotPrimary { controller: 1, term, previous_term, cluster: 7 }
    }

    #[test]
    fn only_a_record_that_knows_the_current_one_replaces_it() {
        let rows = [
            (None, primary(0, 5), true),
            (None, primary(3, 5), false),
            (Some(primary(0, 5)), primary(5, 9), true),
            (Some(primary(0, 5)), primary(0, 9), false),
            (Some(primary(0, 5)), primary(5, 5), false),
        ];
        for (current, next, follows) in rows {
            assert_eq!(next.follows(current), follows, "{next:?} after {current:?}");
        }
    }
}
