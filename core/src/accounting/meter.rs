//! Measures what runs take from budgets. See ADR 0031.
//!
//! # Method
//!
//! A run takes its resources from its placement until its end is ordered, but not while it is suspended, and for no
//! longer than its time limit. Between two changes of the job that is a linear function of time, its `Draw`. The draws
//! of a group of jobs add up to one such function for each measure, so reading a budget visits no job.
//!
//! Whenever a draw changes, and at every full hour, the run's [`Meter`] is *read*: what the run has taken is added to
//! the `Ledger` of each of its associations and qualities of service. Only from then on does it decay.
//!
//! A run still holds its resources for a while after its time limit or the order to end. That time is part of no sum
//! of draws, and is charged at the reading when the run leaves its nodes.

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};

use super::{QosFlag, Tres, UsageGroup, gpu_parts, usage::tres_of_run};
use crate::{
    State, TimeLimit, TimeMs,
    job::{Job, JobState},
    priority::ONE,
    share::Spent,
};

/// The quantity that a budget counts: a resource multiplied by the time or, with `None`, the time alone.
pub type Measure = Option<Tres>;

/// The time between two readings of a run that does not change.
const READING_INTERVAL_MS: u64 = 3_600_000;

/// The most time that a run is expected to have left. As in Slurm, a job without a time limit counts as one of a year.
const LEFT_MAX_MS: u64 = 365 * 24 * 3_600_000;

/// The highest rate of one run, so that no sum overflows.
const RATE_MAX: u128 = 1 << 60;

/// The progress of charging one run to budgets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Meter {
    /// The time of the last reading.
    #[n(0)]
    pub since: TimeMs,
    /// The run time that has been charged until then.
    #[n(1)]
    pub charged_ms: u64,
    /// The amount of [`Tres::Billing`], by the weights at the run's start.
    #[n(2)]
    pub billing: u64,
    /// The usage factor of the job's quality of service at the run's start.
    #[n(3)]
    pub factor_millionths: u64,
    /// The expected end of a budget of which the job was last warned.
    #[n(4)]
    pub warned_of: Option<TimeMs>,
}

/// The resources and the time that one run takes, or would take, from budgets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Draw {
    pub(crate) tres: BTreeMap<Tres, u64>,
    pub(crate) factor_millionths: u64,
    /// The time that may still be charged.
    pub(crate) left_ms: u64,
    /// The last reading. `None` if the job is suspended or has not started.
    pub(crate) running_since: Option<TimeMs>,
}

impl Draw {
    /// Returns what each millisecond of the run takes of a measure, in millionths.
    pub(crate) fn rate(&self, measure: Option<&Tres>) -> u128 {
        let amount = measure.map_or(ONE.into(), |tres| gpu_parts::millionths(&self.tres, tres));
        (amount.saturating_mul(self.factor_millionths.into()) / u128::from(ONE)).min(RATE_MAX)
    }

    /// Returns each measure of which the run takes something, with its rate.
    fn rates(&self) -> impl Iterator<Item = (Measure, u128)> {
        let measures: BTreeSet<Measure> = self.tres.keys().map(gpu_parts::counted_as).map(Some).chain([None]).collect();
        measures.into_iter().filter_map(|measure| {
            let rate = self.rate(measure.as_ref());
            (rate > 0).then_some((measure, rate))
        })
    }

    /// Returns the time that a reading at `now` charges.
    pub(crate) fn unread_ms(&self, now: TimeMs) -> u64 {
        self.running_since.map_or(0, |since| now.0.saturating_sub(since.0).min(self.left_ms))
    }
}

/// Returns the part of a time limit that is left after `used_ms`.
pub(super) fn time_left_ms(limit: TimeLimit, used_ms: u64) -> u64 {
    let Some(limit_s) = limit.seconds() else { return LEFT_MAX_MS };
    limit_s.saturating_mul(1000).saturating_sub(used_ms).min(LEFT_MAX_MS)
}

impl Job {
    /// Returns the meter of the current or last run. Jobs without a [`Job::charge`] have none, and neither do runs that
    /// began before [`crate::version::SITES`].
    pub fn meter(&self) -> Option<&Meter> {
        self.run.as_ref()?.bill.as_ref()?.meter.as_ref()
    }

    pub(crate) fn meter_mut(&mut self) -> Option<&mut Meter> {
        self.run.as_mut()?.bill.as_mut()?.meter.as_mut()
    }

    /// Returns the part of the time limit that has not been charged.
    fn uncharged_ms(&self) -> Option<u64> {
        let before_restore_ms = self.run.as_ref()?.resumed_s.unwrap_or(0).saturating_mul(1000);
        Some(time_left_ms(self.time_limit, before_restore_ms.saturating_add(self.meter()?.charged_ms)))
    }

    /// Returns the time that the run is expected to take, or `None` if it is ending.
    fn chargeable_ms(&self) -> Option<u64> {
        self.uncharged_ms().filter(|left_ms| *left_ms > 0 && !self.state.is_final() && self.end_order.is_none())
    }

    /// Returns what the run is expected to take from budgets, or `None` if it is ending.
    pub(crate) fn draw(&self) -> Option<Draw> {
        self.draw_for(self.chargeable_ms()?)
    }

