//! The claims with which a machine's owner takes it back, or parts of it. The machine withholds their union (ADR 0078).
//!
//! This file decides. `store` keeps the claims on disk, and [`crate::offline`] serves requests while the daemon does not.

mod store;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use gpun_core::checkpoint::EvictionNotice;
use gpun_core::lending::LendingRoom;
use gpun_core::{MemoryMib, TimeMs};
use gpun_node::agent::{Eviction, Key};
use gpun_node::policy::Tenant;
use gpun_proto::DRAIN_CLAIM;
use gpun_proto::pb::owner_ask::Ask;
use gpun_proto::pb::{ClaimState, OwnerAnswer, OwnerClaim, OwnerShare};
use serde::{Deserialize, Serialize};

pub(crate) use self::store::{ClaimStore, machine_size, read};
use crate::eviction::EvictionOrder;
use crate::launch::gpus::{GpuSet, GpuUnit};

/// The claim of a machine that shuts down. It is not stored, so it ends when the daemon exits.
const SHUTDOWN_CLAIM: &str = "shutdown";

const NAME_MAX_BYTES: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Claim {
    #[serde(flatten)]
    order: EvictionOrder,
    /// With a share, an order without GPUs is about none of them, and not about the whole machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    share: Option<Share>,
    /// The claim ends with this boot of the machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    boot: Option<String>,
    /// The claim ends with this process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    holder: Option<Holder>,
}

/// The CPUs and memory that another scheduler has given to one of its jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Share {
    cpus: u32,
    memory_mib: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Holder {
    pid: u32,
    start_ticks: u64,
}

/// The facts by which claims begin and end.
struct Moment<'a> {
    now: TimeMs,
    boot: &'a str,
    /// Returns the start time of a process that exists.
    start_ticks: &'a dyn Fn(u32) -> Option<u64>,
}

impl Claim {
    fn of(order: EvictionOrder) -> Self {
        Self { order, share: None, boot: None, holder: None }
    }

    fn requested(request: OwnerClaim, gpu_count: u32, uid: u32, moment: &Moment<'_>) -> Result<Self, String> {
        let holder = match request.holder_pid {
            0 => None,
            pid => Some(Holder { pid, start_ticks: (moment.start_ticks)(pid).ok_or("the claim's process has ended")? }),
        };
        Ok(Self {
            order: EvictionOrder::new(request.drain.unwrap_or_default(), None, gpu_count, uid, moment.now)?,
            share: request.share.map(|share| Share { cpus: share.cpus, memory_mib: share.memory_mib }),
            boot: (request.ends_with_boot || holder.is_some()).then(|| moment.boot.to_owned()),
            holder,
        })
    }

    fn keep_part_of(&mut self, earlier: &Self) {
        if earlier.is_whole() {
            self.order.gpus.clear();
            self.share = None;
        } else if !self.is_whole() {
            self.order.gpus.extend(&earlier.order.gpus);
        }
    }

    fn is_whole(&self) -> bool {
        self.order.gpus.is_empty() && self.share.is_none()
    }

    /// Returns whether the claim is about a job with these GPUs.
    fn covers(&self, gpus: &BTreeSet<u32>) -> bool {
        self.is_whole() || !self.order.gpus.is_disjoint(gpus)
    }

    fn is_over(&self, moment: &Moment<'_>) -> bool {
        self.order.until_ms.is_some_and(|until_ms| until_ms <= moment.now.0)
            || self.boot.as_ref().is_some_and(|boot| boot != moment.boot)
            || self.holder.is_some_and(|holder| (moment.start_ticks)(holder.pid) != Some(holder.start_ticks))
    }
}

/// The two kinds of terms that the agent knows at a time: the most urgent ones, and the longest grace of all others. So
/// no job has less time than it was given.
pub(crate) struct LeavingTerms {
    pub urgent: Option<Eviction>,
    /// Empty means the whole machine.
    pub urgent_gpus: BTreeSet<u32>,
    pub others: BTreeSet<Key>,
    pub others_grace_s: Option<u64>,
}

/// The claims in force, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Claims(BTreeMap<String, Claim>);

