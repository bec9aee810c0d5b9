//! Sums over the records of jobs within a period.

use std::collections::BTreeMap;

use gpun_core::{
    Attempt, JobId, TimeMs,
    history::{AttemptEnd, Record},
    job::{Job, JobState, NodeAlloc},
    layout::GPU,
    moves::Course,
    node::Inventory,
    run::Run,
};

/// Into so many parts the period is divided for a plot.
const PARTS: usize = 120;
/// The row of machines without a lab, and of jobs without an account.
pub const NO_LAB: &str = "(none)";

/// What one lab has and did. Times are multiplied by GPUs, or by CPUs on a campus without GPUs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Lab {
    /// The GPUs of its machines.
    pub owned: u64,
    /// The time of all jobs on them, in milliseconds.
    pub busy_ms: u64,
    /// Of that, the time of guests.
    pub lent_ms: u64,
    /// The time of its jobs, wherever they ran.
    pub used_ms: u64,
    /// Of that, on the machines of other labs.
    pub borrowed_ms: u64,
    /// How long each job waited that first started in the period, in seconds; ascending.
    pub waits_s: Vec<u64>,
    /// Jobs that completed.
    pub completed: u64,
    /// Jobs that had never started by the end, and still waited.
    pub waiting: u64,
    /// How often a job had to leave its node.
    pub moves: Moves,
    /// The time that was computed in vain because of that.
    pub lost_ms: u64,
}

/// Moves by how the job went on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Moves {
    /// Where it was.
    pub continued: u64,
    /// From an earlier checkpoint.
    pub went_back: u64,
    /// From its beginning, or not at all.
    pub restarted: u64,
    /// Of all these, the ones of which there was notice: a drain or a preemption.
    pub with_notice: u64,
}

impl Moves {
    /// How many in all.
    pub fn count(self) -> u64 {
        self.continued + self.went_back + self.restarted
    }
}

/// The figures of a campus.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Figures {
    /// The beginning of the period.
    pub from: TimeMs,
    /// Its end.
    pub until: TimeMs,
    /// GPUs are counted; else CPUs.
    pub counts_gpus: bool,
    /// By name.
    pub labs: BTreeMap<String, Lab>,
    /// All labs together.
    pub total: Lab,
    /// The time of all jobs in each part of the period.
    pub parts_ms: Vec<u64>,
    /// The time of the jobs whose GPUs were measured, and the same times their utilisation in percent.
    pub measured_ms: (u64, u64),
}

/// `part` of `whole`; none of nothing.
pub fn ratio(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| part as f64 / whole as f64)
}

impl Lab {
    /// So long or shorter was the wait of this part of its jobs, in seconds.
    pub fn wait_s(&self, part: f64) -> Option<u64> {
        self.waits_s.get(((self.waits_s.len() as f64 * part).ceil() as usize).saturating_sub(1)).copied()
    }
}

impl Figures {
    /// `GPU` or `CPU`.
    pub fn unit(&self) -> &'static str {
        if self.counts_gpus { "GPU" } else { "CPU" }
    }

    /// The part of the period in which jobs had a lab's GPUs. Time in which a machine was away counts as idle.
    pub fn utilisation(&self, lab: &Lab) -> Option<f64> {
        ratio(lab.busy_ms, lab.owned.saturating_mul(self.until.0 - self.from.0))
    }

    /// The same of the campus, for each part of the period.
    pub fn utilisation_over_time(&self) -> Vec<f64> {
        let whole = self.total.owned.saturating_mul(self.until.0 - self.from.0);
        self.parts_ms.iter().map(|ms| ratio(*ms, whole).unwrap_or(0.0) * PARTS as f64).collect()
    }

    /// How busy the GPUs were while jobs had them, as far as that was measured.
    pub fn measured(&self) -> Option<f64> {
        ratio(self.measured_ms.1, self.measured_ms.0).map(|percent| percent / 100.0)
    }
}

/// An attempt that had to end. What became of it stands in the job's next record.
struct Ended {
    lab: String,
    units: u64,
    with_notice: bool,
    then: Option<(Course, u64)>,
}

/// Adds records up. Those of one job have to come in order.
pub struct Sum {
    figures: Figures,
    /// The labs of the machines as they are now.
    owners: BTreeMap<String, String>,
    ended: BTreeMap<(JobId, Attempt), Ended>,
}

impl Sum {
    /// For these machines and this period, which must not be empty.
    pub fn new(machines: &[(String, Inventory)], from: TimeMs, until: TimeMs) -> Self {
        let gpus = |has: &Inventory| {
            has.gres.iter().filter(|gres| gres.name == GPU).map(|gres| u64::from(gres.count)).sum::<u64>()
        };
        let counts_gpus = machines.iter().any(|(_, has)| gpus(has) > 0);
        let (labs, total, parts_ms) = (BTreeMap::new(), Lab::default(), vec![0; PARTS]);
        let figures = Figures { from, until, counts_gpus, labs, total, parts_ms, measured_ms: (0, 0) };
        let mut sum = Self { figures, owners: BTreeMap::new(), ended: BTreeMap::new() };
        for (name, has) in machines {
            let lab = has.lab.as_deref().unwrap_or(NO_LAB);
            sum.change(lab, |lab| lab.owned += if counts_gpus { gpus(has) } else { has.cpus.into() });
            sum.owners.insert(name.clone(), lab.to_owned());
        }
        sum
    }

