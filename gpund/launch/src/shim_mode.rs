//! The first argument of `gpund-shim`. With a job's folder in its place, the program is that job's supervisor.

use clap::ValueEnum;

/// The task of a `gpund-shim` process. Unless other arguments are named, it takes the job's folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ShimMode {
    /// `FOLDER STEP GRANT`: runs a step, with srun's connection as standard input.
    Step,
    /// Starts the process of each saved step in a restored job.
    Steps,
    /// `FOLDER STEP`: continues one saved step.
    StepAgain,
    /// No arguments: serves PMIx to the tasks of a step.
    Pmix,
    /// `WHAT PATH`: calls a GPU's driver.
    Gpu,
    /// Unpacks the job's image.
    Unpack,
    /// `SOCKET JOB ORDER`: fetches and unpacks the image of a job that is not placed yet.
    Prefetch,
    /// `FOLDER SECONDS`: dumps the job and leaves it frozen.
    Dump,
    /// `FOLDER SECONDS`: takes a checkpoint and lets the job continue.
    Keep,
    /// `FOLDER TIME`: puts a dump into the vault.
    Save,
    /// Puts the periodic dump that a drain has set aside into the vault.
    SaveFallback,
    /// Stores the memory of a running job that will soon move.
    CopyAhead,
    /// Fetches the job's checkpoint from the vault, or a sealed job's workspace from the depot.
    Fetch,
    /// Copies the checkpoint from which the job was restored into this node's vault.
    Replicate,
    /// Sends a sealed job's output to the depot while it runs.
    Courier,
    /// Sends a sealed job's output and its files to the depot, as they are now.
    Return,
    /// Sends a sealed job's files to the depot, except those that it is writing.
    Round,
    /// Sends a sealed job's files to the depot, and fails unless all its saved trainings have arrived.
    SendTraining,
    /// Merges the changes that a sealed job's user has pushed into its workspace.
    Push,
    /// `SOCKET NODE NAME UID GID [GROUP...]`: delivers the results of a user's sealed jobs to that user's folders.
    Porter,
    /// `PATH FROM NAME UID GID [GROUP...]`: prints a part of a user's file.
    Output,
    /// `FOLDER ARGUMENTS...`: restores the job by calling the runtime with these arguments.
    Restore,
    /// `UPLOAD SECONDS`: sends the files of an ended attempt, and waits that long for the depot.
    Send,
}

impl ShimMode {
    /// Returns the argument that selects this mode.
    pub fn word(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}
