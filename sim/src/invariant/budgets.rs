//! Invariant: a lab never uses more time than its budget. With `safe` it keeps to that by not starting jobs, and
//! no job is stopped.
//!
//! The time is added up from the jobs' allocations, independently of the state's own meters. A campus has
//! budgets of GPU time. A world with faults may have one of CPU time, since few of its jobs take GPUs.

use std::collections::BTreeMap;

use gpun_core::{
    Attempt, JobId, State, TimeMs,
    job::{JobState, NodeAlloc},
};

use super::Violation;
use crate::{START, campus::Budgets, load, message::Ms, world::World};

const NAME: &str = "budgets hold";

/// How long jobs may run on a spent budget while the controller is up. A new leader needs a second for its first check.
const STOP_TIMEOUT: Ms = 2_000;

/// The observations about the budget of a world with faults.
#[derive(Debug, Default)]
pub(crate) struct BudgetWitness {
    time: UsedTime,
    /// Since when jobs are seen to run on the spent budget.
    overdrawn_since: Option<Ms>,
    /// A wrong clock charges jobs for time that has not passed, so nothing can be checked after one.
    has_seen_wrong_clock: bool,
}

/// Checks the budget of a world, before the entry with this stamp is applied.
pub(crate) fn hold(world: &mut World, stamp: TimeMs) -> Result<(), Violation> {
    let witness = &mut world.witness.budget;
    witness.has_seen_wrong_clock |= world.controller.clock_off != 0 || stamp.0 != START.0 + world.now;
    if !load::has_budget(world.plan.seed) || witness.has_seen_wrong_clock || world.now == witness.time.counted_until {
        return Ok(());
    }
    let state = &world.controller.state;
    let before = witness.time.of(load::LAB);
    witness.time.count(state, world.now, |alloc| alloc.cpus.len());
    let used = witness.time.of(load::LAB);
    let budget = load::BUDGET_CPU_MINUTES * 60_000;
    let is_safe = state.settings().enforce.safe;
    check_stops(state, load::LAB, is_safe, witness.time.held_by(load::LAB), budget)?;
    if used <= budget || used == before {
        witness.overdrawn_since = None;
        return Ok(());
    }
    let since = *witness.overdrawn_since.get_or_insert(world.now);
    if is_safe || world.now - since.max(world.controller.up_since) > STOP_TIMEOUT {
        return Err(overdrawn(load::LAB, used, budget));
    }
    Ok(())
}

fn overdrawn(lab: &str, used: u64, budget: u64) -> Violation {
    Violation::new(NAME, format!("{lab} has used {used} milliseconds of {budget}"))
}

/// Checks that no job of a lab was stopped needlessly.
fn check_stops(state: &State, lab: &str, is_safe: bool, used: u64, budget: u64) -> Result<(), Violation> {
    let mut jobs = state.jobs().filter(|job| job.spec.account.as_deref() == Some(lab));
    if (is_safe || used < budget)
        && let Some(job) = jobs.find(|job| job.is_stopped_for_budget())
    {
        let how = format!("{} was stopped when {lab} had used {used} milliseconds of {budget}", job.id);
        return Err(Violation::new(NAME, how));
    }
    Ok(())
}

/// The time for which labs have used one resource.
#[derive(Debug, Default)]
pub(crate) struct UsedTime {
    counted_until: Ms,
    ran: BTreeMap<(JobId, Attempt), Ms>,
    /// Units of the resource multiplied by milliseconds, by lab.
    used: BTreeMap<String, u64>,
    /// The same with the time that jobs took to end, by which a budget can be overdrawn.
    held: BTreeMap<String, u64>,
}

impl UsedTime {
    /// Counts the time until `now`, during which the cluster has been in `state`.
    pub(crate) fn count(&mut self, state: &State, now: Ms, units_of: fn(&NodeAlloc) -> u64) {
        let passed = now - self.counted_until;
        self.counted_until = now;
        for job in state.jobs().filter(|job| job.holds_resources() && job.state != JobState::Suspended) {
            let Some(run) = &job.run else { continue };
            let Some(lab) = &job.spec.account else { continue };
            let units: u64 = run.allocs.iter().map(units_of).sum();
            *self.held.entry(lab.clone()).or_default() += passed * units;
            if job.state != JobState::Running || job.end_order.is_some() {
                continue;
            }
            let allowed_s = job.time_limit.seconds().map(|limit_s| limit_s.saturating_sub(run.resumed_s.unwrap_or(0)));
            let ran = self.ran.entry((job.id, job.attempt)).or_default();
            let counted = allowed_s.map_or(passed, |allowed_s| passed.min((allowed_s * 1000).saturating_sub(*ran)));
            *ran += counted;
            *self.used.entry(lab.clone()).or_default() += counted * units;
        }
    }

    fn held_by(&self, lab: &str) -> u64 {
        self.held.get(lab).copied().unwrap_or(0)
    }

    fn of(&self, lab: &str) -> u64 {
        self.used.get(lab).copied().unwrap_or(0)
    }

    /// Checks each lab of a campus that has a budget. `gpus` is the number of all GPUs of the campus.
    pub(crate) fn is_within(&self, state: &State, budgets: &Budgets, gpus: u64) -> Result<(), Violation> {
        // Jobs are stopped at the first whole millisecond at which nothing is left.
        let tolerance = if budgets.is_safe { 0 } else { gpus };
        for (lab, minutes) in &budgets.gpu_minutes {
            let budget = minutes * 60_000;
            let used = self.of(lab);
            if used > budget + tolerance {
                return Err(overdrawn(lab, used, budget));
            }
            check_stops(state, lab, budgets.is_safe, self.held_by(lab), budget)?;
        }
        Ok(())
    }
}
