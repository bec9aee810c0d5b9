//! Gives a job that its user has requeued what was changed at home meanwhile, such as corrected code.
//!
//! The porter sends a new copy of the workspace. A path that the job has not touched takes its entry from that copy, in all of the
//! job's lists at once. The job then seems to have been sent that version, so no later merge undoes the change. All other paths stay
//! as the job has left them, because a program that requeues itself continues from them.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    fs::File,
    os::unix::ffi::OsStrExt,
    path::Path,
    time::{Duration, Instant},
};

use gpun_core::{Attempt, Digest, job::Job};
use gpun_depot::{client::name, error::DepotError, list};
use gpun_proto::{
    file::{self, gone_is_fine},
    pb::{FileEntry, FileList, file_entry::Kind},
};
use prost::Message;

use super::{JobFiles, record::JobRecord, status::first_and_more};
use crate::depot::store::read_list;

/// How long an attempt waits until a porter begins to send the copy.
const PORTER_WAIT: Duration = Duration::from_secs(60);

/// How long it waits in all. Its node gives up after ten minutes.
const SENDING_WAIT: Duration = Duration::from_secs(420);

/// An attempt's request for a new copy of the workspace.
pub(super) struct RefreshRequest {
    attempt: Attempt,
    since: Instant,
    /// The copy's list, or why the porter cannot send it.
    answer: Option<Result<Digest, String>>,
}

type EntriesByPath = BTreeMap<Vec<u8>, FileEntry>;

/// The paths that were changed at home.
struct HomeChanges {
    taken: BTreeSet<Vec<u8>>,
    /// The job has changed these too.
    refused: BTreeSet<Vec<u8>>,
}

impl JobFiles {
    pub(super) fn awaits_refresh(&self, job: &Job) -> bool {
        let request = self.activity.refresh.as_ref();
        job.holds_resources() && request.is_some_and(|one| one.attempt == job.attempt && one.answer.is_none())
    }

    pub(super) fn refresh_sent(&mut self, answer: Result<Digest, String>) {
        if let Some(request) = &mut self.activity.refresh {
            request.answer = Some(answer);
        }
    }

    /// Refreshes the lists if the job was requeued on request. The caller must begin the attempt before it saves the record: a late
    /// snapshot of the attempt before has the old versions, and would bring them home.
    pub(super) fn refresh_workspace(&mut self, job: &Job) -> Result<(), DepotError> {
        let has_run =
            self.record.snapshot.is_some() || self.record.attempts.last().is_some_and(|one| one.owes_snapshot);
        if !has_run || job.moved.is_some() {
            return Ok(());
        }
        let attempt = job.attempt.0;
        match self.await_copy(job)? {
            Ok(copy) => {
                let changes = self.take_changes_of(copy)?;
                if let Some(files) = name_files(&changes.taken) {
                    self.add_note(&format!(
                        "after the requeue, attempt {attempt} got the changes made here to {files}"
                    ));
                }
                if let Some(files) = name_files(&changes.refused) {
                    self.add_note(&format!(
                        "attempt {attempt} did not get the changes made here to {files}: the job had changed the same file or folder; \
                         a new job would get them"
                    ));
                }
            }
            Err(why) => self.add_note(&format!(
                "attempt {attempt} got no changes that were made here before the requeue, as a new job would: {why}"
            )),
        }
        Ok(())
    }

    /// Returns the new copy, or why the attempt starts without one.
    fn await_copy(&mut self, job: &Job) -> Result<Result<Digest, String>, DepotError> {
        let request = match self.activity.refresh.take() {
            Some(request) if request.attempt == job.attempt => request,
            _ => RefreshRequest { attempt: job.attempt, since: Instant::now(), answer: None },
        };
        if self.record.delivery.is_some() {
            return Ok(Err("a pull of its files was not finished".to_owned()));
        }
        if let Some(answer) = request.answer {
            return Ok(answer);
        }
        let longest = if self.activity.is_claimed { SENDING_WAIT } else { PORTER_WAIT };
        if request.since.elapsed() > longest {
            return Ok(Err("this machine did not send them in time".to_owned()));
        }
        self.activity.refresh = Some(request);
        Err(DepotError::Unavailable("the job's workspace is being sent to the depot again".to_owned()))
    }

    fn take_changes_of(&mut self, copy: Digest) -> Result<HomeChanges, DepotError> {
        let mut at_home = by_path(&read_list(&self.store.file(self.key.uid, copy))?);
        let mut record = self.record.clone();
        let mut reader = self.lists();
        let mut lists = Vec::new();
        for list_name in workspace_lists(&mut record) {
            lists.push(by_path(&*reader.get(list_name)?));
        }
        // The job's own output is no change by its user.
        for stream in &record.streams {
            if let Ok(path) = Path::new(&stream.path).strip_prefix(record.workspace()) {
                let path = path.as_os_str().as_bytes();
                at_home.remove(path);
                at_home.extend(lists[0].get(path).map(|sent| (path.to_vec(), sent.clone())));
            }
        }
        let changes = take_home_changes(&mut lists, &at_home);
        let lists: Vec<FileList> =
            lists.into_iter().map(|one| FileList { entries: one.into_values().collect() }).collect();
        for (list_name, list) in workspace_lists(&mut record).into_iter().zip(&lists) {
            *list_name = self.store_list(list)?;
        }

        // The collector reads the base among the user's files, and keeps only what it names. The job may have copied the rest.
        let base = &lists[0];
        file::replace(&self.store.file(self.key.uid, name(&record.base)?), &base.encode_to_vec(), 0o600)?;
        let still_sent: HashSet<Digest> = list::contents(base).collect();
        for content in self.sent_contents().difference(&still_sent) {
            self.adopt(*content)?;
        }
        gone_is_fine(File::open(self.folder.join("files")).and_then(|folder| folder.sync_all()))?;

        for attempt in &mut record.attempts {
            attempt.is_continued = false;
        }
        self.record = record;
        Ok(changes)
    }
}

