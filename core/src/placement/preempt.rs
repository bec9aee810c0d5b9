//! Decides whether one job may preempt another, and how. The planner and `apply` both use [`State::preemption`].
//!
//! The first of these rules that applies decides:
//!
//! 1. On a lab's machine, the lab's jobs preempt by checkpoint every guest that is not leaving yet, and guests never
//!    preempt the lab's jobs.
//! 2. A job is not preempted if it is heterogeneous, runs in a reservation, or is suspended, ending or preempted.
//! 3. An unused session gives way to any job. Once it is woken, a batch job that has started meanwhile moves for it.
//!    See [`crate::session`].
//! 4. The site's [`PreemptRules`] compare the jobs' qualities of service or their partitions' tiers. Without such rules, no
//!    other job is preempted.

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

/// The time that a preempted job has to be saved, unless it has a grace time.
pub const SAVE_S: u64 = 120;
/// A job that is not saved this long after its time is requeued. Its node is of an earlier version, or does not answer.
pub(crate) const SAVE_PATIENCE_S: u64 = 15;
/// The time for which the CPUs of a suspended job are kept for the job that preempted it.
const HANDOVER_S: u64 = 10;

/// The `what` of the [`Refusal::Invalid`] for qualities of service that would preempt each other.
pub const PREEMPTION_LOOP: &str = "a QOS preemption loop";

/// The property that lets one job preempt another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum PreemptType {
    /// The preemptor's quality of service lists the victim's.
    #[n(0)]
    Qos,
    /// The preemptor's partition has a higher tier.
    #[n(1)]
    Partition,
}

/// The site's settings for preemption. A lab's jobs displace guests regardless of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct PreemptRules {
    #[n(0)]
    pub by: PreemptType,
    /// The mode that applies unless the victim's quality of service or partition names one.
    #[n(1)]
    pub mode: PreemptMode,
    /// The time after its placement during which a job is not preempted, except by suspension.
    #[n(2)]
    pub exempt_s: u32,
}

/// The least time between two tries to save a job for a woken session.
const RETRY_MIN_S: u64 = 30;

/// The record of a run's preemption.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Preemption {
    /// The preempting job.
    #[n(0)]
    pub to: JobId,
    /// The mode is `Cancel`, `Requeue`, `Suspend` or `Checkpoint`.
    #[n(1)]
    pub mode: PreemptMode,
    #[n(2)]
    pub since: TimeMs,
    /// The time that the run has to end or to be saved.
    #[n(3)]
    pub grace_s: u64,
    /// Whether the run continues where it is if it is not saved in that time.
    #[cbor(n(4), default, skip_if = "std::ops::Not::not")]
    pub may_stay: bool,
    /// Whether an earlier preemption has suspended the run, so that other jobs may still have its CPUs.
    #[cbor(n(5), default, skip_if = "std::ops::Not::not")]
    pub follows_suspension: bool,
}

impl Preemption {
    fn new(preemptor: &Job, mode: PreemptMode, grace_s: u32, now: TimeMs) -> Self {
        let grace_s = if mode == PreemptMode::Checkpoint && grace_s == 0 { SAVE_S } else { u64::from(grace_s) };
        Self { to: preemptor.id, mode, since: now, grace_s, ..Self::default() }
    }

    /// Returns when the run is ended by force. For a suspended run, returns when it may resume if its CPUs are free.
    pub fn due(&self) -> TimeMs {
        self.since.plus_s(match self.mode {
            PreemptMode::Suspend => HANDOVER_S,
            PreemptMode::Checkpoint => self.grace_s + SAVE_PATIENCE_S,
            _ => self.grace_s,
        })
    }

    /// Returns the text for `Move::why`.
    pub(crate) fn cause_text(&self) -> String {
        format!("it was preempted by job {}", self.to)
    }
}

impl Job {
    /// Returns true if a preemption has suspended the job, so that others may use its CPUs. As in Slurm, it keeps its
    /// memory and its GPUs.
    pub fn lends_cpus(&self) -> bool {
        self.preempted
            .is_some_and(|preemption| preemption.mode == PreemptMode::Suspend || preemption.follows_suspension)
    }

    /// Returns true if the job's run is ending, or is being saved to make room.
    pub fn is_leaving(&self) -> bool {
        self.end_order.is_some() || self.ended_by_preemption().is_some() || self.is_giving_way()
    }

    /// Returns the job's preemption, unless that only suspends it.
    pub fn ended_by_preemption(&self) -> Option<Preemption> {
        self.preempted.filter(|preemption| preemption.mode != PreemptMode::Suspend)
    }

