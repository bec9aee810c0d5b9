//! Derives from a job's lists what its user's folder should become. No I/O happens here.
//!
//! | a job's file | by itself | with `gpun workspace pull --all` |
//! | --- | --- | --- |
//! | a result | comes | comes |
//! | named by `.gpunignore` | waits | comes |
//! | in `.git` or `.ssh` | waits | comes, with `job-7.git` in place of `.git` |
//! | in `.gpun-training`, with `--checkpoint=training` | waits, and puts off no deletion | comes, but only the latest state |
//! | in the job's home | waits | comes into `job-7.home/` |
//! | in the job's image | waits | comes into `job-7.image/` |
//! | of an attempt that the job did not continue from | waits | comes into `job-7.attempt-1/` |
//! | replaced by the last periodic snapshot before a restart | waits | comes into `job-7.previous-round/` |
//! | replaced or deleted after a move that started the job again | waits | comes into `job-7.attempt-1-replaced/` |
//! | a link that may lead out | is named | is named |
//! | deleted by the job | is deleted, unless anything waits | is deleted, unless anything is still on a node |
//!
//! A deletion may be one half of a move whose other half did not come. So while files are missing, the target keeps the
//! entries that the job lacks, and the merge sees no deletion. A file that only a lost run has brought home counts as
//! deleted, because it never existed together with the job's results.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use gpun_depot::{
    attempt::{is_log_name, path_in_image},
    list::{self, NAME_MAX, PATH_MAX},
    training::{TRAINING_FOLDER, is_training_path},
    walk::{LONG_PATHS_FOLDER, is_protected},
};
use gpun_proto::pb::{FileEntry, FileList, file_entry::Kind};

/// The lists that decide about a job's files. Without a snapshot, `results` and `workspace` equal `delivered`.
#[derive(Default)]
pub(super) struct JobLists {
    pub base: Arc<FileList>,
    pub delivered: Arc<FileList>,
    pub results: Arc<FileList>,
    pub workspace: Arc<FileList>,
    pub home: Arc<FileList>,
    /// The files of attempts that the job did not continue from, each with its origin.
    pub earlier: Vec<(EarlierRun, Arc<FileList>)>,
    /// The versions in `delivered` that periodic deliveries have brought.
    pub interim: Arc<FileList>,
    /// The job's own versions that were at home when it went back to an earlier state.
    pub lost: Arc<FileList>,
    /// The versions before those from which the job has started again.
    pub previous_round: Arc<FileList>,
    /// The job's own versions from which it has started again after a move, each with the attempt that left them.
    pub before_restarts: Vec<(u32, Arc<FileList>)>,
}

impl JobLists {
    /// Returns the lists whose files can come home.
    pub(crate) fn offered_mut(&mut self) -> impl Iterator<Item = &mut Arc<FileList>> {
        [&mut self.results, &mut self.workspace, &mut self.home, &mut self.previous_round]
            .into_iter()
            .chain(self.earlier.iter_mut().map(|(_, list)| list))
            .chain(self.before_restarts.iter_mut().map(|(_, list)| list))
    }

    pub(crate) fn without_earlier_versions(self) -> Self {
        Self { earlier: Vec::new(), previous_round: Arc::default(), before_restarts: Vec::new(), ..self }
    }
}

/// The origin of files that a job did not continue from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EarlierRun {
    pub attempt: u32,
    /// See [`super::record::EarlierFiles::is_round`].
    pub is_round: bool,
}

impl EarlierRun {
    /// Returns the name of the files' folder at home, after `job-7.`.
    pub(crate) fn folder_name(self) -> String {
        format!("attempt-{}{}", self.attempt, if self.is_round { "-round" } else { "" })
    }
}

/// Returns the name of the folder at home for [`WithheldReason::Replaced`], after `job-7.`.
pub(crate) fn replaced_folder(attempt: u32) -> String {
    format!("attempt-{attempt}-replaced")
}

/// The facts besides a job's lists that decide its targets.
#[derive(Clone, Copy)]
pub(super) struct TargetRules<'a> {
    /// The workspace's path at home.
    pub root: &'a Path,
    pub label: &'a str,
    /// Files of the latest snapshot are only on its node.
    pub has_unsent: bool,
    /// The job has ended, so its results are final.
    pub is_released: bool,
    /// The job has `--checkpoint=training`.
    pub saves_training: bool,
}

