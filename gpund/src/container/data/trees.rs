//! Makes the tree of a data folder from its list of files.
//!
//! A file of a tree is a hard link to its content, so both have one mode and one time of modification. Programs
//! compare that time: Python ignores a compiled file whose source has another. So a content gets the mode and time of
//! the first tree that links to it, and a tree that needs others gets a copy.
//!
//! A tree is made under a temporary name, and renamed once it is on the disk.

use std::collections::HashMap;
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use gpun_core::Digest;
use gpun_depot::client::{self, patiently};
use gpun_depot::error::DepotError;
use gpun_depot::{list, size};
use gpun_proto::pb::{FileEntry, FileList, file_entry::Kind};

use super::contents::{Content, wrong_size};
use super::room::{BLOCK_BYTES, Room, in_blocks};
use super::user_folder::UserFolder;
use super::{Cache, OpenDepot, trees_folder};
use crate::container::image::fetch::AheadOrder;
use crate::container::image::{self, IMAGE_PERCENT, collect, sync_file_system};
use crate::launch::error::{PrepareError, Shortage, is_shortage, on_node};
use crate::launch::spec::{LaunchSpec, UNREACHABLE_TIMEOUT};
use crate::sys::layer::is_disk_full;
use crate::sys::{Linux, Sys, tree};

/// The subfolder of a tree's folder that holds the user's files.
pub(super) const ROOT: &str = "root";

/// The file in a tree's folder for [`own_bytes_of_tree`].
const OWN_BYTES_FILE: &str = "bytes";

/// The space that a name is assumed to take in its folder.
const NAME_BYTES: u64 = 64;

/// The permissions of a list that a tree keeps. No file gets a set-id bit.
const MODE_MASK: u32 = 0o777;

/// Protects the trees of a job's data folders until this process ends, even future ones. Returns true if all are there.
pub(crate) fn hold_for_job(spec: &LaunchSpec) -> Result<bool, PrepareError> {
    let lists: Vec<Digest> = spec.data_folders().iter().map(|folder| folder.list()).collect();
    Cache::of_job(spec).hold_trees(&lists)
}

/// Fetches the data folders of a job that the cache lacks. The process may be killed at any time.
pub(in crate::container) fn fetch_for_job(spec: &LaunchSpec) -> Result<(), PrepareError> {
    let cache = Cache::of_job(spec);
    for folder in spec.data_folders() {
        let result = cache.ensure_tree(folder.list(), &|| spec.open_depot(), UNREACHABLE_TIMEOUT);
        result.map_err(|error| blame(&format!("the data folder {}", folder.path.display()), error))?;
    }
    Ok(())
}

/// Fetches the data folders of a job that is not placed yet. The process may be killed at any time.
pub(in crate::container) fn fetch_ahead(order: &AheadOrder, open_depot: &OpenDepot<'_>) -> Result<(), PrepareError> {
    let cache = Cache {
        store: image::store(&order.share),
        uid: order.uid,
        cap: order.image_cache,
        percent: order.image_percent.unwrap_or(IMAGE_PERCENT),
    };
    let lists: Vec<Digest> = order.lists.iter().copied().map(Digest).collect();
    cache.hold_trees(&lists)?;
    for list in lists {
        let result = cache.ensure_tree(list, open_depot, UNREACHABLE_TIMEOUT);
        result.map_err(|error| blame(&format!("a data folder {}", order.name), error))?;
    }
    Ok(())
}

/// Decides whose fault it is that the folder `what` could not be fetched.
pub(super) fn blame(what: &str, error: io::Error) -> PrepareError {
    let reason = format!("cannot fetch {what}: {error}");
    match DepotError::from(error) {
        DepotError::Unavailable(_) => PrepareError::shortage(reason),
        DepotError::Io(error) if is_disk_full(&error) => PrepareError::shortage(format!(
            "the disk has no room for {what}: the share that it may use (image_percent) is full, although unused \
             images and data were removed"
        )),
        DepotError::Io(error) if is_shortage(&error) => PrepareError::shortage(reason),
        // Only a list names a path that is too long.
        DepotError::Io(error) if error.raw_os_error().is_some_and(|code| code != libc::ENAMETOOLONG) => {
            PrepareError::node(reason)
        }
        _ => PrepareError::request(reason),
    }
}

/// Returns the space that the tree in this folder takes besides its contents.
pub(in crate::container) fn own_bytes_of_tree(folder: &Path) -> u64 {
    fs::read_to_string(folder.join(OWN_BYTES_FILE)).ok().and_then(|text| text.parse().ok()).unwrap_or(0)
}

impl Cache {
    fn tree_name(&self, list: Digest) -> String {
        format!("{}-{list}", self.uid)
    }

    pub(super) fn tree_folder(&self, list: Digest) -> PathBuf {
        trees_folder(&self.store).join(self.tree_name(list))
    }

    pub(super) fn use_file(&self, list: Digest) -> PathBuf {
        collect::use_file(&trees_folder(&self.store), &self.tree_name(list))
    }

    /// Protects trees until this process ends. Returns true if all are there.
    fn hold_trees(&self, lists: &[Digest]) -> Result<bool, PrepareError> {
        if lists.is_empty() {
            return Ok(true);
        }
        self.create().map_err(on_node("cannot create the cache in", &self.store))?;
        for list in lists {
            let use_file = self.use_file(*list);
            Linux.hold_layer(&use_file).map_err(on_node("cannot lock", &use_file))?;
        }
        Ok(lists.iter().all(|list| self.tree_folder(*list).is_dir()))
    }

