//! Jobs with `--checkpoint=training` or `best`, whose programs save their training at a node's request.
//!
//! Such a job starts its script again elsewhere, and its fits load what they have saved. The saves are files of the
//! job. The state knows only what the job's ranks have answered, and no other job's safety relies on that.
//!
//! A job may have a checkpoint of its memory too. The two are compared by the run time at which they were taken:
//!
//! | the checkpoint of memory is | the job's next run |
//! | --- | --- |
//! | newer than the training's save | continues from memory, as that of any job |
//! | as new | continues from memory if a node for that has room, and otherwise starts again anywhere |
//! | older | starts again anywhere, because the checkpoint is outdated |

mod gpus;
mod moved;
mod orders;
mod progress;
mod report;
mod resume;
mod size;
mod spool;
mod status;

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};

pub use self::{
    gpus::SupportedGpus,
    moved::MovedTraining,
    progress::{Comparison, FitKind, MapProgress},
    report::{
        DesiredTraining, FitId, FitNeeds, LeaveAnswer, PartTraining, ProblemKind, RANK_COUNTS_MAX, REASON_MAX,
        TrainingDeparture, TrainingProblem, TrainingSave,
    },
    resume::{RESUMABLE_DAYS, Resumption},
    size::{JobSize, SavedSize},
    spool::SpoolProgress,
    status::{SaveAnswer, TrainingStatus},
};
use crate::{JobId, MemoryMib, NodeId, Refusal, checkpoint::CheckpointOptions, job::Job, spec::JobSpec};

/// The record of a job's trainings. A job with the option has one from its first placement on.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct JobTraining {
    /// The seed of programs that set none. It is the same in all attempts and components.
    #[n(0)]
    pub seed: u32,
    /// The newest save of any attempt. Its run time is 0 once the script has started again.
    #[n(1)]
    pub saved: Option<TrainingSave>,
    /// The last report of each part of the current or last run. Every component of a heterogeneous job has those of all
    /// components.
    #[cbor(n(2), default, skip_if = "BTreeMap::is_empty")]
    pub parts: BTreeMap<(JobId, NodeId), PartTraining>,
    /// The most memory that the job was seen to use on one GPU.
    #[n(3)]
    pub gpu_memory: Option<MemoryMib>,
    /// See [`PartTraining::saved_fit`].
    #[n(4)]
    pub saved_fit: Option<FitId>,
    /// The job's folder of saves holds some. Unlike `saved`, this stays set if a fit does not load them.
    #[cbor(n(5), default, skip_if = "std::ops::Not::not")]
    pub has_saves: bool,
    /// A saved fit had not reported its end when the current or last run began.
    #[cbor(n(6), default, skip_if = "std::ops::Not::not")]
    pub was_interrupted: bool,
    /// The time of the runs that have ended. It is counted only for [`CheckpointOptions::total_s`].
    #[cbor(n(7), default, skip_if = "crate::checkpoint::is_zero")]
    pub used_s: u64,
    /// `None` without saves, and for those of an earlier version.
    #[n(8)]
    pub conditions: Option<ResumeConditions>,
    /// The GPUs on each node in the current or last run of a job with [`JobSpec::gpus_min`].
    #[n(9)]
    pub gpus_per_node: Option<u32>,
    /// See [`Job::fit_kind`].
    #[cbor(n(10), default, skip_if = "FitKind::is_training")]
    pub kind: FitKind,
}

/// The conditions under which a job's saved trainings can resume.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ResumeConditions {
    #[n(0)]
    pub size: SavedSize,
    /// `None` if they were saved without a detected GPU.
    #[n(1)]
    pub gpus: Option<SupportedGpus>,
}

impl JobSpec {
    /// Returns the job's own checkpoint options, or else the `best` that its partition has given it.
    pub fn protection(&self) -> CheckpointOptions {
        self.checkpoint.or(self.default_checkpoint).unwrap_or_default()
    }

    /// Returns true if the job's trainings are asked to save themselves, with `--checkpoint=training` or `best`.
    pub fn saves_training(&self) -> bool {
        self.protection().training
    }

    /// Returns true if the user has said that the job is a training, or by a total that its script may start again.
    pub fn is_training(&self) -> bool {
        self.names_training() || (self.saves_training() && self.protection().total_s > 0)
    }

    /// Returns true if the user has said that the job is a training. Under `best` alone, it may be any program.
    pub(crate) fn names_training(&self) -> bool {
        self.saves_training() && (!self.protection().best || self.resume.is_some())
    }

