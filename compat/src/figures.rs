//! Adds up the records of jobs into the figures of a period, for `gpun report`, `gpun sim` and the dashboard.
//!
//! A unit is a GPU, or a CPU on a campus without GPUs. Every time is multiplied by the units that the job had.
//!
//! A move takes two records to count. The record of the attempt that had to end says when and why, and the job's next
//! record says how it continued and how much work was lost.

use std::{collections::BTreeMap, ops::Range};

use gpun_core::{
    Attempt, JobId, TimeMs,
    history::{AttemptEnd, AttemptRecord},
    job::{Job, JobState, NodeAlloc},
    layout::GPU,
    moves::Course,
    node::{Inventory, Node},
    run::Run,
};

/// The number of equal parts into which the period is divided for a plot.
const PARTS: usize = 120;
/// The row of machines without a lab, and of jobs without an account.
pub const NO_LAB: &str = "(none)";

/// The figures of one lab. Times are multiplied by GPUs, or by CPUs on a campus without GPUs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LabFigures {
    /// The number of GPUs, or CPUs, in the lab's machines.
    pub owned: u64,
    /// The time of all jobs on the lab's machines.
    pub busy_ms: u64,
    /// The part of `busy_ms` that the jobs of other labs used.
    pub lent_ms: u64,
    /// The time of the lab's jobs, wherever they ran.
    pub used_ms: u64,
    /// The part of `used_ms` that was on the machines of other labs.
    pub borrowed_ms: u64,
    /// The wait of each job that first started in the period, in ascending order.
    pub waits_s: Vec<u64>,
    /// Jobs that completed.
    pub completed: u64,
    /// Jobs that were still running at the end.
    pub running: u64,
    /// Jobs that had never started and were still waiting at the end.
    pub waiting: u64,
    /// How often a job had to leave its node.
    pub moves: Moves,
    /// The time whose work was lost in those moves.
    pub lost_ms: u64,
}

/// The figures of one user's jobs in one lab. Fields mean what they mean in [`LabFigures`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UserFigures {
    pub used_ms: u64,
    pub borrowed_ms: u64,
}

/// Counts moves by how the job continued.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Moves {
    /// Moves after which the job continued where it had stopped.
    pub continued: u64,
    /// Moves after which the job resumed from an earlier checkpoint.
    pub went_back: u64,
    /// Moves after which the job started from its beginning, or not at all.
    pub restarted: u64,
    /// Moves of any of these kinds that came with notice: a drain or a preemption.
    pub with_notice: u64,
}

impl Moves {
    /// Returns the number of all moves.
    pub fn count(self) -> u64 {
        self.continued + self.went_back + self.restarted
    }
}

/// The figures of a campus.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Figures {
    /// The beginning of the period.
    pub from: TimeMs,
    /// The end of the period, which is not part of it.
    pub until: TimeMs,
    /// Whether the figures count GPUs instead of CPUs.
    pub counts_gpus: bool,
    /// The figures of each lab, by its name.
    pub labs: BTreeMap<String, LabFigures>,
    /// All labs together.
    pub total: LabFigures,
    /// The time of all jobs in each part of the period.
    pub parts_ms: Vec<u64>,
    /// The time of the jobs whose GPUs were measured, and that time multiplied by their utilisation in percent.
    pub measured_ms: (u64, u64),
}

/// Returns `part` divided by `whole`, or `None` if `whole` is 0.
pub fn ratio(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| part as f64 / whole as f64)
}

impl LabFigures {
    /// Returns a quantile of the waits in seconds, such as the median for 0.5. Returns `None` if no job started.
    pub fn wait_s(&self, part: f64) -> Option<u64> {
        let rank = (self.waits_s.len() as f64 * part).ceil() as usize;
        self.waits_s.get(rank.saturating_sub(1)).copied()
    }
}