impl Claims {
    /// Returns the claims after an authorised request of the user `uid`, or why it is refused.
    fn after(&self, ask: Ask, gpu_count: u32, uid: u32, moment: &Moment<'_>) -> Result<Self, String> {
        let mut claims = self.0.clone();
        let drained = self.0.get(DRAIN_CLAIM).map(|claim| &claim.order);
        match ask {
            Ask::Look(_) | Ask::Policy(_) => {}
            Ask::Drain(drain) => {
                let order = EvictionOrder::new(drain, drained, gpu_count, uid, moment.now)?;
                claims.insert(DRAIN_CLAIM.to_owned(), Claim::of(order));
            }
            Ask::Fault(fault) => {
                claims.remove(DRAIN_CLAIM);
                let order = EvictionOrder::for_fault(fault.reason, drained, uid, moment.now)?;
                claims.extend(order.map(|order| (DRAIN_CLAIM.to_owned(), Claim::of(order))));
            }
            Ask::Shutdown(drain) => {
                let order = EvictionOrder::new(drain, None, gpu_count, uid, moment.now)?;
                claims.insert(SHUTDOWN_CLAIM.to_owned(), Claim::of(order));
            }
            Ask::Resume(_) => {
                claims.remove(SHUTDOWN_CLAIM);
                // Whoever ends a drain does not mean somebody else's `gpun take`.
                if claims.remove(DRAIN_CLAIM).is_none() {
                    claims.retain(|_, claim| claim.holder.is_none());
                }
            }
            Ask::Claim(request) => {
                check_name(&request.name)?;
                let name = request.name.clone();
                let mut claim = Claim::requested(request, gpu_count, uid, moment)?;
                if let Some(earlier) = self.0.get(&name) {
                    claim.keep_part_of(earlier);
                }
                claims.insert(name, claim);
            }
            Ask::Release(release) => {
                let missing = || format!("no claim is named {:?}; `gpun status` lists them", release.name);
                claims.remove(&release.name).ok_or_else(missing)?;
            }
        }
        Ok(Self(claims))
    }