impl TargetRules<'_> {
    fn is_training(&self, path: &[u8]) -> bool {
        self.saves_training && is_training_path(path)
    }
}

/// Why a file does not come home by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WithheldReason {
    Ignored,
    Protected,
    LongPath,
    /// The file belongs to the saved state of the job's training.
    Training,
    InHome,
    InImage,
    /// The job did not continue from this attempt.
    Earlier(EarlierRun),
    PreviousRound,
    /// The job has replaced or deleted this attempt's version after starting again.
    Replaced(u32),
}

/// A file that waits for `gpun workspace pull --all`.
pub(super) struct WithheldFile {
    pub reason: WithheldReason,
    /// The path as the job knew it. A path in the job's home begins with `~/`, and one in its image with `/`.
    pub path: Vec<u8>,
    /// The length of the start of `path` that names the outermost folder which is withheld, or else of all of it.
    pub top_length: usize,
    pub size: u64,
}

impl WithheldFile {
    /// Returns true if a program has written the file for itself, so that it is not the target of a user's move.
    pub(crate) fn is_programs_own(&self) -> bool {
        self.reason == WithheldReason::Training || is_setting(&self.path)
    }
}

/// The two lists that a user's folder can be merged to.
pub(super) struct Targets {
    /// The target of a delivery that happens by itself.
    pub automatic: FileList,
    /// The target of `gpun workspace pull --all`.
    pub complete: FileList,
    pub withheld: Vec<WithheldFile>,
    pub unsafe_links: Vec<FileEntry>,
    /// The files and links that the job has deleted and that stay in `automatic`.
    pub postponed: Vec<Vec<u8>>,
}

/// Computes both targets by the table in this module's documentation.
pub(super) fn targets(lists: &JobLists, rules: TargetRules<'_>) -> Targets {
    let delivered = list::by_path(&lists.delivered);
    let mut automatic = ListBuilder::default();
    for entry in &lists.results.entries {
        // The user's own links may lead anywhere. Leaving one out would make the merge delete it.
        let is_users_own = delivered.get(entry.path.as_slice()).is_some_and(|old| list::has_same_contents(old, entry));
        if is_users_own || list::is_safe_at_home(entry, rules.root) {
            automatic.insert(entry.clone());
        }
    }

    let mut complete =
        CompleteTarget { list: automatic.clone(), withheld: Vec::new(), unsafe_links: Vec::new(), rules };
    complete.add_workspace(&lists.workspace, &automatic);
    complete.add_home(&lists.home);
    let has_withheld = complete.withheld.iter().any(|file| !file.is_programs_own());
    let is_incomplete = rules.has_unsent || has_withheld || !complete.unsafe_links.is_empty();
    for (run, files) in &lists.earlier {
        complete.add_earlier(&run.folder_name(), WithheldReason::Earlier(*run), files, &automatic);
    }
    complete.add_earlier("previous-round", WithheldReason::PreviousRound, &lists.previous_round, &automatic);
    for (attempt, files) in &lists.before_restarts {
        let mut replaced = FileList::clone(files);
        replaced.entries.retain(|old| !complete.list.still_has(old));
        complete.add_earlier(&replaced_folder(*attempt), WithheldReason::Replaced(*attempt), &replaced, &automatic);
    }

    let mut postponed = Vec::new();
    let provisional = [&lists.interim, &lists.lost].map(|versions| list::by_path(versions));
    let results = list::by_path(&lists.results);
    for old in &lists.delivered.entries {
        // A file that only a round has brought leaves when the job deletes it, or a program's old checkpoints would
        // pile up at home and in the quota. One of a lost run would stand among results that it does not belong to.
        let mut versions = provisional.iter().filter_map(|versions| versions.get(old.path.as_slice()));
        if versions.any(|one| list::has_same_contents(one, old)) && old.kind() != Kind::Folder && !rules.has_unsent {
            continue;
        }
        if is_journal_of_result(&old.path, &results) {
            continue;
        }
        if is_incomplete && automatic.insert(old.clone()) && old.kind() != Kind::Folder {
            postponed.push(old.path.clone());
        }
        if rules.has_unsent {
            complete.list.insert(old.clone());
        }
    }
    let CompleteTarget { list, withheld, unsafe_links, .. } = complete;
    Targets { automatic: automatic.finish(), complete: list.finish(), withheld, unsafe_links, postponed }
}

