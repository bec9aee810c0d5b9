//! Which job gives way to which, and how: the one rule that the planner and `apply` share.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};

use crate::{
    JobId, QosId, Refusal, State, TimeMs,
    accounting::{Book, PreemptMode, Qos},
    job::{Job, JobState},
    node::Node,
    partition::Partition,
    version,
};

/// How long a preempted job may take to be saved unless it has a grace time, in seconds.
pub const SAVE_S: u64 = 120;
/// After so much longer it is requeued: its node is of an earlier version, or does not answer.
const SAVE_PATIENCE_S: u64 = 15;
/// For so long the CPUs of a suspended job are left to the job that asked for them.
const HANDOVER_S: u64 = 10;

/// The `what` of the [`Refusal::Invalid`] for qualities of service that would preempt each other.
pub const PREEMPTION_LOOP: &str = "a QOS preemption loop";

/// What lets one job preempt another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum By {
    /// Its quality of service names the other's.
    #[n(0)]
    Qos,
    /// Its partition has a higher tier.
    #[n(1)]
    Partition,
}

/// What a site says of preemption. A lab's jobs displace guests without it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Rules {
    /// Who may.
    #[n(0)]
    pub by: By,
    /// How, unless the quality of service or the partition says so.
    #[n(1)]
    pub mode: PreemptMode,
    /// No job is preempted before it has run so long, in seconds.
    #[n(2)]
    pub exempt_s: u32,
}

/// A run gives way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Preemption {
    /// To this job.
    #[n(0)]
    pub to: JobId,
    /// Cancel, requeue, suspend or checkpoint.
    #[n(1)]
    pub mode: PreemptMode,
    /// Since when.
    #[n(2)]
    pub since: TimeMs,
    /// The time that it has to end or to be saved, in seconds.
    #[n(3)]
    pub grace_s: u64,
}

impl Preemption {
    /// When the run is ended; for a suspended one, when it may go on if its CPUs are free.
    pub fn due(&self) -> TimeMs {
        self.since.plus_s(match self.mode {
            PreemptMode::Suspend => HANDOVER_S,
            PreemptMode::Checkpoint => self.grace_s + SAVE_PATIENCE_S,
            _ => self.grace_s,
        })
    }

    /// Why the job left its node.
    pub(crate) fn why(&self) -> String {
        format!("it was preempted by job {}", self.to)
    }
}

impl Job {
    /// True if others may use its CPUs. As in Slurm, it keeps its memory and its GPUs.
    pub fn lends_cpus(&self) -> bool {
        self.preempted.is_some_and(|one| one.mode == PreemptMode::Suspend)
    }

    /// Its preemption, where that ends the run.
    pub fn ended_by_preemption(&self) -> Option<Preemption> {
        self.preempted.filter(|one| one.mode != PreemptMode::Suspend)
    }

    /// Its preemption, while that has still to end or to resume it.
    pub(crate) fn open_preemption(&self) -> Option<Preemption> {
        self.preempted.filter(|_| self.holds_resources() && self.end_order.is_none())
    }
}

impl Book {
    /// Returns whether a chain of preemptions leads from one quality of service to another, or both are the same.
    fn preemption_reaches(&self, from: QosId, to: QosId) -> bool {
        let mut seen = BTreeSet::new();
        let mut open = vec![from];
        while let Some(id) = open.pop() {
            if id == to {
                return true;
            }
            if seen.insert(id)
                && let Some(qos) = self.qos(id)
            {
                open.extend(&qos.preempt);
            }
        }
        false
    }

    /// Refuses a loop that was closed since `before`. A loop from an earlier version does not prevent other changes.
    pub(crate) fn refuse_new_preemption_loop(&self, before: &Self) -> Result<(), Refusal> {
        for qos in self.all_qos() {
            for victim in &qos.preempt {
                let is_new = before.qos(qos.id).is_none_or(|old| !old.preempt.contains(victim));
                if is_new && self.preemption_reaches(*victim, qos.id) {
                    return Err(Refusal::Invalid { what: PREEMPTION_LOOP.to_owned() });
                }
            }
        }
        Ok(())
    }
}

impl State {
    /// Earlier versions accepted loops, in which jobs would take turns for ever. Nobody preempts within one.
    fn qos_preempts(&self, preemptor: &Qos, victim: &Qos) -> bool {
        if !preemptor.preempt.contains(&victim.id) {
            return false;
        }
        if self.entry_version() < version::CHECKED_CHANGES {
            return !victim.preempt.contains(&preemptor.id);
        }
        !self.book.preemption_reaches(victim.id, preemptor.id)
    }

    /// The quality of service that a job is charged to.
    pub fn qos_of(&self, job: &Job) -> Option<&Qos> {
        self.book.qos(job.charge?.qos?).map(|qos| &**qos)
    }

    /// Runs that a preemption has still to end or to resume.
    pub fn preempted(&self) -> impl Iterator<Item = &Job> {
        self.derived.preempted.iter().filter_map(|(_, id)| self.job(*id)).map(|job| &**job)
    }

    /// True while the job for which a run was suspended may still come for its CPUs.
    pub fn awaits_preemptor(&self, preemption: &Preemption, now: TimeMs) -> bool {
        now < preemption.due() && self.job(preemption.to).is_some_and(|job| job.state == JobState::Pending)
    }

    /// How `victim` gives way on `node` to a job of that partition; `None` if it does not.
    pub fn preemption(
        &self,
        (job, partition): (&Job, &Partition),
        (victim, node): (&Job, &Node),
        now: TimeMs,
    ) -> Option<Preemption> {
        let run = victim.run.as_ref().filter(|run| victim.state == JobState::Running && run.holds(node.id))?;
        let is_fixed = victim.het.is_some() || victim.spec.reservation.is_some();
        if is_fixed || victim.end_order.is_some() || victim.preempted.is_some() {
            return None;
        }
        let gives_way = |mode, grace_s: u32| {
            let grace_s = if mode == PreemptMode::Checkpoint && grace_s == 0 { SAVE_S } else { u64::from(grace_s) };
            Some(Preemption { to: job.id, mode, since: now, grace_s })
        };
        match node.inventory.lab.as_deref().map(|lab| (self.is_of_lab(job, lab), self.is_of_lab(victim, lab))) {
            Some((true, false)) => return gives_way(PreemptMode::Checkpoint, 0),
            Some((false, true)) => return None,
            _ => {}
        }
        let (rules, its_qos) = (self.settings.preempt?, self.qos_of(victim));
        let (mode, grace_s) = match rules.by {
            By::Qos => {
                let (own, its) = self.qos_of(job).zip(its_qos)?;
                self.qos_preempts(own, its).then_some((its.preempt_mode, its.grace_s))?
            }
            By::Partition => {
                let its = self.partition(&run.partition).filter(|its| its.tier() < partition.tier())?;
                (its.preempt_mode.unwrap_or_default(), its.grace_s.unwrap_or(0))
            }
        };
        let exempt_s = its_qos.and_then(|qos| qos.preempt_exempt_s).unwrap_or(rules.exempt_s);
        match if matches!(mode, PreemptMode::Cluster | PreemptMode::Within) { rules.mode } else { mode } {
            PreemptMode::Cluster | PreemptMode::Within | PreemptMode::Off => None,
            PreemptMode::Suspend | PreemptMode::Gang => gives_way(PreemptMode::Suspend, 0),
            _ if now < run.placed.plus_s(exempt_s.into()) => None,
            mode => gives_way(mode, grace_s),
        }
    }
}
