//! The site's settings for the order of its queue.
//!
//! `gpun-sched` computes priorities from them. The state holds only these settings and the priorities that were set.

use std::{collections::BTreeMap, sync::LazyLock};

use minicbor::{Decode, Encode};

use crate::{
    State, TimeMs,
    accounting::{Tres, gpu_parts},
    job::{Hold, Job},
    layout::GPU,
};

/// The fixed-point value of 1. Priority factors and billing weights are counted in millionths.
pub const ONE: u64 = 1_000_000;

/// The weight of each factor of a priority, and the settings for counting usage.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Weights {
    /// Weighs the time that the job has waited.
    #[n(0)]
    pub age: u32,
    /// Weighs the priority of the job's association.
    #[n(1)]
    pub association: u32,
    /// Weighs the user's rank in the fair tree.
    #[n(2)]
    pub fairshare: u32,
    /// Weighs the job's share of the cluster.
    #[n(3)]
    pub job_size: u32,
    /// Weighs the partition's job factor.
    #[n(4)]
    pub partition: u32,
    /// Weighs the priority of the job's quality of service.
    #[n(5)]
    pub qos: u32,
    /// Weighs the GPU time that the job's lab has lent.
    #[n(6)]
    pub lent: u32,
    /// Weighs the job's share of each resource of its partition.
    #[n(7)]
    pub tres: Vec<(Tres, u32)>,
    /// Whether small jobs get the higher size factor.
    #[n(8)]
    pub favor_small: bool,
    /// The time after which usage counts half. 0 means that it never decays.
    #[n(9)]
    pub half_life_s: u64,
    /// The waiting time at which a job has the full age factor.
    #[n(10)]
    pub max_age_s: u64,
    /// The billing weights for partitions that have none of their own.
    #[n(11)]
    pub billing: Billing,
    /// Replaces `tres` if one of its weights is a fraction or negative. The weights are in millionths.
    #[cbor(n(12), default, skip_if = "Vec::is_empty")]
    pub exact_tres: Vec<(Tres, i64)>,
    /// The flags are sorted and unique.
    #[cbor(n(13), default, skip_if = "Vec::is_empty")]
    pub flags: Vec<PriorityFlag>,
    /// How often all usage is set to zero. `None` means never.
    #[n(14)]
    pub usage_reset: Option<ResetPeriod>,
    /// Whether the site has set `billing`, and to the default's value. See `Weights::billing_of_site`.
    #[cbor(n(15), default, skip_if = "is_false")]
    pub names_default_billing: bool,
}

fn is_false(value: &bool) -> bool {
    !value
}

impl Weights {
    /// Returns `billing` if the site has set it. The default counts only for fair share: without weights, `billing` in
    /// a limit means CPUs, as in Slurm.
    pub(crate) fn billing_of_site(&self) -> Option<&Billing> {
        static DEFAULT: LazyLock<Billing> = LazyLock::new(|| Weights::default().billing);
        (self.names_default_billing || self.billing != *DEFAULT).then_some(&self.billing)
    }

    pub fn has(&self, flag: PriorityFlag) -> bool {
        self.flags.contains(&flag)
    }

    /// Returns whether any resource has a weight in priorities.
    pub fn has_tres(&self) -> bool {
        !self.tres.is_empty() || !self.exact_tres.is_empty()
    }

    /// Returns the weight of each resource in priorities, in millionths.
    pub fn tres_weights(&self) -> impl Iterator<Item = (&Tres, i64)> {
        let whole = if self.exact_tres.is_empty() { self.tres.as_slice() } else { &[] };
        let whole = whole.iter().map(|(tres, weight)| (tres, i64::from(*weight) * ONE as i64));
        whole.chain(self.exact_tres.iter().map(|(tres, weight)| (tres, *weight)))
    }

    /// Sets the weights of resources, which are in millionths. Whole numbers are stored as all versions read them.
    pub fn set_tres_weights(&mut self, weights: Vec<(Tres, i64)>) {
        let mut whole = Vec::new();
        for (tres, weight) in &weights {
            if weight % ONE as i64 == 0
                && let Ok(weight) = u32::try_from(weight / ONE as i64)
            {
                whole.push((tres.clone(), weight));
            }
        }
        if whole.len() == weights.len() {
            self.tres = whole;
            self.exact_tres.clear();
        } else {
            self.tres.clear();
            self.exact_tres = weights;
        }
    }
}

/// Changes how a factor of the priority, or the billing, is computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum PriorityFlag {
    /// A job's age counts from its submission, also while it is held or waits for other jobs.
    #[n(0)]
    AccrueAlways,
    /// The size factor is the larger of the job's shares of CPUs and nodes, divided by its time limit in minutes.
    #[n(1)]
    SmallRelativeToTime,
    /// A job is billed for its dearest resource and its licences, and not for the sum of all.
    #[n(2)]
    MaxTres,
    /// The association's priority is its factor, without division by the highest one.
    #[n(3)]
    NoNormalAssoc,
    /// The partition's job factor is not divided by the highest one.
    #[n(4)]
    NoNormalPart,
    /// The priority of the quality of service is not divided by the highest one.
    #[n(5)]
    NoNormalQos,
    /// The amount of a resource is not divided by the partition's total.
    #[n(6)]
    NoNormalTres,
}

/// The periods after which usage is set to zero. They begin at midnight UTC, because the state has no time zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum ResetPeriod {
    #[n(0)]
    Daily,
    /// A week begins on Sunday.
    #[n(1)]
    Weekly,
    #[n(2)]
    Monthly,
    #[n(3)]
    Quarterly,
    #[n(4)]
    Yearly,
}

