//! Sorts a job's files on its node by what becomes of them.
//!
//! The job is hostile and may still run. So the scan follows no link, and a file that exceeds a limit or cannot be read costs only
//! itself: it is reported, and the scan continues.

use std::{
    collections::{BTreeSet, HashSet},
    io,
    os::unix::ffi::OsStrExt,
    path::Path,
};

use gpun_proto::pb::{DepotUnsentFile, FileEntry, FileList, file_entry::Kind};
use prost::Message;

use super::{
    blocks::Blocks,
    image_layer::{IMAGE_FOLDER, is_installed},
};
use crate::{
    folder::{Inode, OpenFolder, ScannedEntry, unix_time_s},
    ignore_rules::IgnoreRules,
    list,
    training::{is_training_path, is_unfinished_save},
    walk::{IGNORE_FILE, LONG_PATHS_FOLDER, is_protected},
};

/// The deepest folder that is entered, in bytes of its path.
const DEEPEST_BYTES: usize = 16 << 10;

/// The most bytes that the name of its contents, its framing and [`IMAGE_FOLDER`] add to a scanned entry.
const ENTRY_OVERHEAD_BYTES: u64 = 52;

/// Folders in a job's home that hold only downloads, compiled code, installed packages or an editor's own state.
const HOME_CACHES: [&str; 26] = [
    ".cache",
    ".cargo",
    ".conda",
    ".config/code-server",
    ".cupy",
    ".cursor-server",
    ".gradle",
    ".ipython",
    ".julia",
    ".jupyter",
    ".local/bin",
    ".local/lib",
    ".local/share/code-server",
    ".local/share/gpunion",
    ".local/share/jupyter",
    ".local/share/uv",
    ".m2",
    ".mamba",
    ".npm",
    ".nv",
    ".openvscode-server",
    ".pyenv",
    ".rustup",
    ".triton",
    ".vscode-server",
    ".vscode-server-insiders",
];

/// True if a path in the job's home belongs to a cache, which no snapshot has.
pub(super) fn is_in_home_cache(path: &Path) -> bool {
    HOME_CACHES.iter().any(|cache| path.starts_with(cache))
}

/// The fate of a job's file, the most important first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FileFate {
    /// The file comes home by itself.
    Returned,
    /// The file waits for `gpun workspace pull --all`.
    Withheld,
    /// The file belongs to a cache or an environment, which only a restart of the job can use.
    Regenerable,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JobFolder {
    Workspace,
    Home,
    /// See [`super::image_layer`].
    Image,
}

/// A file, folder or link of a job.
pub(super) struct JobFile {
    pub(super) entry: FileEntry,
    pub(super) folder: JobFolder,
    pub(super) fate: FileFate,
    /// The path on disk, if it is too long to be the entry's.
    long_path: Option<Vec<u8>>,
    /// See [`ScannedEntry::is_settled`].
    pub(super) is_settled: bool,
    pub(super) inode: Inode,
    /// A round has found the file open for writing.
    pub(super) is_open: bool,
    /// The contents, if they were read for this snapshot.
    pub(super) blocks: Option<Blocks>,
    /// The file has yet to be sent as packs, and the names in its entry only stand in for the real ones.
    pub(super) is_planned: bool,
}

impl JobFile {
    fn new(entry: FileEntry, folder: JobFolder, fate: FileFate) -> Self {
        Self {
            entry,
            folder,
            fate,
            long_path: None,
            is_settled: false,
            inode: (0, 0),
            is_open: false,
            blocks: None,
            is_planned: false,
        }
    }

    pub(super) fn set_blocks(&mut self, blocks: Blocks) {
        self.entry.content = blocks.name();
        self.blocks = Some(blocks);
    }

    pub(super) fn path_on_disk(&self) -> &[u8] {
        self.long_path.as_deref().unwrap_or(&self.entry.path)
    }

    /// Returns the path as the job's user knows it.
    pub(super) fn shown_path(&self) -> Vec<u8> {
        shown_path(self.folder, &self.entry.path)
    }
}

pub(super) fn shown_path(folder: JobFolder, path: &[u8]) -> Vec<u8> {
    let path = &path[..path.len().min(list::PATH_MAX)];
    match folder {
        JobFolder::Workspace => path.to_vec(),
        JobFolder::Home => list::join_path(b"~", path),
        JobFolder::Image => [b"/", path].concat(),
    }
}

