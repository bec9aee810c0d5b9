//! The owner's policy on the node: it is kept on disk, and holds without a controller. [`gpun_node::policy`] decides.

mod hours;
mod logins;
pub(crate) mod sleep;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use gpun_core::checkpoint::EvictionNotice;
use gpun_core::lending::{InForce, Policy, WEEK};
use gpun_core::{MemoryMib, TimeMs};
use gpun_node::agent::Key;
use gpun_node::memory::{MachineMemory, MemoryGuard};
use gpun_node::policy::{Decision, GRACE_S, Hours, Sight, Tenant, WORKED_AT, decide};
use gpun_proto::pb::OwnerAnswer;
use jiff::tz::TimeZone;

use crate::eviction::EvictionOrder;
use crate::launch::spec::LaunchSpec;
use crate::sys::probe;

/// Between two looks at the clock, the GPUs, the memory and the logins.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The controller is told the policy, and when jobs are sent away because the present hours end.
pub type Offer = (Policy, Option<TimeMs>);

fn file(node_dir: &Path) -> PathBuf {
    node_dir.join("policy")
}

/// The policy of a node.
///
/// # Errors
/// It has one that cannot be read.
pub fn read(node_dir: &Path) -> io::Result<InForce> {
    match fs::read(file(node_dir)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(InForce::default()),
        bytes => gpun_proto::decode(&bytes?)
            .map_err(|error| io::Error::other(format!("{} is damaged: {error}", file(node_dir).display()))),
    }
}

/// A node's policy, and what it needs to know.
#[derive(Clone)]
pub struct Lender {
    node_dir: PathBuf,
    force: InForce,
    sight: Sight,
    logins: Option<logins::LoginWatch>,
    /// Describes the login that was last in use.
    last_login: String,
    /// The default of `caps.memory`.
    lendable_memory: Option<MemoryMib>,
    memory_guard: MemoryGuard,
    /// With the second for which they were found.
    hours: (u64, Hours),
    tenants: BTreeMap<Key, Tenant>,
    decision: Decision,
    /// Since when that much is withheld.
    since: TimeMs,
}

impl Lender {
    /// Of a node with so many GPUs.
    ///
    /// # Errors
    /// As [`read`].
    pub fn open(node_dir: &Path, gpus: u32) -> io::Result<Self> {
        Ok(Self {
            node_dir: node_dir.to_owned(),
            force: read(node_dir)?,
            sight: Sight { gpus, ..Sight::default() },
            logins: None,
            last_login: String::new(),
            lendable_memory: probe::machine_memory().map(MachineMemory::lendable),
            memory_guard: MemoryGuard::default(),
            hours: (0, Hours::Open(None)),
            tenants: BTreeMap::new(),
            decision: Decision::default(),
            since: TimeMs(0),
        })
    }

    /// The same under another policy, which that user has sent. It is not on disk yet.
    ///
    /// # Errors
    /// Why it is refused.
    pub fn under(&self, policy: &[u8], uid: u32, now: TimeMs) -> Result<Self, String> {
        let policy: Policy = gpun_proto::decode(policy).map_err(|_| "this version of gpund cannot read that policy")?;
        if uid != 0 && policy.opening != self.force.policy.opening {
            return Err("only root may change `network` and `offer`".to_owned());
        }
        if policy.hours.iter().any(|(from, until)| from >= until || *until > 2 * WEEK) {
            return Err("its hours are not within a week".to_owned());
        }
        if let Some(gpu) = policy.gpus.as_ref().and_then(|lent| lent.last()).filter(|gpu| *gpu >= self.sight.gpus) {
            return Err(format!("`gpus` names number {gpu}; this node has {}, counted from 0", self.sight.gpus));
        }
        if let Some((name, path)) = policy.opening.offers.iter().find(|(_, path)| !Path::new(path).is_dir()) {
            return Err(format!("the offer {name} is {path}, and there is no such folder"));
        }
        if policy.reclaims_login && !logins::is_possible() {
            return Err("`reclaim` has \"login\", and this machine has no logind to ask".to_owned());
        }
        Ok(Self { force: InForce { policy, since: now, ..self.force }, hours: (0, self.hours.1), ..self.clone() })
    }

    /// Puts it on disk.
    ///
    /// # Errors
    /// The node's folder cannot be written.
    pub fn keep(&self) -> io::Result<()> {
        gpun_proto::file::replace(&file(&self.node_dir), &gpun_proto::encode(&self.force), 0o600)
    }

    /// Adds to a launch the offers that these features name, and the limits of a lent machine.
    pub fn furnish(&self, spec: &mut LaunchSpec, features: &[String]) {
        let policy = &self.force.policy;
        if let Some(sealed) = &mut spec.sealed {
            sealed.offers = policy.opening.offers.iter().filter(|(name, _)| features.contains(name)).cloned().collect();
        }
        spec.limits.disk_max = policy.disk.map(|most| most.0.saturating_mul(1 << 20));
        spec.limits.image_cache = spec.limits.image_cache.into_iter().chain(spec.limits.disk_max).min();
        // A node whose CPUs were stated binds no job to CPUs. Without a quota its guests could take those that the owner keeps.
        if self.has_policy()
            && let Some(cpu) = &mut spec.limits.cpu
        {
            cpu.quota = true;
        }
    }

