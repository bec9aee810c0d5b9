//! Checks jobs against the limits of accounting, when they are submitted and when they are about to start.
//!
//! Four kinds of limit are checked: on the number of jobs in a group, on the size of a single job, on what a group uses
//! over time, and on the resources that a group holds. Within each kind, the quality of service is checked before the
//! associations, and a limit that it sets replaces the association's corresponding limit. The limits of a partition's
//! quality of service apply as well. The first limit that is exceeded becomes the job's reason, so the order of the
//! checks is visible to users.
//!
//! A waiting job is checked with the least resources that it could get, and again with those of its placement.

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};

use super::{
    Association, Limits, Qos, QosFlag, Rule, Tres, TresClass,
    budget::{Budget, LASTING_RULES},
    gpu_parts::millionths,
    meter::{Draw, GroupDraw, time_left_ms},
    usage::{Charge, GroupUsage, UsageGroup, least_tres, placed_tres, tres_of_run},
};
use crate::{
    NodeId, QosId, Refusal, State, TimeLimit, TimeMs,
    command::Placement,
    job::{Job, Owner},
    priority::ONE,
    spec::JobSpec,
    version,
};

/// A limit that a job exceeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct ExceededLimit {
    /// `true` for a limit of a quality of service, `false` for one of an association.
    #[n(0)]
    pub of_qos: bool,
    #[n(1)]
    pub rule: Rule,
    /// The class of the resource, if the rule is about one.
    #[n(2)]
    pub tres: Option<TresClass>,
}

/// The charge of a submission, with the names of its account and its quality of service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedCharge {
    pub charge: Charge,
    pub account: Option<String>,
    pub qos: Option<String>,
}

/// The usage of the jobs that a plan has started so far. It counts in addition to the usage in the state.
#[derive(Debug, Clone, Default)]
pub struct PlannedUsage {
    held: BTreeMap<UsageGroup, GroupUsage>,
    draws: BTreeMap<UsageGroup, GroupDraw>,
}

impl PlannedUsage {
    /// Counts a job that is going to start, with the least resources that it could get.
    pub fn start(&mut self, state: &State, job: &Job) {
        if let Some(charge) = state.enforced_charge(job) {
            self.add(state, job, &JobStart::at_least(state, job, charge));
        }
    }

    /// Counts a job that the plan places.
    pub fn place(&mut self, state: &State, job: &Job, placement: &Placement) {
        if let Some(charge) = state.enforced_charge(job) {
            self.add(state, job, &JobStart::placed(state, job, charge, placement));
        }
    }

    fn add(&mut self, state: &State, job: &Job, start: &JobStart) {
        let holders: BTreeSet<UsageGroup> =
            start.charges.iter().flat_map(|charge| state.book.holders(*charge, job.owner.uid)).collect();
        for holder in holders {
            self.held.entry(holder.clone()).or_default().add(&start.usage);
            self.draws.entry(holder).or_default().add(&start.draw);
        }
    }
}

/// The usage that a waiting job would add by starting.
struct JobStart {
    /// The job's own charge, and one for the quality of service of each of its partitions.
    charges: Vec<Charge>,
    usage: GroupUsage,
    draw: Draw,
    nodes: u64,
    time_limit: TimeLimit,
}

impl JobStart {
    fn at_least(state: &State, job: &Job, charge: Charge) -> Self {
        let tres = least_tres(state, &job.spec);
        Self {
            charges: state.charges(charge, state.partitions_used_by(job)),
            draw: state.draw_of_start(job, tres.clone(), job.time_limit),
            usage: GroupUsage::of_run(tres, &[]),
            nodes: u64::from(job.spec.nodes_min()),
            time_limit: job.time_limit,
        }
    }

