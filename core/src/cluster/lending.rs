//! The terms on which an owner lends a machine.
//!
//! The node keeps the owner's whole [`LendingPolicy`] and enforces it. The controller learns only the [`LendingTerms`] and a reduced
//! inventory, so that it places no job that the node would refuse.

use minicbor::{Decode, Encode};

use crate::{IndexSet, MemoryMib, State, TimeMs, cpus::CpuShape, job::Job, node::Inventory, version};

/// The number of minutes in a week.
pub const WEEK: u32 = 7 * 24 * 60;

/// The longest time that an owner can allow for saving jobs, in seconds.
pub const GRACE_MAX_S: u64 = 3600;

/// The owner's restrictions on whose jobs a machine takes, and for how long.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct LendingTerms {
    /// The names of the allowed users. If both this and `accounts` are empty, everyone is allowed.
    #[n(0)]
    pub users: Vec<String>,
    /// The allowed accounts. Each includes the accounts below it.
    #[n(1)]
    pub accounts: Vec<String>,
    /// The names of the users who are refused in any case.
    #[n(2)]
    pub not_users: Vec<String>,
    /// The longest time limit of a job.
    #[n(3)]
    pub job_time_s: Option<u64>,
    /// The end of the current lending hours. Only a job that can be saved may have a limit beyond it.
    #[n(4)]
    pub closes: Option<TimeMs>,
    /// Set while another scheduler's jobs have a part of the machine.
    #[n(5)]
    pub room: Option<LendingRoom>,
}

/// The CPUs and memory that all jobs on a node may hold together for now. The node's size stays, so a larger job waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct LendingRoom {
    #[n(0)]
    pub cpus: u32,
    #[n(1)]
    pub memory: MemoryMib,
}

impl LendingRoom {
    pub fn new(cpus: u32, memory: MemoryMib) -> Self {
        Self { cpus, memory }
    }
}

/// The reason why an owner's terms exclude a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TermsViolation {
    /// The job's user or account is not allowed, or the user is confined to another lab's machines.
    Who,
    /// The job's time limit is too long.
    Time,
    /// The job cannot be saved, and may still be running when the lending hours end.
    Hours,
}

impl LendingTerms {
    /// Returns true if the terms allow `user`. `has_account` says whether the job is in one of `accounts`.
    pub fn takes(&self, user: &str, has_account: bool) -> bool {
        if self.not_users.iter().any(|name| name == user) {
            return false;
        }
        let is_open_to_all = self.users.is_empty() && self.accounts.is_empty();
        is_open_to_all || self.users.iter().any(|name| name == user) || (has_account && !self.accounts.is_empty())
    }

    fn names_account(&self, account: &str) -> bool {
        self.accounts.iter().any(|name| name.eq_ignore_ascii_case(account))
    }
}

/// Returns true if a job that starts at `start` may still be running after `time`.
fn may_run_past(job: &Job, start: TimeMs, time: TimeMs) -> bool {
    job.time_limit.end_after(start).is_none_or(|end| end > time)
}

impl State {
    /// Returns the reason why the terms of `node` exclude a job that starts at `now`, or `None` if they allow it.
    pub fn bar(&self, node: &Inventory, job: &Job, now: TimeMs) -> Option<TermsViolation> {
        if job.confining_lab().is_some_and(|lab| node.lab.as_deref() != Some(lab)) {
            return Some(TermsViolation::Who);
        }
        let terms = node.terms.as_deref()?;
        if !terms.takes(&job.owner.user, self.has_allowed_account(job, terms)) {
            return Some(TermsViolation::Who);
        }
        if terms.job_time_s.is_some_and(|limit_s| may_run_past(job, now, now.plus_s(limit_s))) {
            return Some(TermsViolation::Time);
        }
        if terms.closes.is_some_and(|closes| may_run_past(job, now, closes)) && !self.may_outlast_hours(node, job) {
            return Some(TermsViolation::Hours);
        }
        None
    }

    /// Returns true if the terms name the job's account or one above it. If accounting has the account, the job's user
    /// must be a member.
    fn has_allowed_account(&self, job: &Job, terms: &LendingTerms) -> bool {
        let Some(account) = job.spec.account.as_deref() else { return false };
        if self.entry_version() >= version::DESKS
            && job.association().is_none()
            && self.book().account(account).is_some()
        {
            return false;
        }
        terms.names_account(account) || self.book().line(account).any(|above| terms.names_account(&above.name))
    }

    /// Returns true if the job can be saved when the lending hours end.
    fn may_outlast_hours(&self, node: &Inventory, job: &Job) -> bool {
        if self.entry_version() >= version::CHECKED_CHANGES {
            return self.can_move(job, node);
        }
        // Placements in earlier logs replay by this rule.
        let keeps_gpus = !job.gpu_unsavable && node.gpus.iter().all(|gpu| gpu.unsaved.is_none());
        job.spec.nodes_min() == 1 && (keeps_gpus || job.spec.gpus_of_job() == 0)
    }
}

