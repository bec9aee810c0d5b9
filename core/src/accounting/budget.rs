//! Budgets, which are limits on resources multiplied by time.
//!
//! | rule | counts | a job starts |
//! | --- | --- | --- |
//! | `GrpTresMin`, `GrpWallMin` | what has been used | while something is left; it is stopped when nothing is |
//! | the same with [`crate::settings::Enforce::safe`] | that, and what started jobs may still use | if its time fits |
//! | `GrpTresRunMin`, and its forms for each user and account | what started jobs may still use | if its time fits |
//!
//! A budget concerns only the jobs that take some of its resource. [`super::meter`] provides the figures.

use std::{collections::BTreeSet, fmt};

use minicbor::{Decode, Encode};

use super::{
    ExceededLimit, GroupUsage, Limits, ROOT, Rule, Tres, UsageGroup, gpu_parts,
    meter::{Balance, Draw, Measure},
    usage::least_tres,
};
use crate::{JobId, State, TimeMs, job::Job, priority::ONE};

/// The amount in a [`Balance`] that one unit makes in one second.
const SECOND: u128 = 1000 * ONE as u128;

/// How long a spent budget has to decay before jobs start again. Slurm applies decay this often.
const RECOVERY_S: u128 = 300;

/// The rules whose usage stays when the jobs have ended.
pub const LASTING_RULES: [Rule; 2] = [Rule::GrpWallMin, Rule::GrpTresMin];

/// A budget of one group of jobs, on one measure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Budget {
    pub(super) group: UsageGroup,
    pub(super) rule: Rule,
    pub(super) measure: Measure,
    minutes: u64,
}

impl Budget {
    /// Returns the budgets of one rule among the `limits` of a group.
    pub(super) fn all_in<'a>(group: &'a UsageGroup, limits: &'a Limits, rule: Rule) -> impl Iterator<Item = Self> + 'a {
        limits.of(rule).map(move |(tres, minutes)| Self { group: group.clone(), rule, measure: tres.cloned(), minutes })
    }

    fn size(&self) -> u128 {
        u128::from(self.minutes) * 60 * SECOND
    }

    fn is_lasting(&self) -> bool {
        LASTING_RULES.contains(&self.rule)
    }

    pub(super) fn as_exceeded(&self) -> ExceededLimit {
        let of_qos = !matches!(self.group, UsageGroup::Association(_));
        ExceededLimit { of_qos, rule: self.rule, tres: self.measure.as_ref().map(Tres::class) }
    }

    /// Returns whether a run fits into an unused budget of this size.
    pub(super) fn could_ever_allow(&self, draw: &Draw) -> bool {
        draw.rate(self.measure.as_ref()) * u128::from(draw.left_ms) <= self.size()
    }

    /// Returns whether a run may begin, given the group's balance.
    pub(super) fn allows(&self, draw: &Draw, balance: Balance, is_safe: bool) -> bool {
        let rate = draw.rate(self.measure.as_ref());
        if rate == 0 {
            return true;
        }
        if self.is_lasting() && !is_safe {
            return balance.used < self.size();
        }
        rate * u128::from(draw.left_ms) <= self.unreserved(balance)
    }

    /// Returns the part that is neither used nor reserved.
    fn unreserved(&self, balance: Balance) -> u128 {
        let used = if self.is_lasting() { balance.used } else { 0 };
        self.size().saturating_sub(used).saturating_sub(balance.reserved)
    }
}

/// A warning that a job is to get before a budget stops it.
pub(crate) struct BudgetWarning {
    pub(crate) job: JobId,
    pub(crate) due: TimeMs,
    /// When the budget will be spent.
    pub(crate) end: TimeMs,
}

/// Whose a budget is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BudgetOwner {
    /// An account, or one user in it.
    Association { account: String, user: Option<String> },
    /// The quality of service with this name.
    Qos(String),
}

impl fmt::Display for BudgetOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Association { account, user: None } => write!(f, "account {account}"),
            Self::Association { account, user: Some(user) } => write!(f, "user {user} in account {account}"),
            Self::Qos(name) => write!(f, "quality of service {name}"),
        }
    }
}