    fn placed(state: &State, job: &Job, charge: Charge, placement: &Placement) -> Self {
        if state.entry_version() < version::SITES {
            return Self::at_least(state, job, charge);
        }
        let tres = placed_tres(state, job, &placement.partition, &placement.allocs);
        let time_limit = placement.time_limit.unwrap_or(job.time_limit);
        let partition = state.partition(&placement.partition).map(|partition| &**partition);
        Self {
            charges: state.charges(charge, partition.into_iter()),
            draw: state.draw_of_start(job, tres.clone(), time_limit),
            usage: GroupUsage::of_run(tres, &placement.allocs),
            nodes: placement.allocs.len() as u64,
            time_limit,
        }
    }
}

/// Which jobs a limit on their number counts.
#[derive(Clone, Copy)]
enum JobCount {
    Running,
    Submitted,
}

impl JobCount {
    fn of(self, used: &GroupUsage) -> u64 {
        match self {
            Self::Running => used.jobs,
            Self::Submitted => used.submitted,
        }
    }
}

/// A group of jobs within a quality of service, with the rules that limit it.
struct QosGroup {
    holder: UsageGroup,
    running_rule: Rule,
    submitted_rule: Rule,
    tres_rule: Rule,
    run_minutes_rule: Rule,
}

/// An increase of usage that is tested against limits, together with the usage that exists already.
struct UsageIncrease<'a> {
    state: &'a State,
    tally: Option<&'a PlannedUsage>,
    added: &'a GroupUsage,
}

impl UsageIncrease<'_> {
    /// Returns whether a group would exceed `limit` after the increase. `measure` selects the number to compare.
    fn exceeds(&self, holder: &UsageGroup, limit: Option<u64>, measure: impl Fn(&GroupUsage) -> u64) -> bool {
        limit.is_some_and(|limit| self.total(holder, |used| measure(used).into()) > limit.into())
    }

    /// Returns what `measure` selects of a group's usage after the increase.
    fn total(&self, holder: &UsageGroup, measure: impl Fn(&GroupUsage) -> u128) -> u128 {
        let in_plan = self.tally.and_then(|tally| tally.held.get(holder));
        self.state.used(holder).into_iter().chain(in_plan).chain([self.added]).map(measure).sum()
    }

    /// Returns whether the increase includes a resource and takes a group over its limit of that resource.
    fn exceeds_tres(&self, holder: &UsageGroup, tres: &Tres, limit: u64) -> bool {
        if *tres == Tres::Node && self.state.entry_version() >= version::REQUEST_RULES {
            return self.nodes_after(holder) > limit;
        }
        // A group may be over a limit that was lowered. That must not stop jobs which take none of the resource.
        let amount = |used: &GroupUsage| millionths(&used.tres, tres);
        amount(self.added) > 0 && self.total(holder, amount) > u128::from(limit) * u128::from(ONE)
    }

    /// Returns the fewest distinct nodes that a group would be on after the increase.
    fn nodes_after(&self, holder: &UsageGroup) -> u64 {
        let in_state = self.state.used(holder);
        let in_plan = self.tally.and_then(|tally| tally.held.get(holder));
        let mut new_nodes: BTreeSet<&NodeId> = self.added.nodes.keys().collect();
        new_nodes.extend(in_plan.into_iter().flat_map(|planned| planned.nodes.keys()));
        new_nodes.retain(|node| !in_state.is_some_and(|used| used.nodes.contains_key(*node)));
        let known = in_state.map_or(0, |used| used.nodes.len()) + new_nodes.len();
        // A job that the plan has counted without placing it, as it does a preemptor, may take further nodes.
        let unplaced =
            in_plan.map_or(0, |planned| planned.tres(&Tres::Node).saturating_sub(planned.nodes.values().sum()));
        // A job without nodes yet may get those that the group is on already.
        (known as u64).saturating_add(unplaced).max(self.added.tres(&Tres::Node))
    }
}

/// The size of a single job.
struct JobSize<'a> {
    tres: &'a BTreeMap<Tres, u64>,
    nodes: u64,
    /// The time limit. It is `None` if a submission names none, and `u64::MAX` if it is unlimited.
    minutes: Option<u64>,
}

