//! The priority of a waiting job: the weighted sum of its factors, less its nice value.

use std::collections::BTreeMap;

use gpun_core::{
    QosId, State, TimeMs,
    accounting::{Tres, usage::requested_tres},
    job::Job,
    node::Node,
    partition::Partition,
    preempt::PreemptType,
    priority::{ONE, PriorityFlag, Weights},
    queue::WaitingJob,
    view::{Factors, PriorityView, ShareView},
};

use crate::fair::{FairBranch, FairTree, factor, fraction};

/// Everything besides the job itself from which priorities are computed at one time.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ranking {
    now: TimeMs,
    pub(crate) tree: FairTree,
    cpus: u64,
    nodes: u64,
    job_factor_most: u32,
    qos_most: u32,
    /// Each partition's total of each weighted resource, in the order of the weights.
    totals: BTreeMap<String, Vec<u64>>,
    /// If qualities of service preempt, each has a greater height here than all that it may preempt. Missing means 0.
    heights: BTreeMap<QosId, u32>,
}

/// A job goes before all jobs of a lower class, whatever their priority. Fields are compared from top to bottom.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PriorityClass {
    qos_height: u32,
    partition_tier: u32,
}

/// A job's priority in one partition, split so that the queue can change the user's part by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PriorityParts {
    pub class: PriorityClass,
    /// The part that the site or the user has chosen: association, partition, quality of service and nice value.
    pub assigned: i64,
    /// The priority without fair share and lending, which the queue adds for each user.
    pub own: i64,
    /// The user's branch in the fair tree. `None` means that `own` is the whole priority.
    pub branch: Option<usize>,
}

/// The terms in which the priorities of jobs of the same kind differ.
#[derive(Clone, Copy)]
pub(crate) struct AgeAndNice {
    /// The points for age and, if they depend on the time limit, for size.
    points: i64,
    nice: i64,
}

impl PriorityParts {
    pub(crate) fn plus(self, terms: AgeAndNice) -> Self {
        Self { assigned: self.assigned - terms.nice, own: self.own + terms.points - terms.nice, ..self }
    }

    pub(crate) fn minus(self, terms: AgeAndNice) -> Self {
        Self { assigned: self.assigned + terms.nice, own: self.own - terms.points + terms.nice, ..self }
    }
}

/// The most points for one resource, so that no sum overflows. It is far above the highest priority.
const POINTS_MAX: i128 = 1 << 48;

/// Returns the sum of weights times factors, which are in millionths. Each call rounds down once.
fn weighted<const N: usize>(factors: [(u32, u64); N]) -> i64 {
    let sum = factors.into_iter().map(|(weight, factor)| u64::from(weight).saturating_mul(factor));
    (sum.fold(0, u64::saturating_add) / ONE) as i64
}

/// Returns the points for resources. Both the weights and the factors are in millionths.
fn weighted_tres(weights: &Weights, factors: &[u64]) -> i64 {
    let mut points = 0;
    for ((_, weight), &factor) in weights.tres_weights().zip(factors) {
        let exact = i128::from(weight) * i128::from(factor);
        points += (exact / i128::from(ONE * ONE)).clamp(-POINTS_MAX, POINTS_MAX) as i64;
    }
    points
}

/// Returns what fair share and lending add to each of a user's jobs.
pub(crate) fn user_priority(weights: &Weights, branch: &FairBranch) -> i64 {
    weighted([(weights.fairshare, branch.fairshare), (weights.lent, branch.lent_factor)])
}

impl Ranking {
    pub fn new(state: &State, now: TimeMs) -> Self {
        let weights = state.weights();
        let mut ranking = Self {
            now,
            tree: FairTree::new(state, now),
            job_factor_most: state.partitions().map(|one| one.priority_job_factor.unwrap_or(1)).max().unwrap_or(0),
            qos_most: state.book().all_qos().map(|qos| qos.priority).max().unwrap_or(0),
            heights: qos_heights(state),
            ..Self::default()
        };
        if weights.job_size > 0 {
            for node in state.nodes() {
                ranking.cpus += u64::from(node.inventory.cpus);
                ranking.nodes += 1;
            }
        }
        if weights.has_tres() {
            for partition in state.partitions() {
                let totals = weights.tres_weights().map(|(tres, _)| partition_total(state, partition, tres)).collect();
                ranking.totals.insert(partition.name.clone(), totals);
            }
        }
        ranking
    }

