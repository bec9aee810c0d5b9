//! Lets a saved training outlive the run that saved it. See ADR 0041.
//!
//! | way | the job | when |
//! | --- | --- | --- |
//! | `--checkpoint=total=TIME` | returns to the queue | at its time limit, while some of the total is left |
//! | `scontrol requeue` | starts again | up to [`RESUMABLE_DAYS`] after its end, for which time it stays in the state |
//! | `sbatch --resume` | is a new one, which takes over the saves | as long as they exist |
//!
//! The saves keep the name of the job that began them, their *origin*. At most one job that has not ended uses them.

use minicbor::{Decode, Encode};

use super::{FitId, JobTraining, ResumeConditions, TrainingSave};
use crate::{
    JobId, Refusal, Shared, State, TimeLimit, TimeMs,
    checkpoint::CheckpointOptions,
    job::{Job, JobState},
    spec::JobSpec,
};

/// How long a job with a saved training can be requeued after its end. The depot keeps its files as long.
pub const RESUMABLE_DAYS: u64 = 14;

/// The saved training that a new job takes over. A client sets only `job`, and the controller adds the rest.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Resumption {
    /// The job that has the saves now.
    #[n(0)]
    pub job: JobId,
    /// The job whose id names the folder of the saves.
    #[n(1)]
    pub origin: JobId,
    #[n(2)]
    pub seed: u32,
    #[n(3)]
    pub saved: Option<TrainingSave>,
    #[n(4)]
    pub saved_fit: Option<FitId>,
    /// See [`JobTraining::was_interrupted`].
    #[n(5)]
    pub was_interrupted: bool,
    #[n(6)]
    pub conditions: Option<ResumeConditions>,
}

impl Resumption {
    /// Returns a client's request for the saves of `job`.
    pub fn of(job: JobId) -> Self {
        Self { job, origin: job, seed: 0, saved: None, saved_fit: None, was_interrupted: false, conditions: None }
    }

    /// Returns the record with which the new job begins.
    pub(crate) fn training(&self) -> JobTraining {
        let Self { seed, saved, saved_fit, was_interrupted, .. } = *self;
        let conditions = self.conditions.clone();
        JobTraining { seed, saved, saved_fit, was_interrupted, conditions, has_saves: true, ..JobTraining::default() }
    }
}

impl JobTraining {
    /// Returns true if a fit has not reported its end in the current or last run.
    pub(crate) fn has_unfinished_fit(&self) -> bool {
        if self.parts.is_empty() { self.was_interrupted } else { self.parts.values().any(|part| part.live_fits > 0) }
    }
}

impl JobSpec {
    /// Makes this request take over the saved training of `source`, which must belong to the same user.
    pub fn take_over_training(&mut self, source: &Job) -> Result<(), Refusal> {
        let training = source.training_to_take_over()?;
        let id = source.id;
        if self.work_dir != source.spec.work_dir {
            return refuse(format!("the training of job {id} is in {}: submit from there", source.spec.work_dir));
        }
        if self.is_sealed() != source.spec.is_sealed() {
            let mode = if source.spec.is_sealed() { "sync" } else { "shared" };
            return refuse(format!("the training of job {id} can be resumed only with --workspace={mode}, as it ran"));
        }
        // A training is told from others by its variables too, and `best` sets other ones than `training`.
        let before = source.spec.protection();
        let options = self.checkpoint.unwrap_or(CheckpointOptions { total_s: 0, ..before });
        self.checkpoint = Some(CheckpointOptions { training: true, best: before.best, ..options });
        self.resume = Some(Box::new(Resumption {
            job: id,
            origin: source.training_origin(),
            seed: training.seed,
            saved: training.saved,
            saved_fit: training.saved_fit,
            was_interrupted: training.has_unfinished_fit(),
            conditions: training.conditions.clone(),
        }));
        Ok(())
    }

    /// Returns the time that per-job limits must allow: `limit`, or the total of a job that returns at its limit.
    pub(crate) fn time_of_all_runs(&self, limit: Option<TimeLimit>) -> Option<TimeLimit> {
        match self.protection().total_s {
            0 => limit,
            total_s => Some(TimeLimit::Seconds(total_s)),
        }
    }
}

impl Job {
    /// Returns the job whose id names the folder of this job's saves.
    pub fn training_origin(&self) -> JobId {
        self.spec.resume.as_ref().map_or(self.leader_id(), |resume| resume.origin)
    }

    /// Returns true if the job has ended, and has left a saved training that can be continued.
    pub fn is_resumable(&self) -> bool {
        let Some(training) = &self.training else { return false };
        self.state.is_final() && training.has_saves && !self.has_removed_its_saves() && !self.spec.is_rehearsal
    }

    /// Returns true if the job has completed with all its fits, at which its node removes their saves.
    pub(crate) fn has_removed_its_saves(&self) -> bool {
        self.state == JobState::Completed && !self.training.as_deref().is_some_and(JobTraining::has_unfinished_fit)
    }

    /// Returns the time after which `min_job_age_s` begins for a job that has ended.
    pub(crate) fn needed_until(&self) -> Option<TimeMs> {
        let kept_s = if self.is_resumable() { RESUMABLE_DAYS * 24 * 3600 } else { 0 };
        Some(self.ended?.plus_s(kept_s))
    }

