//! The node's cache of users' files, from which a sealed job gets its workspace, data folders and environment.
//! See ADR 0064.
//!
//! The cache keeps each user's *contents* apart, under the BLAKE3 of their bytes. A data folder is a *tree* of hard
//! links to them, which is made once for each list of files. A content to which no tree links is *loose*.
//!
//! The cache is the folder `data` in the store of images, and shares that store's cap and collector
//! ([`super::image::collect`]). Only root can enter it.
//!
//! | path in the cache | content |
//! | --- | --- |
//! | `users/UID/files/NAME` | a content that is verified and on the disk |
//! | `users/UID/incoming/NAME` | a content that is being fetched, and is never trusted |
//! | `users/UID/chunks/JOB/NAME` | an encrypted chunk of a checkpoint, which only a restore verifies |
//! | `users/UID/pins/RANDOM` | the names of contents that the collector spares while this file is locked |
//! | `users/UID/turn`, `queue` | the locks by which the user's fetches take turns |
//! | `trees/UID-LIST-3/root` | a complete tree. Use files and leftovers are named as those of layers |
//! | `trees/UID-LIST-3/attributes` | the layer above it, with each file's mode and time |
//! | `trees/UID-LIST-3/order` | the image of the layer below both, which sorts the names |
//! | `trees/UID-LIST-3/bytes` | the space that the tree takes besides its contents |
//! | `used` | at least the space that the store takes, so that few fetches have to measure it |

mod contents;
mod originals;
mod room;
mod states;
#[cfg(test)]
mod tests;
pub mod trees;
pub(super) mod user_folder;

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use gpun_depot::client::Depot;
use gpun_proto::desk::DeskFolder;
use gpund_launch::entry::JobEntry;
use gpund_launch::spec::LaunchSpec;

pub use self::contents::Content;
pub(super) use self::room::record_used_bytes;
pub use self::states::{fetch_state_ahead, fits_cache};
pub(super) use self::trees::{fetch_ahead, own_bytes_of_tree};
pub use self::trees::{fetch_for_job, hold_for_job};
use self::user_folder::UserFolder;
use super::image::fetch::AheadOrder;
use super::image::{self, IMAGE_PERCENT};

/// The subfolder of a job's folder with its changes to each scratch folder. They count as the job's use of the disk.
pub const CHANGES_FOLDER: &str = JobEntry::DataChanges.name();

/// Opens a connection to the depot on which the job's files may be fetched.
type OpenDepot<'a> = dyn Fn() -> io::Result<Depot> + 'a;

/// The part of the node's cache that belongs to one user.
#[derive(Clone, Debug)]
pub struct Cache {
    /// The store of images.
    store: PathBuf,
    /// The user, as the cluster knows them.
    uid: u32,
    /// See [`gpund_launch::spec::Limits::image_cache`].
    cap: Option<u64>,
    /// The share of the disk's free space that a data folder may take.
    percent: u32,
    /// Set if the machine is a desk.
    desk: Option<DeskFolder>,
}

impl Cache {
    pub fn of_job(spec: &LaunchSpec) -> Self {
        Self {
            store: image::store(&spec.share),
            uid: spec.user().0,
            cap: spec.limits.image_cache,
            percent: spec.limits.image_percent.unwrap_or(IMAGE_PERCENT),
            desk: desk_of(&spec.share),
        }
    }

    fn of_order(order: &AheadOrder) -> Self {
        Self {
            store: image::store(&order.share),
            uid: order.uid,
            cap: order.image_cache,
            percent: order.image_percent.unwrap_or(IMAGE_PERCENT),
            desk: desk_of(&order.share),
        }
    }

    fn user(&self) -> UserFolder {
        UserFolder::of(&self.store, self.uid)
    }

    fn create(&self) -> io::Result<()> {
        // The folders above the cache hold files that other users must reach.
        DirBuilder::new().recursive(true).mode(0o755).create(&self.store)?;
        create_private_folders(&trees_folder(&self.store))?;
        self.user().create()
    }
}

/// `share` is `nodes/NAME/share` in the cluster's folder.
fn desk_of(share: &Path) -> Option<DeskFolder> {
    DeskFolder::find(share.ancestors().nth(3)?)
}

fn cache_folder(store: &Path) -> PathBuf {
    store.join("data")
}

pub(super) fn trees_folder(store: &Path) -> PathBuf {
    cache_folder(store).join("trees")
}

fn create_private_folders(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Returns the entries of a folder that can be read. Other processes add and remove entries meanwhile.
pub fn entries_of(folder: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten()
}

/// Returns the space that the cache takes on the disk, given the store of images. No tree is walked.
pub fn measure(store: &Path) -> u64 {
    let of_trees: u64 = entries_of(&trees_folder(store)).map(|tree| own_bytes_of_tree(&tree.path())).sum();
    let of_contents: u64 = UserFolder::all(store).iter().map(UserFolder::measure).sum();
    of_trees.saturating_add(of_contents)
}
