//! The programs of a campus's jobs, and the files that they write. Only these know how much work was really kept.
//!
//! A program spans all nodes of its job, and its files outlive the attempt, so neither belongs to a host. Work is
//! measured as the time that a program has computed, without any pause.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{Attempt, Digest, JobId, NodeId, State};
use gpun_node::{
    agent::Key,
    training::{FitReport, Request},
};

use super::{FileSaves, Restart, StateSizes, fit::Fit};
use crate::{leave::Progress, message::Ms};

/// The data from which a program is started.
#[derive(Debug, Clone)]
pub(super) struct ProgramSpec {
    /// The work that completes the program.
    pub runs: Ms,
    /// `files.training_step` is `None` unless the job has `--checkpoint=training`.
    pub files: FileSaves,
    pub nodes: Vec<NodeId>,
    /// The factor with which the program's times count in [`super::CampusOutcome`].
    pub weight: u64,
    /// The program computes only as far as [`Programs::run_to`] says.
    pub has_cells: bool,
    /// The position on its node of the GPU of which the program has a slice.
    pub shared_gpu: Option<u32>,
    /// Set if the job is sealed. A save of its training then counts only after [`Programs::keep_training`].
    pub sealed: Option<StateSizes>,
}

/// The work that is in a job's files. A file counts only once it is written completely.
#[derive(Debug, Clone, Copy, Default)]
struct SavedWork {
    own: Option<Ms>,
    training: Option<Ms>,
}

impl SavedWork {
    /// Returns the work from which a script starts. A saved training is loaded last, so it wins even if it is older.
    fn resume_point(self) -> Ms {
        self.training.or(self.own).unwrap_or(0)
    }
}

/// The reasons for which a program reads or writes files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Transfer {
    Resume,
    OwnSave,
    TrainingSave,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Activity {
    Computing,
    /// The transfer ends after the time that is `left`.
    Transferring {
        transfer: Transfer,
        left: Ms,
    },
    /// The training is saved, and its ranks wait until they are killed or may stay.
    Waiting,
    /// One of the job's parts has ended, so the others cannot continue.
    Stalled,
    /// A session waits for its next cell.
    Idle,
}

#[derive(Debug)]
struct Program {
    spec: ProgramSpec,
    fit: Option<Fit>,
    activity: Activity,
    /// The program is stopped for a checkpoint of its memory.
    is_frozen: bool,
    /// The time up to which `done` and `activity` are brought.
    since: Ms,
    done: Ms,
    /// The work at which the program ends or idles.
    goal: Ms,
    /// The number of programs that compute on its GPU, each at that fraction of the speed. At least 1.
    sharers: u64,
    /// The work at which the program next writes its own files.
    next_own_save: Option<Ms>,
}

impl Program {
    fn next_change(&self) -> Option<Ms> {
        let left = match self.activity {
            _ if self.is_frozen => return None,
            Activity::Waiting | Activity::Stalled | Activity::Idle => return None,
            Activity::Transferring { left, .. } => left,
            Activity::Computing => {
                let next_save = self.fit.as_ref().and_then(|fit| fit.next_save(self.done));
                let stop = next_save.into_iter().chain(self.next_own_save).fold(self.goal, Ms::min);
                stop.saturating_sub(self.done).saturating_mul(self.sharers)
            }
        };
        Some(self.since.saturating_add(left))
    }

    /// Brings the program up to `now`, which is not after its next change, and counts the time since then.
    fn pass_time(&mut self, now: Ms, totals: &mut ProgramTimes) {
        let elapsed = now - std::mem::replace(&mut self.since, now);
        if self.is_frozen {
            return;
        }
        let weighted = elapsed * self.spec.weight;
        match &mut self.activity {
            Activity::Computing => {
                let work = elapsed / self.sharers;
                self.done += work;
                totals.computed_ms += work * self.spec.weight;
            }
            Activity::Transferring { left, .. } => {
                *left = left.saturating_sub(elapsed);
                totals.saving_ms += weighted;
            }
            Activity::Waiting => totals.saving_ms += weighted,
            Activity::Stalled | Activity::Idle => {}
        }
    }

    /// Makes the change that is due, unless that is the program's end.
    fn advance(&mut self, saved: &mut SavedWork) {
        let FileSaves { write_takes, own_interval, .. } = self.spec.files;
        self.activity = match self.activity {
            Activity::Computing if self.done >= self.goal => Activity::Idle,
            Activity::Computing if self.next_own_save.is_some_and(|at| at <= self.done) => {
                self.next_own_save = next_own_save(self.done, own_interval);
                Activity::Transferring { transfer: Transfer::OwnSave, left: write_takes }
            }
            Activity::Computing => Activity::Transferring { transfer: Transfer::TrainingSave, left: write_takes },
            Activity::Transferring { transfer: Transfer::Resume, .. } => Activity::Computing,
            Activity::Transferring { transfer: Transfer::OwnSave, .. } => {
                saved.own = Some(self.done);
                Activity::Computing
            }
            Activity::Transferring { transfer: Transfer::TrainingSave, .. } => {
                if self.spec.sealed.is_none() {
                    saved.training = Some(self.done);
                }
                self.answer_requests()
            }
            Activity::Waiting | Activity::Stalled | Activity::Idle => self.activity,
        };
    }

