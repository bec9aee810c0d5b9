//! Whatever `apply` accepts keeps the invariants, loads, and equals the state that was kept up to date.

use std::{collections::BTreeSet, ops::Range, panic::catch_unwind};

use gpun_core::{
    Command, Entry, Outcome, State,
    command::ENTRY_VERSION,
    desired::desired,
    mirror::{decode, encode},
};
use gpun_sim::{START, commands, controller::Mirror, dice::Dice};

const ENTRIES: u64 = 400;

/// Returns the seeds in `GPUN_SIM_SEED` or `GPUN_SIM_SEEDS`, or else those of a soak or of an ordinary run.
fn seeds() -> Range<u64> {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let count = number("GPUN_SIM_SEEDS").unwrap_or(if std::env::var_os("GPUN_SOAK").is_some() { 10_000 } else { 60 });
    number("GPUN_SIM_SEED").map_or(0..count, |seed| seed..seed + 1)
}

/// Applies one seed's commands in entries of `version`, and returns the kinds of those that were accepted.
fn run(seed: u64, version: u16) -> Result<BTreeSet<String>, String> {
    let mut dice = Dice::new(seed);
    let mut state = State::default();
    let mut mirror = Mirror::default();
    let mut accepted = BTreeSet::new();
    let mut waiting = commands::draw_cluster(&mut dice);
    for index in 0..ENTRIES {
        // Some commands overtake others, and so meet another state than they were made for.
        let position = dice.range(0, waiting.len() as u64 - 1) as usize;
        let command = waiting.swap_remove(position);
        let longest_pause_s = if dice.percent(1) { 100_000 } else { 5 };
        let stamp = state.now().max(START).plus_s(dice.range(0, longest_pause_s));
        let entry = encode(&Entry { version, stamp, commands: vec![command.clone()] });
        let outcomes = state.apply(decode(&entry).unwrap(), &mut mirror);
        check(&state, &mirror, index).map_err(|fault| format!("{fault}, after entry {index}: {command:?}"))?;
        if !matches!(outcomes[0], Outcome::Refused(_)) {
            accepted.insert(kind_of(&command));
        }
        while waiting.is_empty() || dice.percent(20) {
            waiting.push(commands::draw(&state, &mut dice));
        }
    }
    Ok(accepted)
}

fn check(state: &State, mirror: &Mirror, index: u64) -> Result<(), String> {
    let checked = state.check();
    // Loading takes most of a run's time.
    if checked.is_err() || index % 4 == 3 {
        let loaded = mirror.load()?;
        if loaded != *state {
            return Err(format!("the loaded state differs {}", first_difference(state, &loaded)));
        }
    }
    // Every leader computes these, so a panic in them would stop one after the other.
    std::hint::black_box((state.next_due(), Vec::from_iter(state.nodes().map(|node| desired(state, node.id)))));
    checked.map_err(|broken| broken.to_string())
}

fn first_difference(kept: &State, loaded: &State) -> String {
    let [kept, loaded] = [kept, loaded].map(|state| format!("{state:?}"));
    let start = kept.chars().zip(loaded.chars()).take_while(|(a, b)| a == b).count().saturating_sub(100);
    let [kept, loaded] = [kept, loaded].map(|text| text.chars().skip(start).take(150).collect::<String>());
    format!("({loaded}) from the kept one ({kept})")
}

fn kind_of(command: &Command) -> String {
    let text = if let Command::Act { act, .. } = command { format!("{act:?}") } else { format!("{command:?}") };
    text.chars().take_while(char::is_ascii_alphabetic).collect()
}

#[test]
fn soak_whatever_is_accepted_loads() {
    let mut accepted = BTreeSet::new();
    let mut faults = Vec::new();
    for seed in seeds() {
        match catch_unwind(|| run(seed, ENTRY_VERSION)).unwrap_or(Err("a panic".to_owned())) {
            Ok(kinds) => accepted.extend(kinds),
            Err(fault) => faults.push(format!("seed {seed}: {fault}")),
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    println!("soak: seeds of random commands = {}", seeds().count());
    assert!(seeds().count() == 1 || accepted.len() >= 53, "some kinds are always refused: {accepted:?}");
}

#[test]
fn the_rules_of_version_31_let_a_user_break_a_job() {
    let is_found =
        |seed: &u64| run(*seed, 31).is_err_and(|fault| fault.contains("saves its training but may not start again"));
    let pinned = 30;
    let seed = [pinned].into_iter().chain(0..2000).find(is_found).expect("a seed shows the bug");
    println!("seed {seed} shows the bug, and {pinned} is pinned");
}
