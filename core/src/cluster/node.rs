//! The record of a node: its inventory, its state, and the resources that jobs hold on it.
//!
//! Generic resources are addressed by *position*. All resources of one name are numbered from 0 in the order of
//! [`Inventory::gres`], across their types.

use minicbor::{Decode, Encode};

use crate::{
    IndexSet, JobId, MemoryMib, NodeId, Shared, TimeMs,
    arrival::{Arrival, ExpectedMove},
    checkpoint::EvictionNotice,
    cpus::CpuLayout,
    gpu::{Gpu, SHARD},
    index_set::Range,
    job::NodeAlloc,
    layout::GPU,
    lending::LendingRoom,
    prefetch::ImageFetch,
    project::CachedList,
};

/// A node's generic resources of one name and type.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct GresInventory {
    /// The resource's name, such as `gpu`.
    #[n(0)]
    pub name: String,
    /// The resource's type, such as `a100`.
    #[n(1)]
    pub kind: Option<String>,
    #[n(2)]
    pub count: u32,
    /// The device files, in the order of the positions. Empty for a resource without devices.
    #[cbor(n(3), default, skip_if = "Vec::is_empty")]
    pub files: Vec<String>,
}

/// The resources and properties that a node reports when it registers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Inventory {
    /// The number of CPUs that jobs may use.
    #[n(0)]
    pub cpus: u32,
    #[cbor(n(1), default)]
    pub boards: u32,
    #[cbor(n(2), default)]
    pub sockets: u32,
    #[cbor(n(3), default)]
    pub cores_per_socket: u32,
    #[cbor(n(4), default)]
    pub threads_per_core: u32,
    /// The memory that jobs may use.
    #[n(5)]
    pub memory: MemoryMib,
    /// The temporary disk space.
    #[cbor(n(6), default)]
    pub tmp_disk: MemoryMib,
    #[cbor(n(7), default)]
    pub gres: Vec<GresInventory>,
    #[cbor(n(8), default)]
    pub features: Vec<String>,
    /// The scheduling weight. Nodes with a lower weight are used first.
    #[cbor(n(9), default)]
    pub weight: u32,
    /// The name or address under which users reach the machine. It is `host_name`, unless it was configured.
    #[cbor(n(10), default)]
    pub address: String,
    #[cbor(n(11), default)]
    pub host_name: String,
    /// The operating system, as `uname` reports it.
    #[cbor(n(12), default)]
    pub os: String,
    /// The architecture, as `uname` reports it.
    #[cbor(n(13), default)]
    pub arch: String,
    /// The version of the node's daemon.
    #[cbor(n(14), default)]
    pub version: String,
    #[cbor(n(15), default)]
    pub boot_time: TimeMs,
    #[cbor(n(16), default)]
    pub daemon_start: TimeMs,
    /// Whether the sizes were configured instead of detected. Without a `cpu_layout`, the CPUs are then not real ones.
    #[cbor(n(17), default)]
    pub stated: bool,
    /// Set while the owner has taken back the machine or some of its GPUs.
    #[n(18)]
    pub taken_back: Option<Box<EvictionNotice>>,
    /// The processor's capabilities, as the kernel names them, and [`crate::checkpoint::CUT_MEMORY`], sorted.
    #[cbor(n(19), default, skip_if = "Vec::is_empty")]
    pub processor: Vec<String>,
    /// The detected GPUs, indexed by position. Empty if the GPUs are only configured.
    #[cbor(n(20), default, skip_if = "Vec::is_empty")]
    pub gpus: Vec<Gpu>,
    /// The reason why `gpus` may be incomplete.
    #[n(21)]
    pub gpu_problem: Option<String>,
    /// Whether the node fetches images from the depot and runs sync agents.
    #[cbor(n(22), default, skip_if = "is_false")]
    pub has_depot: bool,
    /// Whether the node can run sealed jobs.
    #[cbor(n(23), default, skip_if = "is_false")]
    pub seals: bool,
    /// Whether the node runs only sealed jobs.
    #[cbor(n(24), default, skip_if = "is_false")]
    pub apart: bool,
    /// The owner's restrictions on jobs. `None` means that there are none.
    #[n(25)]
    pub terms: Option<Box<crate::lending::LendingTerms>>,
    /// The account of the lab that owns the machine, in lower case.
    #[n(26)]
    pub lab: Option<String>,
    /// Whether the node carries out [`crate::desired::Desired::fetches`].
    #[cbor(n(27), default, skip_if = "is_false")]
    pub fetches_ahead: bool,
    /// A number that differs for each boot of the machine. It is set only if the node has a reboot program.
    #[n(40)]
    pub boot: Option<u64>,
    /// `None` if the CPUs are not real ones, and on nodes of an earlier version.
    #[n(28)]
    pub cpu_layout: Option<Box<CpuLayout>>,
    /// Whether the node gives sealed jobs their data folders, and copies their workspaces at an interval.
    #[cbor(n(29), default, skip_if = "is_false")]
    pub runs_projects: bool,
    /// The cap of the node's cache, which one job's data folders must not exceed. `None` means that there is none.
    #[n(30)]
    pub data_bytes_max: Option<u64>,
    /// Whether the node can run jobs with `--checkpoint=training`.
    #[cbor(n(31), default, skip_if = "is_false")]
    pub saves_trainings: bool,
    /// Whether the node can run jobs with `--checkpoint=best` or `--resume`.
    #[cbor(n(60), default, skip_if = "is_false")]
    pub resumes_trainings: bool,
    /// The most memory that a lent node expects to save of one job within its owner's grace. `None` means any.
    #[n(35)]
    pub saves_max: Option<MemoryMib>,
    /// Whether the node carries out [`crate::desired::Desired::arrivals`].
    #[cbor(n(50), default, skip_if = "is_false")]
    pub expects_jobs: bool,
    /// Whether the node's fetches ahead include the save of a sealed training.
    #[cbor(n(130), default, skip_if = "is_false")]
    pub fetches_saves: bool,
    /// `None` on nodes of an earlier version, and on those that are apart.
    #[n(70)]
    pub disks: Option<Box<crate::local_folder::LocalDisks>>,
    /// The processor's model, for people. It may be empty.
    #[cbor(n(71), default, skip_if = "String::is_empty")]
    pub processor_name: String,
    /// The capabilities of an x86 processor that the kernel does not name. See [`crate::processor`].
    #[cbor(n(72), default, skip_if = "Vec::is_empty")]
    pub cpuid: Vec<String>,
}

