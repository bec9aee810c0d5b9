//! Applies the owner's policy on a node. The policy is kept on disk, and holds without a controller.
//!
//! This module gathers the facts: the time, the logins, the machine's memory and the use of its GPUs.
//! [`gpun_node::policy`] decides what is withheld, and which jobs must leave.

mod hours;
mod logins;
pub(crate) mod sleep;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use gpun_core::checkpoint::EvictionNotice;
use gpun_core::cpus::from_kernel;
use gpun_core::lending::{ActivePolicy, LendingPolicy, LendingRoom, WEEK};
use gpun_core::{MemoryMib, TimeMs};
use gpun_host::folders::{JOINED_FILE, POLICY_FILE};
use gpun_host::log::Discard as _;
use gpun_node::agent::Key;
use gpun_node::memory::{MachineMemory, MemoryGuard};
use gpun_node::policy::{Decision, Hours, Sight, Tenant, WORKED_AT, decide, grace_s};
use gpun_proto::pb::OwnerAnswer;
use jiff::tz::TimeZone;

use crate::claims::Claims;
use crate::launch::spec::LaunchSpec;
use crate::sys::probe::{self, cpu_list};

/// How often the clock, the GPUs, the memory and the logins are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The terms that the controller is told: the policy, and the time at which jobs are sent away because the current
/// hours end.
pub(crate) type Offer = (LendingPolicy, Option<TimeMs>);

fn policy_file(node_dir: &Path) -> PathBuf {
    node_dir.join(POLICY_FILE)
}

/// Reads a node's policy. A node without a policy file has the default one.
pub(crate) fn read(node_dir: &Path) -> io::Result<ActivePolicy> {
    match fs::read(policy_file(node_dir)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(ActivePolicy::default()),
        Err(error) => Err(error),
        Ok(bytes) => gpun_proto::decode(&bytes)
            .map_err(|error| io::Error::other(format!("{} is damaged: {error}", policy_file(node_dir).display()))),
    }
}

/// Returns whether a node has an owner who may take it back: its machine has joined the cluster, or has a policy.
pub(crate) fn is_lent(node_dir: &Path, policy: &LendingPolicy) -> bool {
    let has_joined = node_dir.ancestors().nth(2).is_some_and(|cluster_dir| cluster_dir.join(JOINED_FILE).exists());
    has_joined || *policy != LendingPolicy::default()
}

/// A node's policy, with the facts on which it is applied and the last decision.
#[derive(Clone)]
pub(crate) struct Lender {
    node_dir: PathBuf,
    in_force: ActivePolicy,
    sight: Sight,
    logins: Option<logins::LoginWatch>,
    /// The description of the login that was last in use.
    last_login: String,
    /// The description of the program that works on each GPU, by position.
    gpu_work: BTreeMap<u32, String>,
    /// What the owner's claims leave of the CPUs and memory.
    room: Option<LendingRoom>,
    /// A claim has had a share of the machine. The other scheduler chooses its CPUs without regard to ours.
    is_shared: bool,
    /// The default of `caps.memory`.
    lendable_memory: Option<MemoryMib>,
    memory_guard: MemoryGuard,
    hours: Hours,
    /// The second in which the facts were last gathered, or 0 if they are due.
    observed_s: u64,
    tenants: BTreeMap<Key, Tenant>,
    decision: Decision,
    /// Since when the current decision has withheld the same things.
    since: TimeMs,
}

impl Lender {
    /// Reads the policy of a node that has `gpus` GPUs.
    pub(crate) fn open(node_dir: &Path, gpus: u32) -> io::Result<Self> {
        Ok(Self {
            node_dir: node_dir.to_owned(),
            in_force: read(node_dir)?,
            sight: Sight { gpus, ..Sight::default() },
            logins: None,
            last_login: String::new(),
            gpu_work: BTreeMap::new(),
            room: None,
            is_shared: false,
            lendable_memory: probe::machine_memory().map(MachineMemory::lendable),
            memory_guard: MemoryGuard::default(),
            hours: Hours::Open(None),
            observed_s: 0,
            tenants: BTreeMap::new(),
            decision: Decision::default(),
            since: TimeMs(0),
        })
    }

