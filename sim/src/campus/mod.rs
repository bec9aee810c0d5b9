//! Simulates weeks of a campus: a given load on machines that leave and come back.
//!
//! The state, the planner, the leader and the nodes' decisions are the real ones. Unlike in [`crate::world`], messages
//! and the log take no time and never fail, and time jumps from one event to the next. A month therefore takes seconds.
//! The machines share their files, unless the campus has a [`Depot`], to which states travel over links.

mod cluster;
mod departure;
mod depot;
mod fit;
mod host;
mod program;
mod run;
mod turnaround;
mod user;

use gpun_core::{Attempt, JobId, MemoryMib, NodeId, history::AttemptRecord};

pub use self::{
    depot::{Depot, DepotOutcome, StateSizes},
    turnaround::{JobKind, Turnaround},
};
use crate::{invariant::Violation, message::Ms};

/// A machine of the campus.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Machine {
    pub name: String,
    /// The lab that owns it, if one does.
    pub lab: Option<String>,
    pub cpus: u32,
    pub memory: MemoryMib,
    pub gpus: u32,
    /// The model name of the GPUs.
    pub gpu: String,
    /// The version of the GPUs' driver. A checkpoint of memory needs the same model and the same driver.
    pub driver: String,
    /// The kind of processor. A checkpoint of memory needs the same, unless one of the two is empty.
    pub processor: String,
    /// The memory of each GPU. An arm with slices has a shard for each GiB of it.
    pub gpu_memory: Option<MemoryMib>,
    /// The times in which the machine is away, in order and without overlap.
    pub absences: Vec<Absence>,
}

/// Node ids follow the order of [`Campus::machines`].
fn node_of(machine: usize) -> NodeId {
    NodeId(machine as u32 + 1)
}

fn machine_of(node: NodeId) -> usize {
    node.0 as usize - 1
}

/// A time in which a machine runs no jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Absence {
    pub from: Ms,
    pub until: Ms,
    /// Whether the owner drains the machine. Otherwise it loses its power.
    pub with_notice: bool,
}

/// A job of the load.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CampusJob {
    pub submitted: Ms,
    pub user: String,
    pub lab: String,
    /// The number of CPUs, over all nodes of the job.
    pub cpus: u32,
    /// The number of GPUs, over all nodes of the job.
    pub gpus: u32,
    /// The memory for each CPU.
    pub memory: MemoryMib,
    /// How long the job computes, without pauses.
    pub runs: Ms,
    pub limit_s: Option<u64>,
    /// How long a checkpoint of memory or its restore takes. `None` means that the job's memory cannot be saved.
    pub save_takes: Option<Ms>,
    pub files: FileSaves,
    /// For an interactive session, how long its user waits before giving up. `None` means a batch job.
    pub patience: Option<Ms>,
    /// The cells of a session that idles, whose work adds up to `runs`. Without any, the job computes all the time.
    pub cells: Vec<Cell>,
    /// The GPU memory that such a session asks for in an arm with slices.
    pub vram: Option<MemoryMib>,
}

/// A piece of work that a session's user starts after a pause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cell {
    pub pause: Ms,
    pub runs: Ms,
}

/// How a job's program writes its work to files, from which it resumes on any machine. By default it never does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FileSaves {
    /// How long the program pauses to write the files.
    pub write_takes: Ms,
    /// How long a script that starts again needs until it has loaded them and computes.
    pub resume_takes: Ms,
    /// The program writes files by itself, in every arm, whenever it has computed for this long.
    pub own_interval: Option<Ms>,
    /// The length of a step, if the program is a training that `--checkpoint=training` can save between two steps.
    pub training_step: Option<Ms>,
}

/// The whole input of a campus run.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Campus {
    pub machines: Vec<Machine>,
    /// The jobs, in the order of their submission.
    pub work: Vec<CampusJob>,
    /// The labs that have a limit, each with the most GPUs that its running jobs may have.
    pub max_gpus: Vec<(String, u32)>,
    /// The length of the simulated period.
    pub length: Ms,
    /// How many seconds an owner who drains a machine allows for checkpoints.
    pub grace_s: u64,
    /// Injects a bug to prove that a run would catch it: no plan learns what the previous one has promised.
    pub forgets_promises: bool,
}

impl Campus {
    pub fn has_idle_sessions(&self) -> bool {
        self.work.iter().any(|job| !job.cells.is_empty())
    }
}

/// The GPU time that labs may use in a run. What they have used does not decay.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Budgets {
    /// The labs that have a budget, each with its `GrpTRESMins` of GPUs.
    pub gpu_minutes: Vec<(String, u64)>,
    /// Whether a job starts only if its time limit fits into what is left.
    pub is_safe: bool,
}

