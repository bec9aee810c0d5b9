//! The protocol between gpund and an attempt's supervisor, `gpund-shim`: JSON lines over `shim.sock` in the job's folder.
//!
//! The shim accepts any number of connections. On each it first sends [`Event::Phase`], and again at every change. It
//! closes the connection after `Phase::Ended`, when `exit.json` is on disk. If the connection closes earlier, the job's
//! folder shows what happened. Each request is answered by an [`Event::Done`] with the same number.

use serde::{Deserialize, Serialize};

use crate::phase::{ExitCause, ExitRecord, Leaving, Phase, Usage};
use crate::training::{self, TrainingStatus};

/// A message from gpund to the shim.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Request {
    /// A number that the caller chooses and [`Event::Done`] repeats.
    pub seq: u64,
    pub act: ShimCommand,
}

/// A command to the shim. Each applies to the one job that the shim supervises.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShimCommand {
    /// Send a signal. SIGKILL to [`Target::All`] is [`ShimCommand::Kill`].
    Signal { signal: i32, to: Target },
    /// Append a text to the script's standard error, as Slurm does with
    /// `slurmstepd-n1: error: *** JOB 7 ON n1 CANCELLED AT ... ***`.
    Notice {
        /// The text, including its line feed.
        text: String,
    },
    /// Send SIGKILL to everything in the job's cgroup, including processes forked meanwhile. Also aborts a launch.
    Kill,
    /// As [`ShimCommand::Kill`], unless the script may have begun. Then it does nothing.
    AbortLaunch,
    /// As [`ShimCommand::Kill`], for something that the job did itself: it counts as its failure.
    Fail {
        /// The explanation for the job's user.
        reason: String,
        /// See [`ExitRecord::cause`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<ExitCause>,
    },
    /// As [`ShimCommand::Kill`], because one of the job's GPUs has failed. The job returns to the queue.
    Evict {
        /// The GPU and its fault, for the job's user.
        reason: String,
    },
    /// Pause or resume all processes of the job.
    Freeze {
        /// `true` pauses the processes, `false` resumes them.
        on: bool,
    },
    /// Save the job and end it, because it has to leave the machine. Repeating the command begins no second try.
    Release {
        /// How long saving may take, in seconds.
        within_s: u64,
    },
    /// The next signal ends the job because it has to leave. Its steps then tell srun.
    SendAway,
    /// Take a checkpoint and let the job continue.
    Save,
    /// Withdraw a [`ShimCommand::Release`] and resume the job, unless it has ended already.
    Stay,
    /// Report the resources that the job has used so far.
    Usage,
    /// The answer to [`Event::AwaitsEpilog`]. It gets no [`Event::Done`].
    RunEpilog(KnownExits),
    /// Show this request to the job's fits, or withdraw the last one. Repeating the command changes nothing.
    AskTraining(Option<training::Request>),
}

/// Counts the [`ShimCommand::Release`] commands that a supervisor has not answered yet. An [`Event::NotSaved`] that
/// precedes the answer is about an earlier dump, and must not make the daemon give up the new one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnansweredReleases(u32);

impl UnansweredReleases {
    pub fn note_command(&mut self, command: &ShimCommand) {
        self.0 += u32::from(matches!(command, ShimCommand::Release { .. }));
    }

    /// Notes the answer to one of them, or its loss with the connection.
    pub fn note_answer(&mut self) {
        self.0 = self.0.saturating_sub(1);
    }

    pub fn is_empty(&self) -> bool {
        self.0 == 0
    }
}

/// The results of a job as the controller knows them, each as an exit code and a signal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownExits {
    pub script: (u8, u8),
    /// The greatest exit status of the job's steps, on all its nodes.
    pub steps: (u8, u8),
}

/// The recipients of a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// The batch script's own process (`scancel --batch`, `--signal=B:`).
    Script,
    /// The script's process group: the script and what it started in the foreground.
    Group,
    /// The tasks of the job's steps.
    Steps,
    /// The tasks of this step.
    Step(u32),
    /// Every process in the container but its process 1.
    All,
}

/// A message from the shim to gpund.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    Phase(Phase),
    /// The job was saved, and runs on.
    Saved(Leaving),
    /// The job could not be saved, and continues to run.
    NotSaved {
        /// The explanation for the job's user.
        why: String,
        /// Set if a checkpoint failed before this connection. That says nothing about a [`ShimCommand::Release`].
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_past: bool,
    },
    /// The supervisor has paused the job, because the node's lease has ended. [`ShimCommand::Freeze`] resumes it.
    Paused {
        /// The start of the pause, by the boot clock.
        since_ms: u64,
    },
    /// Nothing of the job runs any more. The supervisor waits a few seconds for [`ShimCommand::RunEpilog`].
    AwaitsEpilog {
        /// Set if the job's script has ended here. The controller should know that before the epilog asks it.
        script_end: Option<ExitRecord>,
    },
    /// The state of the trainings of a job with `--checkpoint=training`. It is sent like [`Event::Phase`].
    Training(Box<TrainingStatus>),
    /// The job has read a file that an earlier run wrote. See [`gpun_core::own_files`].
    Resumed,
    /// The answer to a request.
    Done {
        /// The request's number.
        seq: u64,
        /// Why the request failed. `None` means that it succeeded.
        error: Option<String>,
        /// The answer to [`ShimCommand::Usage`].
        usage: Option<Usage>,
    },
}