fn name_files(paths: &BTreeSet<Vec<u8>>) -> Option<String> {
    Some(first_and_more(paths.first()?, paths.len() as u64))
}

/// Returns the names of the lists that describe the workspace, that of the base first.
fn workspace_lists(record: &mut JobRecord) -> Vec<&mut Vec<u8>> {
    let mut names = vec![&mut record.base];
    if !record.delivered.is_empty() {
        names.push(&mut record.delivered);
    }
    if let Some(snapshot) = &mut record.snapshot {
        names.extend([&mut snapshot.results, &mut snapshot.workspace, &mut snapshot.restart]);
    }
    names
}

fn by_path(list: &FileList) -> EntriesByPath {
    list.entries.iter().map(|entry| (entry.path.clone(), entry.clone())).collect()
}

/// Applies to all lists what differs between the first of them and the folder at home, as far as the lists agree on it.
fn take_home_changes(lists: &mut [EntriesByPath], at_home: &EntriesByPath) -> HomeChanges {
    let mut changed: BTreeSet<Vec<u8>> = lists[0].keys().chain(at_home.keys()).cloned().collect();
    // A version that one of the lists has was sent, or is the job's own.
    changed.retain(|path| !lists.iter().any(|list| is_same(list.get(path), at_home.get(path))));
    let mut files = changed.clone();
    files.retain(|path| [lists[0].get(path), at_home.get(path)].into_iter().flatten().any(|one| !is_folder(one)));

    // The contents of a folder are removed before it, and added after it.
    for path in changed.iter().rev() {
        if lists.iter().all(|list| is_same(list.get(path), lists[0].get(path)) && !has_entries_below(list, path)) {
            for list in lists.iter_mut() {
                list.remove(path);
            }
        }
    }
    for entry in changed.iter().filter_map(|path| at_home.get(path)) {
        if lists.iter().all(|list| has_place_for(list, &entry.path)) {
            for list in lists.iter_mut() {
                list.insert(entry.path.clone(), entry.clone());
            }
        }
    }
    let (taken, refused) = files.into_iter().partition(|path| is_same(lists[0].get(path), at_home.get(path)));
    HomeChanges { taken, refused }
}

fn is_folder(entry: &FileEntry) -> bool {
    entry.kind() == Kind::Folder
}

fn is_same(one: Option<&FileEntry>, other: Option<&FileEntry>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => list::has_same_contents(one, other) && (is_folder(one) || one.mode == other.mode),
        (one, other) => one.is_none() && other.is_none(),
    }
}

fn has_entries_below(list: &EntriesByPath, folder: &[u8]) -> bool {
    let prefix = [folder, b"/"].concat();
    list.range(prefix.clone()..).next().is_some_and(|(path, _)| path.starts_with(&prefix))
}

fn has_place_for(list: &EntriesByPath, path: &[u8]) -> bool {
    let folder = list::split_path(path).0;
    !list.contains_key(path) && (folder.is_empty() || list.get(folder).is_some_and(is_folder))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In a row `a=text` is a file, and any other word a folder.
    fn entries(row: &str) -> EntriesByPath {
        let mut list = FileList::default();
        for word in row.split_whitespace() {
            list.entries.push(match word.split_once('=') {
                Some((path, text)) => FileEntry { path: path.into(), content: text.into(), ..FileEntry::default() },
                None => list::folder_entry(word.as_bytes()),
            });
        }
        by_path(&list)
    }

    #[test]
    fn only_what_the_job_has_not_touched_is_taken_from_home() {
        // As sent, the job's, at home → as sent and the job's afterwards, and how many files are taken and refused.
        let rows = [
            ("a=1", "a=1 m=job", "a=2", "a=2", "a=2 m=job", (1, 0)),
            ("a=1", "a=job", "a=1", "a=1", "a=job", (0, 0)),
            ("a=1", "a=job", "a=2", "a=1", "a=job", (0, 1)),
            ("a=1", "", "a=2", "a=1", "", (0, 1)),
            ("a=1", "a=job", "", "a=1", "a=job", (0, 1)),
            ("", "a=job", "a=job", "", "a=job", (0, 0)),
            ("d d/a=1", "d d/a=1", "e e/a=1", "e e/a=1", "e e/a=1", (2, 0)),
            ("d d/a=1 e=1", "d d/a=1 e=1", "d=2 e e/a=2", "d=2 e e/a=2", "d=2 e e/a=2", (4, 0)),
            ("d d/a=1", "d d/a=1 d/m=job", "d=2", "d", "d d/m=job", (1, 1)),
            ("d", "", "d d/a=2", "d", "", (0, 1)),
            ("", "d d/m=job", "d d/a=2", "", "d d/m=job", (0, 1)),
        ];
        for (sent, of_job, at_home, sent_after, of_job_after, counts) in rows {
            let mut lists = [entries(sent), entries(of_job)];
            let changes = take_home_changes(&mut lists, &entries(at_home));
            assert_eq!(lists, [entries(sent_after), entries(of_job_after)], "{sent}, {of_job}, {at_home}");
            assert_eq!((changes.taken.len(), changes.refused.len()), counts, "{sent}, {of_job}, {at_home}");
        }
    }
}