    /// A job with these GPUs is here since then.
    pub fn admit(&mut self, spec: &LaunchSpec, gpus: &BTreeSet<u32>, came: TimeMs) {
        let cpu = spec.limits.cpu.as_ref();
        let tenant = Tenant {
            came,
            user: spec.identity.user_name.clone(),
            cpus: cpu.map_or(0, |cpu| cpu.count),
            last_cpu: cpu.and_then(|cpu| cpu.list.as_ref()?.rsplit([',', '-']).next()?.parse().ok()),
            memory: spec.limits.memory_mib.unwrap_or(0),
            gpus: gpus.clone(),
            offers: spec.sealed.as_ref().map(|sealed| sealed.offers.clone()).unwrap_or_default(),
        };
        self.tenants.insert(Key::new(spec.job_id, spec.attempt), tenant);
    }

    /// A job has ended.
    pub fn dismiss(&mut self, key: Key) {
        self.tenants.remove(&key);
    }

    /// Counts the promises that a typed order breaks, and the one before it had not.
    pub fn count_broken(&mut self, order: &EvictionOrder, before: Option<&EvictionOrder>) {
        let hits = |order: &EvictionOrder, one: &Tenant| {
            order.leave.is_some() && (order.gpus.is_empty() || !order.gpus.is_disjoint(&one.gpus))
        };
        let is_early = |one: &&Tenant| TimeMs(order.since_ms) < one.came.plus_s(self.force.policy.promise_s);
        let early = self.tenants.values().filter(is_early);
        let count = early.filter(|one| hits(order, one) && !before.is_some_and(|before| hits(before, one))).count();
        if count > 0 {
            self.force.promises_broken = self.force.promises_broken.saturating_add(count as u32);
            let _ = self.keep();
        }
    }

    /// Decides anew. `computing` gives the GPUs on which a process outside of the jobs computes. Gives when to do so again.
    pub fn look(&mut self, now: TimeMs, computing: impl FnOnce() -> Vec<u32>) -> Option<Duration> {
        let policy = &self.force.policy;
        if self.hours.0 != now.0 / 1000 {
            let zone = if policy.hours.is_empty() { TimeZone::UTC } else { TimeZone::system() };
            self.hours = (now.0 / 1000, hours::at(&policy.hours, &zone, now));
            self.logins = policy.reclaims_login.then(|| self.logins.take().unwrap_or_else(logins::watch));
            if let Some(login) = self.logins.as_ref().and_then(|watch| watch.borrow().clone()) {
                self.sight.worked = Some(now);
                self.last_login = login;
            }
            if self.has_policy()
                && let Some(memory) = probe::machine_memory()
            {
                self.memory_guard.observe(memory, now, &self.tenants);
            }
            let computing = policy.reclaims_gpu.then(computing).unwrap_or_default();
            self.sight.computed.extend(computing.into_iter().map(|gpu| (gpu, now)));
        }
        let mut decision = decide(&self.force, now, self.hours.1, &self.sight, &self.tenants);
        self.memory_guard.restrict(&mut decision, now, policy.quiet_s);
        if (decision.closed, &decision.withheld) != (self.decision.closed, &self.decision.withheld) {
            self.since = now;
        }
        self.decision = decision;
        self.has_policy().then_some(LOOK_EVERY)
    }

    pub(crate) fn has_policy(&self) -> bool {
        self.force.policy != Policy::default()
    }

    pub(crate) fn cpu_cap(&self) -> Option<u32> {
        self.force.policy.cpus
    }

    pub(crate) fn memory_cap(&self) -> Option<MemoryMib> {
        if self.has_policy() { self.force.policy.memory.or(self.lendable_memory) } else { None }
    }

    pub(crate) fn memory_of_each_guest(&self) -> Vec<MemoryMib> {
        self.tenants.values().map(|tenant| MemoryMib(tenant.memory)).collect()
    }

    pub(crate) fn has_guests(&self) -> bool {
        !self.tenants.is_empty()
    }

    /// The jobs that it sends away.
    pub fn leaving(&self) -> &BTreeSet<Key> {
        &self.decision.leaving
    }

