//! Tests that shards are slices of a GPU's memory, and that a unified GPU's memory is its node's.

use std::collections::BTreeMap;

use gpun_core::{
    Command, IndexSet, JobId, MemoryMib, Outcome,
    accounting::{PreemptMode, QosChange, QosListChange},
    command::EndKind,
    gpu::Gpu,
    job::{Job, JobState},
    lending::LendingPolicy,
    node::{GresInventory, Inventory},
    preempt::{PreemptRules, PreemptType},
    spec::{JobSpec, MemoryRequest},
};
use proptest::{prelude::*, strategy::ValueTree, test_runner::TestRunner};

use crate::build::*;

const NODE_MIB: u64 = 32_000;

/// Returns a GPU that leaves `mib` to programs.
fn card(mib: u64) -> Gpu {
    Gpu { memory: Some(MemoryMib(mib + 500)), reserved: Some(MemoryMib(500)), ..Gpu::default() }
}

fn unified() -> Gpu {
    Gpu { is_unified: true, ..Gpu::default() }
}

fn node(gpus: Vec<Gpu>, shards: u32) -> Inventory {
    let mut node = gpu_node(32, &[("any", gpus.len() as u32)]);
    node.gres.push(GresInventory { name: "shard".to_owned(), kind: None, count: shards, files: Vec::new() });
    Inventory { gpus, memory: MemoryMib(NODE_MIB), ..node }
}

fn request(name: &str, count: u32, vram_mib: Option<u64>) -> JobSpec {
    let gres = vec![gres_request(name, None, count)];
    with_memory(JobSpec { gres, vram: vram_mib.map(MemoryMib), ..task_job(1, 100_000) }, 1000)
}

fn cluster_of(node: Inventory, is_limited: bool) -> Cluster {
    let mut cluster = Cluster::uniform(1, node);
    cluster.configure(|settings| settings.limit_gpu_memory = is_limited);
    cluster
}

/// Returns a running job's shards or GPUs, its slice and its memory.
fn given(job: &Job) -> (u64, Option<u64>, u64) {
    let run = job.run.as_ref().unwrap();
    (run.allocs[0].gres[0].indexes.len(), run.slices.first().map(|slice| slice.memory.0), run.allocs[0].memory.0)
}

#[test]
fn a_gpu_seats_as_many_jobs_as_its_memory_holds() {
    let desktop = || Gpu { held_by_others: Some(MemoryMib(512)), ..card(24_000) };
    // Each row has a GPU of eight shards, the setting, a request, how many such jobs start, and what each is given.
    let rows = [
        (card(24_000), true, request("shard", 1, Some(20_480)), 1, (7, Some(21_000), 1000)),
        (card(24_000), false, request("shard", 1, Some(20_480)), 1, (7, None, 1000)),
        (card(24_000), true, request("shard", 1, Some(3000)), 8, (1, Some(3000), 1000)),
        (card(24_000), true, request("shard", 1, Some(3001)), 4, (2, Some(6000), 1000)),
        (card(24_000), true, request("shard", 3, Some(3000)), 2, (3, Some(9000), 1000)),
        (card(24_000), true, request("shard", 1, Some(24 << 10)), 1, (8, Some(24_000), 1000)),
        (card(24_000), true, request("gpu", 1, Some(3000)), 1, (1, None, 1000)),
        (desktop(), true, request("shard", 1, None), 7, (1, Some(3000), 1000)),
        (desktop(), false, request("shard", 1, None), 8, (1, None, 1000)),
        (desktop(), true, request("shard", 8, None), 1, (8, Some(24_000), 1000)),
        (Gpu::default(), true, request("shard", 1, None), 8, (1, None, 1000)),
        (unified(), true, request("shard", 1, None), 6, (1, Some(4000), 5000)),
        (unified(), true, request("gpu", 1, None), 1, (1, Some(NODE_MIB), NODE_MIB)),
        (unified(), false, request("gpu", 1, None), 1, (1, None, 1000)),
        (unified(), false, request("gpu", 1, Some(20_000)), 1, (1, None, 21_000)),
    ];
    for (row, (gpu, is_limited, spec, seats, expected)) in rows.into_iter().enumerate() {
        let mut cluster = cluster_of(node(vec![gpu], 8), is_limited);
        cluster.submit(as_array(spec, 0, 9, None));
        cluster.run_plan();
        assert_eq!(running(&cluster).map(given).collect::<Vec<_>>(), vec![expected; seats], "row {row}");
    }
}