impl<'a> JobSize<'a> {
    fn new(tres: &'a BTreeMap<Tres, u64>, nodes: u64, time_limit: Option<TimeLimit>) -> Self {
        let minutes = time_limit.map(|limit| limit.seconds().map_or(u64::MAX, |seconds| seconds.div_ceil(60)));
        Self { tres, nodes, minutes }
    }

    fn violates(&self, rule: Rule, tres: &Tres, limit: u64) -> bool {
        let amount = millionths(self.tres, tres);
        let limit = u128::from(limit) * u128::from(ONE);
        match rule {
            Rule::MaxTresPerNode => amount.div_ceil(self.nodes.max(1).into()) > limit,
            Rule::MaxTresMin => self.minutes.is_some_and(|minutes| amount.saturating_mul(minutes.into()) > limit),
            Rule::MinTres => amount < limit,
            _ => amount > limit,
        }
    }

    /// Returns the first of `limits` that the job violates, among those for which `applies` holds.
    fn first_violated(
        &self,
        limits: &Limits,
        applies: impl Fn(Rule, Option<&Tres>) -> bool,
    ) -> Option<(Rule, Option<TresClass>)> {
        if let Some(max) = limits.plain(Rule::MaxWallMin)
            && self.minutes.is_some_and(|minutes| minutes > max)
            && applies(Rule::MaxWallMin, None)
        {
            return Some((Rule::MaxWallMin, None));
        }
        for rule in [Rule::MaxTres, Rule::MaxTresPerNode, Rule::MaxTresMin, Rule::MinTres] {
            for (tres, limit) in limits.of(rule) {
                let Some(tres) = tres else { continue };
                if applies(rule, Some(tres)) && self.violates(rule, tres, limit) {
                    return Some((rule, Some(tres.class())));
                }
            }
        }
        None
    }
}

/// The records whose limits apply to one charge of a job.
struct ApplicableLimits<'a> {
    qos: Option<&'a Qos>,
    /// The job's association and those above it.
    chain: Vec<&'a Association>,
    /// The limits of the job's association, including those that it inherits.
    association_limits: Limits,
    charge: Charge,
    uid: u32,
}

impl<'a> ApplicableLimits<'a> {
    fn new(state: &'a State, charge: Charge, uid: u32) -> Self {
        let book = &state.book;
        let (chain, association_limits) = match charge.association.and_then(|id| book.association(id)) {
            Some(association) => (book.chain(association).collect(), book.limits_of(association)),
            None => (Vec::new(), Limits::default()),
        };
        let qos = charge.qos.and_then(|id| book.qos(id)).map(|qos| &**qos);
        Self { qos, chain, association_limits, charge, uid }
    }

    /// Returns the job's groups in a quality of service: all of its jobs, those of the account, and those of the user.
    fn qos_groups(&self, qos: &Qos) -> [QosGroup; 3] {
        let account = self.chain.first().map(|association| association.account.clone()).unwrap_or_default();
        [
            QosGroup {
                holder: UsageGroup::Qos(qos.id),
                running_rule: Rule::GrpJobs,
                submitted_rule: Rule::GrpSubmit,
                tres_rule: Rule::GrpTres,
                run_minutes_rule: Rule::GrpTresRunMin,
            },
            QosGroup {
                holder: UsageGroup::QosAccount(qos.id, account),
                running_rule: Rule::MaxJobsPerAccount,
                submitted_rule: Rule::MaxSubmitPerAccount,
                tres_rule: Rule::MaxTresPerAccount,
                run_minutes_rule: Rule::MaxTresRunMinPerAccount,
            },
            QosGroup {
                holder: UsageGroup::QosUser(qos.id, self.uid),
                running_rule: Rule::MaxJobsPerUser,
                submitted_rule: Rule::MaxSubmitPerUser,
                tres_rule: Rule::MaxTresPerUser,
                run_minutes_rule: Rule::MaxTresRunMinPerUser,
            },
        ]
    }

