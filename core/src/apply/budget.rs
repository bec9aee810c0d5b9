//! Charges runs to budgets, stops the jobs whose budget is spent, and resets usage. [`crate::accounting::meter`]
//! explains the method.
//!
//! No job is stopped while no controller runs. An operator's change of a time limit is not checked against budgets.

use super::{Applier, tick::due_ids};
use crate::{
    AssocId, JobId, State, TimeMs,
    accounting::{
        UsageGroup,
        meter::{Draw, Ledger},
        usage::held_tres,
    },
    job::{EndCause, EndOrder, Job, JobState, Reason, SignalOrder, SignalScope},
    share::Payer,
    version,
};

/// The most meters that one tick reads. The next tick reads the rest.
const READINGS_MAX: usize = 5_000;

/// The first words of the [`Job::reason_text`] of a job that a budget has stopped.
const STOP_TEXT_START: &str = "the budget of";

impl State {
    /// Returns when usage is next set to zero, or `None` if it never is.
    pub(crate) fn next_usage_reset(&self) -> Option<TimeMs> {
        Some(self.weights().usage_reset?.next_start(self.meta.usage_period_start?))
    }
}

impl Applier<'_> {
    /// Reads a run's meter if a change has altered what the run takes. `ran` is the job before the change.
    pub(super) fn read_meter_on_change(&mut self, ran: &Job, job: &mut Job) {
        if ran.meter().is_none() {
            return;
        }
        self.update_billing_after_shrinking(ran, job);
        let before = self.charged_draw(ran);
        if before == self.charged_draw(job) && ran.draw() == job.draw() && ran.charge == job.charge {
            return;
        }
        let now = self.now;
        if let Some(draw) = &before {
            self.add_to_ledgers(ran, draw);
        }
        if let Some(meter) = job.meter_mut() {
            meter.since = now;
            meter.charged_ms = meter.charged_ms.saturating_add(before.map_or(0, |draw| draw.unread_ms(now)));
        }
    }

    fn charged_draw(&self, job: &Job) -> Option<Draw> {
        if self.version >= version::SOUND_REPLICAS {
            return job.draw_until_release(self.state.settings.kill_wait_s);
        }
        job.draw()
    }

    fn update_billing_after_shrinking(&self, ran: &Job, job: &mut Job) {
        let Some(run) = &job.run else { return };
        if ran.run.as_ref().is_some_and(|before| before.allocs.len() == run.allocs.len()) {
            return;
        }
        let billing = self.state.billing_units(&run.partition, &held_tres(job, &run.allocs, job.gpu_parts()));
        if let Some(meter) = job.meter_mut() {
            meter.billing = billing;
        }
    }

    fn add_to_ledgers(&mut self, ran: &Job, draw: &Draw) {
        let Some(charge) = ran.charge else { return };
        let now = self.now;
        if draw.unread_ms(now) == 0 {
            return;
        }
        for group in self.state.holders(ran, charge) {
            if self.state.keeps_ledger(&group) {
                self.change_ledger(group, |ledger| ledger.add(draw, now));
            }
        }
    }

    /// Decays a group's ledger to the present, and then changes it.
    pub(super) fn change_ledger(&mut self, group: UsageGroup, edit: impl FnOnce(&mut Ledger)) {
        let half_life_s = self.state.ledger_half_life_s(&group);
        let ledger = self.state.ledgers.entry(group.clone()).or_default().make_mut();
        ledger.decay(self.now, half_life_s);
        edit(ledger);
        self.dirty.ledgers.insert(group);
    }

    fn read_meter(&mut self, id: JobId) {
        let now = self.now;
        // This alters the run's draw, so `change_job` charges the time since the last reading.
        self.change_job(id, |job| {
            if let Some(meter) = job.meter_mut() {
                meter.since = now;
            }
        });
    }

    /// Reads the meters that are due, and returns their number.
    pub(super) fn read_due_meters(&mut self) -> usize {
        let due = due_ids(&self.state.derived.readings, READINGS_MAX, |due| due <= self.now);
        for &id in &due {
            self.read_meter(id);
        }
        due.len()
    }

    /// Returns the jobs that hold resources and for which `is_wanted` holds.
    fn placed_jobs(&self, is_wanted: impl Fn(&Job) -> bool) -> Vec<JobId> {
        self.state.jobs().filter(|job| job.holds_resources() && is_wanted(job)).map(|job| job.id).collect()
    }

    /// Sends the warnings that are due before budgets end, and returns their number.
    pub(super) fn warn_of_budget_ends(&mut self) -> usize {
        let mut warnings = self.state.budget_warnings();
        warnings.retain(|warning| warning.due <= self.now);
        for warning in &warnings {
            self.change_job(warning.job, |job| job.warn_of_budget_end(warning.end));
        }
        warnings.len()
    }

    /// Stops the jobs whose budget is spent, and returns their number.
    pub(super) fn stop_jobs_over_budget(&mut self) -> usize {
        let over = self.state.jobs_over_budget();
        let now = self.now;
        for (id, owner) in &over {
            let text = format!("{STOP_TEXT_START} {owner} is spent");
            // The components of a heterogeneous job end together.
            for component in self.state.component_ids(*id, |job| !job.state.is_final()) {
                self.change_job(component, |job| job.stop_for_budget(now, &text));
            }
        }
        over.len()
    }

    /// Sets the usage of all groups to zero if a new period has begun. The first period begins when the site sets one.
    pub(super) fn follow_reset_period(&mut self) {
        if self.state.weights().usage_reset.is_none() {
            self.state.meta.usage_period_start = None;
            return;
        }
        self.state.meta.usage_period_start.get_or_insert(self.now);
        if self.state.next_usage_reset().is_some_and(|due| due > self.now) {
            return;
        }
        self.state.meta.usage_period_start = Some(self.now);
        for id in self.placed_jobs(|_| true) {
            self.close_usage_so_far(id);
        }
        self.remove_ledgers(|state, group| !state.never_decays(group));
        self.dirty.spent.extend(self.state.spent.keys().cloned());
        self.state.spent.clear();
    }

    /// Sets the usage of an association and of all below it to zero. The accounts above get that amount back.
    pub(super) fn reset_association_usage(&mut self, id: AssocId) {
        let book = self.state.book.clone();
        let Some(association) = book.association(id) else { return };
        let is_reset =
            |other: AssocId| book.association(other).is_some_and(|other| book.chain(other).any(|above| above.id == id));
        for job in self.placed_jobs(|job| job.association().is_some_and(is_reset)) {
            self.close_usage_so_far(job);
        }
        let mut refund = Ledger::default();
        self.change_ledger(UsageGroup::Association(id), |ledger| refund = std::mem::take(ledger));
        for above in book.chain(association).skip(1) {
            self.change_ledger(UsageGroup::Association(above.id), |ledger| ledger.subtract(&refund));
        }
        self.remove_ledgers(|_, group| matches!(group, UsageGroup::Association(other) if is_reset(*other)));
        for other in book.associations_all().filter(|other| is_reset(other.id)) {
            let payer = Payer::Association(other.id);
            if self.state.spent.remove(&payer).is_some() {
                self.dirty.spent.insert(payer);
            }
        }
    }

    /// Sets the usage of a quality of service to zero.
    pub(super) fn reset_qos_usage(&mut self, group: &UsageGroup) {
        let state = &*self.state;
        let jobs = self.placed_jobs(|job| job.charge.is_some_and(|charge| state.holders(job, charge).contains(group)));
        for id in jobs {
            self.read_meter(id);
        }
        self.remove_ledgers(|_, other| other == group);
    }

    /// Moves all that a run has used into the records of fair share and budgets, so that a reset of those covers it.
    fn close_usage_so_far(&mut self, id: JobId) {
        let Some(job) = self.state.job(id).cloned() else { return };
        self.bill_run(&job);
        let now = self.now;
        self.change_job(id, |job| job.restart_bill(now));
        self.read_meter(id);
    }

    pub(super) fn remove_ledgers(&mut self, is_removed: impl Fn(&State, &UsageGroup) -> bool) {
        let state = &*self.state;
        let removed: Vec<UsageGroup> = state.ledgers.keys().filter(|group| is_removed(state, group)).cloned().collect();
        for group in removed {
            self.state.ledgers.remove(&group);
            self.dirty.ledgers.insert(group);
        }
    }
}

