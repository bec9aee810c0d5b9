//! Runs one campus under several policies, the arms of a study, so that their figures can be compared.

use std::collections::BTreeMap;

use gpun_compat::figures::Sequel;
use gpun_core::moves::Course;
pub use gpun_sim::campus::Arm;
use gpun_sim::{
    START,
    campus::{self, Budgets, Campus, CampusOutcome, Depot, Restart},
};

use crate::figures::{Figures, FiguresBuilder, LabFigures};

/// The arms that every campus has, each with the name that users call it by.
pub const ARMS: [(&str, Arm); 3] = [("alone", Arm::Alone), REQUEUE_ARM, ("gpunion", Arm::Gpunion)];
/// This and [`TRAINING_ARM`] are the further arms of a campus with trainings.
pub const DEFAULTS_ARM: (&str, Arm) = ("defaults", Arm::Defaults);
pub const TRAINING_ARM: (&str, Arm) = ("training", Arm::Training);
/// The arms of a campus whose sessions idle. The others are compared with the first.
pub const SESSION_ARMS: [(&str, Arm); 4] =
    [("neither", Arm::Defaults), ("yield", Arm::Yield), ("slices", Arm::Slices), ("both", Arm::YieldAndSlices)];
/// The arm with which the others' lost work is compared.
pub(crate) const REQUEUE_ARM: (&str, Arm) = ("requeue", Arm::Requeue);

/// Returns the arms that differ on this campus.
pub fn arms_of(campus: &Campus) -> Vec<(&'static str, Arm)> {
    if campus.has_idle_sessions() {
        return SESSION_ARMS.to_vec();
    }
    let mut arms = ARMS.to_vec();
    if campus.work.iter().any(|job| job.files.training_step.is_some()) {
        arms.extend([TRAINING_ARM, DEFAULTS_ARM]);
    }
    arms
}

/// The results of simulating one arm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArmResult {
    /// The arm's name.
    pub name: &'static str,
    /// The figures that `gpun report` would show, but with the work that the programs really lost.
    pub figures: Figures,
    /// The results that only a simulation can know.
    pub outcome: CampusOutcome,
}

impl ArmResult {
    /// Simulates one arm. `progress` receives the fraction of the period that is over.
    ///
    /// An error means that the simulator found a violated invariant, which is a bug.
    pub fn new(campus: &Campus, arm: (&'static str, Arm), progress: &mut dyn FnMut(f64)) -> Result<Self, String> {
        Self::with_depot(campus, None, arm, progress)
    }

    /// Simulates one arm as [`Self::new`] does. With a depot, the jobs are sealed.
    pub fn with_depot(
        campus: &Campus,
        depot: Option<&Depot>,
        (name, arm): (&'static str, Arm),
        progress: &mut dyn FnMut(f64),
    ) -> Result<Self, String> {
        let machines: Vec<_> =
            campus.machines.iter().map(|machine| (machine.name.clone(), machine.inventory())).collect();
        let mut sum = FiguresBuilder::new(&machines, START, gpun_core::TimeMs(START.0 + campus.length));
        let mut on_record = |record| sum.add(&record);
        let mut on_time = |now| progress(now as f64 / campus.length as f64);
        let result = match depot {
            Some(depot) => campus::run_with_depot(campus, depot, arm, &mut on_record, &mut on_time),
            None => campus::run_with_losses(campus, &Budgets::default(), arm, &mut on_record, &mut on_time),
        };
        let (outcome, losses) = result.map_err(|broken| format!("in the arm {name}, {broken}; please report this"))?;
        let restarts: BTreeMap<_, _> = losses.iter().map(|restart| ((restart.job, restart.attempt), restart)).collect();
        sum.replace_losses(|job, attempt, with_notice| Some(sequel_of(restarts.get(&(job, attempt))?, with_notice)));
        Ok(Self { name, figures: sum.finish(), outcome })
    }

    /// Returns the utilisation by work that was kept: without the time that was lost or went into checkpoints.
    pub fn useful(&self) -> Option<f64> {
        let total = &self.figures.total;
        // The records weigh a session's lost work by its share of a GPU's memory, and not by the time that it computed.
        let lost_ms = if self.outcome.idle_sessions.is_some() { self.outcome.lost_ms } else { total.lost_ms };
        let busy_ms = self.outcome.computed_ms.saturating_sub(lost_ms);
        self.figures.utilisation(&LabFigures { busy_ms, owned: total.owned, ..LabFigures::default() })
    }
}

/// Returns how a simulated program really continued.
fn sequel_of(restart: &Restart, with_notice: bool) -> Sequel {
    let lost_ms = restart.lost();
    let course = if restart.resumed == 0 {
        Course::StartsAgain
    } else if lost_ms == 0 && with_notice {
        Course::Continues
    } else {
        Course::GoesBack
    };
    Sequel { course, lost_ms }
}