    /// Returns whether the quality of service sets a limit that replaces this limit of an association.
    fn qos_overrides(&self, rule: Rule, tres: Option<&Tres>) -> bool {
        let Some(qos) = self.qos else { return false };
        let replacements: &[Rule] = match rule {
            Rule::MaxJobs => &[Rule::MaxJobsPerUser, Rule::MaxJobsPerAccount],
            Rule::MaxSubmit => &[Rule::MaxSubmitPerUser, Rule::MaxSubmitPerAccount],
            _ => &[rule],
        };
        replacements.iter().flat_map(|rule| qos.limits.of(*rule)).any(|(limited, _)| limited == tres)
    }

    /// Returns the longest time limit that a job may have, in minutes.
    fn max_wall_minutes(&self) -> Option<u64> {
        let of_qos = self.qos.and_then(|qos| qos.limits.plain(Rule::MaxWallMin));
        of_qos.or_else(|| self.association_limits.plain(Rule::MaxWallMin))
    }

    /// Returns the first limit on a number of jobs that the increase would exceed.
    fn exceeded_job_count(&self, increase: &UsageIncrease<'_>, count: JobCount) -> Option<ExceededLimit> {
        if let Some(qos) = self.qos {
            for group in self.qos_groups(qos) {
                let rule = match count {
                    JobCount::Running => group.running_rule,
                    JobCount::Submitted => group.submitted_rule,
                };
                if increase.exceeds(&group.holder, qos.limits.plain(rule), |used| count.of(used)) {
                    return Some(ExceededLimit { of_qos: true, rule, tres: None });
                }
            }
        }
        let (group_rule, own_rule) = match count {
            JobCount::Running => (Rule::GrpJobs, Rule::MaxJobs),
            JobCount::Submitted => (Rule::GrpSubmit, Rule::MaxSubmit),
        };
        if !self.qos_overrides(group_rule, None) {
            for association in &self.chain {
                let limit = association.limits.plain(group_rule);
                if increase.exceeds(&UsageGroup::Association(association.id), limit, |used| count.of(used)) {
                    return Some(ExceededLimit { of_qos: false, rule: group_rule, tres: None });
                }
            }
        }
        let holder = UsageGroup::Association(self.charge.association?);
        let is_exceeded = !self.qos_overrides(own_rule, None)
            && increase.exceeds(&holder, self.association_limits.plain(own_rule), |used| count.of(used));
        is_exceeded.then_some(ExceededLimit { of_qos: false, rule: own_rule, tres: None })
    }

    /// Returns the first limit for a single job that a job of this size violates, whatever other jobs do.
    fn exceeded_job_size(&self, size: &JobSize<'_>) -> Option<ExceededLimit> {
        if let Some(qos) = self.qos
            && let Some((rule, tres)) = size.first_violated(&qos.limits, |_, _| true)
        {
            return Some(ExceededLimit { of_qos: true, rule, tres });
        }
        let (rule, tres) =
            size.first_violated(&self.association_limits, |rule, tres| !self.qos_overrides(rule, tres))?;
        Some(ExceededLimit { of_qos: false, rule, tres })
    }

    /// Returns the budgets that apply, in the order in which they are checked.
    fn budgets(&self, state: &State) -> Vec<Budget> {
        let mut budgets = Vec::new();
        if state.entry_version() < version::SITES {
            return budgets;
        }
        if let Some(qos) = self.qos {
            for rule in LASTING_RULES {
                budgets.extend(Budget::all_in(&UsageGroup::Qos(qos.id), &qos.limits, rule));
            }
            for group in self.qos_groups(qos) {
                budgets.extend(Budget::all_in(&group.holder, &qos.limits, group.run_minutes_rule));
            }
        }
        let mut of_associations = Vec::new();
        for association in &self.chain {
            let group = UsageGroup::Association(association.id);
            if let Some(limits) = state.lasting_limits(&group) {
                for rule in LASTING_RULES {
                    of_associations.extend(Budget::all_in(&group, limits, rule));
                }
            }
            of_associations.extend(Budget::all_in(&group, &association.limits, Rule::GrpTresRunMin));
        }
        of_associations.retain(|budget| !self.qos_overrides(budget.rule, budget.measure.as_ref()));
        budgets.append(&mut of_associations);
        budgets
    }

