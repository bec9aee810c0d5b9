//! Gives an image one order on every node, by the layer of names that [`crate::order`] writes.
//!
//! An overlay looks no further down than an opaque folder, and would not reach the names. So the layers of an image with
//! such a folder are merged into one tree of hard links, which is mounted in their place.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufWriter};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, lchown};
use std::path::{Path, PathBuf};

use gpun_depot::list;
use gpun_proto::pb::{FileEntry, FileList, file_entry::Kind};
use gpund_sys::budget::Budget;
use gpund_sys::layer::{OPAQUE_ATTRIBUTE, set_time};
use gpund_sys::text::to_hex;
use gpund_sys::tree::{self, DiskUsage};
use gpund_sys::{Linux, Sys, ensure_dirs, has_xattr};
use sha2::{Digest, Sha256};

use super::layer_store::layer_name;
use super::manifest::Image;
use super::{collect, room, sync_file_system};
use crate::data::trees::ORDER_IMAGE;

/// The subfolder of the store with the orders. They have use files, as layers do.
pub(super) const FOLDER: &str = "orders";

const MERGED_LAYER: &str = "merged";

/// The order of one stack of layers in the store, which may not exist yet.
pub struct ImageOrder {
    store: PathBuf,
    name: String,
    /// The topmost is first.
    layers: Vec<PathBuf>,
}

impl ImageOrder {
    pub fn of(share: &Path, image: &Image) -> Self {
        let store = super::store(share);
        let names: Vec<String> = image.layers.iter().rev().map(|layer| layer_name(&layer.diff_id)).collect();
        let layers = names.iter().map(|name| store.join("layers").join(name)).collect();
        Self { store, name: layer_name(&to_hex(&Sha256::digest(names.join(":")))), layers }
    }

    fn folder(&self) -> PathBuf {
        self.store.join(FOLDER).join(&self.name)
    }

    fn use_file(&self) -> PathBuf {
        collect::use_file(&self.store.join(FOLDER), &self.name)
    }

    /// Protects the order from removal until this process ends. Returns true if it exists.
    pub fn hold(&self, sys: &dyn Sys) -> bool {
        sys.hold_layer(&self.use_file()).is_ok() && sys.kind(&self.folder()).is_ok()
    }

    /// Returns the EROFS image with the names.
    pub fn names(&self) -> PathBuf {
        self.folder().join(ORDER_IMAGE)
    }

    /// Returns the folder that must be mounted in place of all layers, if the image needs one.
    pub fn merged_layer(&self) -> Option<PathBuf> {
        Some(self.folder().join(MERGED_LAYER)).filter(|layer| layer.exists())
    }

    /// Makes and holds the order. The layers must be held.
    pub fn provide(&self) -> io::Result<()> {
        let orders = self.store.join(FOLDER);
        ensure_dirs(&Linux, &orders)?;
        // Of the jobs that start with one image, one does the work and the others wait.
        let topmost = File::open(self.layers.first().unwrap_or(&orders))?;
        topmost.lock()?;
        if self.hold(&Linux) {
            return Ok(());
        }
        let unfinished = orders.join(format!(".{}.new", self.name));
        tree::remove(&unfinished)?;
        let made = self.write(&unfinished).and_then(|()| fs::rename(&unfinished, self.folder()));
        made.and(tree::remove(&unfinished))
    }

    fn write(&self, into: &Path) -> io::Result<()> {
        let budget = room::budget(&self.store, 100, DiskUsage::default())?;
        let merged = MergedLayers::read(&self.layers)?;
        fs::create_dir(into)?;
        let names = File::create_new(into.join(ORDER_IMAGE))?;
        crate::order::write_image(&merged.files, BufWriter::new(&names), |bytes| budget.bytes(bytes))?;
        if merged.has_opaque_folder || self.layers.len() >= gpund_sys::overlay::LAYERS_MAX {
            merged.link(&into.join(MERGED_LAYER), &budget)?;
            return sync_file_system(into);
        }
        names.sync_all()
    }
}

/// The files that an overlay of some layers shows.
#[derive(Default)]
struct MergedLayers<'a> {
    /// Each folder comes before what is in it. All else is listed as a file.
    files: FileList,
    /// The topmost layer that has each of `files`.
    origins: Vec<&'a Path>,
    has_opaque_folder: bool,
}

/// One name in a merged folder.
struct MergedName<'a> {
    /// The type in the topmost layer. A whiteout is the only device that a layer can have.
    kind: fs::FileType,
    layers: Vec<&'a Path>,
    /// Lower layers add nothing to it.
    is_opaque: bool,
}

impl<'a> MergedLayers<'a> {
    fn read(layers: &'a [PathBuf]) -> io::Result<Self> {
        let mut merged = Self::default();
        let mut pending = vec![(PathBuf::new(), layers.iter().map(PathBuf::as_path).collect::<Vec<_>>())];
        while let Some((folder, layers)) = pending.pop() {
            for (name, found) in merge_folder(&folder, &layers)? {
                if found.kind.is_char_device() {
                    continue;
                }
                let path = folder.join(name);
                let mut entry = FileEntry { path: path.as_os_str().as_bytes().to_vec(), ..FileEntry::default() };
                entry.set_kind(if found.kind.is_dir() { Kind::Folder } else { Kind::File });
                merged.files.entries.push(entry);
                merged.origins.push(found.layers[0]);
                if found.kind.is_dir() {
                    merged.has_opaque_folder |= found.is_opaque;
                    pending.push((path, found.layers));
                }
            }
        }
        Ok(merged)
    }

    fn link(&self, into: &Path, budget: &Budget) -> io::Result<()> {
        fs::create_dir(into)?;
        let mut folders = Vec::new();
        for (entry, layer) in self.files.entries.iter().zip(&self.origins) {
            let original = layer.join(list::path(entry));
            let path = into.join(list::path(entry));
            if entry.kind() == Kind::Folder {
                budget.entry()?;
                fs::create_dir(&path)?;
                folders.push((path, fs::symlink_metadata(original)?));
            } else {
                fs::hard_link(original, path)?;
            }
        }
        for (path, original) in folders {
            lchown(&path, Some(original.uid()), Some(original.gid()))?;
            fs::set_permissions(&path, original.permissions())?;
            set_time(&path, u64::try_from(original.mtime()).unwrap_or(0))?;
        }
        Ok(())
    }
}

/// Lists a folder that each of `layers` has, by the rules of overlayfs.
fn merge_folder<'a>(folder: &Path, layers: &[&'a Path]) -> io::Result<BTreeMap<OsString, MergedName<'a>>> {
    let mut names = BTreeMap::new();
    for layer in layers {
        for entry in fs::read_dir(layer.join(folder))? {
            let entry = entry?;
            let kind = entry.file_type()?;
            let name = names.entry(entry.file_name());
            let name = name.or_insert(MergedName { kind, layers: Vec::new(), is_opaque: false });
            if name.is_opaque {
                continue;
            }
            if kind.is_dir() || name.layers.is_empty() {
                name.layers.push(*layer);
            }
            name.is_opaque = !kind.is_dir() || has_xattr(&entry.path(), OPAQUE_ATTRIBUTE);
        }
    }
    Ok(names)
}
