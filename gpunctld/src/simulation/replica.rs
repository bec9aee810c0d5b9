//! Watches a member's state machine: replicas are equal after each entry, and each state reloads to itself.

use gpun_core::{Command, Entry, Outcome, State, TimeMs, logins::LoginId, mirror::MirrorSink, testing};
use gpun_raft_store::{Apply, Store};

use super::{
    Bug,
    world::{has_bug, machine, world},
};
use crate::log::app::StateMachine;

/// The simulator's part of a [`StateMachine`].
pub(crate) struct Replica {
    pub number: u64,
    /// The latest version of entries that the member reads.
    pub version: u16,
}

impl Replica {
    pub(crate) fn apply(
        &self,
        index: u64,
        entry: Entry,
        state: &mut State,
        mirror: &mut dyn MirrorSink,
    ) -> Vec<Outcome> {
        assert!(entry.version <= self.version, "controller {} cannot read entry {index}", self.number);
        let before = state.clone();
        let outcomes = state.apply(entry, mirror);
        self.observe(index, &before, state, mirror);
        outcomes
    }

    fn observe(&self, index: u64, before: &State, state: &mut State, mirror: &mut dyn MirrorSink) {
        if has_bug(Bug::OneNameForEachUid) {
            testing::forget_other_names_of_new_users(before, state);
        }
        if machine(self.number, |machine| machine.corrupts) {
            let token = LoginId { expires: TimeMs(u64::MAX), number: self.number };
            let commands = vec![Command::RevokeToken { user: "nobody".to_owned(), token }];
            state.apply(Entry { version: state.entry_version(), stamp: state.now(), commands }, mirror);
        }
        // A snapshot can carry a corruption to the others.
        if world(|world| world.machines.values().any(|machine| machine.was_corrupted)) {
            return;
        }
        let digest = blake3::hash(&state.fingerprint());
        let first = world(|world| *world.digests.entry(index).or_insert(digest));
        assert_eq!(digest, first, "controller {} differs after entry {index}", self.number);
    }
}

/// Checks that a member would have the same state after a restart.
pub(super) fn assert_reloads(store: &Store<StateMachine>) {
    let kept = &store.view().view;
    let mut loaded = StateMachine::default();
    loaded.load(&*store.mirror()).unwrap();
    let checked = kept.check().map_err(|broken| broken.to_string());
    assert!(loaded.view() == *kept, "the state does not reload to itself: {checked:?}");
    assert_eq!(checked, Ok(()));
}
