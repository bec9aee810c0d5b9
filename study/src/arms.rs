//! One campus, run in several ways.

pub use gpun_sim::campus::Arm;
use gpun_sim::{
    START,
    campus::{self, Campus, Outcome},
};

use crate::figures::{Figures, Sum};

/// The arms by their names.
pub const ARMS: [(&str, Arm); 3] = [("alone", Arm::Alone), ("requeue", Arm::Requeue), ("gpunion", Arm::Gpunion)];

/// What came out in one arm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    /// The arm's name.
    pub name: &'static str,
    /// What `gpun report` would show.
    pub figures: Figures,
    /// What only a simulation knows.
    pub outcome: Outcome,
}

impl Run {
    /// Runs one of [`ARMS`]. `progress` hears which part of the time is over.
    ///
    /// # Errors
    /// The simulator has found an invariant that does not hold.
    pub fn new(
        campus: &Campus,
        (name, arm): (&'static str, Arm),
        progress: &mut dyn FnMut(f64),
    ) -> Result<Self, String> {
        let machines: Vec<_> =
            campus.machines.iter().map(|machine| (machine.name.clone(), machine.inventory())).collect();
        let mut sum = Sum::new(&machines, START, gpun_core::TimeMs(START.0 + campus.length));
        let outcome = campus::run(campus, arm, &mut |record| sum.add(&record), &mut |now| {
            progress(now as f64 / campus.length as f64)
        });
        let outcome = outcome.map_err(|broken| format!("in the arm {name}, {broken}; please report this"))?;
        Ok(Self { name, figures: sum.finish(), outcome })
    }

    /// The utilisation without the time that was lost or went into checkpoints.
    pub fn useful(&self) -> Option<f64> {
        let mut all = self.figures.total.clone();
        all.busy_ms = all.busy_ms.saturating_sub(all.lost_ms + self.outcome.saving_ms);
        self.figures.utilisation(&all)
    }
}
