//! Removes unpacked layers and cached [`data`] that have not been used for long, or that exceed the store's size.
//!
//! Each layer has a *use file*, whose modification time is the layer's last use. A launch holds a shared lock on the
//! use files of its layers for as long as its supervisor lives. A collector needs the exclusive lock, so it never
//! removes a layer that a job is using. The tree of a data folder is treated like a layer, and takes with it the
//! contents that nothing else needs.
//!
//! A layer whose use file cannot be read stays, and so do the contents of a user whose pins cannot. That is logged, and
//! holds up nothing else.

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use gpund_sys::layer::is_at;
use gpund_sys::tree;

use super::order;
use crate::data::{self, user_folder::UserFolder};
use crate::listing::{or_kept, read_folder, unreadable};

/// File systems note the time of a change less exactly than the clock tells it, but within this.
const FILE_TIME_SLACK: Duration = Duration::from_secs(2);

/// Returns the path of a layer's use file.
pub(crate) fn use_file(layers: &Path, name: &str) -> PathBuf {
    layers.join(format!(".{name}.used"))
}

/// The things that [`collect`] has removed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Collected {
    /// The names of the layers, and of the trees of data folders.
    pub layers: Vec<String>,
    /// The number of records, each of which said what image an archive holds.
    pub notes: usize,
}

/// Decides which files are old enough to be removed.
#[derive(Clone, Copy)]
struct Expiry {
    now: SystemTime,
    keep: Duration,
}

impl Expiry {
    fn is_old(self, time: SystemTime) -> bool {
        self.now.duration_since(time).is_ok_and(|age| age > self.keep)
    }

    fn is_old_file(self, path: &Path) -> bool {
        fs::metadata(path).and_then(|meta| meta.modified()).is_ok_and(|time| self.is_old(time))
    }
}

/// Removes the layers, records and leftovers that are not in use and were last used more than `keep` before `now`.
/// A half-removed layer is removed at any age.
pub fn collect(store: &Path, now: SystemTime, keep: Duration) -> io::Result<Collected> {
    let expiry = Expiry { now, keep };
    let mut removed = Collected::default();
    let layers = store.join("layers");
    for name in layer_names(&layers)? {
        if last_used(&layers, &name).is_some_and(|time| expiry.is_old(time)) && remove_layer(store, &name) {
            removed.layers.push(name);
        }
    }
    let trees = data::trees_folder(store);
    for name in layer_names(&trees)? {
        if last_used(&trees, &name).is_some_and(|time| expiry.is_old(time)) && remove_tree(store, &name).is_some() {
            removed.layers.push(name);
        }
    }
    for folder in [&layers, &trees, &store.join(order::FOLDER)] {
        for name in sorted_names(folder)? {
            or_kept(&folder.join(&name), remove_if_leftover(folder, &name, expiry));
        }
    }
    for user in UserFolder::all(store) {
        remove_loose(&user, |time| expiry.is_old(time));
    }
    let records = store.join("refs");
    for name in sorted_names(&records)? {
        let path = records.join(&name);
        // A record's age counts from when it was written. If it is still needed, writing it again costs little.
        if expiry.is_old_file(&path) {
            fs::remove_file(&path)?;
            removed.notes += 1;
        }
    }
    Ok(removed)
}

/// Returns the time of the layer's use file, or of the layer itself if it has none. `None` means that it is unknown.
fn last_used(layers: &Path, name: &str) -> Option<SystemTime> {
    let use_file = use_file(layers, name);
    let metadata = match fs::metadata(&use_file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => fs::metadata(layers.join(name)),
        found => found,
    };
    or_kept(&use_file, metadata.and_then(|metadata| metadata.modified()))
}

/// Returns the space that has become free.
fn remove_loose(user: &UserFolder, is_due: impl Fn(SystemTime) -> bool) -> u64 {
    or_kept(user.path(), user.remove_loose(is_due)).unwrap_or(0)
}