impl Figures {
    /// Returns `GPU` or `CPU`.
    pub fn unit(&self) -> &'static str {
        if self.counts_gpus { "GPU" } else { "CPU" }
    }

    /// Returns the fraction of the period in which jobs had a lab's GPUs. Time in which a machine was away counts as
    /// idle.
    pub fn utilisation(&self, lab: &LabFigures) -> Option<f64> {
        ratio(lab.busy_ms, lab.owned.saturating_mul(self.until.0 - self.from.0))
    }

    /// Returns the utilisation of the whole campus in each part of the period.
    pub fn utilisation_over_time(&self) -> Vec<f64> {
        let whole = self.total.owned.saturating_mul(self.until.0 - self.from.0);
        self.parts_ms.iter().map(|ms| ratio(*ms, whole).unwrap_or(0.0) * PARTS as f64).collect()
    }

    /// Returns how busy the GPUs were while jobs had them, as a fraction. Returns `None` if nothing was measured.
    pub fn measured(&self) -> Option<f64> {
        let (time, weighted_time) = self.measured_ms;
        ratio(weighted_time, time).map(|percent| percent / 100.0)
    }
}

/// An attempt that had to end before its job was done.
struct InterruptedAttempt {
    lab: String,
    units: f64,
    with_notice: bool,
    /// How the job continued, once a later record has said so.
    sequel: Option<Sequel>,
}

/// How a job continued after an interrupted attempt.
pub struct Sequel {
    pub course: Course,
    pub lost_ms: u64,
}

/// Adds up records into [`Figures`]. The records of one job must be added in order.
pub struct FiguresBuilder {
    figures: Figures,
    /// Each machine as it is at present, by its name.
    machines: BTreeMap<String, Inventory>,
    interrupted: BTreeMap<(JobId, Attempt), InterruptedAttempt>,
    users: BTreeMap<(String, String), UserFigures>,
}

impl FiguresBuilder {
    /// Creates an empty sum for these machines and this period, which must not be empty.
    pub fn new(machines: &[(String, Inventory)], from: TimeMs, until: TimeMs) -> Self {
        let counts_gpus = machines.iter().any(|(_, inventory)| gpu_count(inventory) > 0);
        let figures = Figures {
            from,
            until,
            counts_gpus,
            labs: BTreeMap::new(),
            total: LabFigures::default(),
            parts_ms: vec![0; PARTS],
            measured_ms: (0, 0),
        };
        let mut sum = Self { figures, machines: BTreeMap::new(), interrupted: BTreeMap::new(), users: BTreeMap::new() };
        for (name, inventory) in machines {
            let lab = inventory.lab.as_deref().unwrap_or(NO_LAB);
            let units = if counts_gpus { gpu_count(inventory) } else { inventory.cpus.into() };
            sum.update_lab(lab, |row| row.owned += units);
            sum.machines.insert(name.clone(), inventory.clone());
        }
        sum
    }

    /// Applies `update` to a lab's row and to the total.
    fn update_lab(&mut self, lab: &str, update: impl Fn(&mut LabFigures)) {
        update(self.figures.labs.entry(lab.to_owned()).or_default());
        update(&mut self.figures.total);
    }

    fn units(&self, alloc: &NodeAlloc, node: &str) -> f64 {
        if !self.figures.counts_gpus {
            return alloc.cpus.len() as f64;
        }
        let millionths = self.machines.get(node).map_or(0, |machine| machine.shard_millionths(&alloc.gres));
        f64::from(alloc.gpus()) + millionths as f64 / 1e6
    }

    /// Adds the record of one attempt of a job.
    pub fn add(&mut self, record: &AttemptRecord) {
        let job = &*record.view.job;
        let billed_lab = job.run.as_ref().and_then(|run| run.bill.as_ref()?.lab.as_deref());
        let lab = billed_lab.or(job.spec.account.as_deref()).unwrap_or(NO_LAB);
        if let Some(run) = &job.run {
            self.add_run(record, run, lab);
        } else if job.state == JobState::Pending && job.attempt == Attempt(0) && job.submitted < self.figures.until {
            self.update_lab(lab, |row| row.waiting += waiting_tasks(job));
        }
        self.add_sequel(record);
    }