    /// Returns the first limit on the resources of a group that the increase would exceed.
    fn exceeded_group_tres(&self, increase: &UsageIncrease<'_>) -> Option<ExceededLimit> {
        if let Some(qos) = self.qos {
            for group in self.qos_groups(qos) {
                for (tres, limit) in qos.limits.of(group.tres_rule) {
                    let Some(tres) = tres else { continue };
                    if increase.exceeds_tres(&group.holder, tres, limit) {
                        return Some(ExceededLimit { of_qos: true, rule: group.tres_rule, tres: Some(tres.class()) });
                    }
                }
            }
        }
        for association in &self.chain {
            for (tres, limit) in association.limits.of(Rule::GrpTres) {
                let Some(tres) = tres else { continue };
                if !self.qos_overrides(Rule::GrpTres, Some(tres))
                    && increase.exceeds_tres(&UsageGroup::Association(association.id), tres, limit)
                {
                    return Some(ExceededLimit { of_qos: false, rule: Rule::GrpTres, tres: Some(tres.class()) });
                }
            }
        }
        None
    }
}

impl State {
    /// Returns whom a submission would be charged to, or `None` if there are no accounts at all.
    ///
    /// An unknown quality of service is always refused. An account or a quality of service that is not the user's is
    /// refused if the settings enforce that, and the account of a lab with machines always. At a lab's desk, its members
    /// have that account as their default.
    pub fn charged(&self, owner: &Owner, spec: &JobSpec) -> Result<Option<ResolvedCharge>, Refusal> {
        if !self.book.is_founded() {
            return Ok(None);
        }
        let user = self.book.user(&owner.user.to_lowercase());
        let is_member = |account: &str| user.is_some_and(|user| self.book.is_member(&user.name, account));
        let account = match (&spec.account, self.lab_of_desk(spec)) {
            (Some(name), _) if !name.is_empty() => Some(name.to_lowercase()),
            (_, Some(lab)) if is_member(lab) => Some(lab.to_owned()),
            _ => user.and_then(|user| user.default_account.clone()),
        };
        // Only her lab vouches for such a user.
        if crate::desks::confining_lab(owner.uid, &owner.user).is_some_and(|lab| !is_member(lab)) {
            return Err(Refusal::Account);
        }
        let is_lab = |account: &&str| self.derived.labs.contains_key(*account) && self.book.account(account).is_some();
        if self.entry_version() >= version::DESKS
            && account.as_deref().filter(is_lab).is_some_and(|lab| !is_member(lab))
        {
            return Err(Refusal::Account);
        }
        // Some letters take more bytes in lower case.
        if self.entry_version() >= crate::version::SOUND_REPLICAS {
            crate::bounds::check_texts(crate::bounds::NAME_MAX, &[("the account", account.as_ref())])?;
        }
        let partition = spec.partitions.first().or_else(|| self.default_partition().map(|partition| &partition.name));
        let association = match (&account, user) {
            (Some(account), Some(user)) => self.book.charged(account, &user.name, partition.map(String::as_str)),
            _ => None,
        };
        if association.is_none() && self.settings.enforce.associations {
            return Err(Refusal::Account);
        }
        let qos = self.choose_qos(spec, association.map(|association| &**association))?;
        let qos_name = qos.and_then(|qos| self.book.qos(qos)).map(|qos| qos.name.clone());
        let charge = Charge { association: association.map(|association| association.id), qos };
        Ok(Some(ResolvedCharge { charge, account, qos: qos_name }))
    }

    /// Returns the quality of service that a request names. Without one, it is the association's default, or else the
    /// only one that the association may use, or else `normal`.
    fn choose_qos(&self, spec: &JobSpec, association: Option<&Association>) -> Result<Option<QosId>, Refusal> {
        let allowed = association.map(|association| self.book.qos_of(association)).unwrap_or_default();
        let qos = if let Some(name) = spec.qos.as_ref().filter(|name| !name.is_empty()) {
            Some(self.book.qos_named(&name.to_lowercase()).ok_or(Refusal::Qos)?.id)
        } else if let Some(default) = association.and_then(|association| self.book.default_qos_of(association)) {
            Some(default)
        } else if let [only] = allowed.as_slice() {
            Some(*only)
        } else {
            self.book.normal_qos()
        };
        if self.settings.enforce.qos && association.is_some() && !qos.is_some_and(|qos| allowed.contains(&qos)) {
            return Err(Refusal::Qos);
        }
        Ok(qos)
    }

