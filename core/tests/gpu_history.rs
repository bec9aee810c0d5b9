//! Tests what the state and the history keep of the GPU use that nodes report with an end.

use gpun_core::{
    Attempt, JobId, TimeMs,
    bounds::shorten,
    command::{EndKind, JobEvent, JobReport, PartEndReport},
    gpu_history::{GpuHistory, GpuPoint, NODES_MAX, POINTS_MAX},
    history::AttemptRecord,
    mirror::{Table, decode},
    node::{GresInventory, Inventory},
    spec::JobSpec,
};

use crate::build::*;

fn history(percent: u8, length: usize) -> GpuHistory {
    let point = GpuPoint { percent: Some(percent), memory_mib: 7 };
    GpuHistory { start: TimeMs(0), step_s: 5, points: vec![Some(point); length] }
}

fn end_with(at: TimeMs, how: EndKind, history: GpuHistory) -> JobEvent {
    JobEvent::Ended(PartEndReport { gpu_history: Some(Box::new(history)), ..ended(at, how, EXIT_OK) })
}

/// Runs a job until all its nodes have reported this end, and returns the histories in its record.
fn recorded(nodes: &[&str], has_gpus: bool, how: EndKind) -> Vec<GpuHistory> {
    let mut world = World::new();
    for node in nodes {
        let offered = GresInventory { name: "gpu".into(), kind: None, count: 1, files: Vec::new() };
        world.register(node, Inventory { gres: vec![offered], ..cpus(4) });
    }
    let count = nodes.len() as u32;
    let gres = if has_gpus { gpus(1) } else { Vec::new() };
    let job = world.submit(JobSpec { nodes_min: Some(count), gres, ..tasks(count) });
    world.place(job, nodes);
    let launched = world.now;
    for node in nodes {
        world.launch(node, job, 1);
    }
    for node in nodes {
        world.report(node, job, 1, end_with(world.now, how, history(90, 3)));
    }
    let record: AttemptRecord = decode(world.mirror.values(Table::Record).next().unwrap()).unwrap();
    let histories = record.view.job.run.as_ref().unwrap().gpu_histories.clone();
    assert!(histories.iter().all(|kept| *kept == GpuHistory { start: launched, ..history(90, 3) }), "{histories:?}");
    histories
}

#[test]
fn an_attempts_record_has_the_histories_of_its_first_nodes_with_gpus() {
    let rows: [(&[&str], bool, EndKind, usize); 4] = [
        (&["n1"], true, EndKind::Exited, 1),
        (&["n1"], true, EndKind::Released, 1),
        (&["n1"], false, EndKind::Exited, 0),
        (&["n1", "n2", "n3", "n4", "n5", "n6"], true, EndKind::Exited, NODES_MAX),
    ];
    for (nodes, has_gpus, how, kept) in rows {
        assert_eq!(recorded(nodes, has_gpus, how).len(), kept, "{nodes:?} {has_gpus} {how:?}");
    }
}

#[test]
fn a_history_is_bounded_before_the_log() {
    let event = end_with(START, EndKind::Exited, history(200, 10_000));
    let mut report = JobReport { job: JobId(1), attempt: Attempt(1), event };
    shorten(&mut report);
    assert_eq!(report.event, end_with(START, EndKind::Exited, history(100, POINTS_MAX)));
}
