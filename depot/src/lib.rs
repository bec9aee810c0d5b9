//! The clients of the depot: `sbatch`, a sealed job's node, and the sync agent that brings its files home. The depot
//! itself is the crate `gpun-depot-server`.
//!
//! | module | subject |
//! | --- | --- |
//! | [`client`], [`error`] | the connection, and why a request fails |
//! | [`name`], [`platform`] | names of images in registries, and the machines that an image is made for |
//! | [`image_file`] | the formats of image files, and advice for those that cannot run |
//! | [`list`] | lists of files, and what makes one valid |
//! | [`outgoing`], [`walk`] | which files of a user's folder are sent |
//! | [`returned`], [`program_state`] | the results of earlier jobs, and files that only look like results |
//! | `git_index` | asks git about a workspace's repository; internal |
//! | `upload` | how any file reaches the depot; internal |
//! | `turn` | waits until the depot's queue lets a large upload run; internal |
//! | `pack` | the encrypted format of saves, and the cipher of checkpoints; internal |
//! | [`send`] | sends a user's folder to the depot |
//! | [`data`] | sends a job's data folders, within the user's quota |
//! | [`attempt`], [`unpack`] | a node fetches a job's files, and deposits what the job has made of them |
//! | [`training`] | which files are the saved state of a training |
//! | [`sync_agent`], [`merge`] | a job's output and files arrive in its user's folder |
//! | [`location`], [`local_folder`] | which storage is behind a path |
//! | `sandbox` | confines a user without a shell account to her home; internal |
//! | `bucket` | opens an S3 bucket, for the vault and the depot's store |

#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod attempt;
#[cfg(feature = "bucket")]
pub mod bucket;
pub mod bulk;
pub mod client;
pub mod data;
pub mod direct;
pub mod error;
mod folder;
pub mod git_index;
mod ignore_rules;
pub mod image_file;
pub mod list;
pub mod local_folder;
pub mod location;
pub mod merge;
pub mod name;
pub mod outgoing;
pub mod pack;
pub mod platform;
pub mod program_state;
pub mod returned;
pub mod sandbox;
pub mod send;
pub mod sync_agent;
pub mod training;
pub mod turn;
pub mod unpack;
pub mod upload;
pub mod walk;

/// How long files are kept that a job has replaced, deleted or left undelivered.
pub const KEPT_DAYS: u64 = 14;

/// [`KEPT_DAYS`] as a duration.
pub const KEPT_FOR: std::time::Duration = std::time::Duration::from_secs(KEPT_DAYS * 86_400);

/// Formats a size for people, such as `1.5 GiB`.
pub fn size(bytes: u64) -> String {
    for (shift, unit) in [(30, "GiB"), (20, "MiB"), (10, "KiB")] {
        if bytes >> shift > 0 {
            return format!("{:.1} {unit}", bytes as f64 / f64::from(1 << shift));
        }
    }
    if bytes == 1 { "1 byte".to_owned() } else { format!("{bytes} bytes") }
}

/// Formats a number of files for people: `1 file`, `3 files`.
pub fn file_count(count: u64) -> String {
    if count == 1 { "1 file".to_owned() } else { format!("{count} files") }
}
