//! The changes of jobs, nodes, partitions and accounts that the recorded log holds.

use super::*;

/// Changes of jobs, nodes and partitions that came with the ninth version, with every field set.
pub(super) fn control() -> Vec<Act> {
    let text = |text: &str| Some(text.to_owned());
    let list = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
    let gpu = || vec![GresRequest { name: "gpu".into(), kind: None, count: 1, bare: false }];
    let change = JobChange {
        gres: Some(gpu()),
        gres_per_task: Some(gpu()),
        mincpus: Some(1),
        prefer: Some(list(&["ib"])),
        time_min: Some(TimeLimit::Seconds(30)),
        extra: text("e"),
        admin_comment: text("a"),
        tmp_disk: Some(MemoryMib(1)),
        reservation: text(""),
        oversubscribe: Some(true),
        std_in: text("/x"),
        ntasks_per_node: Some(1),
        cpus: Some(1),
        ..JobChange::default()
    };
    let ends = JobChange { end_time: Some(START.plus_s(4000)), ..JobChange::default() };
    let settings = NodeSettings {
        weight: Some(5),
        available_features: Some(list(&["ib", "x"])),
        active_features: Some(list(&["ib"])),
        comment: text("c"),
        extra: text("e"),
    };
    let partition = PartitionChange {
        nodes: Some(list(&["n1"])),
        nodes_add: list(&["n2"]),
        nodes_remove: list(&["n1"]),
        min_nodes: Some(1),
        max_nodes: Some(2),
        priority_tier: Some(3),
        priority_job_factor: Some(4),
        hidden: Some(true),
        root_only: Some(true),
        allow_accounts: Some(list(&["lab"])),
        deny_accounts: Some(list(&["old"])),
        allow_groups: Some(vec![("staff".into(), 50)]),
        allow_qos: Some(list(&["high"])),
        deny_qos: Some(list(&["low"])),
        def_mem: Some(MemoryLimit::PerNode(MemoryMib(2))),
        max_mem: Some(MemoryLimit::PerCpu(MemoryMib(3))),
        exclusive: Some(true),
        ..PartitionChange::default()
    };
    let node = |change| Act::UpdateNode { name: "n1".into(), change };
    vec![
        Act::UpdateJob { jobs: one(JobId(11)), change: Box::new(change) },
        Act::UpdateJob { jobs: one(JobId(9)), change: Box::new(ends) },
        node(NodeChange::Set(Box::new(settings))),
        node(NodeChange::Fail { reason: "f".into() }),
        node(NodeChange::Reason { reason: "g".into() }),
        node(NodeChange::Undrain),
        node(NodeChange::Idle),
        Act::UpdatePartition { name: "other".into(), change: Box::new(partition) },
    ]
}

fn place_of(account: &str, user: Option<&str>, partition: Option<&str>) -> AssociationKey {
    AssociationKey { account: account.into(), user: user.map(Into::into), partition: partition.map(Into::into) }
}

/// Every change of accounting that adds or changes, with every field set.
pub(super) fn accounting() -> Vec<Change> {
    let text = |text: &str| Some(text.to_owned());
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let gpus = Tres::Gres { name: "gpu".into(), kind: text("a100") };
    let limit = |rule, tres, value| LimitEdit { limit: Limit { rule, tres }, value };
    let rules = AssociationChange {
        fairshare: Some(Fairshare::Shares(10)),
        priority: Edit::To(5),
        limits: vec![
            limit(Rule::MaxJobs, None, Some(3)),
            limit(Rule::GrpTres, Some(gpus), Some(4)),
            limit(Rule::GrpTres, Some(Tres::License("matlab".into())), Some(1)),
            limit(Rule::MaxJobs, None, None),
        ],
        qos: QosListChange::Differ { add: names(&["high"]), remove: names(&["normal"]) },
        default_qos: Edit::To("high".into()),
    };
    let other_rules = AssociationChange {
        fairshare: Some(Fairshare::Parent),
        priority: Edit::Clear,
        qos: QosListChange::Exactly(names(&["high"])),
        default_qos: Edit::Clear,
        ..AssociationChange::default()
    };
    let quality = QosChange {
        description: text("first"),
        priority: Some(100),
        grace_s: Some(30),
        preempt: QosListChange::Exactly(names(&["normal"])),
        preempt_mode: Some(PreemptMode::Requeue),
        preempt_exempt_s: Edit::To(60),
        flags: Some(vec![QosFlag::NoReserve]),
        flags_add: vec![QosFlag::DenyOnLimit],
        flags_remove: vec![QosFlag::NoReserve],
        usage_factor_millionths: Some(500_000),
        usage_threshold_millionths: Edit::To(100_000),
        limits: vec![limit(Rule::MaxTresPerUser, Some(Tres::Cpu), Some(4))],
    };
    let account = |name: &str, parent: Option<String>| Change::AddAccount {
        name: name.into(),
        description: "in words".into(),
        organization: "org".into(),
        parent,
    };
    vec![
        Change::Found,
        account("lab", None),
        account("optics", text("lab")),
        account("chem", None),
        Change::AddQos { name: "high".into() },
        Change::AddQos { name: "gone".into() },
        Change::ChangeQos { name: "high".into(), change: Box::new(quality) },
        Change::AddUser { name: "alice".into(), uid: Some(1001) },
        Change::AddUser { name: "bob".into(), uid: None },
        Change::AddAssociation { place: place_of("lab", Some("alice"), None) },
        Change::AddAssociation { place: place_of("optics", Some("alice"), Some("batch")) },
        Change::AddAssociation { place: place_of("chem", Some("bob"), None) },
        Change::ChangeAssociation { place: place_of("lab", Some("alice"), None), change: Box::new(rules) },
        Change::ChangeAssociation { place: place_of("optics", None, None), change: Box::new(other_rules) },
        Change::ChangeAccount {
            name: "optics".into(),
            description: text("light"),
            organization: text("sci"),
            parent: text("chem"),
        },
        Change::ChangeUser {
            name: "alice".into(),
            uid: Some(1001),
            default_account: text("optics"),
            admin: Some(AdminLevel::Operator),
            default_wckey: text("key"),
        },
        Change::AddCoordinator { account: "lab".into(), user: "alice".into() },
        Change::AddCoordinator { account: "chem".into(), user: "alice".into() },
    ]
}

/// Every change that takes away.
pub(super) fn less_accounting() -> Vec<Change> {
    vec![
        Change::RemoveCoordinator { account: "chem".into(), user: "alice".into() },
        Change::RemoveAssociation { place: place_of("lab", Some("alice"), None) },
        Change::RemoveAccount { name: "lab".into() },
        Change::RemoveUser { name: "bob".into() },
        Change::RemoveQos { name: "gone".into() },
    ]
}
