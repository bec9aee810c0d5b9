//! Tests that this version can work with the jobs of released versions.
//!
//! A job outlives upgrades with the supervisor and the process 1 that started it, and a checkpoint takes that process 1
//! along. So every later version has to read what these wrote, and to write what they read. `tests/released` has files
//! that the released commits wrote for `sbatch --wrap 'srun --mem=100 sleep 100'`. They must never be changed.

use std::path::{Path, PathBuf};

use gpun_init::{Order, Task};
use gpun_node::ledger::Record;
use gpun_node::shimlink::{ShimCommand, Target};
use serde_json::json;

use crate::launch::folder::JobDir;
use crate::{checkpoint, step};

fn folder(commit: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(commit)
}

#[test]
fn a_job_of_01d2a64_is_found_and_told_that_it_can_start_no_steps() {
    let dir = JobDir::new(folder("01d2a64"));
    assert_eq!(dir.read_launch().unwrap().limits.memory_mib, Some(200));
    assert!(dir.check_takes_steps().unwrap_err().to_string().contains("older version"));
}

#[test]
fn the_files_of_04f654c_are_read() {
    let dir = JobDir::new(folder("04f654c"));
    dir.check_takes_steps().unwrap();
    assert_eq!(dir.read_launch().unwrap().limits.memory_mib, Some(200));
    assert!(dir.read_running().unwrap().is_some());
    assert_eq!(checkpoint::periodic_checkpoints(&dir).len(), 1);
    assert_eq!(step::away::read(dir.path(), 0).unwrap().grant.memory_mib, Some(100));
    let record: Record = serde_json::from_slice(&std::fs::read(dir.path().join("agent.json")).unwrap()).unwrap();
    assert_eq!(record.wish.node_down_s, 300);
}

#[test]
fn process_1_of_04f654c_gets_the_tasks_and_orders_that_it_knows() {
    let bytes = std::fs::read(folder("04f654c").join("task")).unwrap();
    let task = Task::decode(&bytes).unwrap();
    assert_eq!(task.argv, [b"sleep".to_vec(), b"100".to_vec()]);
    assert_eq!(task.encode(), bytes);
    let rows = [
        (Order::Script(10), 0x10a),
        (Order::Group(10), 0x20a),
        (Order::All(15), 0x30f),
        (Order::Notice, 0x400),
        (Order::Steps(15), 0x50f),
        (Order::Open(true), 0x601),
        (Order::Step(3, 9), 0x2000_0309),
        (Order::Start(gpun_init::STEP_TASKS + 1), 0x4000_1001),
    ];
    for (order, value) in rows {
        assert_eq!(order.encode(), value, "{order:?}");
    }
}

#[test]
fn the_supervisor_of_04f654c_gets_the_requests_that_it_knows() {
    let rows = [
        (ShimCommand::Signal { signal: 15, to: Target::All }, json!({"signal": {"signal": 15, "to": "all"}})),
        (ShimCommand::Signal { signal: 9, to: Target::Step(3) }, json!({"signal": {"signal": 9, "to": {"step": 3}}})),
        (ShimCommand::Notice { text: "x".into() }, json!({"notice": {"text": "x"}})),
        (ShimCommand::Fail { reason: "x".into(), cause: None }, json!({"fail": {"reason": "x"}})),
        (ShimCommand::Freeze { on: true }, json!({"freeze": {"on": true}})),
        (ShimCommand::Release { within_s: 60 }, json!({"release": {"within_s": 60}})),
        (ShimCommand::Kill, json!("kill")),
        (ShimCommand::Save, json!("save")),
        (ShimCommand::Stay, json!("stay")),
    ];
    for (command, expected) in rows {
        assert_eq!(json!(command), expected);
    }
}