    /// Answers all requests of a training that is saved at its present step, and returns what it does next.
    fn answer_requests(&mut self) -> Activity {
        let Some(fit) = &mut self.fit else { return Activity::Computing };
        fit.answer(self.done);
        if fit.must_leave() { Activity::Waiting } else { Activity::Computing }
    }

    fn is_complete(&self) -> bool {
        self.activity == Activity::Computing && self.done >= self.spec.runs
    }
}

fn next_own_save(done: Ms, interval: Option<Ms>) -> Option<Ms> {
    interval.map(|interval| (done + 1).next_multiple_of(interval.max(1)))
}

/// The times of all programs, each multiplied by its weight.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ProgramTimes {
    pub computed_ms: u64,
    pub lost_ms: u64,
    /// The time in which programs wrote files, resumed from them, or waited after a save.
    pub saving_ms: u64,
}

/// The end of a program whose job has not started again yet.
#[derive(Debug, Clone, Copy)]
struct ProgramEnd {
    attempt: Attempt,
    reached: Ms,
    is_complete: bool,
    weight: u64,
}

/// Whether a program still runs after a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Advanced {
    Runs,
    Complete,
}

/// All programs of a campus. A call about a program that does not run does nothing.
#[derive(Debug, Default)]
pub(super) struct Programs {
    running: BTreeMap<Key, Program>,
    saved: BTreeMap<JobId, SavedWork>,
    ends: BTreeMap<JobId, ProgramEnd>,
    restarts: Vec<Restart>,
    times: ProgramTimes,
    /// The nodes that share a program which has changed. Their hosts need a turn.
    affected: BTreeSet<NodeId>,
}

impl Programs {
    /// Starts a program from the checkpoint `memory`, or else from its job's files.
    pub(super) fn start(&mut self, key: Key, spec: ProgramSpec, memory: Option<Digest>, now: Ms) {
        let done = self.resume_point(key.job, memory);
        if let Some(end) = self.ends.remove(&key.job) {
            self.record_restart(key.job, end, done);
        }
        let files = spec.files;
        let loaded = memory.is_none().then_some(done);
        let activity = match loaded {
            _ if spec.has_cells => Activity::Idle,
            None | Some(0) => Activity::Computing,
            Some(_) => Activity::Transferring { transfer: Transfer::Resume, left: files.resume_takes },
        };
        let save_bytes = spec.sealed.map(|sizes| sizes.save);
        let program = Program {
            goal: spec.runs,
            sharers: 1,
            spec,
            fit: files.training_step.map(|step| Fit::new(step, files.write_takes, save_bytes, loaded)),
            activity,
            is_frozen: false,
            since: now,
            done,
            next_own_save: next_own_save(done, files.own_interval),
        };
        self.running.insert(key, program);
        self.update(key, now);
    }

    /// Notes that a save with this much work has reached the depot.
    pub(crate) fn keep_training(&mut self, job: JobId, work: Ms) {
        self.saved.entry(job).or_default().training = Some(work);
    }

    fn record_restart(&mut self, job: JobId, end: ProgramEnd, resumed: Ms) {
        let restart = Restart { job, attempt: end.attempt, reached: end.reached, resumed };
        self.times.lost_ms += restart.lost() * end.weight;
        self.restarts.push(restart);
    }

    /// Makes an idle session compute until its work is `goal`. Returns false if that changes nothing.
    pub(crate) fn run_to(&mut self, key: Key, goal: Ms, now: Ms) -> bool {
        let Some(program) = self.running.get_mut(&key) else { return false };
        if program.activity != Activity::Idle || program.done >= goal {
            return false;
        }
        program.pass_time(now, &mut self.times);
        program.goal = goal;
        program.activity = Activity::Computing;
        self.affected.extend(&program.spec.nodes);
        true
    }

    /// Returns how far a program has computed, unless it is frozen.
    pub(super) fn work(&self, key: Key, now: Ms) -> Option<Ms> {
        let program = self.running.get(&key).filter(|program| !program.is_frozen)?;
        let computing = if program.activity == Activity::Computing { now - program.since } else { 0 };
        Some(program.done + computing / program.sharers)
    }

