//! Tests the bindings of desks' accounts, and what a desk may do.

use gpun_core::{
    Command, Entry, Outcome, Refusal, State, TimeMs,
    authz::{Call, Caller, Denial, Subject, authorize, is_operator},
    command::{Act, ENTRY_VERSION, Identity},
    desks::{Binding, DeskAccount, OWN_USER_IDS, SignIn},
    machine::Role,
    mirror::Discard,
    people::PersonChange,
    settings::Settings,
};

const OLGA: u32 = 1001;

fn apply_at(state: &mut State, now_ms: u64, command: Command) -> Outcome {
    let entry = Entry { version: ENTRY_VERSION, stamp: TimeMs(now_ms), commands: vec![command] };
    state.apply(entry, &mut Discard).remove(0)
}

fn as_root(act: Act) -> Command {
    Command::Act { who: Identity::ROOT, act }
}

fn sign_in(state: &mut State, change: SignIn) -> Outcome {
    apply_at(state, 1, Command::SignIn(Box::new(change)))
}

fn identify(name: &str) -> Command {
    as_root(Act::ChangePerson { uid: OLGA, name: name.to_owned(), change: PersonChange::Identify })
}

fn account() -> DeskAccount {
    DeskAccount::new("desk", 1000, "ubuntu")
}

/// Returns a cluster in which [`account`] acts as the operator Olga until the time 100.
fn cluster() -> State {
    let mut state = State::default();
    let settings = Box::new(Settings { operators: vec![OLGA], ..Settings::default() });
    apply_at(&mut state, 1, Command::Configure { settings, partitions: Vec::new() });
    for (name, role) in [("desk", Role::Apart), ("shared", Role::Provider)] {
        let secret = gpun_core::Digest([1; 32]);
        apply_at(&mut state, 1, as_root(Act::Invite { secret, role, valid_s: 9 }));
        apply_at(&mut state, 1, Command::Join { secret, name: name.to_owned(), key: secret });
    }
    apply_at(&mut state, 1, identify("olga"));
    let binding = Binding::new(account(), OLGA, "olga", Some(TimeMs(100)));
    assert_eq!(sign_in(&mut state, SignIn::Bind(binding)), Outcome::Done { count: 1 });
    state
}

#[test]
fn a_binding_ends_also_for_an_open_connection() {
    let olga = || "olga".to_owned();
    let rows = [
        (99, Command::Tick, true),
        (100, Command::Tick, false),
        (2, Command::SignIn(Box::new(SignIn::End(account()))), false),
        (2, Command::SignIn(Box::new(SignIn::AsNewPerson(account(), "anna".into()))), false),
        (2, as_root(Act::Bar { name: olga(), uid: Some(OLGA) }), false),
        (2, as_root(Act::RevokeTokens { name: olga() }), false),
        (2, as_root(Act::Dismiss { name: "desk".into() }), false),
        (2, identify("newcomer"), false),
        (2, as_root(Act::ChangePerson { uid: OLGA, name: olga(), change: PersonChange::EndJobs }), false),
        (2, as_root(Act::ChangePerson { uid: OLGA, name: olga(), change: PersonChange::RenameTo("o".into()) }), true),
    ];
    for (now_ms, command, lasts) in rows {
        let mut state = cluster();
        let caller = Caller::at_desk(&state, account(), TimeMs(1));
        apply_at(&mut state, now_ms, command.clone());
        apply_at(&mut state, now_ms, as_root(Act::LiftBar { name: olga() }));
        assert_eq!(authorize(&state, &caller, Call::Submit, Subject::Any).is_ok(), lasts, "{command:?}");
    }
}

#[test]
fn only_the_very_account_acts_as_her_and_never_as_an_operator() {
    let state = cluster();
    let caller = Caller::at_desk(&state, account(), TimeMs(1));
    assert_eq!(caller.uid(), OLGA);
    assert!(!is_operator(&state, caller.identity()));
    assert_eq!(authorize(&state, &caller, Call::ManageSignIns, Subject::Any), Err(Denial::WrongKind));
    for (machine, uid, name) in [("other", 1000, "ubuntu"), ("desk", OLGA, "olga"), ("desk", 1000, "newcomer")] {
        let caller = Caller::at_desk(&state, DeskAccount::new(machine, uid, name), TimeMs(1));
        assert_eq!(*caller.identity(), Identity::STRANGER, "{caller:?}");
    }
}

#[test]
fn a_new_person_gets_a_free_name_and_a_new_id() {
    let mut state = cluster();
    let rows = [
        ("desk", 1010, "frank", true),
        ("desk", 1011, "gita", true),
        ("desk", 1012, "frank", false),
        ("desk", 1012, "olga", false),
        ("desk", 1012, "1001", false),
        ("desk", 1012, "a b", false),
        ("desk", 0, "root2", false),
        ("shared", 1012, "hana", false),
    ];
    for (machine, uid, name, is_made) in rows {
        let outcome = sign_in(&mut state, SignIn::AsNewPerson(DeskAccount::new(machine, uid, "x"), name.to_owned()));
        assert_eq!(!matches!(outcome, Outcome::Refused(_)), is_made, "{name}");
    }
    let first = *OWN_USER_IDS.start();
    assert_eq!(["frank", "gita", "olga"].map(|name| state.own_user_id(name)), [Some(first), Some(first + 1), None]);
    let as_nobody = sign_in(&mut state, SignIn::Bind(Binding::new(account(), 0, "root", None)));
    assert!(matches!(as_nobody, Outcome::Refused(Refusal::UnknownRecord { .. })));
}