    /// Refuses a submission that exceeds a limit on submitted jobs. With [`QosFlag::DenyOnLimit`], it also refuses one
    /// that the other limits would never let start.
    ///
    /// `new_jobs` is the number of jobs that are not counted yet.
    pub(crate) fn admit_charge(
        &self,
        charge: Charge,
        owner: &Owner,
        spec: &JobSpec,
        new_jobs: u64,
    ) -> Result<(), Refusal> {
        if !self.settings.enforce.limits {
            return Ok(());
        }
        let factor_millionths = self.usage_factor(Some(charge));
        for charge in self.charges(charge, self.requested_partitions(spec).map(|partition| &**partition)) {
            let limits = ApplicableLimits::new(self, charge, owner.uid);
            if let Some(policy) = self.exceeded_at_submission(&limits, spec, new_jobs, factor_millionths) {
                return Err(Refusal::Policy(policy));
            }
        }
        Ok(())
    }

    /// Shortens `limit` to `MaxWall` if neither the request nor its first partition's default names a time limit. The
    /// job would otherwise never start.
    pub(crate) fn within_max_wall(&self, limit: TimeLimit, charge: Charge, uid: u32, spec: &JobSpec) -> TimeLimit {
        let partition = self.requested_partitions(spec).next().map(|partition| &**partition);
        let is_named = spec.time_limit.is_some() || partition.is_some_and(|first| first.default_time.is_some());
        if is_named || !self.settings.enforce.limits || self.entry_version() < version::REQUEST_RULES {
            return limit;
        }
        let mut shortest = limit;
        for charge in self.charges(charge, partition.into_iter()) {
            let max_wall = ApplicableLimits::new(self, charge, uid).max_wall_minutes();
            if let Some(minutes) = max_wall.filter(|minutes| *minutes > 0) {
                shortest = shortest.min(TimeLimit::Seconds(minutes.saturating_mul(60)));
            }
        }
        shortest
    }

    fn exceeded_at_submission(
        &self,
        limits: &ApplicableLimits<'_>,
        spec: &JobSpec,
        new_jobs: u64,
        factor_millionths: u64,
    ) -> Option<ExceededLimit> {
        if new_jobs > 0 {
            let added = GroupUsage { submitted: new_jobs, ..GroupUsage::default() };
            let increase = UsageIncrease { state: self, tally: None, added: &added };
            if let Some(policy) = limits.exceeded_job_count(&increase, JobCount::Submitted) {
                return Some(policy);
            }
        }
        if !limits.qos.is_some_and(|qos| qos.has(QosFlag::DenyOnLimit)) {
            return None;
        }
        let added = GroupUsage::of_run(least_tres(self, spec), &[]);
        let mut wall_time = spec.time_limit;
        if self.entry_version() >= crate::version::REQUEST_RULES {
            wall_time = wall_time.or_else(|| self.requested_partitions(spec).next()?.default_time);
        }
        let size = JobSize::new(&added.tres, spec.nodes_min().into(), spec.time_of_all_runs(wall_time));
        if let Some(policy) = limits.exceeded_job_size(&size) {
            return Some(policy);
        }
        if let Some(time_limit) = spec.time_limit {
            let draw = Draw {
                tres: added.tres.clone(),
                factor_millionths,
                left_ms: time_left_ms(time_limit, 0),
                running_since: None,
            };
            if let Some(budget) = limits.budgets(self).iter().find(|budget| !budget.could_ever_allow(&draw)) {
                return Some(budget.as_exceeded());
            }
        }
        // The job is tested against an empty state, since other jobs only delay it.
        limits.exceeded_group_tres(&UsageIncrease { state: &Self::default(), tally: None, added: &added })
    }