    /// Divides the time of each shared GPU evenly among the programs that compute on it. `keys` are those of one node.
    pub(crate) fn share_gpus(&mut self, keys: impl Iterator<Item = Key>, now: Ms) {
        let mut computing: BTreeMap<u32, Vec<Key>> = BTreeMap::new();
        for key in keys {
            if let Some(program) = self.running.get(&key)
                && let Some(gpu) = program.spec.shared_gpu
                && program.activity == Activity::Computing
                && !program.is_frozen
            {
                computing.entry(gpu).or_default().push(key);
            }
        }
        for sharers in computing.values() {
            for key in sharers {
                if let Some(program) = self.update(*key, now) {
                    program.sharers = sharers.len() as u64;
                }
            }
        }
    }

    fn resume_point(&self, job: JobId, memory: Option<Digest>) -> Ms {
        match memory {
            Some(manifest) => Progress::read(&manifest).ran,
            None => self.saved.get(&job).map_or(0, |saved| saved.resume_point()),
        }
    }

    /// Brings a program up to `now`, and returns it so that the caller can change it.
    fn update(&mut self, key: Key, now: Ms) -> Option<&mut Program> {
        let program = self.running.get_mut(&key)?;
        program.pass_time(now, &mut self.times);
        if program.spec.nodes.len() > 1 {
            self.affected.extend(&program.spec.nodes);
        }
        Some(program)
    }

    /// Returns the nodes whose hosts have yet to see a change of a program that they share with others.
    pub(crate) fn take_affected(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.affected)
    }

    /// Returns when [`Self::advance`] is due. A program that is frozen or waits has no such time.
    pub(crate) fn next_change(&self, key: Key) -> Option<Ms> {
        self.running.get(&key)?.next_change()
    }

    /// Makes the change that is due. A complete program stays until [`Self::end`].
    pub(super) fn advance(&mut self, key: Key, now: Ms) -> Advanced {
        self.update(key, now);
        match self.running.get_mut(&key) {
            Some(program) if !program.is_complete() => {
                program.advance(self.saved.entry(key.job).or_default());
                Advanced::Runs
            }
            _ => Advanced::Complete,
        }
    }

    /// Returns the work that a checkpoint of a frozen program's memory holds.
    pub(crate) fn frozen_work(&self, key: Key) -> Ms {
        self.running.get(&key).map_or(0, |program| program.done)
    }

    pub(crate) fn set_frozen(&mut self, key: Key, is_frozen: bool, now: Ms) {
        if let Some(program) = self.update(key, now) {
            program.is_frozen = is_frozen;
        }
    }

    /// Shows the rank on `node` the request that is in its control directory.
    pub(crate) fn show_request(&mut self, key: Key, node: NodeId, request: Option<Request>, now: Ms) {
        let fit = self.running.get(&key).and_then(|program| program.fit.as_ref());
        if fit.is_none_or(|fit| fit.request_on(node) == request) {
            return;
        }
        let Some(program) = self.update(key, now) else { return };
        if let Some(fit) = &mut program.fit {
            fit.set_request(node, request);
        }
        if program.activity == Activity::Waiting {
            program.activity = program.answer_requests();
        }
    }

    /// Returns the report of the rank on `node`. A script that is starting again has no rank yet.
    pub(super) fn report(&self, key: Key, node: NodeId) -> Option<FitReport> {
        let program = self.running.get(&key)?;
        if matches!(program.activity, Activity::Transferring { transfer: Transfer::Resume, .. }) {
            return None;
        }
        Some(program.fit.as_ref()?.report(node))
    }

    /// Stops a program for good, because a part of its job without the script has ended.
    pub(super) fn stall(&mut self, key: Key, now: Ms) {
        if let Some(program) = self.update(key, now) {
            program.activity = Activity::Stalled;
        }
    }

    /// Ends a program. A file that it was writing is lost.
    pub(super) fn end(&mut self, key: Key, now: Ms) {
        self.update(key, now);
        if let Some(program) = self.running.remove(&key) {
            // The user of a session has seen its results, so they are lost only if she has to compute them again.
            let is_complete = program.is_complete() || program.spec.has_cells;
            let end =
                ProgramEnd { attempt: key.attempt, reached: program.done, is_complete, weight: program.spec.weight };
            self.ends.insert(key.job, end);
        }
    }

    /// Ends the period. A job that has not started again counts with the point from which it would start now.
    pub(super) fn finish(mut self, state: &State, now: Ms) -> (ProgramTimes, Vec<Restart>) {
        for program in self.running.values_mut() {
            program.pass_time(now, &mut self.times);
        }
        for (id, end) in std::mem::take(&mut self.ends) {
            let waiting = state.job(id).filter(|job| !job.state.is_final());
            if waiting.is_none() && end.is_complete {
                continue;
            }
            let memory = waiting.and_then(|job| job.checkpoint.as_ref()).map(|checkpoint| checkpoint.manifest);
            let resumed = self.resume_point(id, memory);
            self.record_restart(id, end, resumed);
        }
        (self.times, self.restarts)
    }
}