    /// What the controller is to hear, with what the owner has typed.
    pub fn notice(&self, typed: Option<EvictionNotice>) -> Option<EvictionNotice> {
        let notice = |reason: &str, until, gpus| EvictionNotice {
            since: self.since,
            until,
            uid: 0,
            reason: reason.to_owned(),
            gpus,
        };
        let withheld = self.decision.withheld.iter().copied();
        match (typed, self.decision.closed, self.hours.1) {
            (Some(typed), ..) if typed.gpus.is_empty() => Some(typed),
            (_, Some(why), Hours::Closed(until)) => Some(notice(why, until, Default::default())),
            (_, Some(why), Hours::Open(_)) => Some(notice(why, None, Default::default())),
            (Some(typed), ..) => Some(EvictionNotice { gpus: typed.gpus.iter().chain(withheld).collect(), ..typed }),
            (None, ..) => (withheld.len() > 0).then(|| notice("kept by its owner's policy", None, withheld.collect())),
        }
    }

    /// Brings an offer up to date. True if it has changed.
    pub fn update(&self, offer: &mut Offer) -> bool {
        // A job that cannot be saved has to end before the saving begins, which would end it.
        let closes = match self.hours.1 {
            Hours::Open(Some(end)) => Some(TimeMs(end.0.saturating_sub(GRACE_S * 1000))),
            Hours::Open(None) | Hours::Closed(_) => None,
        };
        let mut policy = self.force.policy.clone();
        policy.memory = self.memory_cap();
        let has_changed = (&offer.0, offer.1) != (&policy, closes);
        *offer = (policy, closes);
        has_changed
    }

    /// Adds its part to an answer for the owner.
    pub fn describe(&self, answer: &mut OwnerAnswer) {
        let (Hours::Open(change) | Hours::Closed(change)) = self.hours.1;
        let gpus: Vec<String> = self.decision.withheld.iter().map(|gpu| format!("GPU {gpu}")).collect();
        answer.withheld = match self.decision.closed {
            Some(WORKED_AT) => format!("the machine: {WORKED_AT} ({})", self.last_login),
            Some(why) => format!("the machine: {why}"),
            None => gpus.join(", "),
        };
        (answer.policy, answer.hours_change_ms) = (gpun_proto::encode(&self.force), change.map_or(0, |at| at.0));
        for guest in &mut answer.guests {
            guest.sent_away = self.leaving().contains(&Key::new(guest.job_id, guest.attempt));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launch::spec::CpuLimit;
    use crate::launch::testing::spec;

    const NOW: TimeMs = TimeMs(1_800_000_000_000);

    fn lender(policy: &Policy) -> Lender {
        let without = Lender::open(Path::new("/no/such/node"), 1).unwrap();
        without.under(&gpun_proto::encode(policy), 0, NOW).unwrap()
    }

    fn lending() -> Policy {
        Policy { reclaims_gpu: true, ..Policy::default() }
    }

    fn offer_of(lender: &Lender) -> Offer {
        let mut offer = Offer::default();
        lender.update(&mut offer);
        offer
    }

    #[test]
    fn no_job_is_sent_away_before_the_moment_that_the_controller_is_told() {
        let mut lender = lender(&Policy { hours: vec![(0, WEEK - 1)], ..Policy::default() });
        lender.admit(&spec(), &BTreeSet::new(), NOW);
        lender.look(NOW, Vec::new);
        let closes = offer_of(&lender).1.unwrap();
        for (moment, leaving) in [(TimeMs(closes.0 - 1), 0), (closes, 1)] {
            lender.look(moment, Vec::new);
            assert_eq!(lender.leaving().len(), leaving);
        }
    }

    #[test]
    fn a_policy_limits_the_cpu_time_and_the_disk_of_each_job() {
        let capped = Policy { disk: Some(MemoryMib(5)), ..Policy::default() };
        // The policy → whether the job has a CPU quota, and the bytes for its own files and for unused images.
        let rows = [
            (Policy::default(), false, None, 1 << 30),
            (lending(), true, None, 1 << 30),
            (capped, true, Some(5 << 20), 5 << 20),
        ];
        for (policy, has_quota, disk_max, image_cache) in rows {
            let mut spec = spec();
            spec.limits.cpu = Some(CpuLimit { count: 2, quota: false, list: None });
            spec.limits.image_cache = Some(1 << 30);
            lender(&policy).furnish(&mut spec, &[]);
            assert_eq!(spec.limits.cpu.unwrap().quota, has_quota);
            assert_eq!((spec.limits.disk_max, spec.limits.image_cache), (disk_max, Some(image_cache)));
        }
    }

    #[test]
    fn only_a_machine_with_a_policy_keeps_a_reserve_and_reclaims() {
        let lendable = probe::machine_memory().unwrap().lendable();
        let all = Policy { memory: Some(MemoryMib(u64::MAX)), ..lending() };
        // The policy → the most memory that is offered, and whether a GPU on which the owner computes is kept back.
        let rows = [
            (Policy::default(), None, false),
            (lending(), Some(lendable), true),
            (all, Some(MemoryMib(u64::MAX)), true),
        ];
        for (policy, memory, is_reclaimed) in rows {
            let mut lender = lender(&policy);
            lender.look(NOW, || vec![0]);
            assert_eq!((offer_of(&lender).0.memory, lender.notice(None).is_some()), (memory, is_reclaimed));
        }
    }
}