    /// Changes a lab's row, and the total.
    fn change(&mut self, lab: &str, how: impl Fn(&mut Lab)) {
        how(self.figures.labs.entry(lab.to_owned()).or_default());
        how(&mut self.figures.total);
    }

    fn units(&self, alloc: &NodeAlloc) -> u64 {
        if self.figures.counts_gpus { alloc.gpus().into() } else { alloc.cpus.len() }
    }

    /// Takes in one attempt of a job.
    pub fn add(&mut self, record: &Record) {
        let job = &*record.view.job;
        let of_bill = job.run.as_ref().and_then(|run| run.bill.as_ref()?.lab.as_deref());
        let lab = of_bill.or(job.spec.account.as_deref()).unwrap_or(NO_LAB);
        let period = self.figures.from..self.figures.until;
        match &job.run {
            Some(run) => {
                // Earlier versions did not note when a node was lost.
                let ended = job.ended.or((record.end != AttemptEnd::WithJob).then_some(run.placed));
                self.add_run(record, run, lab, ended);
                if period.contains(&run.placed) && job.attempt == Attempt(1) {
                    self.change(lab, |lab| lab.waits_s.push(run.placed.since_s(job.eligible.unwrap_or(job.submitted))));
                }
                if ended.is_some_and(|at| period.contains(&at)) && run.launched.is_some() {
                    self.change(lab, |lab| lab.completed += u64::from(job.state == JobState::Completed));
                    if record.end != AttemptEnd::WithJob
                        || matches!(job.state, JobState::Preempted | JobState::NodeFail)
                    {
                        let with_notice = job.state == JobState::Preempted;
                        let units = run.allocs.iter().map(|alloc| self.units(alloc)).sum();
                        self.ended.insert(
                            (job.id, job.attempt),
                            Ended { lab: lab.to_owned(), units, with_notice, then: None },
                        );
                    }
                }
            }
            None if job.state == JobState::Pending && job.attempt == Attempt(0) && job.submitted < period.end => {
                self.change(lab, |lab| lab.waiting += tasks(job));
            }
            None => {}
        }
        if let Some((moved, ended)) =
            job.moved.as_ref().and_then(|moved| Some((moved, self.ended.get_mut(&(job.id, moved.attempt))?)))
        {
            // A record that tells of its own end is the job's last.
            let is_lost = job.attempt == moved.attempt
                && job.run.is_some()
                && record.end == AttemptEnd::WithJob
                && job.state.is_final();
            ended.then = Some(if is_lost { (Course::StartsAgain, moved.ran_s) } else { (moved.course, moved.lost_s) });
        }
    }

    fn add_run(&mut self, record: &Record, run: &Run, lab: &str, ended: Option<TimeMs>) {
        let Figures { from, until, .. } = self.figures;
        let (start, end) = (run.placed.max(from).0, ended.unwrap_or(until).min(until).0);
        let lenders = run.bill.as_ref().map(|bill| bill.lenders.as_slice()).unwrap_or_default();
        for (alloc, node) in run.allocs.iter().zip(&record.view.nodes).filter(|_| start < end) {
            let units = self.units(alloc);
            let ms = units * (end - start);
            // The bill knows whose the machine was at the time.
            let then = lenders.first().map(|(lab, _)| lab).filter(|_| run.allocs.len() == 1);
            let owner = then.or(self.owners.get(node)).map_or(NO_LAB, String::as_str).to_owned();
            let lent = if lenders.iter().any(|(lab, _)| *lab == owner) { ms } else { 0 };
            self.change(&owner, |lab| (lab.busy_ms, lab.lent_ms) = (lab.busy_ms + ms, lab.lent_ms + lent));
            self.change(lab, |lab| (lab.used_ms, lab.borrowed_ms) = (lab.used_ms + ms, lab.borrowed_ms + lent));
            if let Some(percent) = run.usage.gpu.and_then(|gpu| gpu.percent) {
                self.figures.measured_ms.0 += ms;
                self.figures.measured_ms.1 += ms * u64::from(percent.min(100));
            }
            let border = |part: u64| from.0 + (until.0 - from.0) * part / PARTS as u64;
            for (part, sum) in (0..).zip(&mut self.figures.parts_ms) {
                *sum += units * end.min(border(part + 1)).saturating_sub(start.max(border(part)));
            }
        }
    }

    /// The figures of all that was added.
    pub fn finish(mut self) -> Figures {
        for ended in std::mem::take(&mut self.ended).into_values() {
            // A requeue that somebody asked for is no move.
            let Some((course, lost_s)) = ended.then else { continue };
            self.change(&ended.lab, |lab| {
                *match course {
                    Course::Continues => &mut lab.moves.continued,
                    Course::GoesBack => &mut lab.moves.went_back,
                    Course::StartsAgain => &mut lab.moves.restarted,
                } += 1;
                lab.moves.with_notice += u64::from(ended.with_notice);
                lab.lost_ms += lost_s * 1000 * ended.units;
            });
        }
        let Figures { labs, total, .. } = &mut self.figures;
        labs.values_mut().chain([total]).for_each(|lab| lab.waits_s.sort_unstable());
        self.figures
    }
}

fn tasks(job: &Job) -> u64 {
    match &job.array {
        Some(gpun_core::job::ArrayRole::Waiting { tasks }) => tasks.len(),
        _ => 1,
    }
}
