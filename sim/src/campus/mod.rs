//! Weeks of a campus: a given load on machines that leave and come back, under the real state, planner, leader and nodes.
//!
//! Messages and the log take no time here, and nothing is done between two events. So a month takes seconds.

mod cluster;
mod host;
mod run;

use gpun_core::{MemoryMib, history::Record};

use crate::{invariant::Broken, message::Ms};

/// A machine.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Machine {
    /// Its name.
    pub name: String,
    /// The lab that owns it, if one does.
    pub lab: Option<String>,
    /// CPUs.
    pub cpus: u32,
    /// Memory.
    pub memory: MemoryMib,
    /// How many GPUs.
    pub gpus: u32,
    /// Their model.
    pub gpu: String,
    /// When it is not there, in order and without overlap.
    pub absences: Vec<Absence>,
}

/// A time in which a machine runs no jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Absence {
    /// From then.
    pub from: Ms,
    /// Until then.
    pub until: Ms,
    /// Its owner drains it; else it loses its power.
    pub with_notice: bool,
}

/// A job.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Work {
    /// When it is submitted.
    pub submitted: Ms,
    /// By whom.
    pub user: String,
    /// In which lab.
    pub lab: String,
    /// CPUs over all its nodes.
    pub cpus: u32,
    /// GPUs over all its nodes.
    pub gpus: u32,
    /// Memory for each CPU.
    pub memory: MemoryMib,
    /// How long it computes.
    pub runs: Ms,
    /// Its time limit, in seconds.
    pub limit_s: Option<u64>,
    /// How long a checkpoint or a restore of it takes; none if it cannot be saved.
    pub save_takes: Option<Ms>,
    /// It is an interactive session, whose user gives up after waiting so long.
    pub patience: Option<Ms>,
}

/// All that a run depends on.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Campus {
    /// Its machines.
    pub machines: Vec<Machine>,
    /// Its jobs, in the order of their submission.
    pub work: Vec<Work>,
    /// Labs whose running jobs may have no more than so many GPUs.
    pub max_gpus: Vec<(String, u32)>,
    /// How long it is watched.
    pub length: Ms,
    /// What an owner who drains a machine allows for checkpoints, in seconds.
    pub grace_s: u64,
    /// Breaks a rule on purpose, to see that a run notices: no plan is told what the one before has promised.
    pub forgets_promises: bool,
}

/// How the campus is run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arm {
    /// Each lab has its own machines and those of no lab. No job is saved.
    Alone,
    /// All share all machines. No job is saved: one that has to leave starts again.
    Requeue,
    /// All share all machines, and jobs are saved.
    Gpunion,
}

/// What a run leaves besides the records of its jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Outcome {
    /// Jobs that no machine could ever run.
    pub refused: u64,
    /// Interactive sessions that were asked for.
    pub sessions: u64,
    /// Those that started in time.
    pub sessions_served: u64,
    /// Time in which jobs stood still to be saved or restored, times their GPUs; or their CPUs, on a campus without any.
    pub saving_ms: u64,
    /// Starts that were promised.
    pub promises: u64,
}

/// Runs a campus. `each` gets the record of every attempt when that ends, and at last those of the jobs that have not ended.
/// `progress` hears of the time now and then.
///
/// # Errors
/// An invariant does not hold.
pub fn run(
    campus: &Campus,
    arm: Arm,
    each: &mut dyn FnMut(Record),
    progress: &mut dyn FnMut(Ms),
) -> Result<Outcome, Broken> {
    run::Run::new(campus, arm, each).finish(progress)
}