    /// Returns a copy under the encoded `policy` that the user `uid` has sent, or the reason why it is refused. The new
    /// policy is not on disk before [`Lender::keep`] is called.
    pub(crate) fn under(&self, policy: &[u8], uid: u32, now: TimeMs) -> Result<Self, String> {
        let policy: LendingPolicy =
            gpun_proto::decode(policy).map_err(|_| "this version of gpund cannot read that policy")?;
        // These keys open the lab's network and folders to guests, which is more than a member of `owners` may grant.
        if uid != 0 && policy.opening != self.in_force.policy.opening {
            return Err("only root may change `network` and `offer`, or `profiling`".to_owned());
        }
        if policy.hours.iter().any(|(from, until)| from >= until || *until > 2 * WEEK) {
            return Err("its hours are not within a week".to_owned());
        }
        if let Some(gpu) = policy.gpus.as_ref().and_then(|lent| lent.last())
            && gpu >= self.sight.gpus
        {
            return Err(match self.sight.gpus {
                0 => format!("`gpus` lists GPU {gpu}, but this node has no GPUs"),
                count => format!("`gpus` lists GPU {gpu}, but this node has {count}, counted from 0"),
            });
        }
        if let Some((name, path)) = policy.opening.offers.iter().find(|(_, path)| !Path::new(path).is_dir()) {
            return Err(format!("the offer {name} points to {path}, but there is no such folder"));
        }
        if policy.reclaims_login && !logins::has_logind() {
            return Err("`reclaim` includes \"login\", but this machine does not run logind".to_owned());
        }
        Ok(Self { in_force: ActivePolicy { policy, since: now, ..self.in_force }, observed_s: 0, ..self.clone() })
    }

    /// Writes the policy to disk.
    pub(crate) fn keep(&self) -> io::Result<()> {
        gpun_host::file::replace(&policy_file(&self.node_dir), &gpun_proto::encode(&self.in_force), 0o600)
    }

    /// Adds to a launch the offered folders that `features` name, and the limits of a lent machine.
    pub(crate) fn furnish(&self, spec: &mut LaunchSpec, features: &[String]) {
        let policy = &self.in_force.policy;
        if let Some(sealed) = &mut spec.sealed {
            sealed.offers = policy.opening.offers.iter().filter(|(name, _)| features.contains(name)).cloned().collect();
        }
        spec.limits.may_profile = policy.opening.profiling;
        spec.limits.disk_max = policy.disk.map(|mib| mib.0.saturating_mul(1 << 20));
        spec.limits.image_cache = spec.limits.image_cache.into_iter().chain(spec.limits.disk_max).min();
        // A node whose CPUs were stated binds no job to CPUs. Without a quota, its guests could take those that the
        // owner keeps.
        if let Some(cpu) = &mut spec.limits.cpu {
            cpu.quota |= self.has_policy() || self.is_shared;
            cpu.list.take_if(|_| self.is_shared);
        }
    }

    /// Registers a job that has these GPUs and arrived at the time `came`.
    pub(crate) fn admit(&mut self, spec: &LaunchSpec, gpus: &BTreeSet<u32>, came: TimeMs) {
        self.tenants.insert(Key::new(spec.job_id, spec.attempt), tenant_of(spec, gpus, came));
    }

    pub(crate) fn tenants(&self) -> &BTreeMap<Key, Tenant> {
        &self.tenants
    }

    pub(crate) fn limit_room(&mut self, room: Option<LendingRoom>) {
        self.room = room;
        self.is_shared |= room.is_some();
    }