    /// Returns a job's charge if limits are enforced.
    fn enforced_charge(&self, job: &Job) -> Option<Charge> {
        if self.settings.enforce.limits { job.charge } else { None }
    }

    /// Returns the factor by which the usage of jobs with this charge is multiplied, in millionths.
    pub(crate) fn usage_factor(&self, charge: Option<Charge>) -> u64 {
        let qos = charge.and_then(|charge| self.book.qos(charge.qos?));
        qos.map_or(ONE, |qos| qos.usage_factor_millionths)
    }

    /// Returns the run time that a waiting job continues from, which its time limit includes.
    pub(super) fn saved_run_s(&self, job: &Job) -> u64 {
        match &job.checkpoint {
            Some(checkpoint) if !job.may_resume_anywhere() && !self.may_start_over(job) => checkpoint.ran_s,
            _ => 0,
        }
    }

    /// Returns what a waiting job would take from budgets with these resources.
    pub(super) fn draw_of_start(&self, job: &Job, tres: BTreeMap<Tres, u64>, time_limit: TimeLimit) -> Draw {
        Draw {
            tres,
            factor_millionths: self.usage_factor(job.charge),
            left_ms: time_left_ms(time_limit, self.saved_run_s(job).saturating_mul(1000)),
            running_since: None,
        }
    }