/// Something in the store that is removed as a whole to make room.
enum Removable {
    Layer(String),
    Tree(String),
    /// The contents of one user to which no tree links.
    LooseContents(UserFolder),
}

/// Returns all that may be removed unless it is in use, the least recently used first.
fn removables(store: &Path) -> io::Result<Vec<Removable>> {
    let mut found = Vec::new();
    let layers = store.join("layers");
    for name in layer_names(&layers)? {
        found.extend(last_used(&layers, &name).map(|time| (time, Removable::Layer(name))));
    }
    let trees = data::trees_folder(store);
    for name in layer_names(&trees)? {
        found.extend(last_used(&trees, &name).map(|time| (time, Removable::Tree(name))));
    }
    for user in UserFolder::all(store) {
        found.extend(or_kept(user.path(), user.last_used()).map(|time| (time, Removable::LooseContents(user))));
    }
    found.sort_by_key(|(last_used, _)| *last_used);
    Ok(found.into_iter().map(|(_, removable)| removable).collect())
}

/// The space that the store takes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreUsage {
    layer_bytes: u64,
    pub data_bytes: u64,
}

impl StoreUsage {
    pub(crate) fn total_bytes(self) -> u64 {
        self.layer_bytes.saturating_add(self.data_bytes)
    }
}

/// Waits until no other process measures the store or reserves room in it. The lock lasts as long as the file.
pub(crate) fn lock_store(store: &Path) -> io::Result<File> {
    let folder = File::open(store)?;
    folder.lock()?;
    Ok(folder)
}

/// Removes unused layers and data, the least recently used first, until the store takes at most `max_bytes`.
pub fn shrink(store: &Path, max_bytes: u64) -> io::Result<()> {
    shrink_and_measure(store, max_bytes).map(drop)
}

/// Like [`shrink`], and returns the space that the store still takes.
pub fn shrink_and_measure(store: &Path, max_bytes: u64) -> io::Result<u64> {
    if !store.exists() {
        return Ok(0);
    }
    let _lock = lock_store(store)?;
    let left_bytes = remove_until(store, max_bytes)?.total_bytes();
    data::record_used_bytes(store, left_bytes);
    Ok(left_bytes)
}

/// Does the work of [`shrink`] for a caller that holds [`lock_store`]. Returns what is left.
pub(crate) fn remove_until(store: &Path, max_bytes: u64) -> io::Result<StoreUsage> {
    // An unfinished tree keeps its contents from being loose, so they would count as being in use.
    remove_unfinished(&data::trees_folder(store))?;
    let layers = store.join("layers");
    let unlimited = tree::DiskUsage { bytes: u64::MAX, files: u64::MAX };
    let mut sizes = HashMap::new();
    for name in layer_names(&layers)? {
        let layer = layers.join(&name);
        if let Some(Some(usage)) = or_kept(&layer, tree::measure(&layer, unlimited)) {
            sizes.insert(name, usage.bytes);
        }
    }
    let mut usage = StoreUsage { layer_bytes: sizes.values().sum(), data_bytes: data::measure(store) };
    for removable in removables(store)? {
        if usage.total_bytes() <= max_bytes {
            break;
        }
        let freed_data_bytes = match removable {
            Removable::Layer(name) => {
                if let Some(bytes) = sizes.get(&name)
                    && remove_layer(store, &name)
                {
                    usage.layer_bytes -= bytes;
                }
                0
            }
            Removable::Tree(name) => remove_tree(store, &name).unwrap_or(0),
            Removable::LooseContents(user) => remove_loose(&user, |_| true),
        };
        usage.data_bytes = usage.data_bytes.saturating_sub(freed_data_bytes);
    }
    Ok(usage)
}

/// Works like [`remove_least_needed`], and returns when the disk counts that space as free.
pub(crate) fn free_least_needed(store: &Path) -> io::Result<bool> {
    let has_removed = remove_least_needed(store)?;
    if has_removed {
        super::layer_store::sync_file_system(store)?;
    }
    Ok(has_removed)
}