impl Job {
    /// Returns whether the job was ended before its time limit, because a budget was spent.
    pub fn is_stopped_for_budget(&self) -> bool {
        self.state == JobState::Timeout
            && self.reason_text.as_ref().is_some_and(|text| text.starts_with(STOP_TEXT_START))
    }

    fn warn_of_budget_end(&mut self, end: TimeMs) {
        let Some(warn) = &self.spec.warn else { return };
        let scope = if warn.batch_only { SignalScope::Batch } else { SignalScope::Steps };
        let number = self.signals.last().map_or(1, |order| order.number + 1);
        self.signals.push(SignalOrder { number, signal: warn.signal, scope, step: None });
        if let Some(meter) = self.meter_mut() {
            meter.warned_of = Some(end);
        }
    }

    /// Ends the job as one that has reached its time limit, which is what Slurm records.
    fn stop_for_budget(&mut self, now: TimeMs, text: &str) {
        self.reason_text = Some(text.to_owned());
        // No node has anything of such a job, so there is no report to wait for.
        if !self.holds_resources() || !self.has_containers() {
            self.finish(now, JobState::Timeout, Reason::TimeLimit);
            return;
        }
        self.state = JobState::Timeout;
        self.reason = Reason::TimeLimit;
        self.ended = Some(now);
        self.end_order = Some(EndOrder { cause: EndCause::Cancelled { uid: 0 }, since: now });
    }
}