    /// Adds an attempt that was placed: its time, its wait and its end.
    fn add_run(&mut self, record: &AttemptRecord, run: &Run, lab: &str) {
        let job = &*record.view.job;
        let period = self.figures.from..self.figures.until;
        let job_continues = record.end != AttemptEnd::WithJob;
        // Records of earlier versions do not say when a node was lost.
        let ended = job.ended.or(job_continues.then_some(run.placed));
        self.add_time(record, run, lab, ended);
        if period.contains(&run.placed) && job.attempt == Attempt(1) {
            let wait_s = run.placed.since_s(job.eligible.unwrap_or(job.submitted));
            self.update_lab(lab, |row| row.waits_s.push(wait_s));
        }
        if run.placed < period.end && ended.is_none_or(|at| at >= period.end) {
            self.update_lab(lab, |row| row.running += 1);
        }
        let ended_in_period = ended.is_some_and(|at| period.contains(&at));
        if !ended_in_period || run.launched.is_none() {
            return;
        }
        // This also creates the lab's row if the job did not complete.
        self.update_lab(lab, |row| row.completed += u64::from(job.state == JobState::Completed));
        if job_continues || matches!(job.state, JobState::Preempted | JobState::NodeFail) {
            let attempt = InterruptedAttempt {
                lab: lab.to_owned(),
                units: run.allocs.iter().zip(&record.view.nodes).map(|(alloc, node)| self.units(alloc, node)).sum(),
                with_notice: job.state == JobState::Preempted,
                sequel: None,
            };
            self.interrupted.insert((job.id, job.attempt), attempt);
        }
    }

    /// Notes how the job continued, if the record refers to an interrupted attempt.
    fn add_sequel(&mut self, record: &AttemptRecord) {
        let job = &*record.view.job;
        let Some(moved) = &job.moved else { return };
        if moved.is_sleep() && moved.course == Course::Continues {
            return;
        }
        let Some(attempt) = self.interrupted.get_mut(&(job.id, moved.attempt)) else { return };
        // If the job ended with the interrupted attempt itself, all of that attempt's work is lost.
        let is_lost = job.attempt == moved.attempt
            && job.run.is_some()
            && record.end == AttemptEnd::WithJob
            && job.state.is_final();
        attempt.sequel = Some(if is_lost {
            Sequel { course: Course::StartsAgain, lost_ms: moved.ran_s * 1000 }
        } else {
            Sequel { course: moved.course, lost_ms: moved.lost_s * 1000 }
        });
    }

    /// Adds the part of a run that is within the period, to the job's lab and to the labs that own its machines.
    fn add_time(&mut self, record: &AttemptRecord, run: &Run, lab: &str, ended: Option<TimeMs>) {
        let Figures { from, until, .. } = self.figures;
        let start = run.placed.max(from).0;
        let end = ended.unwrap_or(until).min(until).0;
        if start >= end {
            return;
        }
        let lenders = run.bill.as_ref().map(|bill| bill.lenders.as_slice()).unwrap_or_default();
        // For a job on one node, the bill says who owned the machine at the time. It does not say which of several
        // nodes was whose, so the present owners count for those.
        let billed_owner = if run.allocs.len() == 1 { lenders.first().map(|(lab, _)| lab) } else { None };
        for (alloc, node) in run.allocs.iter().zip(&record.view.nodes) {
            let units = self.units(alloc, node);
            let ms = unit_ms(units, end - start);
            let present_owner = self.machines.get(node).and_then(|machine| machine.lab.as_ref());
            let owner = billed_owner.or(present_owner).map_or(NO_LAB, String::as_str).to_owned();
            let lent = if lenders.iter().any(|(lab, _)| *lab == owner) { ms } else { 0 };
            self.update_lab(&owner, |row| {
                row.busy_ms += ms;
                row.lent_ms += lent;
            });
            self.update_lab(lab, |row| {
                row.used_ms += ms;
                row.borrowed_ms += lent;
            });
            let user = self.users.entry((record.view.job.owner.user.clone(), lab.to_owned())).or_default();
            user.used_ms += ms;
            user.borrowed_ms += lent;
            if let Some(percent) = run.usage.gpu.and_then(|gpu| gpu.percent) {
                let (time, weighted_time) = &mut self.figures.measured_ms;
                *time += ms;
                *weighted_time += ms * u64::from(percent.min(100));
            }
            for (part, sum) in (0..).zip(&mut self.figures.parts_ms) {
                let overlap =
                    end.min(part_start(from, until, part + 1)).saturating_sub(start.max(part_start(from, until, part)));
                *sum += unit_ms(units, overlap);
            }
        }
    }

