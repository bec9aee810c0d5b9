//! What the log knows of a depot in an object store: who may commit, and the latest commit of each catalog.

use minicbor::{Decode, Encode};

use crate::{Digest, State, TimeMs};

/// A controller's right to commit. Each leader claims the store anew, which fences off the one before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct StoreClaim {
    #[n(0)]
    pub controller: u64,
    /// Grows with each claim. It is derived from the time, so it also grows over a restore from a backup.
    #[n(1)]
    pub term: u64,
    /// The term of the claim that this one replaces, or 0 for the first.
    #[n(2)]
    pub previous_term: u64,
    /// A random number, by which the store tells this cluster from others.
    #[n(3)]
    pub cluster: u64,
    /// When the log last began to lag behind the store, as by a restore from a backup. 0 means never. Commits of an
    /// earlier epoch are not known to be the latest.
    #[n(4)]
    pub epoch: TimeMs,
}

impl StoreClaim {
    /// Returns the claim that replaces `current`.
    pub fn after(current: Option<Self>, controller: u64, cluster: u64, now: TimeMs) -> Self {
        let previous_term = current.map_or(0, |current| current.term);
        let epoch = current.map_or(TimeMs(0), |current| current.epoch);
        Self { controller, term: now.0.max(previous_term.saturating_add(1)), previous_term, cluster, epoch }
    }

    #[must_use]
    pub fn in_new_epoch(self) -> Self {
        Self { epoch: TimeMs(self.term), ..self }
    }

    /// Returns true if this claim is `current`, or was decided with it in view. Of two that were, only the first counts.
    pub(crate) fn holds_after(&self, current: Option<Self>) -> bool {
        let follows = self.previous_term == current.map_or(0, |current| current.term) && self.term > self.previous_term;
        follows || current == Some(*self)
    }
}

/// Whose files a catalog lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum CatalogOwner {
    /// The images from registries.
    #[n(0)]
    Images,
    #[n(1)]
    User(#[n(0)] u32),
}

/// Names a manifest in the store, which describes a catalog at one instant. Later ones compare greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(map)]
pub struct ManifestName {
    /// See [`StoreClaim::term`].
    #[n(0)]
    pub term: u64,
    /// Grows with each manifest of the catalog.
    #[n(1)]
    pub number: u64,
    /// See [`StoreClaim::epoch`].
    #[n(2)]
    pub epoch: TimeMs,
    #[n(3)]
    pub hash: Digest,
}

impl ManifestName {
    pub fn new(term: u64, number: u64, epoch: TimeMs, hash: Digest) -> Self {
        Self { term, number, epoch, hash }
    }
}

impl State {
    /// Returns the last claim, or `None` while the depot is in a controller's folder.
    pub fn store_claim(&self) -> Option<StoreClaim> {
        self.meta.store_claim
    }

    /// Returns the latest commit of each catalog.
    pub fn depot_catalogs(&self) -> impl Iterator<Item = (CatalogOwner, ManifestName)> {
        self.depot_catalogs.iter().map(|(owner, manifest)| (*owner, *manifest))
    }

    /// Returns false for a commit of a former leader, and for one that arrives after a later one.
    pub(crate) fn accepts_commit(&self, owner: CatalogOwner, manifest: ManifestName) -> bool {
        self.meta.store_claim.is_some_and(|claim| claim.term == manifest.term)
            && self.depot_catalogs.get(&owner).is_none_or(|latest| *latest <= manifest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Command, Entry, Outcome,
        command::{Act, ENTRY_VERSION, Identity},
        depot::DepotEvent,
        mirror::Discard,
    };

    fn apply(state: &mut State, command: Command) -> Outcome {
        state
            .apply(Entry { version: ENTRY_VERSION, stamp: TimeMs(500), commands: vec![command] }, &mut Discard)
            .remove(0)
    }

    fn is_accepted(state: &mut State, event: DepotEvent) -> bool {
        apply(state, Command::Act { who: Identity::ROOT, act: Act::Depot(event) }) == Outcome::Done { count: 1 }
    }

    fn commit(claim: StoreClaim, number: u64) -> DepotEvent {
        DepotEvent::Commit(CatalogOwner::User(7), ManifestName::new(claim.term, number, claim.epoch, Digest([1; 32])))
    }

    #[test]
    fn only_the_latest_claim_commits_and_a_restore_ends_it() {
        let first = StoreClaim::after(None, 1, 9, TimeMs(100));
        // This controller's clock is behind.
        let second = StoreClaim::after(Some(first), 2, 9, TimeMs(50));
        let rival = StoreClaim::after(Some(first), 3, 9, TimeMs(200));
        let mut state = State::default();
        let steps = [
            ("a commit without a claim", commit(first, 1), false),
            ("the first claim", DepotEvent::ClaimStore(first), true),
            ("a commit", commit(first, 2), true),
            ("the same again", commit(first, 2), true),
            ("one that was delayed", commit(first, 1), false),
            ("the next leader", DepotEvent::ClaimStore(second), true),
            ("it asks whether it still holds", DepotEvent::ClaimStore(second), true),
            ("a claim that has not seen it", DepotEvent::ClaimStore(rival), false),
            ("the former leader asks", DepotEvent::ClaimStore(first), false),
            ("the former leader commits", commit(first, 3), false),
            ("the next leader commits", commit(second, 1), true),
        ];
        for (step, event, expected) in steps {
            assert_eq!(is_accepted(&mut state, event), expected, "{step}");
        }
        apply(&mut state, Command::SkipJobNumbers { count: 1 });
        assert_eq!(state.store_claim().map(|claim| claim.epoch), Some(TimeMs(500)));
        assert!(!is_accepted(&mut state, commit(second, 2)));
    }
}