    /// Forgets a job that has ended.
    pub(crate) fn dismiss(&mut self, key: Key) {
        self.tenants.remove(&key);
    }

    /// Counts the jobs that `claims` evict within their promised time, except those that the claims `before` had
    /// evicted already.
    pub(crate) fn count_broken_by(&mut self, claims: &Claims, before: &Claims, now: TimeMs) {
        self.count_promised(now, |job| {
            claims.eviction_of(&job.gpus).is_some() && before.eviction_of(&job.gpus).is_none()
        });
    }

    fn count_promised(&mut self, now: TimeMs, is_evicted: impl Fn(&Tenant) -> bool) {
        let promised = self.tenants.values().filter(|tenant| now < tenant.came.plus_s(self.in_force.policy.promise_s));
        let broken = promised.filter(|tenant| is_evicted(tenant)).count() as u32;
        if broken > 0 {
            self.in_force.promises_broken = self.in_force.promises_broken.saturating_add(broken);
            self.keep().warn_err("cannot store the owner's policy");
        }
    }

    /// Decides anew, and returns how soon to do so again. `computing` returns the GPUs on which a process outside of
    /// the jobs works.
    pub(crate) fn look(&mut self, now: TimeMs, computing: impl FnOnce() -> Vec<u32>) -> Option<Duration> {
        let now_s = now.0 / 1000;
        // The daemon calls this after every batch of events, so the facts are gathered at most once a second.
        if self.observed_s != now_s {
            self.observed_s = now_s;
            self.observe(now, computing);
        }
        let mut decision = decide(&self.in_force, now, self.hours, &self.sight, &self.tenants);
        self.memory_guard.restrict(&mut decision, now, self.in_force.policy.quiet_s);
        if decision.closed != self.decision.closed || decision.withheld != self.decision.withheld {
            self.since = now;
        }
        self.decision = decision;
        self.has_policy().then_some(CHECK_INTERVAL)
    }

    /// Remembers the programs that work on these GPUs, for [`Lender::describe`].
    pub(crate) fn name_gpu_work(&mut self, work: BTreeMap<u32, String>) {
        self.gpu_work = work;
    }

    /// Ends the policy's quiet time on some GPUs. A program that still works there is seen at the next look.
    pub(crate) fn forget_work_on(&mut self, is_meant: impl Fn(u32) -> bool) {
        if self.sight.computed.extract_if(.., |gpu, _| is_meant(*gpu)).count() > 0 {
            self.observed_s = 0;
        }
    }

    /// Gathers the facts that the policy asks about.
    fn observe(&mut self, now: TimeMs, computing: impl FnOnce() -> Vec<u32>) {
        let policy = &self.in_force.policy;
        let zone = if policy.hours.is_empty() { TimeZone::UTC } else { TimeZone::system() };
        self.hours = hours::state_at(&policy.hours, &zone, now);
        if policy.reclaims_login {
            let login = self.logins.get_or_insert_with(logins::watch).borrow().clone();
            if let Some(login) = login {
                self.sight.worked = Some(now);
                self.last_login = login;
            }
        } else {
            // This also ends the thread that watches the logins.
            self.logins = None;
        }
        if self.has_policy()
            && let Some(memory) = probe::machine_memory()
        {
            self.memory_guard.observe(memory, now, &self.tenants);
        }
        if policy.reclaims_gpu {
            for gpu in computing() {
                self.sight.computed.insert(gpu, now);
            }
        }
    }

    pub(crate) fn policy(&self) -> &LendingPolicy {
        &self.in_force.policy
    }

    pub(crate) fn has_policy(&self) -> bool {
        self.in_force.policy != LendingPolicy::default()
    }

    /// Returns the time within which a job that the policy sends away has to leave.
    pub(crate) fn grace_s(&self) -> u64 {
        grace_s(&self.in_force.policy)
    }

    pub(crate) fn cpu_cap(&self) -> Option<u32> {
        self.in_force.policy.cpus
    }

