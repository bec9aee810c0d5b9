//! Tests what is stored of the use and the energy that nodes report.

use gpun_core::{
    Command,
    command::{EndKind, JobEvent, PartEndReport},
    gpu::Gpu,
    gpu_use::{Day, GpuUse, GpuUseRecord},
    job::Usage,
    mirror::{Table, decode},
    node::{GresInventory, Inventory},
    spec::JobSpec,
};

use crate::build::*;

fn world_with_two_gpus() -> World {
    let mut world = World::new();
    let gres = vec![GresInventory { name: "gpu".into(), kind: None, count: 2, files: Vec::new() }];
    world.register("n1", Inventory { gres, gpus: vec![Gpu::default(); 2], ..cpus(4) });
    world
}

fn total([measured_ms, owners_ms, guests_ms, metered_ms, energy_mj, guests_mj]: [u64; 6]) -> GpuUse {
    GpuUse { measured_ms, owners_ms, guests_ms, metered_ms, energy_mj, guests_mj }
}

#[test]
fn a_days_total_counts_once_and_only_as_far_as_it_can_be_true() {
    let today = Day::of(START);
    let honest = total([9, 2, 3, 8, 700, 400]);
    let full = |ms: u64| total([2 * ms, 2 * ms, 0, 2 * ms, 6000 * ms, 6000 * ms]);
    let rows = [
        (today, honest, vec![honest]),
        (today, total([u64::MAX; 6]), vec![full(START.0 - today.start().0)]),
        (today.minus(1), total([u64::MAX; 6]), vec![full(86_400_000)]),
        (Day(today.0 + 1), honest, vec![]),
        (today.minus(100), honest, vec![]),
    ];
    for (day, reported, expected) in rows {
        let mut world = world_with_two_gpus();
        let command = Command::RecordGpuUse { node: world.node_id("n1"), days: [(day, reported)].into() };
        world.apply_entry(START, vec![command.clone(), command]);
        let stored = world.mirror.values(Table::GpuUse).map(|bytes| decode::<GpuUseRecord>(bytes).unwrap().used);
        assert_eq!(stored.collect::<Vec<_>>(), expected, "{day:?}");
    }
}

#[test]
fn a_jobs_energy_is_bounded_and_adds_up_over_its_moves_but_not_over_a_requeue() {
    let mut world = world_with_two_gpus();
    let job = world.submit(JobSpec { gres: gpus(1), ..tasks(1) });
    for (attempt, energy_j, sum_j) in [(1, Some(500), 500), (2, None, 500), (3, Some(u64::MAX), 30_500)] {
        world.place(job, &["n1"]);
        world.launch("n1", job, attempt);
        world.advance(9);
        let usage = Usage { energy_j, ..Usage::default() };
        let end = PartEndReport { usage, ..ended(world.now, EndKind::Released, EXIT_OK) };
        world.report("n1", job, attempt, JobEvent::Ended(end));
        assert_eq!(world.job(job).earlier_energy_j, Some(sum_j));
    }
    world.place(job, &["n1"]);
    world.requeue(job);
    assert_eq!(world.job(job).earlier_energy_j, None);
}
