//! A campus as the commands that set its cluster up, and its work as submissions.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    Command, Digest, RequestId, TimeLimit,
    accounting::{Change, Limit, Rule, RuleChange, Tres, change::Place, limit::LimitEdit},
    checkpoint::Wanted,
    command::{Act, Blob, Identity, Submit},
    gpu::{Gpu, Model},
    job::Owner,
    layout::GPU,
    node::{GresInventory, Inventory},
    partition::Partition,
    settings::{Enforce, Settings},
    spec::{GresRequest, JobSpec, MemoryRequest},
};

use super::{Arm, Campus, Machine, Work};

/// The commands of a campus in one arm.
pub(super) struct Cluster<'a> {
    campus: &'a Campus,
    arm: Arm,
    uids: BTreeMap<&'a str, u32>,
}

impl<'a> Cluster<'a> {
    pub fn new(campus: &'a Campus, arm: Arm) -> Self {
        let users: BTreeSet<&str> = campus.work.iter().map(|work| work.user.as_str()).collect();
        Self { campus, arm, uids: users.into_iter().zip(1000..).collect() }
    }

    /// Settings, partitions, accounts and users.
    pub fn set_up(&self) -> Vec<Command> {
        let Campus { machines, work, max_gpus, .. } = self.campus;
        let of_machines = machines.iter().filter_map(|machine| machine.lab.as_deref());
        let labs: BTreeSet<&str> = work.iter().map(|work| work.lab.as_str()).chain(of_machines).collect();
        let own = |lab: &&str| {
            let open = machines.iter().filter(|machine| machine.lab.as_deref().is_none_or(|owner| owner == *lab));
            let nodes: Vec<String> = open.map(|machine| machine.name.clone()).collect();
            Partition { is_default: false, no_nodes: nodes.is_empty(), nodes, ..Partition::all_nodes(lab) }
        };
        let partitions =
            if self.arm == Arm::Alone { labs.iter().map(own).collect() } else { vec![Partition::all_nodes("all")] };
        let enforce = Enforce { associations: true, limits: !max_gpus.is_empty(), qos: false };
        let settings = Settings { enforce, max_job_count: u32::MAX, ..Settings::default() };

        let account = |lab: &&str| Change::AddAccount {
            name: (*lab).to_owned(),
            description: String::new(),
            organization: String::new(),
            parent: None,
        };
        let place = |lab: &str, user: Option<String>| Place { account: lab.to_owned(), user, partition: None };
        let members: BTreeSet<(&str, u32)> = work.iter().map(|work| (work.lab.as_str(), self.uid(work))).collect();
        let limit = |(lab, most): &(String, u32)| {
            let limit = Limit { rule: Rule::GrpTres, tres: Some(Tres::Gres { name: GPU.to_owned(), kind: None }) };
            let limits = vec![LimitEdit { limit, value: Some((*most).into()) }];
            Change::ChangeAssociation {
                place: place(lab, None),
                change: Box::new(RuleChange { limits, ..RuleChange::default() }),
            }
        };
        let changes = std::iter::once(Change::Found)
            .chain(labs.iter().filter(|lab| **lab != gpun_core::accounting::ROOT).map(account))
            .chain(self.uids.values().map(|uid| Change::AddUser { name: user_name(*uid), uid: Some(*uid) }))
            .chain(
                members
                    .into_iter()
                    .map(|(lab, uid)| Change::AddAssociation { place: place(lab, Some(user_name(uid))) }),
            )
            .chain(max_gpus.iter().filter(|(lab, _)| labs.contains(lab.as_str())).map(limit));
        vec![
            Command::Configure { settings: Box::new(settings), partitions },
            Command::Act { who: Identity::ROOT, act: Act::Account(changes.collect()) },
        ]
    }

    fn uid(&self, work: &Work) -> u32 {
        self.uids.get(work.user.as_str()).copied().unwrap_or_default()
    }

    /// The submission of the work with this number.
    pub fn submit(&self, number: usize, work: &Work) -> Command {
        let holds = |machine: &Machine| machine.cpus >= work.cpus && machine.gpus >= work.gpus;
        let is_single = self.campus.machines.iter().any(holds);
        let gpus =
            (work.gpus > 0).then(|| GresRequest { name: GPU.to_owned(), kind: None, count: work.gpus, bare: false });
        let (gres, gres_total) = if is_single { (gpus, None) } else { (None, gpus) };
        let spec = JobSpec {
            account: Some(work.lab.clone()),
            partitions: (self.arm == Arm::Alone).then(|| work.lab.clone()).into_iter().collect(),
            ntasks: Some(work.cpus.max(1)),
            nodes_max: is_single.then_some(1),
            memory: MemoryRequest::PerCpu(work.memory.max(gpun_core::MemoryMib(1))),
            gres: gres.into_iter().collect(),
            gres_total: gres_total.into_iter().collect(),
            time_limit: work.limit_s.map(TimeLimit::Seconds),
            checkpoint: (self.arm != Arm::Gpunion).then(|| Wanted { by_itself: true, ..Wanted::default() }),
            ..JobSpec::default()
        };
        let (uid, digest) = (self.uid(work), Digest([0; 32]));
        Command::Submit(Box::new(Submit {
            request: RequestId((number as u128).to_be_bytes()),
            owner: Owner { uid, gid: uid, user: user_name(uid), ..Owner::default() },
            spec,
            script: digest,
            environment: digest,
            blobs: vec![Blob { digest, bytes: Vec::new() }],
            components: Vec::new(),
            submitter: None,
        }))
    }
}

/// A trace may call its users anything.
fn user_name(uid: u32) -> String {
    format!("u{uid}")
}

impl Machine {
    /// What its node says that it has.
    pub fn inventory(&self) -> Inventory {
        let gpu = Gpu { model: Model { name: self.gpu.clone(), ..Model::default() }, ..Gpu::default() };
        let gres = (self.gpus > 0).then(|| GresInventory {
            name: GPU.to_owned(),
            kind: None,
            count: self.gpus,
            files: Vec::new(),
        });
        Inventory {
            cpus: self.cpus,
            memory: self.memory,
            gres: gres.into_iter().collect(),
            gpus: vec![gpu; self.gpus as usize],
            lab: self.lab.clone(),
            ..Inventory::default()
        }
    }
}