/// The figures of a budget that holds a job back. Amounts are in units of the measure multiplied by seconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BudgetStanding {
    pub owner: BudgetOwner,
    pub rule: Rule,
    pub measure: Measure,
    pub minutes: u64,
    /// `None` if the rule counts only what running jobs may still use.
    pub used_s: Option<u64>,
    /// The amount that started jobs may still use.
    pub reserved_s: u64,
    /// The least amount that the job needs until its time limit. `None` if any rest of the budget is enough.
    pub needed_s: Option<u64>,
    /// The longest time limit with which the job would fit now, if there is a shorter one that does.
    pub fitting_limit_s: Option<u64>,
}

/// The usage of a group of jobs, as clients receive it. Amounts of zero are left out.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct UsageReport {
    #[n(0)]
    pub group: UsageGroup,
    /// The number of running jobs.
    #[n(1)]
    pub jobs: u64,
    /// The number of jobs that have not ended.
    #[n(2)]
    pub submitted: u64,
    /// The resources of the running jobs.
    #[n(3)]
    pub held: Vec<(Tres, u64)>,
    /// The amounts that have been used, in units multiplied by seconds.
    #[n(4)]
    pub used_s: Vec<(Measure, u64)>,
    /// The amount that started jobs may still use, in units multiplied by seconds.
    #[n(5)]
    pub reserved_s: Vec<(Measure, u64)>,
}

fn seconds(amount: u128) -> u64 {
    u64::try_from(amount / SECOND).unwrap_or(u64::MAX)
}

impl State {
    /// Returns whether what a group uses is recorded, which it is for existing associations and qualities of service.
    pub(crate) fn keeps_ledger(&self, group: &UsageGroup) -> bool {
        match group {
            UsageGroup::Association(id) => self.book.association(*id).is_some(),
            UsageGroup::Qos(id) => self.book.qos(*id).is_some(),
            UsageGroup::QosUser(..) | UsageGroup::QosAccount(..) => false,
        }
    }

    /// Returns the limits of a group that has a ledger. As in Slurm, the root account has no lasting budgets.
    pub(super) fn lasting_limits(&self, group: &UsageGroup) -> Option<&Limits> {
        match group {
            UsageGroup::Association(id) => {
                let association = self.book.association(*id)?;
                let is_root = association.user.is_none() && association.account == ROOT;
                if is_root { None } else { Some(&association.limits) }
            }
            UsageGroup::Qos(id) => self.book.qos(*id).map(|qos| &qos.limits),
            UsageGroup::QosUser(..) | UsageGroup::QosAccount(..) => None,
        }
    }

    fn budgets_stop_jobs(&self) -> bool {
        self.settings.enforce.limits && !self.settings.enforce.safe
    }

    /// Returns when each budget that running jobs use will be spent, or `now` for one that is. It is empty if budgets
    /// stop no jobs.
    fn budget_ends(&self, now: TimeMs) -> Vec<TimeMs> {
        let mut ends = Vec::new();
        if !self.budgets_stop_jobs() {
            return ends;
        }
        for group in self.derived.draws.keys() {
            let Some(limits) = self.lasting_limits(group) else { continue };
            for budget in LASTING_RULES.into_iter().flat_map(|rule| Budget::all_in(group, limits, rule)) {
                ends.extend(self.budget_end(&budget, now));
            }
        }
        ends
    }

    /// Returns when a budget will be spent at the present rate, or `None` if no running job uses it.
    fn budget_end(&self, budget: &Budget, now: TimeMs) -> Option<TimeMs> {
        let balance = self.balance(&budget.group, &budget.measure, now);
        if balance.rate == 0 {
            return None;
        }
        let lasts_ms = budget.size().saturating_sub(balance.used).div_ceil(balance.rate);
        Some(TimeMs(now.0.saturating_add(u64::try_from(lasts_ms).unwrap_or(u64::MAX))))
    }

    /// Returns the first time after `now` at which a budget that stops jobs will be spent. It visits no job.
    pub fn budget_end_after(&self, now: TimeMs) -> Option<TimeMs> {
        let now = now.max(self.now());
        self.budget_ends(now).into_iter().filter(|end| *end > now).min()
    }