/// Returns the shown path of `path`, unless that is outside workspace and home. All are paths that the job sees.
pub(super) fn shown_path_of(path: &Path, workspace: &Path, home: &Path) -> Option<Vec<u8>> {
    match (path.strip_prefix(workspace), path.strip_prefix(home)) {
        (Ok(inside), _) => Some(shown_path(JobFolder::Workspace, inside.as_os_str().as_bytes())),
        (_, Ok(inside)) => Some(shown_path(JobFolder::Home, inside.as_os_str().as_bytes())),
        _ => None,
    }
}

/// The files of a job. Each folder comes before what is in it.
#[derive(Default)]
pub(super) struct JobScan {
    pub(super) files: Vec<JobFile>,
    /// The files that can never be sent, with the reason.
    pub(super) refused: Vec<(FileFate, DepotUnsentFile)>,
    pub(super) environments: Vec<Vec<u8>>,
    list_bytes: u64,
    has_long_paths: Vec<JobFolder>,
    /// The shown paths at which the job has data folders, and those in its image that hold no results.
    mount_points: Vec<Vec<u8>>,
    /// The shown path of the training's state folder. It is `None` for a job without `--checkpoint=training`.
    pub(super) training_state: Option<Vec<u8>>,
}

/// How one of a job's folders is scanned.
pub(super) struct ScanOrder<'a> {
    pub(super) top: &'a OpenFolder,
    pub(super) folder: JobFolder,
    /// The paths that came from home. They are tracked even if they are ignored, or a change to them would be missed.
    pub(super) sent: &'a HashSet<&'a [u8]>,
    /// Files of a later fate are not listed.
    pub(super) last_fate: FileFate,
}

struct PendingFolder {
    path: Vec<u8>,
    fate: FileFate,
    rules: IgnoreRules,
}

impl JobScan {
    /// Begins a scan that leaves out the folders which the node has made for mounts at these shown paths.
    pub(super) fn without_mount_points(mount_points: Vec<Vec<u8>>) -> Self {
        Self { mount_points, ..Self::default() }
    }

    /// Adds one of the job's folders. Results are visited first, so that the limits of a list cut off what matters least.
    pub(super) fn add(&mut self, order: &ScanOrder<'_>) {
        let now_s = unix_time_s();
        let fate = if order.folder == JobFolder::Workspace { FileFate::Returned } else { FileFate::Withheld };
        let mut pending: [Vec<PendingFolder>; 3] = Default::default();
        pending[fate as usize].push(PendingFolder { path: Vec::new(), fate, rules: IgnoreRules::default() });
        while let Some(mut folder) = pending.iter_mut().find_map(Vec::pop) {
            let entries = match order.top.scan(&folder.path) {
                Ok(entries) => entries,
                Err(error) => {
                    self.refuse(order, &list::folder_entry(&folder.path), folder.fate, &error.to_string());
                    continue;
                }
            };
            if folder.fate == FileFate::Returned {
                folder.rules = with_ignore_file(order.top, &folder);
            }
            for scanned in entries {
                let may_be_mount_point = scanned.is_folder() || order.folder != JobFolder::Workspace;
                if may_be_mount_point && self.is_made_mount_point(order, &scanned.entry.path) {
                    continue;
                }
                if self.is_own_training(order, &scanned.entry.path) && is_unfinished_save(&scanned.entry.path) {
                    continue;
                }
                let fate = self.fate_of(order, &folder, &scanned);
                if fate <= order.last_fate && self.admit(order, &scanned, fate, now_s) && scanned.is_folder() {
                    let rules = folder.rules.clone();
                    pending[fate as usize].push(PendingFolder { path: scanned.entry.path, fate, rules });
                }
            }
        }
        match order.folder {
            JobFolder::Workspace | JobFolder::Home => self.drop_folders_of_mount_points(order),
            JobFolder::Image => self.drop_empty_folders_of_image(),
        }
    }

    /// Returns the entries under their shown paths.
    pub(super) fn entries(&self) -> Vec<(Vec<u8>, FileEntry)> {
        self.files.iter().map(|file| (file.shown_path(), file.entry.clone())).collect()
    }

