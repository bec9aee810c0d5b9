//! Tests how long a person's SSH keys last.

use gpun_core::{
    Command, State, TimeMs,
    command::{Act, ENTRY_VERSION, Entry, Identity},
    mirror::Discard,
    people::{PersonChange, SshKey},
};

const UID: u32 = 1000;

fn change(name: &str, change: PersonChange) -> Act {
    Act::ChangePerson { uid: UID, name: name.to_owned(), change }
}

fn set(fingerprint: &str, expires_ms: u64) -> Act {
    let key = SshKey { fingerprint: fingerprint.to_owned(), comment: String::new(), expires: TimeMs(expires_ms) };
    change("amy", PersonChange::SetSshKey(key))
}

#[test]
fn a_key_lasts_until_it_expires_or_is_withdrawn() {
    let more = |names: &str| names.split(' ').map(|name| set(name, 200)).collect();
    // Each row has what happens after the key `a` was added, a time, and the keys that are then valid.
    let rows = [
        (vec![], 99, "a"),
        (vec![], 100, ""),
        (more("a"), 100, "a"),
        (more("b c d e f a"), 99, "bcdea"),
        (more(&"x".repeat(65)), 99, "a"),
        (vec![set("b", 100), set("a", 0)], 99, "b"),
        (vec![Act::RevokeTokens { name: "amy".to_owned() }], 99, ""),
        (vec![Act::RevokeTokens { name: "bob".to_owned() }], 99, "a"),
        (vec![change("bob", PersonChange::Identify)], 99, ""),
        (vec![change("amy", PersonChange::RenameTo("bob".to_owned()))], 99, "a"),
        (vec![change("amy", PersonChange::EndJobs)], 99, ""),
    ];
    for (later, now_ms, expected) in rows {
        let acts = [change("amy", PersonChange::Identify), set("a", 100)].into_iter().chain(later.clone());
        let commands = acts.map(|act| Command::Act { who: Identity::ROOT, act }).collect();
        let mut state = State::default();
        state.apply(Entry { version: ENTRY_VERSION, stamp: TimeMs(1), commands }, &mut Discard);
        let valid: String = state.ssh_keys(UID, TimeMs(now_ms)).map(|key| key.fingerprint.as_str()).collect();
        assert_eq!(valid, expected, "{later:?}");
    }
}