    fn training_to_take_over(&self) -> Result<&JobTraining, Refusal> {
        let id = self.id;
        if self.state.is_final() && !self.is_over() {
            return refuse(format!("job {id} is still completing; try again in a moment"));
        }
        if !self.is_over() {
            return refuse(format!(
                "job {id} has not ended; with --checkpoint=total=TIME, a training continues past its limit by itself"
            ));
        }
        match self.training.as_deref() {
            _ if self.has_removed_its_saves() => refuse(format!("job {id} has completed, and has left no training")),
            _ if self.spec.is_rehearsal => refuse(format!("job {id} was a rehearsal, whose saves are not kept")),
            // A job that ended under an earlier version has only `saved`.
            Some(training) if training.has_saves || training.saved.is_some() => Ok(training),
            _ => refuse(format!("job {id} has no saved training")),
        }
    }

    /// Returns what is left of the total time before the present run, or `None` if the job has named no total.
    fn total_left_s(&self) -> Option<u64> {
        let used_s = self.training.as_ref().map_or(0, |training| training.used_s);
        match self.spec.protection().total_s {
            0 => None,
            total_s => Some(total_s.saturating_sub(used_s)),
        }
    }

    /// Returns the time limit at which the present run uses up the job's total.
    fn limit_of_total(&self) -> Option<TimeLimit> {
        // The limit of a restored run includes the time before its checkpoint.
        let resumed_s = self.run.as_ref()?.resumed_s.unwrap_or(0);
        Some(TimeLimit::Seconds(self.total_left_s()?.max(1).saturating_add(resumed_s)))
    }

    /// Shortens the time limit of a run that has just begun to what is left of the total.
    pub(crate) fn limit_run_to_total(&mut self) {
        if let Some(limit) = self.limit_of_total().filter(|limit| *limit < self.time_limit) {
            self.full_limit.get_or_insert(self.time_limit);
            self.time_limit = limit;
        }
    }

    /// Returns true if some of the job's total will be left at the time limit of its present run.
    pub fn has_time_after_limit(&self) -> bool {
        self.limit_of_total().is_some_and(|limit| limit > self.time_limit)
    }

    /// Returns true if the job's training has saved since its script began.
    pub(crate) fn has_saved_training_in_run(&self) -> bool {
        let mut parts = self.training.iter().flat_map(|training| training.parts.values());
        // A restored job may have saved on its previous node.
        parts.any(|part| part.saved.is_some()) || self.training_save().is_some_and(|save| save.ran_s > 0)
    }

    /// Counts the run that has just ended against the total. `ran` is the job as it was during that run.
    pub(crate) fn count_towards_total(&mut self, ran: &Self, now: TimeMs) {
        if self.total_left_s().is_some()
            && let Some(training) = &mut self.training
            && let Some(run) = &ran.run
        {
            training.used_s = training.used_s.saturating_add(ran.run_time_s(run, now).unwrap_or(0));
        }
    }

    /// Records that the job's saves are gone, or belong to another job now.
    pub fn give_up_saves(&mut self) {
        if let Some(training) = &mut self.training {
            training.saved = None;
            training.has_saves = false;
            training.conditions = None;
        }
    }
}

impl State {
    /// Returns the job of this user that has the saves which `named` had: that job, or the last one to take them over.
    pub fn holder_of_training(&self, uid: u32, named: &Job) -> Option<&Shared<Job>> {
        let origin = named.training_origin();
        let of_user = self.jobs().filter(|job| job.owner.uid == uid && job.runs_script());
        of_user.filter(|job| job.is_resumable() && job.training_origin() == origin).last()
    }

    /// Refuses a request for saves that are gone or in use.
    pub(crate) fn admit_resumption(&self, uid: u32, spec: &JobSpec) -> Result<(), Refusal> {
        let Some(resume) = &spec.resume else { return Ok(()) };
        if spec.array.as_ref().is_some_and(|array| array.tasks.len() > 1) {
            return refuse("only one job can resume a training: give --array a single task".to_owned());
        }
        self.check_saves_are_unused(uid, resume.origin)?;
        match self.job(resume.job) {
            Some(source) if source.owner.uid != uid => Err(Refusal::AccessDenied),
            Some(source) => source.training_to_take_over().map(|_| ()),
            None if spec.is_sealed() => {
                refuse(format!("the depot keeps a training for {RESUMABLE_DAYS} days, and job {} is older", resume.job))
            }
            None => Ok(()),
        }
    }

    /// Refuses to start a second job on the saves of `origin`.
    pub fn check_saves_are_unused(&self, uid: u32, origin: JobId) -> Result<(), Refusal> {
        match self.open_jobs_of_user(uid).find(|job| job.runs_script() && job.training_origin() == origin) {
            Some(job) => refuse(format!("job {} is continuing that training: wait for it, or cancel it", job.id)),
            None => Ok(()),
        }
    }
}

fn refuse<T>(why: String) -> Result<T, Refusal> {
    Err(Refusal::Resume { why })
}
