//! Golden commands that use the fields and variants for priorities and preemption.

use gpun_core::{
    Attempt, Command, JobId, MemoryMib, NodeId, TimeMs,
    accounting::{Change, PreemptMode, QosChange, Tres},
    checkpoint::{Checkpoint, CheckpointOptions},
    command::{Act, JobEvent, JobReport, PartitionChange, Placement, Preempt},
    job::NodeAlloc,
    node::Inventory,
    partition::Partition,
    preempt::{PreemptRules, PreemptType},
    priority::{Billing, Weights},
    settings::{GpuDefaults, Settings},
    spec::{JobSpec, MemoryRequest},
};

pub(super) fn commands(
    inventory: Inventory,
    act: &dyn Fn(Act) -> Command,
    submit: &dyn Fn(u8, JobSpec) -> Command,
) -> Vec<Command> {
    let (billing, timed) =
        (Billing(vec![(Tres::Memory, 244)]), CheckpointOptions { timed: Some(true), ..CheckpointOptions::default() });
    let settings = Settings {
        priority: Some(Box::new(Weights { tres: vec![(Tres::Cpu, 5)], favor_small: true, ..Weights::default() })),
        preempt: Some(PreemptRules { by: PreemptType::Partition, mode: PreemptMode::Requeue, exempt_s: 0 }),
        ..Settings::default()
    };
    let low = Partition {
        is_default: false,
        preempt_mode: Some(PreemptMode::Checkpoint),
        grace_s: Some(5),
        billing: Some(billing.clone()),
        qos: Some("normal".into()),
        no_root: true,
        ..Partition::all_nodes("low")
    };
    let change = PartitionChange {
        nodes: Some(Vec::new()),
        priority_tier: Some(9),
        preempt_mode: Some(PreemptMode::Off),
        grace_s: Some(1),
        billing: Some(billing),
        qos: Some(String::new()),
        no_root: Some(false),
        needs_reservation: Some(false),
        for_gpus: Some(GpuDefaults::default()),
        checkpoint: Some(timed),
        seals: Some(false),
        ..PartitionChange::default()
    };
    let create = |name: &str| act(Act::CreatePartition { name: name.into(), change: Box::new(change.clone()) });
    let saves = Box::new(QosChange { preempt_mode: Some(PreemptMode::Checkpoint), ..QosChange::default() });
    let spec = |partition: &str| JobSpec {
        partitions: vec![partition.into()],
        memory: MemoryRequest::PerNode(MemoryMib(1)),
        checkpoint: Some(timed),
        ..JobSpec::default()
    };
    let (victim, node) = (JobId(259), NodeId(3));
    let alloc = NodeAlloc { node, cpus: [0].into_iter().collect(), memory: MemoryMib(1), tasks: 1, gres: Vec::new() };
    let saved = Checkpoint {
        manifest: gpun_core::Digest([3; 32]),
        at: TimeMs(1),
        ran_s: 1,
        bytes: 1,
        node: None,
        failed: 0,
        steps: Vec::new(),
        kept: Vec::new(),
        before: None,
        processor: Vec::new(),
        gpus: None,
        took_ms: Some(700),
        is_outdated: false,
    };
    vec![
        Command::Configure { settings: Box::new(settings), partitions: vec![low] },
        create("high"),
        create("gone"),
        act(Act::DeletePartition { name: "gone".into() }),
        act(Act::Account(vec![Change::ChangeQos { name: "normal".into(), change: saves }])),
        Command::RegisterNode {
            name: "n3".into(),
            inventory: Box::new(Inventory { lab: Some("physics".into()), taken_back: None, ..inventory }),
        },
        submit(12, spec("low")),
        submit(13, spec("high")),
        Command::Place(Placement {
            job: victim,
            task: None,
            seen_attempt: Attempt(0),
            partition: "low".into(),
            allocs: vec![alloc],
            time_limit: None,
            priority: Some(77),
            starts_over: false,
        }),
        Command::Report {
            node,
            reports: vec![JobReport { job: victim, attempt: Attempt(1), event: JobEvent::Saved(saved) }],
        },
        Command::Preempt(Preempt {
            job: JobId(260),
            partition: "high".into(),
            victims: vec![(victim, Attempt(1), node)],
        }),
    ]
}