    /// Replaces what the records say about lost work with what a simulation has counted. The controller does not see
    /// a program's own files, and counts pauses as work. Call this after the last record.
    ///
    /// `sequel_of` gets each interrupted attempt, and whether its end came with notice.
    pub fn replace_losses(&mut self, sequel_of: impl Fn(JobId, Attempt, bool) -> Option<Sequel>) {
        for ((job, attempt), interrupted) in &mut self.interrupted {
            interrupted.sequel = sequel_of(*job, *attempt, interrupted.with_notice);
        }
    }

    /// Returns the figures of each user so far, by the names of the user and the lab.
    pub fn users(&self) -> &BTreeMap<(String, String), UserFigures> {
        &self.users
    }

    /// Returns the figures of all records that were added.
    pub fn finish(mut self) -> Figures {
        for attempt in std::mem::take(&mut self.interrupted).into_values() {
            // Neither a requeue that somebody asked for nor a session's sleep without loss is a move.
            let Some(Sequel { course, lost_ms }) = attempt.sequel else { continue };
            self.update_lab(&attempt.lab, |row| {
                match course {
                    Course::Continues => row.moves.continued += 1,
                    Course::GoesBack => row.moves.went_back += 1,
                    Course::StartsAgain => row.moves.restarted += 1,
                }
                if attempt.with_notice {
                    row.moves.with_notice += 1;
                }
                row.lost_ms += unit_ms(attempt.units, lost_ms);
            });
        }
        for row in self.figures.labs.values_mut() {
            row.waits_s.sort_unstable();
        }
        self.figures.total.waits_s.sort_unstable();
        self.figures
    }
}

/// Returns the start of `period`, or the start of the cluster's history if that is within the period.
///
/// `oldest_record` is the end of the oldest job in the history.
pub fn start_within_history<'a>(
    period: Range<TimeMs>,
    nodes: impl Iterator<Item = &'a Node>,
    oldest_record: Option<TimeMs>,
) -> TimeMs {
    history_start(nodes, oldest_record).filter(|start| period.contains(start)).unwrap_or(period.start)
}

/// Returns the start of the cluster's history, if that is known.
pub fn history_start<'a>(nodes: impl Iterator<Item = &'a Node>, oldest_record: Option<TimeMs>) -> Option<TimeMs> {
    // `None` sorts first, so one node without this time makes the start of the history unknown.
    let first_watched = nodes.map(|node| node.watched_since).min()??;
    Some(oldest_record.map_or(first_watched, |oldest| oldest.min(first_watched)))
}

/// Returns the time in milliseconds at which one of the [`PARTS`] of a period begins.
fn part_start(from: TimeMs, until: TimeMs, part: u64) -> u64 {
    from.0 + (until.0 - from.0) * part / PARTS as u64
}

fn unit_ms(units: f64, ms: u64) -> u64 {
    (units * ms as f64).round() as u64
}

fn gpu_count(inventory: &Inventory) -> u64 {
    inventory.gres.iter().filter(|gres| gres.name == GPU).map(|gres| u64::from(gres.count)).sum()
}

/// Returns how many jobs a pending record represents: the waiting tasks of an array, or else one.
fn waiting_tasks(job: &Job) -> u64 {
    match &job.array {
        Some(gpun_core::job::ArrayRole::Waiting { tasks }) => tasks.len(),
        _ => 1,
    }
}