/// Returns the prefix of a node's messages to its users.
///
/// As in Slurm, it includes the node's name only if that differs from the host's, not counting domains.
pub fn signature(node: &str, host: &str) -> String {
    let is_host = host.split('.').next() == node.split('.').next();
    if is_host { "slurmstepd".to_owned() } else { format!("slurmstepd-{node}") }
}

/// The controller's view of whether a node is reachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Liveness {
    /// The node is configured, but has never registered.
    #[n(0)]
    Unknown,
    /// The node is in contact with the controller.
    #[n(1)]
    Up,
    /// The node has been silent for too long, or an operator has set it down.
    #[n(2)]
    Down,
}

/// The reason, author and time of a node's drain or down state.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct NodeMark {
    #[n(0)]
    pub reason: String,
    /// The user who set the state.
    #[n(1)]
    pub uid: u32,
    #[n(2)]
    pub since: TimeMs,
}

/// The generic resources of one name that jobs hold on a node.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct GresTaken {
    /// The resource's name, such as `gpu`.
    #[n(0)]
    pub name: String,
    /// The positions among the node's resources of this name.
    #[n(1)]
    pub indexes: IndexSet,
}

/// The resources that jobs hold on a node. They are derived from the jobs' records and are not stored.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeAllocation {
    /// The numbers of the allocated CPUs.
    pub cpus: IndexSet,
    pub memory: MemoryMib,
    pub gres: Vec<GresTaken>,
    /// The jobs that hold resources on the node, in ascending order.
    pub jobs: Vec<JobId>,
}