#[test]
fn memory_and_vram_must_fit_a_unified_node_together() {
    for (tasks, fits) in [(12, true), (13, false)] {
        let mut cluster = cluster_of(node(vec![unified()], 8), true);
        let memory = MemoryRequest::PerCpu(MemoryMib(1000));
        let outcome = cluster.try_submit(JobSpec { memory, ntasks: Some(tasks), ..request("gpu", 1, Some(20_000)) });
        assert_eq!(matches!(outcome, Outcome::Submitted { .. }), fits);
        assert_eq!(cluster.run_plan().placements.len(), usize::from(fits));
    }
}

#[test]
fn a_placement_with_too_few_shards_is_stale() {
    let mut cluster = cluster_of(node(vec![card(24_000)], 8), true);
    cluster.submit(request("shard", 1, Some(6000)));
    let placement = cluster.plan().placements.remove(0);
    for (shards, is_refused) in [(9, true), (8, false)] {
        cluster.register_node("n1", node(vec![card(24_000)], shards));
        assert_eq!(matches!(cluster.apply(Command::Place(placement.clone())), Outcome::Refused(_)), is_refused);
    }
}

#[test]
fn a_moved_job_keeps_its_first_slice_and_does_not_grow() {
    let mut cluster = cluster_of(node(vec![card(24_000)], 4), true);
    let job = cluster.submit(request("shard", 1, None));
    for (shards, expected_mib) in [(4, 6000), (3, 8000), (4, 6000), (10, 7200)] {
        cluster.register_node("n1", node(vec![card(24_000)], shards));
        cluster.run_plan();
        assert_eq!(given(cluster.job(job)).1, Some(expected_mib), "{shards}");
        cluster.launch(job);
        cluster.end_with_checkpoint(job, &[]);
    }
}

#[test]
fn a_node_whose_shards_change_under_a_job_takes_no_other() {
    for (shards, starts) in [(2, 1), (8, 0)] {
        let mut cluster = cluster_of(node(vec![card(24_000)], 2), true);
        cluster.submit(request("shard", 1, None));
        cluster.run_plan();
        cluster.register_node("n1", node(vec![card(24_000)], shards));
        cluster.submit(request("shard", 1, None));
        assert_eq!(cluster.run_plan().placements.len(), starts);
    }
}

fn running(cluster: &Cluster) -> impl Iterator<Item = &Job> {
    let ids = cluster.state.nodes().flat_map(|node| &node.taken.jobs);
    ids.map(|id| cluster.job(*id))
}

#[derive(Debug, Clone)]
enum Event {
    Submit {
        shards: Option<u32>,
        vram_mib: Option<u64>,
        is_urgent: bool,
    },
    End(prop::sample::Index),
    Move(prop::sample::Index),
    /// An owner caps the memory of a node, and may take back its first GPU.
    Cap {
        node: usize,
        memory_mib: u64,
        takes_gpu: bool,
    },
}

/// A fact that a control keeps from the cluster, so that the check has something to find.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Hidden {
    Vram,
    Checkpoint,
    Desktop,
    Cap,
}

#[derive(Debug, Clone)]
struct Scenario {
    nodes: Vec<Inventory>,
    mode: PreemptMode,
    events: Vec<Event>,
}