    /// Returns the job's preemption while that has yet to end or to resume the run.
    pub(crate) fn open_preemption(&self) -> Option<Preemption> {
        if self.holds_resources() && self.end_order.is_none() { self.preempted } else { None }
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
    /// Returns true if the first quality of service may preempt the second.
    ///
    /// Earlier versions accepted loops, in which jobs would preempt each other for ever. So nobody preempts within a
    /// loop.
    fn qos_preempts(&self, preemptor: &Qos, victim: &Qos) -> bool {
        if !preemptor.preempt.contains(&victim.id) {
            return false;
        }
        if self.entry_version() < version::CHECKED_CHANGES {
            return !victim.preempt.contains(&preemptor.id);
        }
        !self.book.preemption_reaches(victim.id, preemptor.id)
    }

    /// Returns the quality of service that a job is charged to.
    pub fn qos_of(&self, job: &Job) -> Option<&Qos> {
        self.book.qos(job.charge?.qos?).map(|qos| &**qos)
    }

    /// Returns the jobs that a preemption has yet to end or to resume.
    pub fn preempted(&self) -> impl Iterator<Item = &Job> {
        self.derived.preempted.iter().filter_map(|(_, id)| self.job(*id)).map(|job| &**job)
    }

    /// Returns true while the job for which a run was suspended may still take its CPUs.
    pub(crate) fn awaits_preemptor(&self, preemption: &Preemption, now: TimeMs) -> bool {
        now < preemption.due() && self.job(preemption.to).is_some_and(|job| job.state == JobState::Pending)
    }

    /// Returns true if the free ones among the CPUs that a job has lent are kept for it, so that it can resume.
    pub fn keeps_lent_cpus(&self, job: &Job, now: TimeMs) -> bool {
        let suspension = job.preempted.filter(|preemption| preemption.mode == PreemptMode::Suspend);
        suspension.is_some_and(|preemption| !self.awaits_preemptor(&preemption, now)) && !self.is_barred(job.owner.uid)
    }

    /// Returns true if `node` belongs to the lab of `job`, and `other` is a guest there.
    pub(crate) fn is_guest_of(&self, other: &Job, job: &Job, node: &Node) -> bool {
        node.inventory.lab.as_deref().is_some_and(|lab| self.is_of_lab(job, lab) && !self.is_of_lab(other, lab))
    }

    /// Returns true if `victim` is a batch job that has started during the session's sleep, loses no work by a move, and
    /// does not rank above the session. A job that starts after the wake is safe, so the two cannot take turns.
    fn moves_for_woken(
        &self,
        (session, partition): (&Job, &Partition),
        (victim, node): (&Job, &Node),
        now: TimeMs,
    ) -> bool {
        let (Some(order), Some(woken), Some(run)) = (&session.yielded, session.eligible, &victim.run) else {
            return false;
        };
        let Some(theirs) = self.partition(&run.partition) else { return false };
        if theirs.tier() > partition.tier() || theirs.preempt_mode == Some(PreemptMode::Off) {
            return false;
        }
        if let (Some(ours), Some(theirs)) = (self.qos_of(session), self.qos_of(victim))
            && (theirs.priority > ours.priority || self.qos_preempts(theirs, ours))
        {
            return false;
        }
        let is_worth_a_try = match run.stayed {
            None => self.can_move(victim, &node.inventory),
            // The cause may pass, as a full disk does. But each try can pause the job, so the intervals double.
            Some(stayed) => now >= stayed.plus_s(stayed.since_s(woken).max(RETRY_MIN_S)),
        };
        (order.since..woken).contains(&run.placed)
            && !victim.spec.session
            && victim.may_requeue()
            && victim.slow_save.is_none()
            && is_worth_a_try
    }

    /// Returns true if a job that was to make room for this woken session could not be saved.
    pub fn has_job_stayed_for(&self, session: &Job) -> bool {
        let (Some(order), Some(woken)) = (&session.yielded, session.eligible) else { return false };
        let running = self.nodes().flat_map(|node| &node.taken.jobs).filter_map(|id| self.job(*id)?.run.as_ref());
        running.filter(|run| (order.since..woken).contains(&run.placed)).any(|run| run.stayed >= Some(woken))
    }

    /// Returns how `job`, which is to run in `partition`, would preempt `victim` on `node`, or `None` if it may not.
    pub fn preemption(
        &self,
        (job, partition): (&Job, &Partition),
        (victim, node): (&Job, &Node),
        now: TimeMs,
    ) -> Option<Preemption> {
        let run = victim.run.as_ref()?;
        if !victim.holds_resources() || !run.holds(node.id) || victim.is_leaving() {
            return None;
        }
        let is_protected =
            victim.state != JobState::Running || victim.het.is_some() || victim.spec.reservation.is_some();
        let displaces_all = self.entry_version() >= version::RIGHTS_ON_EVERY_PATH;
        if self.is_guest_of(victim, job, node) && (displaces_all || !is_protected) {
            let follows_suspension = victim.lends_cpus();
            return Some(Preemption { follows_suspension, ..Preemption::new(job, PreemptMode::Checkpoint, 0, now) });
        }
        if is_protected || self.is_guest_of(job, victim, node) {
            return None;
        }
        if self.would_give_way(victim) || self.moves_for_woken((job, partition), (victim, node), now) {
            return Some(Preemption { may_stay: true, ..Preemption::new(job, PreemptMode::Checkpoint, 0, now) });
        }

        let rules = self.settings.preempt?;
        let victim_qos = self.qos_of(victim);
        let (victim_mode, grace_s) = match rules.by {
            PreemptType::Qos => {
                let victim_qos = victim_qos?;
                if !self.qos_preempts(self.qos_of(job)?, victim_qos) {
                    return None;
                }
                (victim_qos.preempt_mode, victim_qos.grace_s)
            }
            PreemptType::Partition => {
                let victim_partition = self.partition(&run.partition)?;
                if victim_partition.tier() >= partition.tier() {
                    return None;
                }
                (victim_partition.preempt_mode.unwrap_or_default(), victim_partition.grace_s.unwrap_or(0))
            }
        };
        let mode = match victim_mode {
            PreemptMode::Cluster | PreemptMode::Within => rules.mode,
            mode => mode,
        };
        let exempt_s = victim_qos.and_then(|qos| qos.preempt_exempt_s).unwrap_or(rules.exempt_s);
        match mode {
            PreemptMode::Cluster | PreemptMode::Within | PreemptMode::Off => None,
            PreemptMode::Suspend | PreemptMode::Gang => Some(Preemption::new(job, PreemptMode::Suspend, 0, now)),
            _ if now < run.placed.plus_s(exempt_s.into()) => None,
            _ => Some(Preemption::new(job, mode, grace_s, now)),
        }
    }
}