/// An owner's complete lending policy. The default lends the whole machine at all times.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct LendingPolicy {
    /// The policy as its owner wrote it.
    #[n(0)]
    pub text: String,
    /// The lending hours as `(from, until)`, in minutes since Monday 00:00 in the machine's local time. Empty means
    /// always.
    #[n(1)]
    pub hours: Vec<(u32, u32)>,
    #[n(2)]
    pub terms: LendingTerms,
    /// The positions of the GPUs that are lent. `None` means all.
    #[n(3)]
    pub gpus: Option<IndexSet>,
    /// The most CPUs that are lent.
    #[n(4)]
    pub cpus: Option<u32>,
    /// The most memory that is lent.
    #[n(5)]
    pub memory: Option<MemoryMib>,
    /// The limit on the data that a job writes, and on the space that images take.
    #[n(6)]
    pub disk: Option<MemoryMib>,
    /// Whether a GPU is taken back when a process outside of the jobs computes on it.
    #[n(7)]
    pub reclaims_gpu: bool,
    /// Whether the machine is taken back when a person works at it.
    #[n(8)]
    pub reclaims_login: bool,
    /// The time without such activity after which the GPU or the machine is lent again.
    #[n(9)]
    pub quiet_s: u64,
    /// The time after a job's arrival during which such activity does not send it away.
    #[n(10)]
    pub promise_s: u64,
    #[n(11)]
    pub opening: SealedAccess,
    /// The account of the lab that owns the machine.
    #[n(12)]
    pub lab: Option<String>,
    /// The time within which a job that the policy sends away has to leave. `None` means the node's default.
    #[n(13)]
    pub grace_s: Option<u64>,
    /// Whether the owner has turned off the totals of [`crate::gpu_use`].
    #[cbor(n(20), default, skip_if = "std::ops::Not::not")]
    pub hides_use: bool,
}

/// The parts of the lab's network, files and kernel that sealed jobs may reach. Only root may set them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct SealedAccess {
    /// If true, jobs do not even reach the internet.
    #[n(0)]
    pub no_network: bool,
    /// Further IPv4 networks that jobs may reach, each as its address and the length of its prefix.
    #[n(1)]
    pub ranges: Vec<(u32, u32)>,
    /// The folders that jobs may read. Each pair has the feature by which a job asks for the folder, and its path.
    #[n(2)]
    pub offers: Vec<(String, String)>,
    /// Whether jobs may use the kernel's performance counters.
    #[cbor(n(3), default, skip_if = "std::ops::Not::not")]
    pub profiling: bool,
}

impl LendingPolicy {
    /// Returns the inventory that the node reports: the part of `machine` that is lent, with the terms.
    ///
    /// `closes` is the end of the current lending hours.
    pub fn offered(&self, machine: &Inventory, closes: Option<TimeMs>) -> Inventory {
        let terms = LendingTerms { closes, ..self.terms.clone() };
        let disk_bytes = self.disk.map(|limit| limit.0.saturating_mul(1 << 20));
        let mut offered = Inventory {
            data_bytes_max: machine.data_bytes_max.into_iter().chain(disk_bytes).min(),
            terms: (terms != LendingTerms::default()).then(|| Box::new(terms)),
            memory: self.memory.map_or(machine.memory, |limit| limit.min(machine.memory)),
            tmp_disk: self.disk.map_or(machine.tmp_disk, |limit| limit.min(machine.tmp_disk)),
            lab: self.lab.clone(),
            ..machine.clone()
        };
        if let Some(cpus) = self.cpus
            && (1..machine.cpus).contains(&cpus)
        {
            offered.cpus = cpus;
            offered.cpu_layout = machine.cpu_layout.as_ref().map(|layout| Box::new(layout.below(cpus)));
            let shape = match &offered.cpu_layout {
                Some(layout) => layout.shape(),
                // CPUs that are not real are described as one socket, with whole cores if their number allows that.
                None if cpus.is_multiple_of(machine.threads_per_core) => {
                    CpuShape { sockets: 1, cores: cpus / machine.threads_per_core, threads: machine.threads_per_core }
                }
                None => CpuShape { sockets: 1, cores: cpus, threads: 1 },
            };
            offered.sockets = shape.sockets;
            offered.cores_per_socket = shape.cores;
            offered.threads_per_core = shape.threads;
        }
        for (feature, _) in &self.opening.offers {
            if !machine.features.contains(feature) {
                offered.features.push(feature.clone());
            }
        }
        offered
    }
}

/// The policy that is in force on a node, with the node's records about it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct ActivePolicy {
    #[n(0)]
    pub policy: LendingPolicy,
    /// When the policy came into force.
    #[n(1)]
    pub since: TimeMs,
    /// The number of jobs that a manual `gpun drain` has sent away within [`LendingPolicy::promise_s`].
    #[n(2)]
    pub promises_broken: u32,
}