/// The record of a node.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Node {
    #[n(0)]
    pub id: NodeId,
    #[n(1)]
    pub name: String,
    #[n(2)]
    pub inventory: Shared<Inventory>,
    #[n(3)]
    pub liveness: Liveness,
    /// The reason why the node is down, if one was given.
    #[n(4)]
    pub down: Option<NodeMark>,
    /// The node's drain, which keeps new jobs away. [`Node::is_drained`] also considers the owner.
    #[n(5)]
    pub drain: Option<NodeMark>,
    /// When `liveness` last changed.
    #[cbor(n(6), default)]
    pub since: TimeMs,
    /// When a job last ended on the node.
    #[n(7)]
    pub last_busy: Option<TimeMs>,
    /// Whether the node was given up for its silence and has not been in contact since.
    #[cbor(n(8), default)]
    pub silent: bool,
    #[cbor(skip)]
    pub taken: NodeAllocation,
    /// An operator's free text.
    #[cbor(n(90), default, skip_if = "String::is_empty")]
    pub comment: String,
    /// Free text for external schedulers.
    #[cbor(n(91), default, skip_if = "String::is_empty")]
    pub extra: String,
    /// Whether the drain marks the node as about to fail.
    #[cbor(n(92), default, skip_if = "is_false")]
    pub failing: bool,
    /// The daemon's own values, while `inventory` has an operator's instead.
    #[n(93)]
    pub stated: Option<OverriddenValues>,
    /// The features that may be activated. `None` means the active ones in `inventory`.
    #[n(94)]
    pub available_features: Option<Vec<String>>,
    /// Whether the node's machine was dismissed from the cluster and has not registered since.
    #[cbor(n(95), default, skip_if = "is_false")]
    pub dismissed: bool,
    /// The last times that the node left without notice, oldest first. See [`crate::interval`].
    #[cbor(n(96), default, skip_if = "Vec::is_empty")]
    pub departures: Vec<TimeMs>,
    /// The start of the period that `departures` covers.
    #[n(97)]
    pub watched_since: Option<TimeMs>,
    /// The images that the node was last ordered to fetch ahead, oldest first.
    #[cbor(n(98), default, skip_if = "Vec::is_empty")]
    pub fetches: Vec<ImageFetch>,
    /// The data folders with which jobs last started on the node, oldest first.
    #[cbor(n(99), default, skip_if = "Vec::is_empty")]
    pub cached: Vec<CachedList>,
    /// The jobs that are about to move away from the node.
    #[cbor(n(120), default, skip_if = "Vec::is_empty")]
    pub expected_moves: Vec<ExpectedMove>,
    /// The moving jobs that will probably continue on the node.
    #[cbor(n(121), default, skip_if = "Vec::is_empty")]
    pub arrivals: Vec<Arrival>,
    #[n(110)]
    pub reboot: Option<Box<crate::reboot::Reboot>>,
}

/// The values that a node's daemon reported and an operator has overridden. `None` means that a value is not
/// overridden.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct OverriddenValues {
    #[n(0)]
    pub weight: Option<u32>,
    #[n(1)]
    pub features: Option<Vec<String>>,
}

pub(crate) fn is_false(value: &bool) -> bool {
    !value
}

impl Node {
    /// Returns the features that may be activated, including the active ones.
    pub fn features_available(&self) -> &[String] {
        self.available_features.as_deref().unwrap_or(&self.inventory.features)
    }