    /// Returns the warnings (`--signal`) that running jobs have yet to get, because a budget will stop them before
    /// their time limits.
    pub(crate) fn budget_warnings(&self) -> Vec<BudgetWarning> {
        if self.budget_ends(self.now()).is_empty() {
            return Vec::new();
        }
        self.derived.readings.iter().filter_map(|(_, id)| self.budget_warning(self.job(*id)?)).collect()
    }

    fn budget_warning(&self, job: &Job) -> Option<BudgetWarning> {
        let now = self.now();
        let before_ms = u64::from(job.spec.warn.as_ref()?.before_s) * 1000;
        let (end, _) = self.budget_stop(job, now)?;
        let due = TimeMs(end.0.saturating_sub(before_ms));
        // A job that has outlived the end of which it was warned is warned again.
        let is_warned = job.meter()?.warned_of.is_some_and(|warned_of| due <= warned_of);
        if is_warned { None } else { Some(BudgetWarning { job: job.id, due, end }) }
    }

    /// Returns when a budget will stop a running job at the present rate of use, and whose budget it is. Returns `None`
    /// if the job reaches its time limit first.
    pub fn budget_stop(&self, job: &Job, now: TimeMs) -> Option<(TimeMs, BudgetOwner)> {
        if !self.budgets_stop_jobs() {
            return None;
        }
        let draw = job.draw().filter(|draw| draw.running_since.is_some())?;
        let mut budgets = self.budgets_of(job);
        budgets.retain(|budget| budget.is_lasting() && draw.rate(budget.measure.as_ref()) > 0);
        let ends = budgets.iter().filter_map(|budget| Some((self.budget_end(budget, now)?, budget)));
        let (end, budget) = ends.min_by_key(|(end, _)| *end)?;
        let reaches_limit_first = end.0 - now.0 >= draw.left_ms - draw.unread_ms(now);
        if reaches_limit_first { None } else { Some((end, self.budget_owner(&budget.group)?)) }
    }

    /// Returns what decay takes from a lasting budget's usage in [`RECOVERY_S`], and 1 % of it at most.
    ///
    /// Without `safe` a job starts only if that much is left. Decay frees a little of a spent budget at every moment,
    /// so the whole queue would otherwise be started and stopped within seconds.
    pub(super) fn recovery_margin(&self, budget: &Budget, balance: Balance) -> u128 {
        let half_life_s = self.ledger_half_life_s(&budget.group);
        if half_life_s == 0 || self.settings.enforce.safe {
            return 0;
        }
        // 0.7 is close to the natural logarithm of 2.
        (balance.used / u128::from(half_life_s) * RECOVERY_S * 7 / 10).min(balance.used / 100)
    }

    /// Returns the next time at which a spent budget may stop a job.
    pub(crate) fn next_budget_end(&self) -> Option<TimeMs> {
        let now = self.now();
        let ends = self.budget_ends(now);
        // A spent budget stops no job whose quality of service replaces it.
        if ends.contains(&now) && !self.jobs_over_budget().is_empty() {
            return Some(now);
        }
        ends.into_iter().filter(|end| *end > now).min()
    }

    /// Returns the running jobs that have to be stopped, each with the owner of its spent budget.
    pub(crate) fn jobs_over_budget(&self) -> Vec<(JobId, BudgetOwner)> {
        let now = self.now();
        let mut over = Vec::new();
        if !self.budget_ends(now).contains(&now) {
            return over;
        }
        for job in self.derived.readings.iter().filter_map(|(_, id)| self.job(*id)) {
            // A job whose time is used up is about to be ended by its node.
            let Some(draw) = job.draw().filter(|draw| draw.unread_ms(now) < draw.left_ms) else { continue };
            let spent = self.budgets_of(job).into_iter().find(|budget| {
                budget.is_lasting() && !budget.allows(&draw, self.balance(&budget.group, &budget.measure, now), false)
            });
            if let Some(owner) = spent.and_then(|budget| self.budget_owner(&budget.group)) {
                over.push((job.id, owner));
            }
        }
        over
    }