    fn age(&self, weights: &Weights, since: TimeMs) -> u64 {
        fraction(self.now.since_s(since), weights.max_age_s)
    }

    pub(crate) fn age_and_nice(&self, weights: &Weights, waiting: &WaitingJob) -> AgeAndNice {
        let since = if weights.has(PriorityFlag::AccrueAlways) { waiting.job.submitted } else { waiting.eligible };
        let mut points = weighted([(weights.age, self.age(weights, since))]);
        if weights.has(PriorityFlag::SmallRelativeToTime) {
            points += weighted([(weights.job_size, self.size_factor(weights, &waiting.job))]);
        }
        AgeAndNice { points, nice: i64::from(waiting.nice) }
    }

    fn size_factor(&self, weights: &Weights, job: &Job) -> u64 {
        if weights.job_size == 0 {
            return 0;
        }
        let cpus = fraction(job.spec.cpus_of_job(), self.cpus);
        let nodes = fraction(job.spec.nodes_min().into(), self.nodes);
        let size = if weights.has(PriorityFlag::SmallRelativeToTime) {
            job.time_limit.seconds().map_or(0, |seconds| cpus.max(nodes) / seconds.div_ceil(60).max(1))
        } else {
            (cpus + nodes) / 2
        };
        if weights.favor_small { ONE - size } else { size }
    }

    fn tres_factors(&self, state: &State, job: &Job, partition: &Partition) -> Vec<u64> {
        let Some(totals) = self.totals.get(&partition.name) else { return Vec::new() };
        let requested = requested_tres(state, &job.spec);
        let mut factors = Vec::with_capacity(totals.len());
        let weights = state.weights();
        for ((tres, _), &total) in weights.tres_weights().zip(totals) {
            factors.push(factor(weights, PriorityFlag::NoNormalTres, requested.get(tres).copied().unwrap_or(0), total));
        }
        factors
    }

    fn factors(&self, state: &State, job: &Job, partition: &Partition, branch: Option<&FairBranch>) -> Factors {
        let weights = state.weights();
        let waits_since = if weights.has(PriorityFlag::AccrueAlways) { Some(job.submitted) } else { job.eligible };
        let job_factor = partition.priority_job_factor.unwrap_or(1);
        let qos_priority = state.qos_of(job).map_or(0, |qos| qos.priority);
        // A job that was moved has had its turn, and lost it through no fault of its own.
        let age = if job.moved.is_some() { ONE } else { waits_since.map_or(0, |since| self.age(weights, since)) };
        Factors {
            age,
            association: branch.map_or(0, |branch| branch.priority_factor),
            // A user who is not in the tree has used nothing.
            fairshare: branch.map_or(ONE, |branch| branch.fairshare),
            job_size: self.size_factor(weights, job),
            partition: factor(weights, PriorityFlag::NoNormalPart, job_factor.into(), self.job_factor_most.into()),
            qos: factor(weights, PriorityFlag::NoNormalQos, qos_priority.into(), self.qos_most.into()),
            lent: branch.map_or(0, |branch| branch.lent_factor),
            tres: self.tres_factors(state, job, partition),
        }
    }

    pub(crate) fn parts(&self, state: &State, job: &Job, partition: &Partition) -> PriorityParts {
        let weights = state.weights();
        let branch = self.tree.find(&job.payer());
        let factors = self.factors(state, job, partition, branch.map(|at| &self.tree.branches[at]));
        let class = PriorityClass { qos_height: self.height(job), partition_tier: partition.tier() };

        let by_site = weighted([
            (weights.association, factors.association),
            (weights.partition, factors.partition),
            (weights.qos, factors.qos),
        ]);
        let assigned = by_site - i64::from(job.spec.nice);
        // Age and size are rounded by themselves, so that `PriorityParts::minus` can remove exactly those amounts.
        let own = assigned
            + weighted([(weights.age, factors.age)])
            + weighted([(weights.job_size, factors.job_size)])
            + weighted_tres(weights, &factors.tres);
        let whole = own + weighted([(weights.fairshare, factors.fairshare), (weights.lent, factors.lent)]);

        // A cap or a fixed value covers the whole priority, so such a job gets no branch for the queue to add.
        match job.fixed_priority().map(i64::from) {
            Some(cap) if job.priority_is_most => {
                PriorityParts { class, assigned: assigned.min(cap), own: whole.min(cap), branch: None }
            }
            Some(fixed) => PriorityParts { class, assigned: fixed, own: fixed, branch: None },
            None if branch.is_none() => PriorityParts { class, assigned, own: whole, branch },
            None => PriorityParts { class, assigned, own, branch },
        }
    }