/// SQLite would apply an old journal to the database beside it, and so undo what the job has written since.
fn is_journal_of_result(path: &[u8], results: &BTreeMap<&[u8], &FileEntry>) -> bool {
    let mut databases = ["-wal", "-shm", "-journal"].iter().filter_map(|suffix| path.strip_suffix(suffix.as_bytes()));
    databases.any(|database| results.get(database).is_some_and(|entry| entry.kind() == Kind::File))
}

/// Returns true for a hidden path in a home. Nearly every program writes settings there, and nobody moves data there.
pub(crate) fn is_setting(path: &[u8]) -> bool {
    path.starts_with(b"~/.") || path.starts_with(b"/root/.")
}

/// Returns a path in the list of a job's home as the job knew it.
pub(crate) fn shown_home_path(path: &[u8]) -> Vec<u8> {
    match path_in_image(path) {
        Some(inside) => [b"/", inside].concat(),
        None => list::join_path(b"~", path),
    }
}

/// Returns a list with the entries of `older` that it lacks, as far as their folders exist.
pub(crate) fn with_older_entries(list: &FileList, older: &FileList) -> FileList {
    let mut builder = ListBuilder::default();
    for entry in list.entries.iter().chain(&older.entries) {
        builder.insert(entry.clone());
    }
    builder.finish()
}

/// Returns the files and links of a list that none of the others has at the same path, with the folders above them.
pub(crate) fn only_in(list: &FileList, others: &[&FileList]) -> FileList {
    let others: Vec<_> = others.iter().map(|other| list::by_path(other)).collect();
    let mut builder = ListBuilder::default();
    for entry in list.entries.iter().filter(|entry| entry.kind() != Kind::Folder) {
        let mut versions = others.iter().filter_map(|other| other.get(entry.path.as_slice()));
        if !versions.any(|version| list::has_same_contents(version, entry)) {
            builder.insert_with_folders(entry.clone());
        }
    }
    builder.finish()
}

/// Builds a list that is valid at each step: every entry's folder is in it.
#[derive(Default, Clone)]
struct ListBuilder(BTreeMap<Vec<u8>, FileEntry>);

impl ListBuilder {
    fn has_folder(&self, path: &[u8]) -> bool {
        path.is_empty() || self.0.get(path).is_some_and(|entry| entry.kind() == Kind::Folder)
    }

    /// Adds an entry if its path is free and short enough and its folder exists. Returns true if it was added.
    fn insert(&mut self, entry: FileEntry) -> bool {
        let has_place = entry.path.len() <= PATH_MAX && self.has_folder(list::split_path(&entry.path).0);
        if !has_place || self.0.contains_key(&entry.path) {
            return false;
        }
        self.0.insert(entry.path.clone(), entry);
        true
    }

    fn insert_with_folders(&mut self, entry: FileEntry) -> bool {
        if !self.has_folder(list::split_path(&entry.path).0) {
            for folder in list::ancestors(&entry.path) {
                self.insert(list::folder_entry(folder));
            }
        }
        self.insert(entry)
    }

    fn has_same(&self, entry: &FileEntry) -> bool {
        self.0.get(&entry.path).is_some_and(|present| list::has_same_contents(present, entry))
    }

    /// Returns true if the list has the same entry, or a longer log in its place.
    fn still_has(&self, old: &FileEntry) -> bool {
        let has_grown = self.0.get(&old.path).is_some_and(|present| present.size > old.size);
        self.has_same(old) || (has_grown && is_log_name(list::split_path(&old.path).1))
    }

    /// Returns the list sorted by path, so that each folder comes before its contents.
    fn finish(self) -> FileList {
        FileList { entries: self.0.into_values().collect() }
    }
}

/// The target of `gpun workspace pull --all` while it is built.
struct CompleteTarget<'a> {
    list: ListBuilder,
    withheld: Vec<WithheldFile>,
    unsafe_links: Vec<FileEntry>,
    rules: TargetRules<'a>,
}