fn scenario() -> impl Strategy<Value = Scenario> {
    let gpu = (8000..48_000_u64, prop::option::weighted(0.3, 256..4000_u64))
        .prop_map(|(mib, held)| Gpu { held_by_others: held.map(MemoryMib), ..card(mib) });
    let gpus = prop_oneof![3 => prop::collection::vec(gpu, 1..3), 1 => Just(vec![unified()])];
    let nodes = prop::collection::vec((gpus, 2..17_u32).prop_map(|(gpus, shards)| node(gpus, shards)), 3);
    let event = prop_oneof![
        6 => (prop::option::weighted(0.9, 1..3_u32), prop::option::of(500..20_000_u64), prop::bool::weighted(0.3))
            .prop_map(|(shards, vram_mib, is_urgent)| Event::Submit { shards, vram_mib, is_urgent }),
        1 => any::<prop::sample::Index>().prop_map(Event::End),
        2 => any::<prop::sample::Index>().prop_map(Event::Move),
        1 => (0..3_usize, 4000..NODE_MIB, any::<bool>())
            .prop_map(|(node, memory_mib, takes_gpu)| Event::Cap { node, memory_mib, takes_gpu }),
    ];
    let mode = prop::sample::select(&[PreemptMode::Checkpoint, PreemptMode::Requeue, PreemptMode::Suspend][..]);
    (nodes, mode, prop::collection::vec(event, 10..50)).prop_map(|(nodes, mode, events)| Scenario {
        nodes,
        mode,
        events,
    })
}

/// Plays the nodes of a cluster, and keeps its own account of what jobs may put on their GPUs.
struct Campus<'a> {
    cluster: Cluster,
    machines: &'a [Inventory],
    hidden: Option<Hidden>,
    caps_mib: Vec<u64>,
    vram_mib: BTreeMap<JobId, u64>,
    /// The slice of which each job's programs were told when they began.
    told_mib: BTreeMap<JobId, u64>,
    preemptions: usize,
}

impl<'a> Campus<'a> {
    fn new(scenario: &'a Scenario, hidden: Option<Hidden>) -> Self {
        let mut cluster = Cluster::with_nodes(Vec::new());
        cluster.configure(|settings| {
            settings.limit_gpu_memory = true;
            settings.preempt = Some(PreemptRules { by: PreemptType::Qos, mode: scenario.mode, exempt_s: 0 });
        });
        cluster.add_qos("low", QosChange::default());
        cluster
            .add_qos("high", QosChange { preempt: QosListChange::Exactly(strings(&["low"])), ..QosChange::default() });
        let mut campus = Self {
            cluster,
            machines: &scenario.nodes,
            hidden,
            caps_mib: vec![NODE_MIB; scenario.nodes.len()],
            vram_mib: BTreeMap::new(),
            told_mib: BTreeMap::new(),
            preemptions: 0,
        };
        for node in 0..scenario.nodes.len() {
            campus.lend(node, NODE_MIB, false);
        }
        campus
    }

    fn lend(&mut self, index: usize, memory_mib: u64, takes_gpu: bool) {
        self.caps_mib[index] = memory_mib;
        let memory = (self.hidden != Some(Hidden::Cap)).then_some(MemoryMib(memory_mib));
        let mut offered = LendingPolicy { memory, ..LendingPolicy::default() }.offered(&self.machines[index], None);
        if self.hidden == Some(Hidden::Desktop) {
            offered.gpus.iter_mut().for_each(|gpu| gpu.held_by_others = None);
        }
        if takes_gpu {
            offered = taken_back(offered, IndexSet::from_iter([0]), None);
        }
        let name = format!("n{index}");
        self.cluster.register_node(&name, offered);
        // The node sends away the jobs on that GPU, and others until it is within its cap.
        for id in self.cluster.state.node_named(&name).unwrap().taken.jobs.clone() {
            let node = self.cluster.state.node_named(&name).unwrap();
            let alloc = &self.cluster.job(id).run.as_ref().unwrap().allocs[0];
            if node.taken.memory.0 > memory_mib || node.is_left_by(alloc) {
                self.save(id);
            }
        }
    }

    fn save(&mut self, job: JobId) {
        if self.hidden == Some(Hidden::Checkpoint) {
            self.cluster.end_as(job, EndKind::Released, None);
        } else {
            self.cluster.end_with_checkpoint(job, &[]);
        }
    }

