//! Kills a process that proposes entries at random moments, and checks that every acknowledged entry survives.
//!
//! This test does not use the test harness, because the program starts itself again as the process to be killed.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "helpers fail their test in these ways")]

mod common;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use common::{HANG_TIMEOUT, KeyValueApp, mirror_records, open_alone, test_config};
use gpun_raft_store::{Config, Store};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Runtime;

const ROUNDS: u32 = 12;
/// The number of tasks that propose concurrently in a child.
const TASKS: u32 = 32;

/// Returns a configuration with such small thresholds that snapshots, purges and flushes happen all the time.
fn busy_config(dir: &Path) -> Config {
    Config {
        snapshot_every_entries: 300,
        keep_entries: 100,
        purge_step_entries: 100,
        write_buffer_mib: 1,
        cache_mib: 0,
        ..test_config(dir, 1)
    }
}

async fn open(dir: &Path) -> Store<KeyValueApp> {
    let store = open_alone(busy_config(dir)).await.unwrap();
    store.initialize_single("here").await.unwrap();
    store
}

/// Does a child's work: prints `ready`, then proposes entries and prints `INDEX KEY` for each acknowledged one.
async fn propose_forever(dir: &Path, round: &str) {
    let store = open(dir).await;
    println!("ready");
    let mut tasks = Vec::new();
    for task in 0..TASKS {
        let store = store.clone();
        let round = round.to_string();
        tasks.push(tokio::spawn(async move {
            for n in 0..u64::MAX {
                let key = format!("{round}.{task}.{n}");
                let (index, _) = store.propose(format!("{key}={}", "v".repeat(200))).await.unwrap();
                let mut out = std::io::stdout().lock();
                writeln!(out, "{index} {key}").unwrap();
                out.flush().unwrap();
            }
        }));
    }
    for task in tasks {
        task.await.unwrap();
    }
}

/// Runs a child, kills it after `lifetime`, and returns the complete lines that it has printed.
fn run_and_kill(dir: &Path, round: u32, lifetime: Duration) -> Vec<String> {
    let mut process = Command::new(std::env::current_exe().unwrap())
        .args(["child", dir.to_str().unwrap(), &round.to_string()])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let out = BufReader::new(process.stdout.take().unwrap());
    let (sender, lines) = mpsc::channel();
    let reader = std::thread::spawn(move || {
        for line in out.split(b'\n').map_while(Result::ok) {
            sender.send(String::from_utf8(line).unwrap()).unwrap();
        }
    });

    let first = lines.recv_timeout(HANG_TIMEOUT).expect("the child did not start");
    assert_eq!(first, "ready");
    // Every second child has some entries acknowledged, however slow the machine is. The others may be killed before
    // their first entry.
    let at_least = if round.is_multiple_of(2) { 0 } else { TASKS };
    let mut seen: Vec<String> =
        (0..at_least).map(|_| lines.recv_timeout(HANG_TIMEOUT).expect("the child printed no entry")).collect();

    std::thread::sleep(lifetime);
    process.kill().unwrap();
    process.wait().unwrap();
    reader.join().unwrap();
    seen.extend(lines);
    // The kill may have cut the last line short, and `split` yields it even without its line end.
    seen.pop();
    seen
}

/// Opens the store of a killed child, and checks that it has the key of each acknowledged index.
async fn assert_nothing_is_lost(dir: &Path, acknowledged: &BTreeMap<u64, String>) {
    let store = open(dir).await;
    let view = store.view();
    for (index, key) in acknowledged {
        assert!(view.view.values.contains_key(key), "entry {index} ({key}) was acknowledged and is lost");
    }

    // The first applied entry adds the counter, a record that is not a value. The process may have been killed before
    // that entry.
    let records = mirror_records(&store).len();
    let values = view.view.values.len();
    assert!(
        records == values + 1 || (records, values) == (0, 0),
        "the mirror has {records} records, but the state has {values} values"
    );
    store.shutdown().await;
}

fn main() {
    let args: Vec<String> = std::env::args().collect();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    if let [_, mode, dir, round] = args.as_slice()
        && mode == "child"
    {
        runtime.block_on(propose_forever(Path::new(dir), round));
        return;
    }

    // The test runner asks a program for the names of its tests before it runs them.
    if args.iter().any(|arg| arg == "--list") {
        if !args.iter().any(|arg| arg == "--ignored") {
            println!("killed_at_random_moments: test");
        }
        return;
    }
    killed_at_random_moments(&runtime);
}

fn killed_at_random_moments(runtime: &Runtime) {
    let dir = tempfile::tempdir().unwrap();
    let mut acknowledged: BTreeMap<u64, String> = BTreeMap::new();
    let mut random = StdRng::seed_from_u64(9);
    for round in 0..ROUNDS {
        let lifetime = Duration::from_millis(random.random_range(0..400));
        let lines = run_and_kill(dir.path(), round, lifetime);
        for line in &lines {
            let (index, key) = line.split_once(' ').unwrap();
            let old = acknowledged.insert(index.parse().unwrap(), key.into());
            assert_eq!(old, None, "index {index} was acknowledged twice");
        }
        let start = Instant::now();
        runtime.block_on(assert_nothing_is_lost(dir.path(), &acknowledged));
        println!(
            "round {round}: killed after {lifetime:?} and {} entries; opened in {:?}",
            lines.len(),
            start.elapsed()
        );
    }
    assert!(acknowledged.len() > 100, "only {} entries in all", acknowledged.len());
    println!("test killed_at_random_moments ... ok ({} entries)", acknowledged.len());
}