/// Frees some disk space: removes what an interrupted fetch has left, or else the least recently used layer or data
/// that is not in use. Returns false if there is neither.
fn remove_least_needed(store: &Path) -> io::Result<bool> {
    let layers = store.join("layers");
    if remove_unfinished(&data::trees_folder(store))? || remove_unfinished(&layers)? {
        return Ok(true);
    }
    for removable in removables(store)? {
        let is_removed = match removable {
            Removable::Layer(name) => remove_layer(store, &name),
            Removable::Tree(name) => remove_tree(store, &name).is_some(),
            Removable::LooseContents(user) => remove_loose(&user, |_| true) > 0,
        };
        if is_removed {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Removes the layers or trees in `folder` whose making or removal was interrupted. Returns true if there were any.
fn remove_unfinished(folder: &Path) -> io::Result<bool> {
    let at_any_age = Expiry { now: SystemTime::now(), keep: Duration::ZERO };
    let mut has_removed = false;
    for name in sorted_names(folder)? {
        let is_unfinished = name.ends_with(".new") || name.ends_with(".old");
        // An error is ignored, because another process may be removing the same folder.
        if is_unfinished && remove_if_leftover(folder, &name, at_any_age).is_ok() && !folder.join(&name).exists() {
            has_removed = true;
        }
    }
    Ok(has_removed)
}

/// Works like [`remove_if_unused`]. The unused orders of images are removed too, because one may link to the layer's files.
fn remove_layer(store: &Path, name: &str) -> bool {
    if !remove_if_unused(&store.join("layers"), name) {
        return false;
    }
    let orders = store.join(order::FOLDER);
    or_kept(&orders, remove_unfinished(&orders));
    for order in or_kept(&orders, layer_names(&orders)).unwrap_or_default() {
        remove_if_unused(&orders, &order);
    }
    true
}

/// Removes the tree of a data folder with the contents that it leaves loose, and returns the space that they took.
/// Returns `None` if it stays.
fn remove_tree(store: &Path, name: &str) -> Option<u64> {
    let trees = data::trees_folder(store);
    let own_bytes = data::own_bytes_of_tree(&trees.join(name));
    let begun = SystemTime::now() - FILE_TIME_SLACK;
    if !remove_if_unused(&trees, name) {
        return None;
    }
    // The loss of a link counts as a content's last use.
    let freed_bytes = remove_loose(&UserFolder::of_tree(store, name), |last_use| last_use >= begun);
    Some(own_bytes.saturating_add(freed_bytes))
}

/// Removes the entry `name` if an interrupted launch or collection has left it beside the layers.
fn remove_if_leftover(layers: &Path, name: &str, expiry: Expiry) -> io::Result<()> {
    let path = layers.join(name);
    let Some(hidden_name) = name.strip_prefix('.') else { return Ok(()) };
    let Some((stem, extension)) = hidden_name.rsplit_once('.') else { return Ok(()) };
    match extension {
        "old" => tree::remove(&path),
        "new" if expiry.is_old_file(&path) => {
            // A launch that is still unpacking holds this lock.
            let use_file = use_file(layers, stem);
            let Some(_lock) = try_lock_exclusive(&use_file)? else { return Ok(()) };
            tree::remove(&path)?;
            fs::remove_file(&use_file)
        }
        "used" if !layers.join(stem).try_exists()? && expiry.is_old_file(&path) => {
            if try_lock_exclusive(&path)?.is_some() {
                fs::remove_file(&path)?;
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Locks a use file exclusively. Returns `None` if somebody holds it, or has removed it meanwhile.
fn try_lock_exclusive(use_file: &Path) -> io::Result<Option<File>> {
    let opened = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(use_file);
    let file = opened.map_err(|error| unreadable(use_file, error))?;
    match file.try_lock() {
        Ok(()) if is_at(&file, use_file) => Ok(Some(file)),
        Ok(()) | Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Removes a layer and returns true, unless it is in use or that cannot be known.
fn remove_if_unused(layers: &Path, name: &str) -> bool {
    or_kept(&layers.join(name), lock_and_remove(layers, name)).unwrap_or(false)
}

fn lock_and_remove(layers: &Path, name: &str) -> io::Result<bool> {
    let use_file = use_file(layers, name);
    let Some(_lock) = try_lock_exclusive(&use_file)? else { return Ok(false) };
    // The layer is renamed first, so that nobody ever finds half of it.
    let renamed = layers.join(format!(".{name}.old"));
    fs::rename(layers.join(name), &renamed)?;
    fs::remove_file(use_file)?;
    tree::remove(&renamed)?;
    Ok(true)
}

/// Returns the names of the complete layers. All other entries begin with a dot.
fn layer_names(layers: &Path) -> io::Result<Vec<String>> {
    let mut names = sorted_names(layers)?;
    names.retain(|name| !name.starts_with('.'));
    Ok(names)
}

/// Returns the names in a folder. A missing folder counts as empty.
fn sorted_names(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for path in read_folder(dir)? {
        names.push(path.file_name().unwrap_or_default().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use gpund_sys::layer::hold;

    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    fn store(layers: &[&str]) -> tempfile::TempDir {
        let temp = tempfile::tempdir().unwrap();
        for name in layers {
            fs::create_dir_all(temp.path().join("layers").join(name).join("usr")).unwrap();
        }
        temp
    }

    #[test]
    fn what_is_old_and_unused_goes_and_nothing_else() {
        let temp = store(&["held", "old", "recent", "never"]);
        let layers = temp.path().join("layers");
        let now = SystemTime::now();
        let _held = hold(&use_file(&layers, "held")).unwrap();
        for name in ["old", "recent"] {
            drop(hold(&use_file(&layers, name)).unwrap());
        }
        let set = |name: &str, age: Duration| {
            let file = OpenOptions::new().write(true).open(use_file(&layers, name)).unwrap();
            file.set_modified(now - age).unwrap();
        };
        set("held", 40 * DAY);
        set("old", 31 * DAY);
        set("recent", 29 * DAY);
        assert_eq!(collect(temp.path(), now, 30 * DAY).unwrap().layers, ["old"]);
        assert_eq!(sorted_names(&layers).unwrap(), [".held.used", ".recent.used", "held", "never", "recent"]);
        // A layer without a use file has the age of its folder.
        let later = collect(temp.path(), now + 40 * DAY, 30 * DAY).unwrap();
        assert_eq!(later.layers, ["never", "recent"]);
    }

    #[test]
    fn a_layer_taken_away_is_seen_as_gone_by_who_waited() {
        let temp = store(&["x"]);
        let layers = temp.path().join("layers");
        let used = use_file(&layers, "x");
        drop(hold(&used).unwrap());
        let alone = OpenOptions::new().write(true).open(&used).unwrap();
        alone.lock().unwrap();
        let waits = std::thread::spawn({
            let used = used.clone();
            move || hold(&used).unwrap()
        });
        fs::remove_dir_all(layers.join("x")).unwrap();
        fs::remove_file(&used).unwrap();
        drop(alone);
        let held = waits.join().unwrap();
        assert!(is_at(&held, &used), "the file that lies there now is held");
        assert!(!layers.join("x").exists());
    }

    #[test]
    fn what_was_left_halfway_goes() {
        let temp = store(&[".half.old", ".left.new", ".coming.new"]);
        let layers = temp.path().join("layers");
        drop(hold(&use_file(&layers, "bad")).unwrap());
        let _held = hold(&use_file(&layers, "coming")).unwrap();
        let now = SystemTime::now();
        collect(temp.path(), now, DAY).unwrap();
        assert_eq!(sorted_names(&layers).unwrap(), [".bad.used", ".coming.new", ".coming.used", ".left.new"]);
        collect(temp.path(), now + 2 * DAY, DAY).unwrap();
        assert_eq!(sorted_names(&layers).unwrap(), [".coming.new", ".coming.used"]);
    }

    #[test]
    fn a_store_that_is_not_there_is_empty() {
        let temp = tempfile::tempdir().unwrap();
        assert_eq!(collect(temp.path(), SystemTime::now(), DAY).unwrap(), Collected::default());
    }

    #[test]
    fn room_is_made_from_leftovers_and_then_from_the_longest_unused_layers() {
        let temp = store(&["held", "oldest", "new", ".left.new", ".coming.new"]);
        let layers = temp.path().join("layers");
        let _held = ["held", "coming"].map(|name| hold(&use_file(&layers, name)).unwrap());
        for (name, days) in [("held", 3), ("oldest", 2), ("new", 1)] {
            File::create(use_file(&layers, name)).unwrap().set_modified(SystemTime::now() - days * DAY).unwrap();
        }
        for name in [".left.new", "oldest", "new"] {
            assert!(layers.join(name).exists(), "{name}");
            assert!(remove_least_needed(temp.path()).unwrap());
            assert!(!layers.join(name).exists(), "{name}");
        }
        assert!(!remove_least_needed(temp.path()).unwrap());
    }

    #[test]
    fn what_has_an_unreadable_use_file_or_pin_stays_and_holds_up_nothing_else() {
        let damages: [fn(&Path) -> io::Result<()>; 2] =
            [|path| fs::create_dir(path), |path| std::os::unix::fs::symlink(path, path)];
        let collectors: [fn(&Path); 3] = [
            |store| drop(collect(store, SystemTime::now() + 2 * DAY, DAY).unwrap()),
            |store| shrink(store, 0).unwrap(),
            |store| while remove_least_needed(store).unwrap() {},
        ];
        for (damage, collector) in damages.into_iter().flat_map(|damage| collectors.map(|each| (damage, each))) {
            let temp = store(&["damaged", "whole"]);
            let content = "a".repeat(64);
            let files = [
                "layers/damaged/file".to_owned(),
                "layers/whole/file".to_owned(),
                "data/trees/3-damaged/file".to_owned(),
                "data/trees/3-whole/file".to_owned(),
                format!("data/users/1/files/{content}"),
                format!("data/users/2/files/{content}"),
            ]
            .map(|file| temp.path().join(file));
            for file in &files {
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, [1; 8192]).unwrap();
            }
            for folder in ["data/users/1/holds", "data/users/2/holds"] {
                fs::create_dir(temp.path().join(folder)).unwrap();
            }
            fs::write(temp.path().join("data/trees/3-damaged/bytes"), "8192").unwrap();
            for root in ["layers/.damaged.used", "data/trees/.3-damaged.used", "data/users/1/holds/pin"] {
                damage(&temp.path().join(root)).unwrap();
            }
            collector(temp.path());
            assert_eq!(files.map(|file| file.exists()), [true, false, true, false, true, false]);
        }
    }

    #[test]
    fn old_notes_go() {
        let temp = store(&[]);
        fs::create_dir_all(temp.path().join("refs")).unwrap();
        fs::write(temp.path().join("refs/a"), "{}").unwrap();
        assert_eq!(collect(temp.path(), SystemTime::now(), DAY).unwrap().notes, 0);
        assert_eq!(collect(temp.path(), SystemTime::now() + 2 * DAY, DAY).unwrap().notes, 1);
    }

    #[test]
    fn over_its_size_the_longest_unused_layers_go() {
        let names_by_age = ["held", "oldest", "older", "new"];
        let temp = store(&names_by_age);
        let layers = temp.path().join("layers");
        let _held = hold(&use_file(&layers, "held")).unwrap();
        for (name, days) in names_by_age.into_iter().zip([4, 3, 2, 1]) {
            fs::write(layers.join(name).join("file"), vec![1; 1 << 20]).unwrap();
            File::create(use_file(&layers, name)).unwrap().set_modified(SystemTime::now() - days * DAY).unwrap();
        }
        shrink(temp.path(), 5 << 19).unwrap();
        assert_eq!(sorted_names(&layers).unwrap(), [".held.used", ".new.used", "held", "new"]);
    }
}
