//! Translates a campus into the commands that set up its cluster and submit its jobs.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    Command, Digest, RequestId, TimeLimit,
    accounting::{AssociationChange, Change, Limit, Rule, Tres, change::AssociationKey, limit::LimitEdit},
    checkpoint::CheckpointOptions,
    command::{Act, Blob, Identity, Submit},
    depot::{PinnedImage, Workspace},
    gpu::{Gpu, GpuModel, SHARD},
    interval::INTERVAL_MIN_S,
    job::Owner,
    layout::GPU,
    node::{GresInventory, Inventory},
    partition::Partition,
    priority::Weights,
    processor::CPUID_PREFIX,
    session::YIELD_S,
    settings::{Enforce, Settings},
    spec::{GresRequest, JobSpec, MemoryRequest},
};

use super::{Arm, Budgets, Campus, CampusJob, Machine};

/// Builds the commands for a campus in one arm.
pub(super) struct CommandBuilder<'a> {
    campus: &'a Campus,
    arm: Arm,
    has_depot: bool,
    uids: BTreeMap<&'a str, u32>,
}

impl<'a> CommandBuilder<'a> {
    pub(super) fn new(campus: &'a Campus, arm: Arm, has_depot: bool) -> Self {
        let users: BTreeSet<&str> = campus.work.iter().map(|work| work.user.as_str()).collect();
        Self { campus, arm, has_depot, uids: users.into_iter().zip(1000..).collect() }
    }

    /// Returns the commands that create the settings, partitions, accounts and users.
    pub(crate) fn set_up(&self, budgets: &Budgets) -> Vec<Command> {
        let Campus { machines, work, max_gpus, .. } = self.campus;
        let mut labs: BTreeSet<&str> = work.iter().map(|work| work.lab.as_str()).collect();
        labs.extend(machines.iter().filter_map(|machine| machine.lab.as_deref()));
        let partitions = match self.arm {
            Arm::Alone => labs.iter().map(|lab| self.lab_partition(lab)).collect(),
            Arm::Requeue | Arm::Gpunion | Arm::Training => vec![Partition::all_nodes("all")],
            Arm::Defaults | Arm::Yield | Arm::Slices | Arm::YieldAndSlices => {
                let best = CheckpointOptions { training: true, best: true, ..CheckpointOptions::default() };
                vec![Partition { checkpoint: Some(best), ..Partition::all_nodes("all") }]
            }
        };
        let has_budgets = !budgets.gpu_minutes.is_empty();
        let limits = has_budgets || !max_gpus.is_empty();
        let enforce = Enforce { associations: true, limits, qos: false, safe: budgets.is_safe };
        let priority = has_budgets.then(|| Box::new(Weights { half_life_s: 0, ..Weights::default() }));
        let settings = Settings {
            enforce,
            priority,
            // No job of the load may be refused because the queue is long.
            max_job_count: u32::MAX,
            // Each user keeps her tab open, which rules out the sleep of a session without connections.
            session_idle_s: Some(0),
            session_yield_s: self.arm.yields().then_some(YIELD_S),
            limit_gpu_memory: self.arm.has_slices(),
            ..Settings::default()
        };
        vec![
            Command::Configure { settings: Box::new(settings), partitions },
            Command::Act { who: Identity::ROOT, act: Act::Account(self.accounting_changes(&labs, budgets)) },
        ]
    }

    /// Returns the inventory with which a machine registers in this arm.
    pub(super) fn inventory(&self, machine: &Machine) -> Inventory {
        let mut inventory = machine.inventory();
        let count = machine.gpus * machine.gpu_memory.map_or(0, |memory| (memory.0 >> 10) as u32);
        if self.arm.has_slices() && count > 0 {
            inventory.gres.push(GresInventory { name: SHARD.to_owned(), kind: None, count, files: Vec::new() });
        }
        if self.has_depot {
            inventory.has_depot = true;
            inventory.seals = true;
            inventory.expects_jobs = true;
            inventory.fetches_ahead = true;
            inventory.fetches_saves = true;
        }
        inventory
    }

    /// Returns a partition with the machines of `lab` and those that have no lab.
    fn lab_partition(&self, lab: &str) -> Partition {
        let mut nodes = Vec::new();
        for machine in &self.campus.machines {
            if machine.lab.as_deref().is_none_or(|owner| owner == lab) {
                nodes.push(machine.name.clone());
            }
        }
        // Without `no_nodes`, a lab that has no machine to use would get all of them.
        Partition { is_default: false, no_nodes: nodes.is_empty(), nodes, ..Partition::all_nodes(lab) }
    }

    /// Returns the changes that create an account for each lab, its users and its limits.
    fn accounting_changes(&self, labs: &BTreeSet<&str>, budgets: &Budgets) -> Vec<Change> {
        let mut changes = vec![Change::Found];
        for lab in labs.iter().filter(|lab| **lab != gpun_core::accounting::ROOT) {
            changes.push(Change::AddAccount {
                name: (*lab).to_owned(),
                description: String::new(),
                organization: String::new(),
                parent: None,
            });
        }
        for uid in self.uids.values() {
            changes.push(Change::AddUser { name: user_name(*uid), uid: Some(*uid) });
        }
        let members: BTreeSet<(&str, u32)> =
            self.campus.work.iter().map(|work| (work.lab.as_str(), self.uid(work))).collect();
        for (lab, uid) in members {
            let place = AssociationKey { account: lab.to_owned(), user: Some(user_name(uid)), partition: None };
            changes.push(Change::AddAssociation { place });
        }
        for (lab, max_gpus) in &self.campus.max_gpus {
            if labs.contains(lab.as_str()) {
                changes.push(gpu_limit(lab, Rule::GrpTres, u64::from(*max_gpus)));
            }
        }
        for (lab, minutes) in &budgets.gpu_minutes {
            changes.push(gpu_limit(lab, Rule::GrpTresMin, *minutes));
        }
        changes
    }

