//! The terms on which an owner lends a machine. The node keeps and enforces the [`Policy`]; the planner hears only its [`Terms`].

use minicbor::{Decode, Encode};

use crate::{IndexSet, MemoryMib, State, TimeMs, job::Job, node::Inventory, version};

/// Minutes in a week.
pub const WEEK: u32 = 7 * 24 * 60;

/// Whom a machine takes, and for how long.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Terms {
    /// Jobs of these users come. If this and `accounts` are empty, all do.
    #[n(0)]
    pub users: Vec<String>,
    /// So do jobs of these accounts, and of those below them.
    #[n(1)]
    pub accounts: Vec<String>,
    /// Jobs of these never come.
    #[n(2)]
    pub not_users: Vec<String>,
    /// The longest time limit.
    #[n(3)]
    pub job_time_s: Option<u64>,
    /// When the present hours end. Only a job that can be saved may run into that.
    #[n(4)]
    pub closes: Option<TimeMs>,
}

/// Why a machine does not take a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bar {
    /// Its user or its account.
    Who,
    /// Its time limit.
    Time,
    /// It cannot be saved, and may still run when the hours end.
    Hours,
}

impl Terms {
    /// True if a user may come; `has_account`: with one of `accounts`.
    pub fn takes(&self, user: &str, has_account: bool) -> bool {
        let is_in = |list: &[String]| list.iter().any(|one| one == user);
        let is_open = self.users.is_empty() && self.accounts.is_empty();
        !is_in(&self.not_users) && (is_open || is_in(&self.users) || (has_account && !self.accounts.is_empty()))
    }
}

impl State {
    /// What the owner of that machine has against a job that starts now.
    pub fn bar(&self, node: &Inventory, job: &Job, now: TimeMs) -> Option<Bar> {
        let terms = node.terms.as_deref()?;
        let is_named = |name: &str| terms.accounts.iter().any(|one| one.eq_ignore_ascii_case(name));
        let has_account = |own: &str| is_named(own) || self.book().line(own).any(|above| is_named(&above.name));
        let end = job.time_limit.end_after(now);
        let is_after = |moment: TimeMs| end.is_none_or(|end| end > moment);
        if !terms.takes(&job.owner.user, job.spec.account.as_deref().is_some_and(has_account)) {
            Some(Bar::Who)
        } else if terms.job_time_s.is_some_and(|most| is_after(now.plus_s(most))) {
            Some(Bar::Time)
        } else if terms.closes.is_some_and(is_after) && !self.may_outlast_hours(node, job) {
            Some(Bar::Hours)
        } else {
            None
        }
    }

    fn may_outlast_hours(&self, node: &Inventory, job: &Job) -> bool {
        if self.entry_version() >= version::CHECKED_CHANGES {
            return self.why_unsavable(job, node).is_none();
        }
        // Placements in earlier logs replay by this rule.
        let keeps_gpus = !job.gpu_unsavable && node.gpus.iter().all(|gpu| gpu.unsaved.is_none());
        job.spec.nodes_min() == 1 && (keeps_gpus || job.spec.gpus_of_job() == 0)
    }
}

/// All that an owner says. The default lends the whole machine, always.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Policy {
    /// As its owner wrote it.
    #[n(0)]
    pub text: String,
    /// When it is lent: from and until, in minutes since Monday 00:00 of the machine's time. Empty: always.
    #[n(1)]
    pub hours: Vec<(u32, u32)>,
    /// Whom it takes.
    #[n(2)]
    pub terms: Terms,
    /// Positions of the GPUs that are lent; none: all.
    #[n(3)]
    pub gpus: Option<IndexSet>,
    /// Most CPUs.
    #[n(4)]
    pub cpus: Option<u32>,
    /// Most memory.
    #[n(5)]
    pub memory: Option<MemoryMib>,
    /// The most that a job writes, and that images take.
    #[n(6)]
    pub disk: Option<MemoryMib>,
    /// A GPU is taken back when a process outside of the jobs computes on it.
    #[n(7)]
    pub reclaims_gpu: bool,
    /// The machine is taken back when a person works at it.
    #[n(8)]
    pub reclaims_login: bool,
    /// They are lent again after so long without that.
    #[n(9)]
    pub quiet_s: u64,
    /// So long after it came, a job is not sent away for that.
    #[n(10)]
    pub promise_s: u64,
    /// What only root may say.
    #[n(11)]
    pub opening: Opening,
    /// The account of the lab that owns the machine.
    #[n(12)]
    pub lab: Option<String>,
}

/// What sealed jobs reach of the lab.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Opening {
    /// Not even the internet.
    #[n(0)]
    pub no_network: bool,
    /// These IPv4 networks besides: the address, and the length of the prefix.
    #[n(1)]
    pub ranges: Vec<(u32, u32)>,
    /// Folders to read, each with the feature by which a job asks for it.
    #[n(2)]
    pub offers: Vec<(String, String)>,
}

impl Policy {
    /// What the controller is told of a machine whose present hours end then.
    pub fn offered(&self, machine: &Inventory, closes: Option<TimeMs>) -> Inventory {
        let terms = Terms { closes, ..self.terms.clone() };
        let mut offered = Inventory {
            terms: (terms != Terms::default()).then(|| Box::new(terms)),
            memory: self.memory.map_or(machine.memory, |most| most.min(machine.memory)),
            tmp_disk: self.disk.map_or(machine.tmp_disk, |most| most.min(machine.tmp_disk)),
            lab: self.lab.clone(),
            ..machine.clone()
        };
        if let Some(cpus) = self.cpus.filter(|most| (1..machine.cpus).contains(most)) {
            let threads = Some(machine.threads_per_core).filter(|threads| cpus.is_multiple_of(*threads)).unwrap_or(1);
            (offered.cpus, offered.sockets) = (cpus, 1);
            (offered.cores_per_socket, offered.threads_per_core) = (cpus / threads, threads);
        }
        let names = self.opening.offers.iter().map(|(name, _)| name);
        offered.features.extend(names.filter(|name| !machine.features.contains(name)).cloned());
        offered
    }
}

/// A policy as its node keeps it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct InForce {
    /// Which.
    #[n(0)]
    pub policy: Policy,
    /// Since when.
    #[n(1)]
    pub since: TimeMs,
    /// How many jobs a typed `gpun drain` has sent away within the promised time.
    #[n(2)]
    pub promises_broken: u32,
}
