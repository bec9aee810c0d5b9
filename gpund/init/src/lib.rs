//! The formats that `gpund-shim` and a container's process 1 exchange:
//!
//! - the [`Task`] that the shim writes to `/.gpun/task`,
//! - the [`Order`] that the shim sends as the value of a signal,
//! - the [`ScriptExit`] that process 1 writes to `/.gpun/exit`.
//!
//! The codecs are written by hand to keep the static binary small, because it is mapped, dumped and restored with every
//! job. A checkpoint keeps its process 1 across upgrades, so the formats must stay compatible with released versions.

mod end;
mod order;
pub mod ssh_files;
mod task;
mod usage;

pub use end::{END_FILE_SIZE, ScriptExit};
pub use order::{Order, STEP_TASKS, STEPS};
pub use task::{BadTask, Task};
pub use usage::ResourceUsage;

/// The path of the job's run folder inside every container.
pub const RUN_DIR: &str = "/.gpun";

/// The empty file in the run folder which says that the job's `/tmp` is a folder of the node, and outlasts the job.
pub const KEPT_TMP_FILE: &str = "tmp.kept";

/// The variable which says that the scripts of the job's conda environment have been sourced.
pub const ACTIVATED_VARIABLE: &str = "GPUN_ACTIVATED";

/// The text at the start of `/.gpun/exit` from the moment when process 1 accepts orders until it exits. The shim waits
/// for it, because the kernel drops signals for a process 1 that does not handle or block them yet.
pub const READY: &[u8] = b"ready";

/// Slurm's signal number for "a standard stream could not be opened".
pub const SIGNAL_IO: u8 = 53;