    /// Returns the limits for each of a job's charges, or nothing if limits are not enforced.
    fn limits_of_job(&self, job: &Job) -> Vec<ApplicableLimits<'_>> {
        let Some(charge) = self.enforced_charge(job) else { return Vec::new() };
        let charges = self.charges(charge, self.partitions_used_by(job));
        charges.into_iter().map(|charge| ApplicableLimits::new(self, charge, job.owner.uid)).collect()
    }

    /// Returns each budget that applies to a job once.
    pub(super) fn budgets_of(&self, job: &Job) -> Vec<Budget> {
        let mut budgets = Vec::new();
        for budget in self.limits_of_job(job).iter().flat_map(|limits| limits.budgets(self)) {
            if !budgets.contains(&budget) {
                budgets.push(budget);
            }
        }
        budgets
    }

    /// Returns the first of `budgets` that does not allow `draw`.
    fn exceeded_budget(
        &self,
        budgets: &[Budget],
        draw: &Draw,
        tally: Option<&PlannedUsage>,
        now: TimeMs,
    ) -> Option<ExceededLimit> {
        for budget in budgets {
            let mut balance = self.balance(&budget.group, &budget.measure, now);
            balance.used += self.recovery_margin(budget, balance);
            if let Some(planned) = tally.and_then(|tally| tally.draws.get(&budget.group)) {
                balance.reserved += planned.balance(&budget.measure, now).reserved;
            }
            if !budget.allows(draw, balance, self.settings.enforce.safe) {
                return Some(budget.as_exceeded());
            }
        }
        None
    }

    /// Returns the first limit that forbids the time limit of `longer`, which is a copy of a job with more time.
    pub(crate) fn exceeded_job_limit(&self, longer: &Job) -> Option<ExceededLimit> {
        let tres = if longer.meter().is_some() { tres_of_run(longer) } else { least_tres(self, &longer.spec) };
        let nodes = tres.get(&Tres::Node).copied().unwrap_or(1);
        let size = JobSize::new(&tres, nodes, Some(longer.time_limit));
        if let Some(policy) = self.limits_of_job(longer).iter().find_map(|limits| limits.exceeded_job_size(&size)) {
            return Some(policy);
        }
        // The budgets already hold the time that the job has, so only the addition has to fit.
        let mut addition = longer.draw()?;
        let reserved_ms = self.job(longer.id)?.draw().map_or(0, |draw| draw.left_ms);
        addition.left_ms = addition.left_ms.saturating_sub(reserved_ms);
        self.exceeded_budget(&self.budgets_of(longer), &addition, None, self.now())
    }

    /// Returns the minimum of a resource that a running job falls below by releasing nodes. A job that is below it
    /// already may not release more of that resource.
    pub(crate) fn minimum_missed_by_shrinking(&self, job: &Job, shrunk: &Job) -> Option<ExceededLimit> {
        let before = self.tres_at_present_weights(job)?;
        let after = self.tres_at_present_weights(shrunk)?;
        for qos in self.limits_of_job(job).iter().filter_map(|limits| limits.qos) {
            for (tres, minimum) in qos.limits.of(Rule::MinTres) {
                let Some(tres) = tres else { continue };
                let had = before.get(tres).copied().unwrap_or(0);
                if after.get(tres).copied().unwrap_or(0) < had.min(minimum) {
                    return Some(ExceededLimit { of_qos: true, rule: Rule::MinTres, tres: Some(tres.class()) });
                }
            }
        }
        None
    }

    fn tres_at_present_weights(&self, job: &Job) -> Option<BTreeMap<Tres, u64>> {
        let run = job.run.as_ref()?;
        Some(placed_tres(self, job, &run.partition, &run.allocs))
    }

    /// Returns the first limit that keeps a job from starting at the log's time. See [`State::policy_at`].
    pub fn policy_of(&self, job: &Job, tally: Option<&PlannedUsage>) -> Option<ExceededLimit> {
        self.policy_at(job, tally, self.now())
    }

    /// Returns the first limit that keeps a job from starting at `now` on any nodes. `tally` holds what a plan has
    /// started before it.
    pub fn policy_at(&self, job: &Job, tally: Option<&PlannedUsage>, now: TimeMs) -> Option<ExceededLimit> {
        let charge = self.enforced_charge(job)?;
        self.exceeded_by_start(job, &JobStart::at_least(self, job, charge), tally, now)
    }

    /// Returns whether jobs are checked against limits, so that [`State::policy_of_placement`] may find one.
    pub fn enforces_limits_on(&self, job: &Job) -> bool {
        self.enforced_charge(job).is_some()
    }

    /// Returns, for each of a job's groups that has running jobs, the nodes that they are on. There the job adds
    /// nothing to that group's limit on nodes.
    pub fn nodes_of_groups(&self, job: &Job, tally: &PlannedUsage) -> BTreeSet<BTreeSet<NodeId>> {
        let mut sets = BTreeSet::new();
        let Some(charge) = self.enforced_charge(job) else { return sets };
        for holder in self.holders(job, charge) {
            let usages = self.used(&holder).into_iter().chain(tally.held.get(&holder));
            let nodes: BTreeSet<NodeId> = usages.flat_map(|used| used.nodes.keys().copied()).collect();
            if !nodes.is_empty() {
                sets.insert(nodes);
            }
        }
        sets
    }

    /// Returns the first limit that a job would exceed with the resources of a placement.
    pub fn policy_of_placement(
        &self,
        job: &Job,
        placement: &Placement,
        tally: Option<&PlannedUsage>,
        now: TimeMs,
    ) -> Option<ExceededLimit> {
        let charge = self.enforced_charge(job)?;
        self.exceeded_by_start(job, &JobStart::placed(self, job, charge, placement), tally, now)
    }

    fn exceeded_by_start(
        &self,
        job: &Job,
        start: &JobStart,
        tally: Option<&PlannedUsage>,
        now: TimeMs,
    ) -> Option<ExceededLimit> {
        let increase = UsageIncrease { state: self, tally, added: &start.usage };
        let size = JobSize::new(&start.usage.tres, start.nodes, job.spec.time_of_all_runs(Some(start.time_limit)));
        start.charges.iter().find_map(|charge| {
            let limits = ApplicableLimits::new(self, *charge, job.owner.uid);
            limits
                .exceeded_job_count(&increase, JobCount::Running)
                .or_else(|| limits.exceeded_job_size(&size))
                .or_else(|| self.exceeded_budget(&limits.budgets(self), &start.draw, tally, now))
                .or_else(|| limits.exceeded_group_tres(&increase))
        })
    }
}