    /// Makes the tree of a list unless it exists. Somebody must hold its use file. The depot may be away for
    /// `patience` at a time.
    pub(super) fn ensure_tree(&self, name: Digest, open_depot: &OpenDepot<'_>, patience: Duration) -> io::Result<()> {
        self.create()?;
        // Of the jobs that start with one folder, one fetches it and the others wait.
        let lock_path = trees_folder(&self.store).join(format!(".{}.lock", self.tree_name(name)));
        let _lock = Linux.lock_file(&lock_path)?;
        let result = if self.tree_folder(name).is_dir() { Ok(()) } else { self.fetch_tree(name, open_depot, patience) };
        // A lock file that stays does no harm.
        let _ = fs::remove_file(&lock_path);
        result
    }

    fn fetch_tree(&self, name: Digest, open_depot: &OpenDepot<'_>, patience: Duration) -> io::Result<()> {
        let files = patiently(patience, || self.fetch_list(name, open_depot))?;
        let bytes = list::bytes(&files);
        if let Some(cap) = self.cap.filter(|cap| bytes > *cap) {
            let why = format!(
                "it has {}, and the node's whole cache may hold {} (the owner's `disk`, or image_cache_percent)",
                size(bytes),
                size(cap)
            );
            return Err(Shortage(why).into());
        }
        let (_hold, room) = self.fetch_for_tree(&Content::of_list(&files), open_depot, patience)?;

        let user = self.user();
        // Two trees at once could each give a loose content its mode and time.
        let _turn = user.take_turn()?;
        let unfinished = trees_folder(&self.store).join(format!(".{}.new", self.tree_name(name)));
        tree::remove(&unfinished)?;
        let builder = TreeBuilder { user, room, copies: HashMap::new(), own_bytes: 0 };
        let result = builder.build(&files, &unfinished).and_then(|()| fs::rename(&unfinished, self.tree_folder(name)));
        if result.is_err() {
            // The collector removes what cannot be removed now.
            let _ = tree::remove(&unfinished);
        }
        result
    }
}

struct TreeBuilder<'a> {
    user: UserFolder,
    room: Room<'a>,
    /// The latest copy that was made in the tree, by the path that it gets as a variant.
    copies: HashMap<PathBuf, PathBuf>,
    /// See [`own_bytes_of_tree`].
    own_bytes: u64,
}

impl TreeBuilder<'_> {
    /// Makes the tree of a checked list in the new folder `into`, and flushes it to the disk.
    fn build(mut self, files: &FileList, into: &Path) -> io::Result<()> {
        let root = into.join(ROOT);
        fs::create_dir(into)?;
        self.add_folder(&root, 0o755)?;
        let names_bytes = files.entries.len() as u64 * NAME_BYTES;
        self.take_own(names_bytes)?;
        // The list's check has shown that each path leads only through folders that come before it.
        for entry in &files.entries {
            let path = root.join(list::path(entry));
            match entry.kind() {
                Kind::Folder => self.add_folder(&path, entry.mode)?,
                Kind::File => self.add_file(path, entry)?,
                Kind::Link => {
                    self.take_own(entry.content.len() as u64)?;
                    symlink(list::as_path(&entry.content), &path)?;
                }
            }
        }
        fs::write(into.join(OWN_BYTES_FILE), self.own_bytes.to_string())?;
        sync_file_system(into)?;
        for (variant, copy) in self.copies {
            // A variant only saves later trees a copy.
            let _ = fs::hard_link(copy, variant);
        }
        Ok(())
    }

    fn take_own(&mut self, bytes: u64) -> io::Result<()> {
        self.own_bytes += in_blocks(bytes);
        self.room.take(bytes)
    }

    fn add_folder(&mut self, path: &Path, mode: u32) -> io::Result<()> {
        self.take_own(BLOCK_BYTES)?;
        fs::create_dir(path)?;
        fs::set_permissions(path, Permissions::from_mode(mode & MODE_MASK))
    }

    fn add_file(&mut self, path: PathBuf, entry: &FileEntry) -> io::Result<()> {
        let name = client::name(&entry.content)?;
        let content = self.user.file(name);
        let meta = fs::metadata(&content)?;
        if meta.len() != entry.size {
            return Err(wrong_size(name));
        }
        let variant = self.user.variant(name, entry.mode & MODE_MASK, entry.modified_ns);
        let source = if let Some(copy) = self.copies.get(&variant) {
            copy
        } else if has_attributes(&meta, entry) {
            &content
        } else if meta.nlink() == 1 {
            set_attributes(&File::open(&content)?, entry)?;
            &content
        } else {
            &variant
        };
        match fs::hard_link(source, &path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.room.take(entry.size)?,
            // ext4 allows 65,000 links to a file.
            Err(error) if error.raw_os_error() == Some(libc::EMLINK) => self.take_own(entry.size)?,
            linked => return linked,
        }
        let mut copy = File::create_new(&path)?;
        io::copy(&mut File::open(&content)?, &mut copy)?;
        set_attributes(&copy, entry)?;
        self.copies.insert(variant, path);
        Ok(())
    }
}

fn has_attributes(meta: &Metadata, entry: &FileEntry) -> bool {
    meta.mode() & MODE_MASK == entry.mode & MODE_MASK && meta.modified().is_ok_and(|time| time == list::modified(entry))
}

fn set_attributes(file: &File, entry: &FileEntry) -> io::Result<()> {
    file.set_permissions(Permissions::from_mode(entry.mode & MODE_MASK))?;
    file.set_modified(list::modified(entry))
}