/// The policy under which a campus runs. A study compares the arms on the same load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arm {
    /// Each lab uses its own machines and those without a lab. The cluster saves no job.
    Alone,
    /// All labs share all machines. The cluster saves no job, so one that has to leave starts again.
    Requeue,
    /// All labs share all machines, and jobs get checkpoints of their memory.
    Gpunion,
    /// As [`Self::Gpunion`], and trainings have `--checkpoint=training`.
    Training,
    /// All labs share all machines, whose partition has the `best` of a new cluster. No job has `--checkpoint`.
    Defaults,
    /// As [`Self::Defaults`], and idle sessions give way to waiting jobs.
    Yield,
    /// As [`Self::Defaults`], and sessions ask for a slice of a GPU.
    Slices,
    YieldAndSlices,
}

impl Arm {
    fn yields(self) -> bool {
        matches!(self, Self::Yield | Self::YieldAndSlices)
    }

    fn has_slices(self) -> bool {
        matches!(self, Self::Slices | Self::YieldAndSlices)
    }

    fn has_default_checkpoints(self) -> bool {
        self == Self::Defaults || self.yields() || self.has_slices()
    }
}

/// The waits of the users of sessions that idle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SessionOutcome {
    pub given_up_at_start: u64,
    pub given_up_at_wake: u64,
    /// Sessions that were given up after their machine had left, or its lab had taken their GPU.
    pub given_up_at_move: u64,
    /// Wakes that came before the user gave up. The times are of those, from her action to the end of the restore.
    pub wakes: u64,
    pub median_wake: Option<Ms>,
    pub p95_wake: Option<Ms>,
}

/// The results of a run that the records of its jobs do not show.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CampusOutcome {
    /// Jobs that no machine could ever run.
    pub refused: u64,
    /// Interactive sessions that were asked for.
    pub sessions: u64,
    /// Interactive sessions that started before their user gave up. One that idles must not be given up later either.
    pub sessions_served: u64,
    /// `None` if no session idles.
    pub idle_sessions: Option<SessionOutcome>,
    /// The time in which jobs stood still to be saved or to resume, from memory or files, multiplied by their GPUs.
    /// On a campus without GPUs it is multiplied by their CPUs.
    pub saving_ms: u64,
    /// The time in which jobs computed, multiplied likewise. It includes the work that was lost later.
    pub computed_ms: u64,
    /// The part of `computed_ms` that was lost.
    pub lost_ms: u64,
    /// Starts that were promised.
    pub promises: u64,
    pub turnaround: Turnaround,
    /// `None` if the campus has no depot.
    pub depot: Option<DepotOutcome>,
}

/// The work that a program had really done when an attempt ended unfinished, and what its job kept of that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restart {
    pub job: JobId,
    /// The attempt that ended.
    pub attempt: Attempt,
    /// How far the program had computed.
    pub reached: Ms,
    /// The point from which the job started next, or from which it could start at the end of the period.
    pub resumed: Ms,
}

impl Restart {
    /// Returns the work that has to be computed again.
    pub fn lost(&self) -> Ms {
        self.reached.saturating_sub(self.resumed)
    }
}

/// Runs a campus to the end of its period, or until an invariant is violated.
///
/// `on_record` receives the record of every attempt when that ends, and finally those of the jobs that have not ended.
/// `progress` receives the virtual time every ten simulated minutes.
pub fn run(
    campus: &Campus,
    arm: Arm,
    on_record: &mut dyn FnMut(AttemptRecord),
    progress: &mut dyn FnMut(Ms),
) -> Result<CampusOutcome, Violation> {
    run_within(campus, &Budgets::default(), arm, on_record, progress)
}

/// Runs a campus as [`run()`] does, with budgets for its labs.
pub fn run_within(
    campus: &Campus,
    budgets: &Budgets,
    arm: Arm,
    on_record: &mut dyn FnMut(AttemptRecord),
    progress: &mut dyn FnMut(Ms),
) -> Result<CampusOutcome, Violation> {
    let (outcome, _) = run_with_losses(campus, budgets, arm, on_record, progress)?;
    Ok(outcome)
}

/// Runs a campus as [`run_within`] does, and also returns what each interruption has cost its job.
pub fn run_with_losses(
    campus: &Campus,
    budgets: &Budgets,
    arm: Arm,
    on_record: &mut dyn FnMut(AttemptRecord),
    progress: &mut dyn FnMut(Ms),
) -> Result<(CampusOutcome, Vec<Restart>), Violation> {
    run::CampusRun::new(campus, budgets, None, arm, on_record).finish(progress)
}

/// Runs a campus as [`run_with_losses`] does, without budgets, and with jobs whose states pass through `depot`.
pub fn run_with_depot(
    campus: &Campus,
    depot: &Depot,
    arm: Arm,
    on_record: &mut dyn FnMut(AttemptRecord),
    progress: &mut dyn FnMut(Ms),
) -> Result<(CampusOutcome, Vec<Restart>), Violation> {
    if depot.node_link_rates.len() != campus.machines.len() || depot.state_sizes.len() != campus.work.len() {
        let why = "the depot needs a link for each machine and sizes for each job".to_owned();
        return Err(Violation::new("the campus can be set up", why));
    }
    run::CampusRun::new(campus, &Budgets::default(), Some(depot), arm, on_record).finish(progress)
}