    /// Returns the height of the job's quality of service, which is above 0 if it may preempt another.
    pub(crate) fn height(&self, job: &Job) -> u32 {
        job.charge.and_then(|charge| self.heights.get(&charge.qos?)).copied().unwrap_or(0)
    }

    /// Returns the priority of a job in a partition, as users see it.
    pub(crate) fn priority_in(&self, state: &State, job: &Job, partition: &Partition) -> u32 {
        if job.fixed_priority() == Some(0) {
            return 0;
        }
        let parts = self.parts(state, job, partition);
        let of_user = parts.branch.map_or(0, |at| user_priority(state.weights(), &self.tree.branches[at]));
        // 0 would mean that the job is held, and the upper bound is the value of `--priority=TOP`.
        (parts.own + of_user).clamp(1, i64::from(u32::MAX - 1)) as u32
    }

    /// Returns the job's highest priority in any of its partitions.
    pub fn priority(&self, state: &State, job: &Job) -> u32 {
        let all = state.partitions_of(job).map(|partition| self.priority_in(state, job, partition));
        all.max().or(job.fixed_priority()).unwrap_or(1)
    }

    /// Returns a job's priority in each of its partitions, as `sprio` shows it.
    pub fn views(&self, state: &State, job: &Job) -> Vec<PriorityView> {
        let branch = self.tree.find(&job.payer()).map(|at| &self.tree.branches[at]);
        let mut views = Vec::new();
        for partition in state.partitions_of(job) {
            let factors = match job.fixed_priority() {
                Some(_) => None,
                None => Some(self.factors(state, job, partition, branch)),
            };
            views.push(PriorityView {
                job: job.id,
                partition: partition.name.clone(),
                uid: job.owner.uid,
                user: job.owner.user.clone(),
                account: job.spec.account.clone(),
                qos: job.spec.qos.clone(),
                priority: self.priority_in(state, job, partition),
                nice: job.spec.nice,
                factors,
            });
        }
        views
    }

    /// Returns the fair tree, as `sshare` shows it.
    pub fn shares(&self, state: &State) -> Vec<ShareView> {
        self.tree.views(state)
    }
}

fn partition_total(state: &State, partition: &Partition, tres: &Tres) -> u64 {
    match tres {
        Tres::License(name) => state.license_total(name).map_or(0, u64::from),
        _ => state.nodes_of(partition).map(|node| node_total(node, tres)).sum(),
    }
}

fn node_total(node: &Node, tres: &Tres) -> u64 {
    match tres {
        Tres::Cpu | Tres::Billing => node.inventory.cpus.into(),
        Tres::Memory => node.inventory.memory.0,
        Tres::Node => 1,
        Tres::Gres { name, kind } => node.gres_count(name, kind.as_deref()).into(),
        _ => 0,
    }
}

/// The longest chain of qualities of service that preempt each other that is followed.
const HEIGHT_MAX: u32 = 16;

/// Computes [`Ranking::heights`]. A job must be planned before those that it preempts, or they would take back the
/// resources that they gave up.
fn qos_heights(state: &State) -> BTreeMap<QosId, u32> {
    let mut heights = BTreeMap::new();
    if !state.settings().preempt.is_some_and(|rules| rules.by == PreemptType::Qos) {
        return heights;
    }
    for _ in 0..HEIGHT_MAX {
        let mut next = BTreeMap::new();
        for qos in state.book().all_qos() {
            let highest_victim = qos.preempt.iter().map(|victim| heights.get(victim).copied().unwrap_or(0)).max();
            if let Some(height) = highest_victim {
                next.insert(qos.id, height + 1);
            }
        }
        if next == heights {
            break;
        }
        heights = next;
    }
    heights
}