    /// Returns the most memory that is lent. Without a policy there is no cap, and no reserve for the owner.
    pub(crate) fn memory_cap(&self) -> Option<MemoryMib> {
        if self.has_policy() { self.in_force.policy.memory.or(self.lendable_memory) } else { None }
    }

    pub(crate) fn memory_of_each_guest(&self) -> Vec<MemoryMib> {
        self.tenants.values().map(|tenant| MemoryMib(tenant.memory)).collect()
    }

    pub(crate) fn has_guests(&self) -> bool {
        !self.tenants.is_empty()
    }

    /// Returns the jobs that the policy sends away.
    pub(crate) fn leaving(&self) -> &BTreeSet<Key> {
        &self.decision.leaving
    }

    /// Returns the eviction notice for the controller: what the policy withholds, combined with what the owner has
    /// `typed`. A notice without GPUs is about the whole machine, and takes precedence.
    pub(crate) fn notice(&self, typed: Option<EvictionNotice>) -> Option<EvictionNotice> {
        if typed.as_ref().is_some_and(|typed| typed.gpus.is_empty()) {
            return typed;
        }
        if let Some(why) = self.decision.closed {
            let until = match self.hours {
                Hours::Closed(opens) => opens,
                Hours::Open(_) => None,
            };
            return Some(EvictionNotice { until, ..self.policy_notice(why) });
        }
        let withheld = self.decision.withheld.iter().copied();
        if let Some(typed) = typed {
            return Some(EvictionNotice { gpus: typed.gpus.iter().chain(withheld).collect(), ..typed });
        }
        if self.decision.withheld.is_empty() {
            return None;
        }
        Some(EvictionNotice { gpus: withheld.collect(), ..self.policy_notice("kept by its owner's policy") })
    }

    /// Returns a notice from the policy that withholds the whole machine, without an end.
    fn policy_notice(&self, reason: &str) -> EvictionNotice {
        EvictionNotice { since: self.since, until: None, uid: 0, reason: reason.to_owned(), gpus: Default::default() }
    }

    /// Brings an offer up to date, and returns whether it has changed.
    pub(crate) fn update(&self, offer: &mut Offer) -> bool {
        // A job that cannot be saved has to end before the saving begins, which would end it.
        let closes = match self.hours {
            Hours::Open(Some(end)) => Some(TimeMs(end.0.saturating_sub(self.grace_s() * 1000))),
            Hours::Open(None) | Hours::Closed(_) => None,
        };
        let mut policy = self.in_force.policy.clone();
        policy.memory = self.memory_cap();
        policy.terms.room = self.room;
        let current = (policy, closes);
        let has_changed = *offer != current;
        *offer = current;
        has_changed
    }

    /// Adds the policy and its effects to an answer for the owner.
    pub(crate) fn describe(&self, answer: &mut OwnerAnswer) {
        let (Hours::Open(change) | Hours::Closed(change)) = self.hours;
        let gpus: Vec<String> = self.decision.withheld.iter().map(|gpu| self.describe_withheld(*gpu)).collect();
        answer.withheld = match self.decision.closed {
            Some(WORKED_AT) => format!("the machine: {WORKED_AT} ({})", self.last_login),
            Some(why) => format!("the machine: {why}"),
            None => gpus.join(", "),
        };
        answer.policy = gpun_proto::encode(&self.in_force);
        answer.hours_change_ms = change.map_or(0, |time| time.0);
        for guest in &mut answer.guests {
            guest.sent_away = self.leaving().contains(&Key::new(guest.job_id, guest.attempt));
        }
    }

