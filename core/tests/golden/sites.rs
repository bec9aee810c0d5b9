//! The commands that came with version 26.

use gpun_core::{
    Command,
    accounting::{Change, Tres, change::AssociationKey},
    command::{Act, PartitionChange},
    cpus::{CpuLayout, CpuPlace, CpuUnit},
    node::Inventory,
    partition::Partition,
    priority::{PriorityFlag, ResetPeriod, Weights},
    settings::{Enforce, PartitionCheck, PrivateData, Settings, StayDown, StepDefaults},
    spec::JobSpec,
    topology::Switch,
};

use crate::build::{cpus, tasks};

pub(super) fn commands(act: &dyn Fn(Act) -> Command, submit: &dyn Fn(u8, JobSpec) -> Command) -> Vec<Command> {
    let switch = Switch { name: "s0".into(), nodes: vec!["n1".into()], switches: Vec::new(), link_speed: Some(100) };
    let weights = Weights {
        exact_tres: vec![(Tres::Memory, -30_000)],
        flags: vec![PriorityFlag::MaxTres],
        usage_reset: Some(ResetPeriod::Monthly),
        names_default_billing: true,
        ..Weights::default()
    };
    let root = AssociationKey { account: "root".into(), user: None, partition: None };
    let resets = vec![Change::ResetAssociationUsage { place: root }, Change::ResetQosUsage { name: "normal".into() }];
    let settings = Settings {
        private_data: PrivateData::ALL.into(),
        enforce_partition_limits: Some(PartitionCheck::All),
        stay_down: Some(StayDown::Marked),
        step_defaults: StepDefaults { mpi: Some("pmix".into()), kill_on_bad_exit: true, wait_s: 7 },
        job_submit: Some("job_submit.lua".into()),
        cpu_unit: CpuUnit::Core,
        switches: vec![switch],
        enforce: Enforce { safe: true, ..Enforce::default() },
        priority: Some(Box::new(weights)),
        ..Settings::default()
    };
    let partition = Partition { is_default: false, max_cpus_per_node: Some(2), ..Partition::all_nodes("site") };
    let change = Box::new(PartitionChange { max_cpus_per_node: Some(4), ..PartitionChange::default() });
    let places = [0, 2].map(|number| CpuPlace { socket: 0, numa: Some(0), core: 0, number });
    let inventory = Inventory { cpu_layout: Some(Box::new(CpuLayout::of_machine(&places))), ..cpus(2) };
    let filtered =
        JobSpec { partitions: vec!["site".into()], admin_comment: Some("seen".into()), is_filtered: true, ..tasks(1) };
    vec![
        Command::Configure { settings: Box::new(settings), partitions: vec![partition] },
        act(Act::UpdatePartition { name: "site".into(), change }),
        Command::RegisterNode { name: "n9".into(), inventory: Box::new(inventory) },
        act(Act::Account(resets)),
        submit(242, filtered),
    ]
}
