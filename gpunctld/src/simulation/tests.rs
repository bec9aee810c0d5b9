//! Runs seeds, each in a process of its own.

use std::{env, process::Command, thread};

use super::{Bug, scenario};

/// Each bug, a seed that shows it, and words of the violation.
const BUGS: [(Bug, u64, &str); 2] = [
    (Bug::OneNameForEachUid, 9, "the derived indexes differ from the records"),
    (Bug::LeaderNeverHandsOver, 15, "are not served during DiskFull"),
];

fn number_in(variable: &str) -> Option<u64> {
    env::var(variable).ok().map(|text| text.parse().unwrap())
}

/// Returns the line that sums up a run, or its violation. A process has only one run, because tokio's random choices
/// depend on how many runtimes came before.
fn run_in_child(seed: u64, bug: Option<Bug>) -> Result<String, String> {
    let mut child = Command::new(env::current_exe().unwrap());
    child.args(["--exact", "simulation::tests::one_seed", "--nocapture"]).env("GPUN_SIM_SEED", seed.to_string());
    let output = child.envs(bug.map(|bug| ("GPUN_SIM_BUG", format!("{bug:?}")))).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    match printed.lines().find_map(|line| line.split_once("summary: ")) {
        Some((_, summary)) if output.status.success() => Ok(summary.to_owned()),
        _ => Err(format!("seed {seed}: {}", String::from_utf8_lossy(&output.stderr))),
    }
}

#[test]
fn one_seed() {
    let Some(seed) = number_in("GPUN_SIM_SEED") else {
        return assert_eq!(run_in_child(1, None).unwrap(), run_in_child(1, None).unwrap(), "a seed has two runs");
    };
    let bug = BUGS.map(|(bug, ..)| bug).into_iter().find(|bug| env::var("GPUN_SIM_BUG") == Ok(format!("{bug:?}")));
    if env::var_os("GPUN_LOG").is_some() {
        gpun_host::log::start(false);
    }
    // A new thread has drawn no random numbers yet.
    let run = thread::Builder::new().stack_size(64 << 20).spawn(move || scenario::run(seed, bug));
    println!("summary: {}", run.unwrap().join().unwrap());
}

#[test]
fn soak_seeds_hold() {
    let count = number_in("GPUN_SIM_SEEDS").unwrap_or(if env::var_os("GPUN_SOAK").is_some() { 10_000 } else { 6 });
    let workers = thread::available_parallelism().unwrap().get();
    let run_share = |first| (first..count).step_by(workers).filter_map(|seed| run_in_child(seed, None).err());
    let violations: String = thread::scope(|scope| {
        let shares: Vec<_> =
            (0..workers).map(|first| scope.spawn(move || run_share(first as u64).collect::<String>())).collect();
        shares.into_iter().map(|share| share.join().unwrap()).collect()
    });
    assert!(violations.is_empty(), "{violations}");
    println!("soak: seeds of the control plane = {count}");
}

#[test]
fn each_bug_is_found() {
    for (bug, pinned, words) in BUGS {
        let shows = |seed: &u64| run_in_child(*seed, Some(bug)).is_err_and(|violation| violation.contains(words));
        // A change of the code can give a seed another run.
        let seed = [pinned].into_iter().chain(0..200).find(shows).unwrap_or_else(|| panic!("no seed shows {bug:?}"));
        println!("seed {seed} shows {bug:?}, and {pinned} is pinned");
    }
}

/// In these, a component of a job ends before another.
#[test]
fn seeds_that_have_found_a_fault_hold() {
    for seed in [4637, 7257] {
        run_in_child(seed, None).unwrap();
    }
}