    pub(super) fn uid(&self, work: &CampusJob) -> u32 {
        self.uids.get(work.user.as_str()).copied().unwrap_or_default()
    }

    fn checkpoint_options(&self, work: &CampusJob) -> Option<CheckpointOptions> {
        if self.arm.has_default_checkpoints() {
            return None;
        }
        if matches!(self.arm, Arm::Alone | Arm::Requeue) {
            // `by_itself` turns checkpoints off. No simulated program saves anything when it gets a signal.
            return Some(CheckpointOptions { by_itself: true, ..CheckpointOptions::default() });
        }
        // The users of GPUs ask for the periodic checkpoints that other jobs get on lent machines by default.
        let has_lent_machines = self.campus.machines.iter().any(|machine| machine.lab.is_some());
        let is_long_enough = work.limit_s.is_none_or(|limit_s| limit_s > 2 * INTERVAL_MIN_S);
        let is_timed = work.gpus > 0 && has_lent_machines && is_long_enough;
        let training = self.arm == Arm::Training && work.files.training_step.is_some();
        let options = CheckpointOptions { timed: is_timed.then_some(true), training, ..CheckpointOptions::default() };
        (is_timed || training).then_some(options)
    }

    /// Returns the command that submits `work`. `number` makes its request id unique.
    pub(super) fn submit(&self, number: usize, work: &CampusJob) -> Command {
        let fits_one_node =
            self.campus.machines.iter().any(|machine| machine.cpus >= work.cpus && machine.gpus >= work.gpus);
        let is_session = !work.cells.is_empty();
        let vram = if is_session && work.gpus == 1 && self.arm.has_slices() { work.vram } else { None };
        let name = if vram.is_some() { SHARD } else { GPU };
        let gpus =
            (work.gpus > 0).then(|| GresRequest { name: name.to_owned(), kind: None, count: work.gpus, bare: false });
        let (gres, gres_total) = if fits_one_node { (gpus, None) } else { (None, gpus) };
        let mut spec = JobSpec {
            account: Some(work.lab.clone()),
            partitions: if self.arm == Arm::Alone { vec![work.lab.clone()] } else { Vec::new() },
            ntasks: Some(work.cpus.max(1)),
            nodes_max: fits_one_node.then_some(1),
            memory: MemoryRequest::PerCpu(work.memory.max(gpun_core::MemoryMib(1))),
            gres: gres.into_iter().collect(),
            gres_total: gres_total.into_iter().collect(),
            time_limit: work.limit_s.map(TimeLimit::Seconds),
            checkpoint: self.checkpoint_options(work),
            session: is_session,
            vram,
            ..JobSpec::default()
        };
        let uid = self.uid(work);
        let digest = Digest([0; 32]);
        if self.has_depot && fits_one_node {
            seal(&mut spec, &self.campus.machines[0]);
        }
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

/// Gives a job an image and a workspace, which are empty and already in the depot.
fn seal(spec: &mut JobSpec, submit_node: &Machine) {
    let digest = Digest([1; 32]);
    let image = PinnedImage { digest, bytes: 0, architectures: Vec::new(), is_sent: true, is_there: true, cuda: None };
    let workspace = Workspace { porter: submit_node.name.clone(), list: Some(digest), ..Workspace::default() };
    spec.container_image = Some("/image".into());
    spec.image = Some(Box::new(image));
    spec.workspace = Some(Box::new(workspace));
}

/// Returns the change that sets a limit on the GPUs of `lab`.
fn gpu_limit(lab: &str, rule: Rule, value: u64) -> Change {
    let limit = Limit { rule, tres: Some(Tres::Gres { name: GPU.to_owned(), kind: None }) };
    let limits = vec![LimitEdit { limit, value: Some(value) }];
    Change::ChangeAssociation {
        place: AssociationKey { account: lab.to_owned(), user: None, partition: None },
        change: Box::new(AssociationChange { limits, ..AssociationChange::default() }),
    }
}

/// Returns a valid user name for a uid. The names in a trace can be any text.
fn user_name(uid: u32) -> String {
    format!("u{uid}")
}

impl Machine {
    /// Returns the inventory with which the machine registers.
    pub fn inventory(&self) -> Inventory {
        let model = GpuModel { name: self.gpu.clone(), driver: self.driver.clone(), ..GpuModel::default() };
        let gpu = Gpu { model, memory: self.gpu_memory, ..Gpu::default() };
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
            cpuid: Vec::from_iter((!self.processor.is_empty()).then(|| format!("{CPUID_PREFIX}{}", self.processor))),
            lab: self.lab.clone(),
            saves_trainings: true,
            resumes_trainings: true,
            ..Inventory::default()
        }
    }
}