    /// Removes the folders without files, such as those that the node has made for its mounts.
    fn drop_empty_folders_of_image(&mut self) {
        let mut filled = HashSet::new();
        for file in &self.files {
            if file.folder == JobFolder::Image && file.entry.kind() != Kind::Folder {
                filled.extend(list::ancestors(&file.entry.path).map(<[u8]>::to_vec));
            }
        }
        self.files.retain(|file| {
            file.folder != JobFolder::Image || file.entry.kind() != Kind::Folder || filled.contains(&file.entry.path)
        });
    }

    /// True for a path in the folder of saved trainings, if the job saves one.
    pub(super) fn is_training(&self, folder: JobFolder, path: &[u8]) -> bool {
        self.training_state.is_some() && folder == JobFolder::Workspace && is_training_path(path)
    }

    /// True for a path that the job has made for the state of its training.
    fn is_own_training(&self, order: &ScanOrder<'_>, path: &[u8]) -> bool {
        self.is_training(order.folder, path) && !order.sent.contains(path)
    }

    /// A folder that came from home stays in the list although a mount hides it, or it would count as deleted.
    fn is_made_mount_point(&self, order: &ScanOrder<'_>, path: &[u8]) -> bool {
        self.mount_points.contains(&shown_path(order.folder, path)) && !order.sent.contains(path)
    }

    /// Removes the folders that hold nothing but the way to a mount point.
    fn drop_folders_of_mount_points(&mut self, order: &ScanOrder<'_>) {
        let mut above = BTreeSet::new();
        for shown in &self.mount_points {
            match (order.folder, shown.strip_prefix(b"~/")) {
                (JobFolder::Home, Some(inside)) => above.extend(list::ancestors(inside)),
                (JobFolder::Workspace, None) => above.extend(list::ancestors(shown)),
                _ => {}
            }
        }
        // A folder is looked at after those in it.
        for folder in above.into_iter().rev().filter(|folder| !order.sent.contains(folder)) {
            let mut listed = self.files.iter().filter(|file| file.folder == order.folder);
            if !listed.any(|file| list::split_path(&file.entry.path).0 == folder) {
                self.files.retain(|file| {
                    file.folder != order.folder || file.entry.path != folder || file.entry.kind() != Kind::Folder
                });
            }
        }
    }

    fn fate_of(&mut self, order: &ScanOrder<'_>, parent: &PendingFolder, scanned: &ScannedEntry) -> FileFate {
        let path = scanned.entry.path.as_slice();
        // A path that came from home stays in the list whatever the rules say, or it would count as deleted.
        if parent.fate == FileFate::Regenerable || order.sent.contains(path) {
            return parent.fate;
        }
        let has_cache_tag = || order.top.open_file(&list::join_path(path, b"CACHEDIR.TAG")).is_ok();
        if order.folder == JobFolder::Image {
            let is_installed =
                is_installed(order.top, path, scanned.is_folder()) || (scanned.is_folder() && has_cache_tag());
            return if is_installed { FileFate::Regenerable } else { FileFate::Withheld };
        }
        if is_protected(scanned.name()) || self.is_own_training(order, path) {
            return FileFate::Withheld;
        }
        // The rules match absolute paths, so `/` stands for the top of the scanned folder.
        let rule = parent.rules.find(&Path::new("/").join(list::as_path(path)), scanned.is_folder());
        let is_ignored = rule.map(|rule| rule.is_ignored);
        // With a line with `!`, the user asks for a folder although it looks like a cache or an environment.
        if scanned.is_folder() && is_ignored != Some(false) {
            let is_home_cache = order.folder == JobFolder::Home && HOME_CACHES.iter().any(|one| one.as_bytes() == path);
            if is_home_cache || scanned.name() == b"__pycache__" {
                return FileFate::Regenerable;
            }
            if order.top.is_environment(path) {
                self.environments.push(shown_path(order.folder, path));
                return FileFate::Regenerable;
            }
        }
        if is_ignored == Some(true) { FileFate::Withheld } else { parent.fate }
    }

