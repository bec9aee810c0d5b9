//! Makes the tree of a data folder from its list of files.
//!
//! A tree is two layers of an overlay. In the lower one, each file is a hard link to its content. The upper one gives
//! each file an inode of its own, with its mode and time and without contents. Otherwise `cp -a` would link equal files
//! together, and `gzip` would refuse them all. A third layer, below both, sorts the names ([`order`]).
//!
//! A tree is made under a temporary name, and renamed once it is on the disk.

use std::collections::HashMap;
use std::fs::{self, File, Permissions};
use std::io::{self, BufWriter};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use gpun_core::Digest;
use gpun_depot::client::{self, patiently};
use gpun_depot::error::DepotError;
use gpun_depot::{list, size, unpack};
use gpun_host::log::Discard as _;
use gpun_proto::pb::{FileEntry, FileList, file_entry::Kind};
use gpund_launch::error::{PrepareError, Shortage, is_shortage, on_node};
use gpund_launch::spec::{LaunchSpec, UNREACHABLE_TIMEOUT};
use gpund_sys::layer::is_disk_full;
use gpund_sys::overlay::{METACOPY, METACOPY_LAYER};
use gpund_sys::{Linux, Sys, set_xattr, tree};

use super::contents::{Content, wrong_size};
use super::room::{BLOCK_BYTES, Room, in_blocks};
use super::user_folder::UserFolder;
use super::{Cache, OpenDepot, trees_folder};
use crate::image::fetch::AheadOrder;
use crate::image::{collect, sync_file_system};
use crate::order;

/// The subfolder of a tree's folder that holds the user's files.
pub const ROOT: &str = "root";

/// The file in a tree's folder with the EROFS image of its lowest layer.
pub const ORDER_IMAGE: &str = "order";

/// The file in a tree's folder for [`own_bytes_of_tree`].
const OWN_BYTES_FILE: &str = "bytes";

/// The space that an entry is assumed to take: a name in each layer, and an inode.
const ENTRY_BYTES: u64 = 384;

/// The permissions of a list that a tree keeps. No file gets a set-id bit.
const MODE_MASK: u32 = 0o777;

/// Protects the trees of a job's data folders until this process ends, even future ones. Returns true if all are there.
pub fn hold_for_job(spec: &LaunchSpec) -> Result<bool, PrepareError> {
    let lists: Vec<Digest> = spec.data_folders().iter().map(|folder| folder.list()).collect();
    Cache::of_job(spec).hold_trees(&lists)
}

/// Fetches the data folders of a job that the cache lacks. The process may be killed at any time.
pub fn fetch_for_job(spec: &LaunchSpec) -> Result<(), PrepareError> {
    let cache = Cache::of_job(spec);
    for folder in spec.data_folders() {
        let result = cache.ensure_tree(folder.list(), &|| spec.open_depot(), UNREACHABLE_TIMEOUT);
        result.map_err(|error| blame(&format!("the data folder {}", folder.path.display()), error))?;
    }
    Ok(())
}

/// Fetches the data folders of a job that is not placed yet. The process may be killed at any time.
pub fn fetch_ahead(order: &AheadOrder, open_depot: &OpenDepot<'_>) -> Result<(), PrepareError> {
    let cache = Cache::of_order(order);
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
pub(crate) fn own_bytes_of_tree(folder: &Path) -> u64 {
    fs::read_to_string(folder.join(OWN_BYTES_FILE)).ok().and_then(|text| text.parse().ok()).unwrap_or(0)
}

impl Cache {
    /// The trees of earlier versions have another suffix and lack a layer. They are left to the collector.
    fn tree_name(&self, list: Digest) -> String {
        format!("{}-{list}-3", self.uid)
    }

    pub fn tree_folder(&self, list: Digest) -> PathBuf {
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
        fs::remove_file(&lock_path).log_err();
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
        let _originals = self.copy_originals(name, &files);
        let (_hold, room) = self.fetch_for_tree(&Content::of_list(&files), open_depot, patience)?;

        let unfinished = trees_folder(&self.store).join(format!(".{}.new", self.tree_name(name)));
        tree::remove(&unfinished)?;
        let builder = TreeBuilder { user: self.user(), room, copies: HashMap::new(), own_bytes: 0 };
        let result = builder.build(&files, &unfinished).and_then(|()| fs::rename(&unfinished, self.tree_folder(name)));
        if result.is_err() {
            // The collector removes what cannot be removed now.
            tree::remove(&unfinished).log_err();
        }
        result
    }
}

struct TreeBuilder<'a> {
    user: UserFolder,
    room: Room<'a>,
    /// The latest copy in the tree of each content that can have no more links.
    copies: HashMap<Digest, PathBuf>,
    /// See [`own_bytes_of_tree`].
    own_bytes: u64,
}

impl TreeBuilder<'_> {
    /// Makes the tree of a checked list in the new folder `into`, and flushes it to the disk.
    fn build(mut self, files: &FileList, into: &Path) -> io::Result<()> {
        let layers = [into.join(METACOPY_LAYER), into.join(ROOT)];
        fs::create_dir(into)?;
        self.add_folder(&layers, 0o755)?;
        self.take_own(files.entries.len() as u64 * ENTRY_BYTES)?;
        // The list's check has shown that each path leads only through folders that come before it.
        for entry in &files.entries {
            let paths = layers.each_ref().map(|layer| layer.join(list::path(entry)));
            let [upper, lower] = &paths;
            match entry.kind() {
                Kind::Folder => self.add_folder(&paths, entry.mode)?,
                Kind::File => {
                    self.link_content(lower, entry)?;
                    add_attributes(upper, entry)?;
                }
                Kind::Link => {
                    self.take_own(entry.content.len() as u64)?;
                    symlink(list::as_path(&entry.content), lower)?;
                }
            }
        }
        unpack::date_folders(files, &layers[0])?;
        let image = BufWriter::new(File::create_new(into.join(ORDER_IMAGE))?);
        order::write_image(files, image, |bytes| self.take_own(bytes))?;
        fs::write(into.join(OWN_BYTES_FILE), self.own_bytes.to_string())?;
        sync_file_system(into)
    }

    fn take_own(&mut self, bytes: u64) -> io::Result<()> {
        self.own_bytes += in_blocks(bytes);
        self.room.take(bytes)
    }

    fn add_folder(&mut self, paths: &[PathBuf], mode: u32) -> io::Result<()> {
        for path in paths {
            self.take_own(BLOCK_BYTES)?;
            fs::create_dir(path)?;
            fs::set_permissions(path, Permissions::from_mode(mode & MODE_MASK))?;
        }
        Ok(())
    }

    fn link_content(&mut self, path: &Path, entry: &FileEntry) -> io::Result<()> {
        let name = client::name(&entry.content)?;
        let content = self.user.file(name);
        if fs::metadata(&content)?.len() != entry.size {
            return Err(wrong_size(name));
        }
        match fs::hard_link(self.copies.get(&name).unwrap_or(&content), path) {
            // ext4 allows 65,000 links to a file.
            Err(error) if error.raw_os_error() == Some(libc::EMLINK) => self.take_own(entry.size)?,
            linked => return linked,
        }
        fs::copy(&content, path)?;
        self.copies.insert(name, path.to_owned());
        Ok(())
    }
}

fn add_attributes(path: &Path, entry: &FileEntry) -> io::Result<()> {
    let file = File::create_new(path)?;
    file.set_len(entry.size)?;
    set_xattr(path, METACOPY, b"")?;
    file.set_permissions(Permissions::from_mode(entry.mode & MODE_MASK))?;
    file.set_modified(list::modified(entry))
}