    fn without_ended(&self, moment: &Moment<'_>) -> Self {
        let mut claims = self.0.clone();
        claims.retain(|_, claim| !claim.is_over(moment));
        Self(claims)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether there is a claim under a name that `earlier` lacks.
    pub(crate) fn has_more_than(&self, earlier: &Self) -> bool {
        self.0.keys().any(|name| !earlier.0.contains_key(name))
    }

    /// Returns whether a claim has this GPU, alone or with the whole machine.
    pub(crate) fn has_gpu(&self, gpu: u32) -> bool {
        self.0.values().any(|claim| claim.covers(&[gpu].into()))
    }

    fn covering<'a>(&'a self, gpus: &'a BTreeSet<u32>) -> impl Iterator<Item = &'a Claim> {
        self.0.values().filter(|claim| claim.covers(gpus))
    }

    /// Returns how a job with these GPUs has to leave, if it has to. The most urgent claim decides.
    pub(crate) fn eviction_of(&self, gpus: &BTreeSet<u32>) -> Option<Eviction> {
        self.covering(gpus).filter_map(|claim| claim.order.leave).min_by_key(|eviction| grace_s(*eviction))
    }

    /// Returns whether the time for saving a job with these GPUs is over.
    pub(crate) fn is_grace_over(&self, gpus: &BTreeSet<u32>, now: TimeMs) -> bool {
        self.covering(gpus).any(|claim| claim.order.is_grace_over(now))
    }

    /// Returns the union of the claims for the controller, or `None` if they have neither GPUs nor the whole machine.
    pub(crate) fn notice(&self) -> Option<EvictionNotice> {
        let has_whole = self.0.values().any(Claim::is_whole);
        let counts = |claim: &Claim| if has_whole { claim.is_whole() } else { !claim.order.gpus.is_empty() };
        // The first gives the reason, and a person's says the most.
        let by_hand_first = self.0.get(DRAIN_CLAIM).into_iter().chain(self.0.values());
        by_hand_first.filter(|claim| counts(claim)).map(|claim| claim.order.taken_back()).reduce(|mut all, notice| {
            all.gpus.insert_all(&notice.gpus);
            all.until = all.until.zip(notice.until).map(|(one, other)| one.max(other));
            all
        })
    }

    /// Returns what the shares leave of a `machine` for jobs, or `None` if no claim has a share.
    pub(crate) fn room(&self, machine: impl FnOnce() -> LendingRoom) -> Option<LendingRoom> {
        let mut shares = self.0.values().filter_map(|claim| claim.share).peekable();
        shares.peek()?;
        Some(shares.fold(machine(), |room, share| {
            let memory = MemoryMib(room.memory.0.saturating_sub(share.memory_mib));
            LendingRoom::new(room.cpus.saturating_sub(share.cpus), memory)
        }))
    }

    /// Returns the jobs that have to leave for the shares, although no claim evicts them from their GPUs.
    ///
    /// The oldest jobs stay. One that is bound to CPUs cannot, because the other scheduler may choose the same ones.
    pub(crate) fn displaced(
        &self,
        machine: impl FnOnce() -> LendingRoom,
        tenants: &BTreeMap<Key, Tenant>,
    ) -> BTreeSet<Key> {
        let mut displaced = BTreeSet::new();
        let Some(mut room) = self.room(machine) else { return displaced };
        let mut oldest_first: Vec<_> =
            tenants.iter().filter(|(_, tenant)| self.eviction_of(&tenant.gpus).is_none()).collect();
        oldest_first.sort_by_key(|(_, tenant)| tenant.came);
        for (key, tenant) in oldest_first {
            if tenant.last_cpu.is_none() && tenant.cpus <= room.cpus && tenant.memory <= room.memory.0 {
                room = LendingRoom::new(room.cpus - tenant.cpus, MemoryMib(room.memory.0 - tenant.memory));
            } else {
                displaced.insert(*key);
            }
        }
        displaced
    }

    /// Returns the terms on which `attempts` with these GPUs have to leave. `sent_away` has those that leave for the policy
    /// or for a share, each with its grace.
    pub(crate) fn leaving<'a>(
        &self,
        attempts: impl Iterator<Item = (Key, &'a BTreeSet<u32>)>,
        mut sent_away: BTreeMap<Key, u64>,
    ) -> LeavingTerms {
        let evicted: Vec<_> = attempts.filter_map(|(key, gpus)| Some((key, self.eviction_of(gpus)?))).collect();
        let urgent = evicted.iter().map(|(_, eviction)| *eviction).min_by_key(|eviction| grace_s(*eviction));
        for (key, eviction) in evicted {
            if Some(eviction) == urgent {
                sent_away.remove(&key);
            } else {
                sent_away.insert(key, grace_s(eviction));
            }
        }
        let urgent_claims = || self.0.values().filter(|claim| urgent.is_some() && claim.order.leave == urgent);
        let mut urgent_gpus = BTreeSet::new();
        if !urgent_claims().any(Claim::is_whole) {
            urgent_gpus.extend(urgent_claims().flat_map(|claim| &claim.order.gpus));
        }
        let others_grace_s = sent_away.values().copied().max();
        LeavingTerms { urgent, urgent_gpus, others: sent_away.into_keys().collect(), others_grace_s }
    }

    /// Adds the claims and their union to an answer for the owner, and marks its guests that are in their way.
    pub(crate) fn describe(&self, answer: &mut OwnerAnswer, displaced: &BTreeSet<Key>) {
        for (name, claim) in &self.0 {
            let mut jobs = Vec::new();
            for guest in &mut answer.guests {
                let gpus = guest.gpus.iter().copied().collect();
                // A share also needs the CPUs and memory of the jobs that leave for other claims.
                let is_leaving =
                    displaced.contains(&Key::new(guest.job_id, guest.attempt)) || self.eviction_of(&gpus).is_some();
                if claim.covers(&gpus) || (claim.share.is_some() && is_leaving) {
                    guest.in_the_way = true;
                    jobs.push(guest.job_id);
                }
            }
            let order = &claim.order;
            answer.claims.push(ClaimState {
                name: name.clone(),
                since_ms: order.since_ms,
                until_ms: order.until_ms.unwrap_or(0),
                grace_end_ms: order.grace_end().map_or(0, |end| end.0),
                reason: order.reason.clone(),
                gpus: order.gpus.iter().copied().collect(),
                share: claim.share.map(|Share { cpus, memory_mib }| OwnerShare { cpus, memory_mib }),
                holder_pid: claim.holder.map_or(0, |holder| holder.pid),
                jobs,
                ends_with_boot: claim.boot.is_some(),
            });
        }
        answer.grace_end_ms = answer.claims.iter().map(|claim| claim.grace_end_ms).max().unwrap_or(0);
        if let Some(union) = self.notice() {
            answer.taken_ms = union.since.0;
            answer.until_ms = union.until.map_or(0, |until| until.0);
            answer.gpus = union.gpus.iter().collect();
            answer.reason = union.reason;
        }
    }
}

/// Adds to a request the positions of the GPUs that it names by their device files. All MIG instances of a GPU have its file.
fn add_gpus_by_file(request: &mut OwnerClaim, found: &GpuSet) {
    let drain = request.drain.get_or_insert_default();
    for file in &request.gpu_files {
        let has_file =
            |unit: &GpuUnit| unit.devices.iter().any(|device| device.path.file_name() == Path::new(file).file_name());
        let positions: Vec<u32> =
            (0..).zip(&found.units).filter(|(_, unit)| has_file(unit)).map(|(at, _)| at).collect();
        if positions.is_empty() {
            drain.gpus.clear();
            drain.reason += &format!(", with {file}, which is not among this node's GPUs");
            request.share = None;
            return;
        }
        drain.gpus.extend(positions);
    }
}

fn grace_s(eviction: Eviction) -> u64 {
    match eviction {
        Eviction::Saved { within_s } => within_s,
        Eviction::Killed => 0,
    }
}

/// A name becomes that of a file.
fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || "-_.".contains(character);
    if name.len() > NAME_MAX_BYTES || !name.starts_with(char::is_alphanumeric) || !name.chars().all(is_allowed) {
        return Err(format!(
            "{name:?} is not a valid name for a claim: use up to {NAME_MAX_BYTES} letters, digits, '-', '_' and '.'"
        ));
    }
    if name == DRAIN_CLAIM || name == SHUTDOWN_CLAIM {
        return Err(format!("gpunion has its own claim with the name {name}: choose another"));
    }
    Ok(())
}