    /// Replaces the inventory with the one that the node's daemon has reported.
    ///
    /// An operator's override of the weight or the features remains until the daemon reports a new value, which is
    /// neither its own earlier value nor the operator's.
    pub fn register(&mut self, mut inventory: Inventory) {
        inventory.cpu_layout.take_if(|layout| !layout.describes(inventory.cpus));
        for gpu in inventory.gpus.iter_mut().filter(|gpu| gpu.is_unified) {
            gpu.memory = Some(inventory.memory);
        }
        if let Some(stated) = &mut self.stated {
            // The operator's value comes back when the leader revives a silent node by registering its stored
            // inventory.
            let weight_is_current = inventory.weight == self.inventory.weight;
            if stated.weight.is_some_and(|weight| weight_is_current || weight == inventory.weight) {
                inventory.weight = self.inventory.weight;
            } else {
                stated.weight = None;
            }

            let features_are_current = inventory.features == self.inventory.features;
            if stated.features.as_ref().is_some_and(|features| features_are_current || *features == inventory.features)
            {
                inventory.features.clone_from(&self.inventory.features);
            } else {
                stated.features = None;
                self.available_features = None;
            }

            if stated.weight.is_none() && stated.features.is_none() {
                self.stated = None;
            }
        }
        self.inventory = Shared::new(inventory);
    }

    /// Returns true if the node is up, not drained and not rebooting.
    pub fn takes_jobs(&self) -> bool {
        self.liveness == Liveness::Up && !self.is_drained() && !self.is_rebooting()
    }

    /// Returns true if the node was dismissed and its jobs have left. Its record stays, because their records refer to
    /// it.
    pub fn is_gone(&self) -> bool {
        self.dismissed && self.taken.jobs.is_empty()
    }

    /// Returns true if the node has a drain, or its owner has taken back the whole machine. Ending one does not end the
    /// other.
    pub fn is_drained(&self) -> bool {
        self.drain.is_some() || self.taken_back_whole().is_some() || self.drains_for_reboot()
    }

    /// Returns the node's drain, or else one that describes the owner's taking back of the whole machine.
    pub fn drain_mark(&self) -> Option<NodeMark> {
        self.drain.clone().or_else(|| self.owners_mark())
    }

    pub(crate) fn owners_mark(&self) -> Option<NodeMark> {
        let notice = self.taken_back_whole()?;
        let reason = if notice.reason.is_empty() { "taken back by its owner" } else { &notice.reason };
        Some(NodeMark { reason: reason.to_owned(), uid: notice.uid, since: notice.since })
    }

    /// Returns the owner's notice if it is for the whole machine, and not only for some GPUs.
    fn taken_back_whole(&self) -> Option<&EvictionNotice> {
        self.inventory.taken_back.as_deref().filter(|notice| notice.gpus.is_empty())
    }

    /// Returns the positions that the owner has taken back while the rest of the machine stays lent. Only GPUs can be
    /// taken back singly.
    pub(crate) fn gres_taken_back(&self, name: &str) -> Option<&IndexSet> {
        let notice = self.inventory.taken_back.as_deref()?;
        if name == GPU && !notice.gpus.is_empty() { Some(&notice.gpus) } else { None }
    }

    /// Returns true if a job with `alloc` must leave, because the owner has taken back the machine or a GPU that it
    /// uses.
    pub fn is_left_by(&self, alloc: &NodeAlloc) -> bool {
        if self.taken_back_whole().is_some() {
            return true;
        }
        let Some(taken_back) = self.gres_taken_back(GPU) else { return false };
        !taken_back.is_disjoint(&self.inventory.gpus_used(&alloc.gres))
    }

    /// Returns the positions that are not offered to jobs: GPUs that are faulty or taken back, and their shards.
    pub fn gres_withheld(&self, name: &str) -> IndexSet {
        match name {
            GPU => self.withheld_gpus(),
            SHARD => self.shards_of(&self.withheld_gpus()),
            _ => IndexSet::new(),
        }
    }

    fn withheld_gpus(&self) -> IndexSet {
        let faulty = (0..).zip(&self.inventory.gpus).filter(|(_, gpu)| gpu.fault.is_some());
        let mut gpus: IndexSet = faulty.map(|(position, _)| position).collect();
        if let Some(taken_back) = self.gres_taken_back(GPU) {
            gpus.insert_all(taken_back);
        }
        gpus
    }