    /// Lists an entry if the limits allow it. Returns false if they do not, and then a folder is not entered.
    fn admit(&mut self, order: &ScanOrder<'_>, scanned: &ScannedEntry, fate: FileFate, now_s: i64) -> bool {
        let entry = &scanned.entry;
        // The margin is for the folders that a long path adds.
        let is_full = self.files.len() + 3 > list::ENTRIES_MAX || self.list_bytes + (64 << 10) > list::BYTES_MAX;
        if is_full {
            self.refuse(order, entry, fate, "the job has too many files");
            return false;
        }
        if order.folder == JobFolder::Home && entry.path == IMAGE_FOLDER.as_bytes() {
            self.refuse(order, entry, fate, "its name is reserved");
            return false;
        }
        let longest = match order.folder {
            JobFolder::Workspace | JobFolder::Home => DEEPEST_BYTES,
            JobFolder::Image => list::PATH_MAX - IMAGE_FOLDER.len() - 1,
        };
        if entry.path.len() > longest || entry.content.len() > list::PATH_MAX {
            self.refuse(order, entry, fate, "its path is too long");
            return false;
        }
        let is_settled = scanned.is_settled(now_s);
        let file = JobFile { is_settled, inode: scanned.inode, ..JobFile::new(entry.clone(), order.folder, fate) };
        if entry.path.len() <= list::PATH_MAX {
            self.push(file);
        } else if entry.kind() == Kind::File && fate != FileFate::Regenerable {
            self.push_with_short_path(file);
        }
        true
    }

    fn push(&mut self, file: JobFile) {
        self.list_bytes += file.entry.encoded_len() as u64 + ENTRY_OVERHEAD_BYTES;
        self.files.push(file);
    }

    /// Lists a file whose path is too long for a list under a short one in `LONG_PATHS_FOLDER`, so that it is not lost.
    fn push_with_short_path(&mut self, mut file: JobFile) {
        let short_path = list::join_path(LONG_PATHS_FOLDER.as_bytes(), &list::shortened(&file.entry.path));
        let folder = file.folder;
        if !self.has_long_paths.contains(&folder) {
            self.has_long_paths.push(folder);
            // A job that was restarted has the folder on disk.
            if !self.files.iter().any(|one| one.folder == folder && one.entry.path == LONG_PATHS_FOLDER.as_bytes()) {
                self.push_folder(folder, LONG_PATHS_FOLDER.as_bytes());
            }
        }
        self.push_folder(folder, list::split_path(&short_path).0);
        file.long_path = Some(std::mem::replace(&mut file.entry.path, short_path));
        self.push(JobFile { fate: FileFate::Withheld, ..file });
    }

    fn push_folder(&mut self, folder: JobFolder, path: &[u8]) {
        self.push(JobFile::new(list::folder_entry(path), folder, FileFate::Withheld));
    }

    fn refuse(&mut self, order: &ScanOrder<'_>, entry: &FileEntry, fate: FileFate, problem: &str) {
        let path = shown_path(order.folder, &entry.path);
        self.refused.push((fate, DepotUnsentFile { path, size: entry.size, problem: problem.to_owned() }));
    }
}

/// Adds a folder's `.gpunignore` to its rules. If the file cannot be read, more comes home, which loses nothing.
fn with_ignore_file(top: &OpenFolder, folder: &PendingFolder) -> IgnoreRules {
    let location = Path::new("/").join(list::as_path(&folder.path));
    let opened = top.open_file(&list::join_path(&folder.path, IGNORE_FILE.as_bytes()));
    let rules = opened.and_then(|file| folder.rules.with_contents(&location, Path::new(IGNORE_FILE), file));
    rules.unwrap_or_else(|_| folder.rules.clone())
}

pub(super) fn paths_of(list: &FileList) -> HashSet<&[u8]> {
    list.entries.iter().map(|entry| entry.path.as_slice()).collect()
}

/// Lists the results in a job's workspace. Fails if the list would lack one, because that would count as its deletion.
pub(crate) fn list_results(root: &Path, sent: &FileList) -> io::Result<FileList> {
    let top = OpenFolder::open(root)?;
    let mut scan = JobScan::default();
    let sent = paths_of(sent);
    scan.add(&ScanOrder { top: &top, folder: JobFolder::Workspace, sent: &sent, last_fate: FileFate::Returned });
    if let Some((_, file)) = scan.refused.first() {
        let problem = format!("{}: {}", list::as_path(&file.path).display(), file.problem);
        return Err(io::Error::new(io::ErrorKind::InvalidInput, problem));
    }
    let mut results = FileList::default();
    for file in scan.files.into_iter().filter(|file| file.fate == FileFate::Returned) {
        let stamp = if file.is_settled { file.entry.stamp } else { 0 };
        results.entries.push(FileEntry { stamp, ..file.entry });
    }
    Ok(results)
}