    /// Gives a batch job the `best` of its partition, and leaves trainings out of a `best` that cannot have them.
    pub(crate) fn choose_protection(&mut self, of_partition: Option<CheckpointOptions>) {
        if let Some(options) = &mut self.checkpoint
            && options.total_s > 0
            && !options.training
        {
            options.training = true;
            options.best = true;
        }
        // Each run of a recurring job begins anew, and must not resume the training of the run before it.
        let is_batch_job = self.client.is_none() && !self.session && self.cron.is_none();
        let takes_default = self.checkpoint.is_none() && is_batch_job;
        self.default_checkpoint = of_partition.filter(|options| options.best && takes_default);
        if !self.is_training()
            && self.check_restartable().is_err()
            && let Some(options) = self.checkpoint.as_mut().or(self.default_checkpoint.as_mut())
        {
            options.training = false;
        }
    }

    /// Refuses a training whose script cannot start again.
    pub(crate) fn check_training(&self) -> Result<(), Refusal> {
        if self.is_training() { self.check_restartable() } else { Ok(()) }
    }

    /// Returns the refusal that the job would get with the option, if any.
    pub(crate) fn check_restartable(&self) -> Result<(), Refusal> {
        let what = if self.client.is_some() || self.session {
            "--checkpoint=training for srun, salloc or a session, which have no script that can start again,"
        } else if self.requeue == Some(false) {
            "--no-requeue for a job with --checkpoint=training, whose script must start again,"
        } else {
            return Ok(());
        };
        Err(Refusal::Invalid { what: what.to_owned() })
    }
}

impl Job {
    /// Returns true if the job is a training that saves itself, or has a total and so is treated like one.
    pub fn is_training(&self) -> bool {
        self.spec.is_training() || self.is_known_training()
    }

    /// Returns true if the job is known to be a training that saves itself: by its options, or by a fit's report.
    pub fn is_known_training(&self) -> bool {
        let has_fit = |training: &JobTraining| training.has_saves || training.has_seen_fit();
        self.spec.names_training() || self.training.as_deref().is_some_and(has_fit)
    }

    /// Returns the conditions of the job's saves, or of those that it will take over.
    pub fn resume_conditions(&self) -> Option<&ResumeConditions> {
        match &self.training {
            Some(training) => training.conditions.as_ref(),
            None => self.spec.resume.as_ref()?.conditions.as_ref(),
        }
    }

    /// Returns the newest save of the job's training.
    pub fn training_save(&self) -> Option<TrainingSave> {
        self.training.as_ref()?.saved
    }

    /// Returns true if the job has a checkpoint of its memory, but would lose no step of its training without it.
    pub fn may_resume_anywhere(&self) -> bool {
        match (&self.checkpoint, self.training_save()) {
            (Some(checkpoint), Some(save)) => self.may_requeue() && save.ran_s > 0 && save.ran_s >= checkpoint.ran_s,
            _ => false,
        }
    }

    /// Returns the clause that must follow a statement that a waiting job continues from its checkpoint, if it may
    /// resume its training instead. The clause begins with a comma.
    pub fn alternative_to_restore(&self) -> Option<String> {
        if self.run.is_some() || !self.may_resume_anywhere() {
            return None;
        }
        let save = self.training_save()?;
        let fit = self.fit_kind().noun();
        let step = self.fit_kind().step(save.step);
        Some(format!(", or resumes its {fit}, which was saved at {step}, if no node that can restore it has room"))
    }

    /// Returns the run time that the job would repeat if it started again instead of continuing from its checkpoint.
    pub(crate) fn run_time_only_in_checkpoint_s(&self) -> u64 {
        match self.training_save().filter(|save| save.ran_s > 0) {
            Some(save) => self.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.ran_s.saturating_sub(save.ran_s)),
            // The age of its last save is not known, and a requeue would lose as much.
            None if self.own_files().has_resumed => 0,
            None => self.run_time_in_checkpoint_s(),
        }
    }

    /// Returns the run time in the job's checkpoint, with that before its earlier time limits.
    pub(crate) fn run_time_in_checkpoint_s(&self) -> u64 {
        let before_limit_s = self.moved.as_ref().map_or(0, |moved| moved.before_limit_s);
        self.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.ran_s.saturating_add(before_limit_s))
    }

    /// Returns the memory that each GPU must have because the job has used as much. `--vram` replaces it.
    pub(crate) fn gpu_memory_to_resume(&self) -> Option<MemoryMib> {
        let used = self.training.as_ref()?.gpu_memory?;
        (self.spec.vram.is_none() && self.spec.wants_gpus()).then_some(used)
    }
}

/// Returns the seed of a job, from the cluster's name and from numbers that identify the job.
///
/// Seeds are stored, so a change of this function needs a new version of entries.
pub(crate) fn seed_of(cluster: &str, numbers: [u64; 3]) -> u32 {
    digest_of(cluster.bytes().map(u64::from).chain(numbers))
}

fn digest_of(words: impl Iterator<Item = u64>) -> u32 {
    let hash = words.fold(0, |hash, word| split_mix(hash ^ word));
    (hash >> 32) as u32
}

/// Computes one step of SplitMix64. Each bit of the result depends on all bits of `word`.
fn split_mix(word: u64) -> u64 {
    let word = word.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}