impl ResetPeriod {
    /// Returns the first beginning of a period that is later than `time`.
    pub(crate) fn next_start(self, time: TimeMs) -> TimeMs {
        const DAY_MS: u64 = 86_400_000;
        let day = time.0 / DAY_MS;
        let next_day = match self {
            Self::Daily => day + 1,
            // Day 0 was a Thursday, which is four days after a Sunday.
            Self::Weekly => day + 7 - (day + 4) % 7,
            Self::Monthly => next_first_of_month(day, 1),
            Self::Quarterly => next_first_of_month(day, 3),
            Self::Yearly => next_first_of_month(day, 12),
        };
        TimeMs(next_day.saturating_mul(DAY_MS))
    }
}

/// Returns the first day after `day` that begins January or a month a multiple of `every` months later. Days count
/// from the beginning of 1970.
fn next_first_of_month(day: u64, every: u64) -> u64 {
    let mut first = day + 1;
    loop {
        let date = crate::calendar::Date::of_day(first);
        if date.day == 1 && (date.month - 1).is_multiple_of(every) {
            return first;
        }
        first += 1;
    }
}

const WEEK_S: u64 = 7 * 24 * 3600;

/// By default fair share dominates, so that users take turns, and a GPU is billed as eight CPUs.
impl Default for Weights {
    fn default() -> Self {
        Self {
            age: 1_000,
            association: 1_000,
            fairshare: 10_000,
            job_size: 0,
            partition: 1_000,
            qos: 2_000,
            lent: 2_500,
            tres: Vec::new(),
            favor_small: false,
            half_life_s: WEEK_S,
            max_age_s: WEEK_S,
            billing: Billing(vec![(Tres::Cpu, ONE), (Tres::Gres { name: GPU.to_owned(), kind: None }, 8 * ONE)]),
            exact_tres: Vec::new(),
            flags: Vec::new(),
            usage_reset: None,
            names_default_billing: false,
        }
    }
}

/// The cost of one unit of each resource in a user's usage, in millionths. The unit of memory is a MiB.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(transparent)]
pub struct Billing(#[n(0)] pub Vec<(Tres, u64)>);

impl Billing {
    /// Returns the weighted sum of resources in millionths. `count` returns the amount of each resource.
    pub fn of(&self, count: impl Fn(&Tres) -> u64) -> u64 {
        self.0.iter().fold(0, |sum, (tres, weight)| sum.saturating_add(count(tres).saturating_mul(*weight)))
    }

    /// Returns the cost of each resource that has a weight, in millionths.
    pub(crate) fn costs(&self, resources: &BTreeMap<Tres, u64>) -> impl Iterator<Item = (&Tres, u64)> {
        self.0.iter().map(|(tres, weight)| {
            let cost = gpu_parts::millionths(resources, tres).saturating_mul((*weight).into()) / u128::from(ONE);
            (tres, u64::try_from(cost).unwrap_or(u64::MAX))
        })
    }

    /// Returns the cost of the dearest resource of the nodes plus that of all licences, in millionths.
    pub(crate) fn of_dearest(&self, resources: &BTreeMap<Tres, u64>) -> u64 {
        let mut dearest = 0;
        let mut licenses: u64 = 0;
        for (tres, cost) in self.costs(resources) {
            if matches!(tres, Tres::License(_)) {
                licenses = licenses.saturating_add(cost);
            } else {
                dearest = cost.max(dearest);
            }
        }
        licenses.saturating_add(dearest)
    }
}

impl State {
    /// Returns the site's weights, or the default ones.
    pub fn weights(&self) -> &Weights {
        static DEFAULT: LazyLock<Weights> = LazyLock::new(Weights::default);
        self.settings.priority.as_deref().unwrap_or(&DEFAULT)
    }
}

impl Job {
    /// Returns the priority that was set for the job, or 0 while it is held. `None` means that it is computed.
    ///
    /// With [`Job::priority_is_most`], the value is only an upper bound.
    pub fn fixed_priority(&self) -> Option<u32> {
        if self.hold != Hold::None {
            return Some(0);
        }
        self.spec.priority.filter(|priority| *priority > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_begin_by_the_calendar() {
        const DAY_MS: u64 = 86_400_000;
        let rows = [
            (ResetPeriod::Daily, 20_833, 20_834),     // 2027-01-15 and 2027-01-16
            (ResetPeriod::Weekly, 20_833, 20_835),    // 2027-01-15 and 2027-01-17
            (ResetPeriod::Weekly, 20_835, 20_842),    // 2027-01-17 and 2027-01-24
            (ResetPeriod::Monthly, 21_215, 21_244),   // 2028-02-01 and 2028-03-01
            (ResetPeriod::Monthly, 21_183, 21_184),   // 2027-12-31 and 2028-01-01
            (ResetPeriod::Monthly, 47_540, 47_541),   // 2100-02-28 and 2100-03-01
            (ResetPeriod::Quarterly, 20_909, 21_000), // 2027-04-01 and 2027-07-01
            (ResetPeriod::Yearly, 21_549, 21_550),    // 2028-12-31 and 2029-01-01
            (ResetPeriod::Yearly, 157_206, 157_420),  // 2400-06-01 and 2401-01-01
        ];
        for (period, day, next_day) in rows {
            for time_ms in [day * DAY_MS, (day + 1) * DAY_MS - 1] {
                assert_eq!(period.next_start(TimeMs(time_ms)), TimeMs(next_day * DAY_MS), "{period:?} {day}");
            }
        }
    }
}