impl CompleteTarget<'_> {
    /// Returns the name of a folder that the depot adds to the workspace, such as `job-7.home`.
    fn own_name(&self, name: &str) -> Vec<u8> {
        format!("job-{}.{name}", self.rules.label).into_bytes()
    }

    fn add_workspace(&mut self, workspace: &FileList, automatic: &ListBuilder) {
        for entry in workspace.entries.iter().filter(|entry| !automatic.has_same(entry)) {
            if self.rules.is_training(&entry.path) {
                self.add_training(entry);
                continue;
            }
            let reason = if entry.path.starts_with(LONG_PATHS_FOLDER.as_bytes()) {
                WithheldReason::LongPath
            } else if list::has_protected_part(&entry.path) {
                WithheldReason::Protected
            } else {
                WithheldReason::Ignored
            };
            let top = list::ancestors(&entry.path).find(|folder| !automatic.has_folder(folder));
            let top_length = top.unwrap_or(&entry.path).len();
            self.add(entry, &[], WithheldFile { reason, path: entry.path.clone(), top_length, size: entry.size });
        }
    }

    /// Adds a file of the training's state. A completed job leaves only an empty folder, which is of no use.
    fn add_training(&mut self, entry: &FileEntry) {
        if entry.kind() == Kind::Folder || gpun_depot::training::is_mark_of_attempt(&entry.path) {
            return;
        }
        let withheld = WithheldFile {
            reason: WithheldReason::Training,
            path: entry.path.clone(),
            top_length: TRAINING_FOLDER.len(),
            size: entry.size,
        };
        self.add(entry, &[], withheld);
    }

    /// Adds the files of the job's home and image. Their empty folders are of no use.
    fn add_home(&mut self, home: &FileList) {
        for entry in home.entries.iter().filter(|entry| entry.kind() != Kind::Folder) {
            let (folder, reason, inside) = match path_in_image(&entry.path) {
                // Such a link only leads the job to its data or its workspace.
                Some(_) if entry.kind() == Kind::Link && !list::stays_inside(entry) => continue,
                Some(inside) => ("image", WithheldReason::InImage, inside),
                None => ("home", WithheldReason::InHome, entry.path.as_slice()),
            };
            let path = shown_home_path(&entry.path);
            let top_length = list::ancestors(&path).nth(1).unwrap_or(&path).len();
            self.add(
                &FileEntry { path: inside.to_vec(), ..entry.clone() },
                &self.own_name(folder),
                WithheldFile { reason, path, top_length, size: entry.size },
            );
        }
    }

    fn add_earlier(&mut self, name: &str, reason: WithheldReason, files: &FileList, automatic: &ListBuilder) {
        let folder = self.own_name(name);
        for entry in files.entries.iter().filter(|entry| entry.kind() != Kind::Folder) {
            // The training has continued from another save, and this one would take the room of its next.
            if self.rules.is_training(&entry.path) {
                continue;
            }
            // An equal result makes the earlier copy needless, but only once no further attempt can change that result.
            if self.rules.is_released && automatic.has_same(entry) {
                continue;
            }
            self.add(
                entry,
                &folder,
                WithheldFile { reason, path: entry.path.clone(), top_length: 0, size: entry.size },
            );
        }
    }

    /// Adds an entry below a folder. A file whose path is taken or too long gets a short one instead, so none is
    /// dropped.
    fn add(&mut self, entry: &FileEntry, folder: &[u8], withheld: WithheldFile) {
        let moved = FileEntry { path: self.harmless_path(folder, &entry.path), ..entry.clone() };
        if self.list.has_same(&moved) {
            return;
        }
        if !list::is_safe_at_home(&moved, self.rules.root) {
            if !is_setting(&withheld.path) {
                self.unsafe_links.push(FileEntry { path: withheld.path, ..moved });
            }
            return;
        }
        let mut is_added = self.list.insert_with_folders(moved.clone());
        if !is_added && moved.kind() == Kind::File {
            let path = list::join_path(&self.own_name("renamed"), &list::shortened(&moved.path));
            is_added = self.list.insert_with_folders(FileEntry { path, ..moved });
        }
        if is_added && entry.kind() != Kind::Folder {
            self.withheld.push(withheld);
        }
    }

    /// Returns a path below a folder, in which `.git` and the like are renamed so that no program acts on them unasked.
    fn harmless_path(&self, folder: &[u8], path: &[u8]) -> Vec<u8> {
        let mut harmless = folder.to_vec();
        for part in path.split(|byte| *byte == b'/') {
            let mut name = part.to_vec();
            if is_protected(part) {
                name = [format!("job-{}", self.rules.label).as_bytes(), part].concat();
                name.truncate(NAME_MAX);
            }
            harmless = list::join_path(&harmless, &name);
        }
        harmless
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In a row `a/` is a folder, `a>b` a link and `a` a file.
    fn list(row: &str) -> Arc<FileList> {
        let mut entries = Vec::new();
        for word in row.split_whitespace() {
            let file = FileEntry { path: word.into(), content: vec![1; 32], ..FileEntry::default() };
            entries.push(match (word.strip_suffix('/'), word.split_once('>')) {
                (Some(folder), _) => list::folder_entry(folder.as_bytes()),
                (_, Some((path, to))) => {
                    FileEntry { path: path.into(), content: to.into(), kind: Kind::Link.into(), ..file }
                }
                _ => file,
            });
        }
        Arc::new(FileList { entries })
    }

    fn files(list: &FileList) -> String {
        list::check(list).unwrap();
        let entries = list.entries.iter().filter(|entry| entry.kind() != Kind::Folder);
        entries.map(|entry| String::from_utf8_lossy(&entry.path)).collect::<Vec<_>>().join(" ")
    }

    fn whole_job() -> TargetRules<'static> {
        TargetRules { root: Path::new("/w"), label: "7", has_unsent: false, is_released: true, saves_training: false }
    }

    #[test]
    fn nothing_is_deleted_while_something_is_missing() {
        let whole = whole_job();
        let unsent = TargetRules { has_unsent: true, ..whole };
        let training = TargetRules { saves_training: true, ..whole };
        // `raw` was sent and `pulled` delivered. The results, the rest of the workspace, the home → the two targets.
        let rows = [
            (whole, "new", "", "", "new", "new"),
            (whole, "", "done/ done/raw", "", "pulled raw", "done/raw"),
            (whole, "", "empty/", "", "", ""),
            (whole, "raw>/tmp/raw", "", "", "pulled raw", ""),
            (whole, "l>/w/raw raw", "", "", "l raw", "l raw"),
            (whole, "raw/ raw/a", "x", "", "pulled raw/a", "raw/a x"),
            (whole, "r/", "r/.git/ r/.git/config", "", "pulled raw", "r/job-7.git/config"),
            (whole, "", "", "best.pt", "pulled raw", "job-7.home/best.pt"),
            (whole, "", "", ".bash_history", "", "job-7.home/.bash_history"),
            (training, "", ".gpun-training/ .gpun-training/1", "", "", ".gpun-training/1"),
            (whole, "", ".gpun-training/ .gpun-training/1", "", "pulled raw", ".gpun-training/1"),
            (unsent, "", "", "", "pulled raw", "pulled raw"),
        ];
        for (rules, results, rest, home, automatic, complete) in rows {
            let lists = JobLists {
                base: list("raw"),
                delivered: list("pulled raw"),
                results: list(results),
                workspace: list(&format!("{results} {rest}")),
                home: list(home),
                ..JobLists::default()
            };
            let found = targets(&lists, rules);
            assert_eq!([files(&found.automatic), files(&found.complete)], [automatic, complete], "{results}, {rest}");
        }
    }

    #[test]
    fn no_old_journal_stays_beside_a_new_database() {
        let lists = JobLists {
            base: list("a a-journal"),
            delivered: list("a a-journal b b-shm b-wal c c-wal"),
            results: list("a b"),
            workspace: list("a b"),
            home: list("best.pt"),
            ..JobLists::default()
        };
        for has_unsent in [false, true] {
            assert_eq!(files(&targets(&lists, TargetRules { has_unsent, ..whole_job() }).automatic), "a b c c-wal");
        }
    }

    #[test]
    fn a_file_whose_place_is_taken_gets_another() {
        let results = list("job-7.home same");
        let lists = JobLists {
            base: list(""),
            delivered: list(""),
            workspace: results.clone(),
            results,
            home: list("best.pt"),
            earlier: vec![(EarlierRun { attempt: 1, is_round: false }, list("c/ c/last.pt same"))],
            ..JobLists::default()
        };
        let found = files(&targets(&lists, whole_job()).complete);
        assert!(
            found.starts_with("job-7.attempt-1/c/last.pt job-7.home job-7.renamed/")
                && found.ends_with("/best.pt same")
        );
    }
}