    fn budget_owner(&self, group: &UsageGroup) -> Option<BudgetOwner> {
        match group {
            UsageGroup::Association(id) => {
                let association = self.book.association(*id)?;
                Some(BudgetOwner::Association { account: association.account.clone(), user: association.user.clone() })
            }
            UsageGroup::Qos(id) | UsageGroup::QosUser(id, _) | UsageGroup::QosAccount(id, _) => {
                Some(BudgetOwner::Qos(self.book.qos(*id)?.name.clone()))
            }
        }
    }

    /// Returns the figures of the budgets that `policy` names for a waiting job.
    ///
    /// These are the budgets that its least resources do not fit into. If they fit into all, the planner has found
    /// that the resources on the chosen nodes do not, and every budget of that rule and resource is returned.
    pub fn budget_standings(&self, job: &Job, policy: ExceededLimit, now: TimeMs) -> Vec<BudgetStanding> {
        let draw = self.draw_of_start(job, least_tres(self, &job.spec), job.time_limit);
        let is_safe = self.settings.enforce.safe;
        let mut exceeded = Vec::new();
        let mut others = Vec::new();
        for budget in self.budgets_of(job).into_iter().filter(|budget| budget.as_exceeded() == policy) {
            let balance = self.balance(&budget.group, &budget.measure, now);
            let list = if budget.allows(&draw, balance, is_safe) { &mut others } else { &mut exceeded };
            list.extend(self.budget_standing(job, &budget, &draw, balance));
        }
        if exceeded.is_empty() { others } else { exceeded }
    }

    fn budget_standing(&self, job: &Job, budget: &Budget, draw: &Draw, balance: Balance) -> Option<BudgetStanding> {
        let rate = draw.rate(budget.measure.as_ref());
        let needs_time = self.settings.enforce.safe || !budget.is_lasting();
        let fitting_ms = budget.unreserved(balance).checked_div(rate).unwrap_or(0);
        let shorter_limit_fits = needs_time && fitting_ms > 0 && fitting_ms < u128::from(draw.left_ms);
        Some(BudgetStanding {
            owner: self.budget_owner(&budget.group)?,
            rule: budget.rule,
            measure: budget.measure.clone(),
            minutes: budget.minutes,
            used_s: budget.is_lasting().then_some(seconds(balance.used)),
            reserved_s: seconds(balance.reserved),
            needed_s: needs_time.then_some(seconds(rate * u128::from(draw.left_ms))),
            fitting_limit_s: shorter_limit_fits.then(|| self.saved_run_s(job).saturating_add(fitting_ms as u64 / 1000)),
        })
    }

    /// Returns the usage of every group that has jobs or a ledger, in the order of the groups.
    pub fn usage_reports(&self, now: TimeMs) -> Vec<UsageReport> {
        let groups: BTreeSet<&UsageGroup> = self.derived.used.keys().chain(self.ledgers.keys()).collect();
        groups.into_iter().map(|group| self.usage_report(group, now)).collect()
    }

    fn usage_report(&self, group: &UsageGroup, now: TimeMs) -> UsageReport {
        let GroupUsage { jobs, submitted, tres, nodes } = self.used(group).cloned().unwrap_or_default();
        let mut tres = gpu_parts::rounded_up(&tres);
        if let Some(count) = tres.get_mut(&Tres::Node) {
            *count = nodes.len() as u64;
        }
        let mut measures: BTreeSet<&Measure> = BTreeSet::new();
        measures.extend(self.ledgers.get(group).into_iter().flat_map(|ledger| ledger.0.keys()));
        measures.extend(self.derived.draws.get(group).into_iter().flat_map(|draw| draw.measures()));
        let mut used_s = Vec::new();
        let mut reserved_s = Vec::new();
        for measure in measures {
            let balance = self.balance(group, measure, now);
            if self.keeps_ledger(group) && balance.used >= SECOND {
                used_s.push((measure.clone(), seconds(balance.used)));
            }
            if balance.reserved >= SECOND {
                reserved_s.push((measure.clone(), seconds(balance.reserved)));
            }
        }
        UsageReport { group: group.clone(), jobs, submitted, held: tres.into_iter().collect(), used_s, reserved_s }
    }
}
