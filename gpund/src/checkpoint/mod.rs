//! Saves a running job as a checkpoint, and restores it on this node or another.
//!
//! # Method
//!
//! A checkpoint has three parts: CRIU's images of the job's processes, notes on what CRIU cannot handle (`notes`: TCP
//! connections and files outside the job), and the job's private folders. All three are stored in the [`vault`].
//! Of a sealed job's workspace and home, a checkpoint has mostly only the names of their contents (`named_files`).
//!
//! - A job that leaves its node is dumped by [`dump()`]: its steps are paused, its CUDA programs are taken off their
//!   GPUs ([`gpu`]), its control group is frozen, and CRIU writes the images. The supervisor kills the frozen job, and
//!   [`save()`] stores the images and the private folders.
//! - CRIU sends a large job's memory to the dumper (`page_server`), which writes only what the last checkpoint lacks.
//!   Its `/dev/shm` and its deleted files take the same way (`image_server`).
//! - A job that runs on is saved by `take_periodic`: it is dumped in the same way, its private folders are copied on
//!   the node's disk (`folder_copy`), and it is thawed before the slow work of storing the copy begins.
//! - A job is restored in four steps. `fetch` downloads the checkpoint, `install_private_folders` moves the private
//!   folders into place, `prepare_restore` completes the prepared container, and `restore()` adapts the images to this
//!   machine and executes the OCI runtime. If the checkpoint came from another node, `replicate` then copies it into
//!   this node's vault while the job runs.
//!
//! Dumping, storing, fetching and restoring each run in a short-lived process. It is a child of the job's supervisor,
//! because the container's mounts exist only in the supervisor's mount namespace.
//!
//! # Invariants
//!
//! - A dump leaves the job frozen. Either the job is killed next, or it is put back on its GPUs and `resume_after_dump`
//!   resumes it. It does not run before its private folders are copied.
//! - A dump begins only if it has claimed its room (`room`), and if it can be written in time. A job is killed only
//!   after the room for its checkpoint has been claimed too (`vault_room`).
//! - A periodic dump is not lost if the job has to leave meanwhile, or cannot return to its GPUs for lack of memory.
//!   The job then leaves with that dump (`handover`). If it has run since, the dump serves when no newer one does (`fallback`).
//! - A job whose GPUs the machine's owner has been given is not resumed. It is killed if its dump fails.
//! - Processes are ended to make a dump possible only if the job has to leave anyway (`unsavable`).
//! - Files that the job shares with its machine are opened with the rights of the job's user (`view`).
//! - A job does not continue without the folders of a local disk in which it has written (`local_writes`).
//! - A user's file is never replaced by an old copy. At most, what was appended to it is cut off (`written`).
//! - What a newer checkpoint depends on is saved before it is cut off, and put back for that checkpoint (`kept_ends`).
//!
//! # Limits
//!
//! A job that runs on several nodes is not saved. Connections that lead out of the job are reset by a restore. The code
//! that edits images depends on the file formats of CRIU 4. ADR 0011 explains the reasons.

mod criu;
pub(crate) mod files;
pub mod gpu;
pub(crate) mod handlers;
pub(crate) mod memory;
mod notes;
pub(crate) mod restoring;
pub(crate) mod saving;
pub(crate) mod sockets;
pub(crate) mod stages;

pub(crate) use memory::ahead::announce_last_checkpoint;
pub use memory::ahead::copy_ahead;
pub(crate) use memory::handled_memory::handled_bytes;
pub(crate) use restoring::cached_files::JobContents;
pub use restoring::restore::{
    EXIT_NOT_ON_THIS_NODE, EXIT_OUTDATED, fetch, install_private_folders, prepare_restore, replicate, restore,
    restore_problem, stream_lengths, unmount_remains,
};
pub(crate) use restoring::restore::{may_have_resumed, may_have_resumed_before_error, needs_replica};
pub use saving::dump::{dump, resume_after_dump};
pub(crate) use saving::dump::{dump_time, dumped_bytes};
pub use saving::save::{
    NotBackOnGpus, PERIODIC_CHECKPOINTS_FILE, forget, keep_and_log, last_saved, periodic_checkpoints, save,
    save_fallback, take_periodic, wait_for_cancel,
};
pub(crate) use saving::unsavable::ended_processes;

use crate::launch::entry::JobEntry;
use gpun_node::supervisor::DumpPurpose;
pub use gpund_store::vault;
use gpund_store::{criu_images as images, room};

/// The folders in a job's folder that belong to a checkpoint: the dump refers to them, and no other node has them.
const PRIVATE_FOLDERS: [&str; 10] = [
    JobEntry::Tmp.name(),
    JobEntry::VarTmp.name(),
    JobEntry::RunUser.name(),
    JobEntry::Scratch.name(),
    JobEntry::ImageLayer.name(),
    JobEntry::DataChanges.name(),
    JobEntry::Workspace.name(),
    JobEntry::Home.name(),
    JobEntry::Editors.name(),
    JobEntry::Run.name(),
];

/// The path of CRIU's images within a checkpoint, and within a job's folder.
const IMAGES_FOLDER: &str = "checkpoint/img";

fn need_of(purpose: DumpPurpose) -> gpun_disk::Need {
    if purpose == DumpPurpose::Periodic { gpun_disk::Need::Checkpoint } else { gpun_disk::Need::Leave }
}
