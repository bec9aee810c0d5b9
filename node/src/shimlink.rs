//! The wire between gpund and `gpund-shim`: JSON lines over `shim.sock` in the job's folder.
//!
//! On every connection the shim first sends [`Event::Phase`]; it sends it again at each change. The connection closes
//! after `Phase::Ended`, when `exit.json` is on disk and the shim leaves; when it closes without that, the job's
//! folder says what happened. Requests carry a number that the [`Event::Done`] names. Any number of connections.

use serde::{Deserialize, Serialize};

use crate::phase::{Leaving, Phase, Usage};

/// From gpund to the shim; one JSON line.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Request {
    /// Chosen by the caller, comes back in [`Event::Done`].
    pub seq: u64,
    /// What to do.
    pub act: ShimCommand,
}

/// What the shim is asked to do.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShimCommand {
    /// Send a signal. SIGKILL to [`Target::All`] is [`ShimCommand::Kill`].
    Signal {
        /// The signal's number.
        signal: i32,
        /// To whom.
        to: Target,
    },
    /// Append a text to the script's standard error, as Slurm does with
    /// `slurmstepd-n1: error: *** JOB 7 ON n1 CANCELLED AT ... ***`.
    Notice {
        /// With its line feed.
        text: String,
    },
    /// SIGKILL to everything in the job's cgroup, and to what it forks meanwhile. Also ends a launch in the making.
    Kill,
    /// As [`ShimCommand::Kill`], for something that the job did itself: it counts as its failure.
    Fail {
        /// What it did, for its user.
        reason: String,
    },
    /// As [`ShimCommand::Kill`], because one of its GPUs has failed: it goes back into the queue.
    Evict {
        /// Which and how, for its user.
        reason: String,
    },
    /// Stop all processes of the job, or let them go on.
    Freeze {
        /// Stop them.
        on: bool,
    },
    /// Save it and end it: the machine's owner wants it back.
    Release {
        /// How long that may take, in seconds.
        within_s: u64,
    },
    /// The next signal ends the job because it has to leave. Process 1 then waits for all its processes, and its steps tell srun.
    SendAway,
    /// Take a checkpoint of it; it runs on.
    Save,
    /// Let it go on after all, if it has not been ended yet.
    Stay,
    /// What it has used so far.
    Usage,
}

/// Who gets a signal.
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

/// From the shim to gpund; one JSON line.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// How far it is.
    Phase(Phase),
    /// The job was saved, and runs on.
    Saved(Leaving),
    /// The job could not be saved. It runs on, and is to end in another way.
    NotSaved {
        /// Why not, for its user.
        why: String,
    },
    /// The supervisor has paused the job, because the node's lease has ended. [`ShimCommand::Freeze`] resumes it.
    Paused {
        /// Since when, by the boot clock.
        since_ms: u64,
    },
    /// A request was carried out.
    Done {
        /// The request's number.
        seq: u64,
        /// Why it was not; none: it was.
        error: Option<String>,
        /// The answer to [`ShimCommand::Usage`].
        usage: Option<Usage>,
    },
}
