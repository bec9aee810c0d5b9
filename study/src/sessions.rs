//! Divides interactive sessions into pauses and cells.

use gpun_sim::{
    campus::{CampusJob, Cell},
    dice::Dice,
    message::Ms,
};
use serde::Deserialize;

use crate::campus::{HOUR, check_range, log_normal, time_limit_s};

/// The most cells of a campus, which take 160 MB.
const CELLS_MAX: usize = 10_000_000;

/// The `[sessions]` table. [`crate::campus::EXAMPLE`] has the sources of its defaults.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table")]
pub(crate) struct SessionModel {
    pub open_hours: f64,
    idle_percent: f64,
    cell_minutes: f64,
    cell_sigma: f64,
    pause_sigma: f64,
}

impl Default for SessionModel {
    fn default() -> Self {
        Self { open_hours: 7.9, idle_percent: 81.0, cell_minutes: 2.0, cell_sigma: 1.36, pause_sigma: 1.71 }
    }
}

impl SessionModel {
    pub(crate) fn check(&self) -> Result<(), String> {
        check_range("sessions.open_hours", self.open_hours, 0.001, 10_000.0)?;
        check_range("sessions.idle_percent", self.idle_percent, 0.0, 99.9)?;
        check_range("sessions.cell_minutes", self.cell_minutes, 0.01, 10_000.0)?;
        check_range("sessions.cell_sigma", self.cell_sigma, 0.0, 5.0)?;
        check_range("sessions.pause_sigma", self.pause_sigma, 0.0, 5.0)
    }

    /// Divides the run time of each session among `jobs` into pauses and cells.
    pub(crate) fn divide(&self, jobs: &mut [CampusJob], dice: &mut Dice) -> Result<(), String> {
        let mut count = 0;
        for job in jobs.iter_mut().filter(|job| job.patience.is_some()) {
            let idle = job.runs as f64 * self.idle_percent / 100.0;
            // A trace's limit may leave no room for cells that share a GPU.
            job.limit_s = job.limit_s.map(|limit_s| limit_s.max(time_limit_s(job.runs as f64 / HOUR)));
            job.runs = job.runs.saturating_sub(idle as Ms).max(1);

            let mut left = job.runs;
            while left > 0 {
                let runs = (log_normal(dice, self.cell_minutes * 60_000.0, self.cell_sigma) as Ms).clamp(1, left);
                job.cells.push(Cell { pause: 0, runs });
                left -= runs;
                count += 1;
                if count > CELLS_MAX {
                    return Err(format!("the sessions have more than {CELLS_MAX} cells: raise sessions.cell_minutes"));
                }
            }

            let weights: Vec<f64> = job.cells.iter().map(|_| log_normal(dice, 1.0, self.pause_sigma)).collect();
            let total: f64 = weights.iter().sum();
            for (cell, weight) in job.cells.iter_mut().zip(weights) {
                cell.pause = (idle * weight / total) as Ms;
            }
        }
        if count == 0 {
            return Err(
                "there are no sessions: set sessions_per_day in a [[lab]], or use a trace's column interactive"
                    .to_owned(),
            );
        }
        Ok(())
    }
}