    /// Returns what the run is charged while it holds resources. A late report of its end costs at most `kill_wait_s`
    /// beyond its time limit.
    pub(crate) fn draw_until_release(&self, kill_wait_s: u64) -> Option<Draw> {
        let left_ms = self.uncharged_ms().filter(|_| self.holds_resources())?;
        self.draw_for(left_ms.saturating_add(kill_wait_s.saturating_mul(1000)))
    }

    fn draw_for(&self, left_ms: u64) -> Option<Draw> {
        let meter = self.meter()?;
        Some(Draw {
            tres: tres_of_run(self),
            factor_millionths: meter.factor_millionths,
            left_ms,
            running_since: (self.state != JobState::Suspended).then_some(meter.since),
        })
    }

    /// Returns when the meter has to be read even if the job does not change: at the next full hour, or when its time
    /// is used up.
    pub(crate) fn reading_due(&self) -> Option<TimeMs> {
        if self.state != JobState::Running {
            return None;
        }
        let left_ms = self.chargeable_ms()?;
        let since_ms = self.meter()?.since.0;
        let to_full_hour_ms = READING_INTERVAL_MS - since_ms % READING_INTERVAL_MS;
        Some(TimeMs(since_ms.saturating_add(to_full_hour_ms.min(left_ms))))
    }
}

/// The sum of draws on one measure, in millionths. What they have taken at the time `t` is `rate × t + offset`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Flow {
    rate: i128,
    offset: i128,
    /// The amount that the jobs take if all run until their time limits.
    total: i128,
}

/// The sum of the draws of a group of jobs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct GroupDraw(BTreeMap<Measure, Flow>);

impl GroupDraw {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn add(&mut self, draw: &Draw) {
        self.combine(draw, 1);
    }

    pub(crate) fn subtract(&mut self, draw: &Draw) {
        self.combine(draw, -1);
    }

    fn combine(&mut self, draw: &Draw, sign: i128) {
        for (measure, rate) in draw.rates() {
            let rate = sign * rate as i128;
            let flow = self.0.entry(measure).or_default();
            flow.total += rate * i128::from(draw.left_ms);
            if let Some(since) = draw.running_since {
                flow.rate += rate;
                flow.offset -= rate * i128::from(since.0);
            }
        }
        self.0.retain(|_, flow| *flow != Flow::default());
    }

    /// Returns the balance of these draws alone.
    pub(super) fn balance(&self, measure: &Measure, now: TimeMs) -> Balance {
        let flow = self.0.get(measure).copied().unwrap_or_default();
        let total = flow.total.max(0);
        let taken = (flow.rate * i128::from(now.0) + flow.offset).clamp(0, total);
        Balance { used: taken as u128, reserved: (total - taken) as u128, rate: flow.rate.max(0) as u128 }
    }

    pub(super) fn measures(&self) -> impl Iterator<Item = &Measure> {
        self.0.keys()
    }
}

/// The figures of one measure of a group at one moment, in millionths of a unit multiplied by milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Balance {
    pub(super) used: u128,
    /// The amount that started jobs may still take.
    pub(super) reserved: u128,
    /// The amount that running jobs take in each millisecond.
    pub(super) rate: u128,
}

/// The recorded usage of an association or a quality of service, in units multiplied by milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(transparent)]
pub(crate) struct Ledger(#[n(0)] pub(crate) BTreeMap<Measure, Spent>);

impl Ledger {
    /// Applies the decay until `now` to all amounts.
    pub(crate) fn decay(&mut self, now: TimeMs, half_life_s: u64) {
        for spent in self.0.values_mut() {
            *spent = Spent { amount: spent.left_at(now, half_life_s), at: now };
        }
    }

    /// Adds what a run has taken until `now`. The ledger must have decayed until then.
    pub(crate) fn add(&mut self, draw: &Draw, now: TimeMs) {
        for (measure, rate) in draw.rates() {
            let taken = u64::try_from(rate * u128::from(draw.unread_ms(now)) / u128::from(ONE)).unwrap_or(u64::MAX);
            let spent = self.0.entry(measure).or_insert(Spent { amount: 0, at: now });
            spent.amount = spent.amount.saturating_add(taken);
        }
    }

    /// Subtracts the amounts of `other`, which must have decayed until the same time. Saturates at zero.
    pub(crate) fn subtract(&mut self, other: &Self) {
        for (measure, spent) in &mut self.0 {
            spent.amount = spent.amount.saturating_sub(other.0.get(measure).map_or(0, |other| other.amount));
        }
    }
}

impl State {
    /// Returns whether neither the half-life nor the reset period applies to a group's ledger.
    pub(crate) fn never_decays(&self, group: &UsageGroup) -> bool {
        let UsageGroup::Qos(id) = group else { return false };
        self.book.qos(*id).is_some_and(|qos| qos.has(QosFlag::NoDecay))
    }

    /// Returns the half-life of a group's ledger, or 0 if it does not decay.
    pub(crate) fn ledger_half_life_s(&self, group: &UsageGroup) -> u64 {
        if self.never_decays(group) { 0 } else { self.weights().half_life_s }
    }

    pub(super) fn balance(&self, group: &UsageGroup, measure: &Measure, now: TimeMs) -> Balance {
        let mut balance = self.derived.draws.get(group).map(|draw| draw.balance(measure, now)).unwrap_or_default();
        if let Some(spent) = self.ledgers.get(group).and_then(|ledger| ledger.0.get(measure)) {
            balance.used += u128::from(spent.left_at(now, self.ledger_half_life_s(group))) * u128::from(ONE);
        }
        balance
    }
}
