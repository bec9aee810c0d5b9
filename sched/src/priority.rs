//! The priority of a waiting job: the weighted sum of its factors, less its nice value.

use std::collections::BTreeMap;

use gpun_core::{
    QosId, State, TimeMs,
    accounting::{Tres, usage::asked},
    job::Job,
    node::Node,
    partition::Partition,
    preempt::By,
    priority::{ONE, Weights},
    queue::Waiting,
    view::{Factors, PriorityView, ShareView},
};

use crate::fair::{Branch, Tree, fraction};

/// All that priorities are computed from at one time, besides the jobs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ranking {
    now: TimeMs,
    pub(crate) tree: Tree,
    cpus: u64,
    nodes: u64,
    job_factor_most: u32,
    qos_most: u32,
    /// What each partition has of the weighted resources.
    totals: BTreeMap<String, Vec<u64>>,
    /// Where qualities of service preempt: each has a higher number than those that give way to it.
    heights: BTreeMap<QosId, u32>,
}

/// A priority in its parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Points {
    /// It goes before all of a lower class: the height of its quality of service, then its partition's tier.
    pub class: (u32, u32),
    /// What the site or the user has decided: association, partition, quality of service, nice.
    pub given: i64,
    /// That with age and size, and without what all of the user's jobs share.
    pub own: i64,
    /// Where its user is in the tree; none if `own` is the whole priority.
    pub branch: Option<usize>,
}

fn weighted<const N: usize>(factors: [(u32, u64); N]) -> i64 {
    (factors.into_iter().map(|(weight, factor)| u64::from(weight) * factor).sum::<u64>() / ONE) as i64
}

/// What a user's place in the tree adds to each job.
pub(crate) fn shared(weights: &Weights, branch: &Branch) -> i64 {
    weighted([(weights.fairshare, branch.fairshare), (weights.lent, branch.lent_factor)])
}

impl Ranking {
    /// As of that time.
    pub fn new(state: &State, now: TimeMs) -> Self {
        let weights = state.weights();
        let sized = || state.nodes().take(if weights.job_size > 0 { usize::MAX } else { 0 });
        let totals = |partition: &Partition| {
            let total = |(tres, _): &(Tres, u32)| match tres {
                Tres::License(name) => state.license_total(name).map_or(0, u64::from),
                _ => state.nodes_of(partition).map(|node| has(node, tres)).sum(),
            };
            (partition.name.clone(), weights.tres.iter().map(total).collect())
        };
        Self {
            now,
            tree: Tree::new(state, now),
            cpus: sized().map(|node| u64::from(node.inventory.cpus)).sum(),
            nodes: sized().count() as u64,
            job_factor_most: state.partitions().map(|one| one.priority_job_factor.unwrap_or(1)).max().unwrap_or(0),
            qos_most: state.book().all_qos().map(|qos| qos.priority).max().unwrap_or(0),
            totals: state.partitions().filter(|_| !weights.tres.is_empty()).map(|one| totals(one)).collect(),
            heights: heights(state),
        }
    }

    fn age(&self, weights: &Weights, eligible: TimeMs) -> u64 {
        fraction(self.now.since_s(eligible), weights.max_age_s)
    }

    /// What a job's nice value and age add to `given` and to `own`.
    pub(crate) fn personal(&self, weights: &Weights, job: &Waiting) -> (i64, i64) {
        let nice = i64::from(job.nice);
        (-nice, weighted([(weights.age, self.age(weights, job.eligible))]) - nice)
    }

    fn factors(&self, state: &State, job: &Job, partition: &Partition, branch: Option<&Branch>) -> Factors {
        let weights = state.weights();
        let age = match job.eligible {
            // It had its turn, and lost it through no fault of its own.
            _ if job.moved.is_some() => ONE,
            since => since.map_or(0, |since| self.age(weights, since)),
        };
        let size = || {
            let cpus = fraction(job.spec.cpus_of_job(), self.cpus);
            let size = (cpus + fraction(job.spec.nodes_min().into(), self.nodes)) / 2;
            if weights.favor_small { ONE - size } else { size }
        };
        let tres = self.totals.get(&partition.name).map(|totals| {
            let asks = asked(state, &job.spec);
            let part =
                |((tres, _), total): (&(Tres, u32), &u64)| fraction(asks.get(tres).copied().unwrap_or(0), *total);
            weights.tres.iter().zip(totals).map(part).collect()
        });
        Factors {
            age,
            association: branch.map_or(0, |branch| branch.priority_factor),
            // One who is new has used nothing.
            fairshare: branch.map_or(ONE, |branch| branch.fairshare),
            job_size: if weights.job_size > 0 { size() } else { 0 },
            partition: fraction(partition.priority_job_factor.unwrap_or(1).into(), self.job_factor_most.into()),
            qos: state.qos_of(job).map_or(0, |qos| fraction(qos.priority.into(), self.qos_most.into())),
            lent: branch.map_or(0, |branch| branch.lent_factor),
            tres: tres.unwrap_or_default(),
        }
    }