    fn handle(&mut self, event: &Event) {
        let jobs: Vec<JobId> = running(&self.cluster).map(|job| job.id).collect();
        match *event {
            Event::Submit { shards, vram_mib, is_urgent } => {
                let stated = if self.hidden == Some(Hidden::Vram) { None } else { vram_mib };
                let spec = request(if shards.is_some() { "shard" } else { "gpu" }, shards.unwrap_or(1), stated);
                let spec = in_qos(if is_urgent { "high" } else { "low" }, spec);
                if let Outcome::Submitted { job } = self.cluster.try_submit(spec) {
                    self.vram_mib.insert(job, vram_mib.unwrap_or(0));
                }
            }
            Event::Cap { node, memory_mib, takes_gpu } => self.lend(node, memory_mib, takes_gpu),
            Event::End(_) | Event::Move(_) if jobs.is_empty() => {}
            Event::End(index) => self.cluster.end(*index.get(&jobs)),
            Event::Move(index) => self.save(*index.get(&jobs)),
        }
    }

    fn plan(&mut self) -> Result<(), String> {
        self.cluster.advance(200);
        let plan = self.cluster.run_plan();
        for job in placed_jobs(&plan) {
            self.cluster.launch(job);
            let slice_mib = given(self.cluster.job(job)).1.unwrap_or(0);
            self.told_mib.entry(job).or_insert(slice_mib);
        }
        // The victims are still on their GPUs.
        self.check()?;
        for &(victim, ..) in plan.preemptions.iter().flat_map(|preemption| &preemption.victims) {
            self.preemptions += 1;
            if self.cluster.job(victim).end_order.is_some() {
                self.cluster.end_as(victim, EndKind::Ordered, None);
                if self.cluster.job(victim).checkpoint.is_none() {
                    self.told_mib.remove(&victim);
                }
            } else if self.cluster.job(victim).state != JobState::Suspended {
                self.save(victim);
            }
        }
        Ok(())
    }

    fn check(&self) -> Result<(), String> {
        for (index, machine) in self.machines.iter().enumerate() {
            let node = self.cluster.state.node_named(&format!("n{index}")).unwrap();
            for (position, gpu) in (0..).zip(&machine.gpus) {
                let room_mib = gpu.memory.map_or(self.caps_mib[index], |memory| memory.0 - 500);
                let mut uses_mib = Vec::new();
                for job in node.taken.jobs.iter().map(|id| self.cluster.job(*id)) {
                    if node.inventory.gpus_used(&job.run.as_ref().unwrap().allocs[0].gres).contains(position) {
                        uses_mib.push(self.use_of(job, gpu, room_mib));
                    }
                }
                if uses_mib.len() > 1 {
                    uses_mib.extend(gpu.held_by_others.map(|held| held.0));
                }
                if uses_mib.iter().sum::<u64>() > room_mib {
                    return Err(format!("{uses_mib:?} exceed the {room_mib} MiB of GPU {position} of n{index}"));
                }
            }
        }
        Ok(())
    }

    /// Returns the most that a job may expect to use of a GPU, or with a unified one of its node.
    fn use_of(&self, job: &Job, gpu: &Gpu, room_mib: u64) -> u64 {
        let (_, slice_mib, memory_mib) = given(job);
        let vram_mib = self.vram_mib[&job.id];
        if gpu.is_unified {
            return memory_mib.max(1000 + vram_mib);
        }
        slice_mib.unwrap_or(room_mib).max(vram_mib.max(self.told_mib[&job.id]).min(room_mib))
    }
}

/// Returns the number of preemptions, or the first excess.
fn play(scenario: &Scenario, hidden: Option<Hidden>) -> Result<usize, String> {
    let mut campus = Campus::new(scenario, hidden);
    for event in &scenario.events {
        campus.handle(event);
        campus.plan()?;
    }
    Ok(campus.preemptions)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_slices_on_a_gpu_never_exceed_it(scenario in scenario()) {
        play(&scenario, None).map_err(TestCaseError::fail)?;
    }
}

#[test]
fn the_scenarios_preempt_and_would_show_each_kind_of_excess() {
    let mut runner = TestRunner::deterministic();
    let scenarios: Vec<Scenario> = (0..200).map(|_| scenario().new_tree(&mut runner).unwrap().current()).collect();
    assert!(scenarios.iter().any(|scenario| play(scenario, None).unwrap() > 0));
    for hidden in [Hidden::Vram, Hidden::Checkpoint, Hidden::Desktop, Hidden::Cap] {
        assert!(scenarios.iter().any(|scenario| play(scenario, Some(hidden)).is_err()), "{hidden:?}");
    }
}