    /// Returns the positions of all shards of the GPUs at these positions.
    fn shards_of(&self, gpus: &IndexSet) -> IndexSet {
        if gpus.is_empty() {
            return IndexSet::new();
        }
        let mut ranges = Vec::new();
        for lot in self.inventory.lots() {
            if lot.of.name == SHARD && lot.count > 0 && lot.gpu.is_some_and(|gpu| gpus.contains(gpu)) {
                ranges.extend(Range::new(lot.from, lot.end().saturating_sub(1), 1));
            }
        }
        IndexSet::from_ranges(ranges)
    }

    /// Returns the positions of a generic resource that are allocated or withheld.
    pub fn gres_busy(&self, name: &str) -> IndexSet {
        let mut busy = self.gres_taken(name);
        busy.insert_all(&self.gres_withheld(name));
        busy
    }

    /// Returns true if `alloc` has a whole GPU of which other jobs hold shards, or shards of a GPU that another job
    /// holds whole.
    pub(crate) fn mixes_shards(&self, alloc: &NodeAlloc) -> bool {
        alloc.gres.iter().any(|gres| match gres.name.as_str() {
            GPU => !self.inventory.gpus_of_shards(&self.gres_taken(SHARD)).is_disjoint(&gres.indexes),
            SHARD => !self.inventory.gpus_of_shards(&gres.indexes).is_disjoint(&self.gres_taken(GPU)),
            _ => false,
        })
    }

    /// Returns true if the node is down, and its next message should bring it up as a registration does.
    ///
    /// This is Slurm's `ReturnToService=2`. It applies if the node was given up for its silence, or if an operator has
    /// resumed it.
    pub fn wants_back(&self) -> bool {
        self.liveness == Liveness::Down && (self.silent || self.down.is_none())
    }

    /// Returns true if the node is down and has been silent for the `node_down_s` of the settings, where 0 means never.
    ///
    /// The log does not record the silence of a node that was set down and has no jobs, so listings ask this.
    pub fn is_down_and_unheard(&self, silence_s: u64, node_down_s: u64) -> bool {
        self.liveness == Liveness::Down && node_down_s > 0 && silence_s >= node_down_s
    }

    /// Returns the number of generic resources with this name and type. A `kind` of `None` means any type.
    pub fn gres_count(&self, name: &str, kind: Option<&str>) -> u32 {
        self.gres_positions(name, kind).len() as u32
    }

    /// Returns the positions of the generic resources with this name and type. A `kind` of `None` means any type.
    pub fn gres_positions(&self, name: &str, kind: Option<&str>) -> IndexSet {
        let mut position: u32 = 0;
        let mut found = IndexSet::new();
        for gres in self.inventory.gres.iter().filter(|gres| gres.name == name) {
            if gres.count > 0 && kind.is_none_or(|kind| gres.kind.as_deref() == Some(kind)) {
                let last = position.saturating_add(gres.count - 1);
                found.insert_all(&IndexSet::from_ranges(Range::new(position, last, 1)));
            }
            position = position.saturating_add(gres.count);
        }
        found
    }

    /// Returns the positions of a generic resource that jobs hold.
    pub fn gres_taken(&self, name: &str) -> IndexSet {
        self.taken.gres.iter().find(|taken| taken.name == name).map(|taken| taken.indexes.clone()).unwrap_or_default()
    }

    /// Returns the number of CPUs that no job holds, and that the owner has not claimed.
    pub fn cpus_free(&self) -> u32 {
        u64::from(self.room().cpus).saturating_sub(self.taken.cpus.len()) as u32
    }

    /// Returns the memory that no job holds, and that the owner has not claimed.
    pub fn memory_free(&self) -> MemoryMib {
        MemoryMib(self.room().memory.0.saturating_sub(self.taken.memory.0))
    }

    fn room(&self) -> LendingRoom {
        let Inventory { cpus, memory, .. } = *self.inventory;
        match self.inventory.terms.as_ref().and_then(|terms| terms.room) {
            Some(room) => LendingRoom::new(cpus.min(room.cpus), memory.min(room.memory)),
            None => LendingRoom::new(cpus, memory),
        }
    }
}