    pub(crate) fn points(&self, state: &State, job: &Job, partition: &Partition) -> Points {
        let (weights, at) = (state.weights(), self.tree.find(&job.payer()));
        let branch = at.map(|at| &self.tree.branches[at]);
        let factors = self.factors(state, job, partition, branch);
        let given = weighted([
            (weights.association, factors.association),
            (weights.partition, factors.partition),
            (weights.qos, factors.qos),
        ]) - i64::from(job.spec.nice);
        let tres = weights.tres.iter().zip(&factors.tres).map(|((_, weight), factor)| weighted([(*weight, *factor)]));
        let own = given + weighted([(weights.age, factors.age)]) + weighted([(weights.job_size, factors.job_size)]);
        let own = own + tres.sum::<i64>();
        let class = (self.height(job), partition.tier());
        let whole = || own + weighted([(weights.fairshare, factors.fairshare), (weights.lent, factors.lent)]);
        match job.fixed_priority().map(i64::from) {
            Some(most) if job.priority_is_most => {
                Points { class, given: given.min(most), own: whole().min(most), branch: None }
            }
            Some(fixed) => Points { class, given: fixed, own: fixed, branch: None },
            None if at.is_none() => Points { class, given, own: whole(), branch: None },
            None => Points { class, given, own, branch: at },
        }
    }

    /// Above 0 if the job's quality of service preempts another.
    pub(crate) fn height(&self, job: &Job) -> u32 {
        job.charge.and_then(|charge| self.heights.get(&charge.qos?)).copied().unwrap_or(0)
    }

    /// The priority of a job in a partition, as it is shown.
    pub fn priority_in(&self, state: &State, job: &Job, partition: &Partition) -> u32 {
        if job.fixed_priority() == Some(0) {
            return 0;
        }
        let points = self.points(state, job, partition);
        let shared = points.branch.map_or(0, |at| shared(state.weights(), &self.tree.branches[at]));
        (points.own + shared).clamp(1, i64::from(u32::MAX - 1)) as u32
    }

    /// The highest that a job has in any of its partitions.
    pub fn priority(&self, state: &State, job: &Job) -> u32 {
        let all = state.partitions_of(job).map(|partition| self.priority_in(state, job, partition));
        all.max().or(job.fixed_priority()).unwrap_or(1)
    }

    /// A job's priority in each of its partitions, as `sprio` shows it.
    pub fn views(&self, state: &State, job: &Job) -> Vec<PriorityView> {
        let branch = self.tree.find(&job.payer()).map(|at| &self.tree.branches[at]);
        let view = |partition: &Partition| PriorityView {
            job: job.id,
            partition: partition.name.clone(),
            uid: job.owner.uid,
            user: job.owner.user.clone(),
            account: job.spec.account.clone(),
            qos: job.spec.qos.clone(),
            priority: self.priority_in(state, job, partition),
            nice: job.spec.nice,
            factors: job.fixed_priority().is_none().then(|| self.factors(state, job, partition, branch)),
        };
        state.partitions_of(job).map(|partition| view(partition)).collect()
    }

    /// The fair tree, as `sshare` shows it.
    pub fn shares(&self, state: &State) -> Vec<ShareView> {
        self.tree.views(state)
    }
}

/// How much of a resource a node has.
fn has(node: &Node, tres: &Tres) -> u64 {
    match tres {
        Tres::Cpu | Tres::Billing => node.inventory.cpus.into(),
        Tres::Memory => node.inventory.memory.0,
        Tres::Node => 1,
        Tres::Gres { name, kind } => node.gres_count(name, kind.as_deref()).into(),
        _ => 0,
    }
}

/// Chains of qualities of service that preempt each other are followed so far.
const HEIGHT_MAX: u32 = 16;

/// A job has to be planned before those that it preempts, or they would take back what they gave up.
fn heights(state: &State) -> BTreeMap<QosId, u32> {
    let mut heights = BTreeMap::new();
    let is_on = state.settings().preempt.is_some_and(|rules| rules.by == By::Qos);
    for _ in 0..if is_on { HEIGHT_MAX } else { 0 } {
        let height = |below: &QosId| heights.get(below).copied().unwrap_or(0) + 1;
        let next = state.book().all_qos().filter_map(|qos| Some((qos.id, qos.preempt.iter().map(height).max()?)));
        let next: BTreeMap<QosId, u32> = next.collect();
        if next == heights {
            break;
        }
        heights = next;
    }
    heights
}