    /// Names a withheld GPU. One that the policy lends is withheld for the owner's program, or the quiet time after it.
    fn describe_withheld(&self, gpu: u32) -> String {
        let policy = &self.in_force.policy;
        let is_lent = policy.gpus.as_ref().is_none_or(|lent| lent.contains(gpu));
        match (self.sight.computed.get(&gpu).filter(|_| is_lent), self.gpu_work.get(&gpu)) {
            (Some(_), Some(work)) => format!("GPU {gpu} (used by {work})"),
            (Some(used), None) => {
                let minutes = (used.as_s() + policy.quiet_s).saturating_sub(self.observed_s).div_ceil(60).max(1);
                format!("GPU {gpu} (no longer used; lent again within {minutes} min, or at `gpun resume`)")
            }
            (None, _) => format!("GPU {gpu}"),
        }
    }
}

/// Describes a job that has these GPUs and arrived at the time `came`.
pub(crate) fn tenant_of(spec: &LaunchSpec, gpus: &BTreeSet<u32>, came: TimeMs) -> Tenant {
    let cpu = spec.limits.cpu.as_ref();
    Tenant {
        came,
        user: spec.identity.user_name.clone(),
        cpus: cpu.map_or(0, |cpu| cpu.count),
        last_cpu: cpu.and_then(|cpu| last_cpu(cpu.list.as_ref()?, &spec.limits.cpu_numbers)),
        memory: spec.limits.memory_mib.unwrap_or(0),
        gpus: gpus.clone(),
        offers: spec.sealed.as_ref().map(|sealed| sealed.offers.clone()).unwrap_or_default(),
    }
}

/// Returns the controller's highest number among the CPUs in a cpuset's list.
fn last_cpu(list: &str, cpu_numbers: &[(u32, u32)]) -> Option<u32> {
    cpu_list::parse(list)?.iter().map(|number| from_kernel(cpu_numbers, number)).max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launch::spec::CpuLimit;
    use crate::launch::testing::spec;

    const NOW: TimeMs = TimeMs(1_800_000_000_000);

    fn lender(policy: &LendingPolicy) -> Lender {
        let without = Lender::open(Path::new("/no/such/node"), 1).unwrap();
        without.under(&gpun_proto::encode(policy), 0, NOW).unwrap()
    }

    fn lending() -> LendingPolicy {
        LendingPolicy { reclaims_gpu: true, ..LendingPolicy::default() }
    }

    fn offer_of(lender: &Lender) -> Offer {
        let mut offer = Offer::default();
        lender.update(&mut offer);
        offer
    }

    #[test]
    fn no_job_is_sent_away_before_the_moment_that_the_controller_is_told() {
        let mut lender = lender(&LendingPolicy { hours: vec![(0, WEEK - 1)], ..LendingPolicy::default() });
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
        let capped = LendingPolicy { disk: Some(MemoryMib(5)), ..LendingPolicy::default() };
        // Each row has a policy, whether the job gets a CPU quota, and its limits for its own files and for unused
        // images.
        let rows = [
            (LendingPolicy::default(), false, None, 1 << 30),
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
    fn a_gpu_says_how_long_it_stays_withheld_and_can_be_lent_earlier() {
        let mut lender = lender(&LendingPolicy { quiet_s: 900, ..lending() });
        lender.look(NOW, || vec![0]);
        lender.look(NOW.plus_s(200), Vec::new);
        assert!(lender.describe_withheld(0).contains("within 12 min"), "{}", lender.describe_withheld(0));
        for (still_used, is_withheld) in [(vec![0], true), (vec![], false)] {
            lender.forget_work_on(|_| true);
            lender.look(NOW.plus_s(200), || still_used);
            assert_eq!(lender.notice(None).is_some(), is_withheld);
        }
    }

    #[test]
    fn only_a_machine_with_a_policy_keeps_a_reserve_and_reclaims() {
        let lendable = probe::machine_memory().unwrap().lendable();
        let all = LendingPolicy { memory: Some(MemoryMib(u64::MAX)), ..lending() };
        // Each row has a policy, the most memory that is offered, and whether a GPU on which the owner computes is
        // withheld.
        let rows = [
            (LendingPolicy::default(), None, false),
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
