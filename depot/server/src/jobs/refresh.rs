//! Brings changes at home, such as corrected code, into a job that its user has requeued.
//!
//! The sync agent sends a new copy of the workspace. A path that the job has not touched since it was sent or pulled
//! takes its entry from that copy, in all of the job's lists at once. The job then seems to have been sent that
//! version, so no later merge undoes the change. All other paths stay as the job has left them, because a program that
//! requeues itself continues from them.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    path::Path,
    time::{Duration, Instant},
};

use gpun_core::{Attempt, Digest, job::Job};
use gpun_depot::{client::name, error::DepotError, list, merge::Diversions, outgoing::may_stay_by_name};
use gpun_proto::pb::{FileEntry, FileList, file_entry::Kind};
use prost::Message;

use super::{JobFiles, record::JobRecord, status::first_and_more};
use crate::returned;

/// How long an attempt waits until a sync agent begins to send the copy.
const SYNC_AGENT_WAIT: Duration = Duration::from_secs(60);

/// How long an attempt waits for the copy in all. Its node stops waiting after ten minutes.
const SENDING_WAIT: Duration = Duration::from_secs(420);

/// Most refused changes that get a line of their own.
const NAMED_MAX: usize = 50;

/// An attempt's request for a new copy of the workspace.
pub(super) struct RefreshRequest {
    attempt: Attempt,
    since: Instant,
    /// The copy, or why the sync agent cannot send it.
    answer: Option<Result<HomeCopy, String>>,
}

/// A new copy of the workspace.
#[derive(Clone, Copy)]
struct HomeCopy {
    list: Digest,
    /// The sync agent has left out files that it should have sent, such as earlier results without room in the quota.
    has_gaps: bool,
}

pub(super) type EntriesByPath = BTreeMap<Vec<u8>, FileEntry>;

/// The lists that describe a workspace, or their names.
#[derive(Debug, PartialEq)]
struct WorkspaceLists<T> {
    /// What was at home when the workspace was last sent or pulled.
    last_at_home: T,
    snapshot: Option<SnapshotLists<T>>,
}

/// The lists of the job's latest snapshot, by the names of its fields.
#[derive(Debug, PartialEq)]
struct SnapshotLists<T> {
    results: T,
    workspace: T,
    restart: T,
}

impl<T> WorkspaceLists<T> {
    /// Returns the list from which the job would start.
    fn of_job(&self) -> &T {
        self.snapshot.as_ref().map_or(&self.last_at_home, |snapshot| &snapshot.restart)
    }

    fn iter(&self) -> impl Iterator<Item = &T> {
        let of_snapshot = self.snapshot.iter().flat_map(|lists| [&lists.results, &lists.workspace, &lists.restart]);
        std::iter::once(&self.last_at_home).chain(of_snapshot)
    }

    fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        let of_snapshot =
            self.snapshot.iter_mut().flat_map(|lists| [&mut lists.results, &mut lists.workspace, &mut lists.restart]);
        std::iter::once(&mut self.last_at_home).chain(of_snapshot)
    }

    fn try_map<U, E>(&self, mut convert: impl FnMut(&T) -> Result<U, E>) -> Result<WorkspaceLists<U>, E> {
        let last_at_home = convert(&self.last_at_home)?;
        let snapshot = self.snapshot.as_ref().map(|lists| {
            Ok(SnapshotLists {
                results: convert(&lists.results)?,
                workspace: convert(&lists.workspace)?,
                restart: convert(&lists.restart)?,
            })
        });
        Ok(WorkspaceLists { last_at_home, snapshot: snapshot.transpose()? })
    }
}

/// The reason why a path differs between the last list at home and a new copy, although the user has not changed it.
enum FalseChange {
    /// It is the job's output or error file.
    Output,
    /// The job's version was delivered under another name.
    Diverted,
    /// The job has made it and it is still at home, but it is not sent. `.gpunignore` may name it, and `pull --all`
    /// have brought it.
    NotSent,
    /// It is an earlier result for which the quota may have had no room.
    LeftOut,
}

/// What tells the user's changes at home from those that a job's delivery has made.
struct DeliveryHistory<'a> {
    record: &'a JobRecord,
    diversions: Diversions,
    /// The files with which the job was submitted.
    base: EntriesByPath,
    results: EntriesByPath,
    /// The results that any job has brought into the folder.
    returned: EntriesByPath,
    /// See [`HomeCopy::has_gaps`].
    has_gaps: bool,
}

impl DeliveryHistory<'_> {
    fn false_change(&self, path: &[u8], copy: &EntriesByPath) -> Option<FalseChange> {
        let location = Path::new(self.record.workspace()).join(list::as_path(path));
        if self.record.streams.iter().any(|stream| Path::new(&stream.path) == location) {
            return Some(FalseChange::Output);
        }
        if self.diversions.home_path(path) != path {
            return Some(FalseChange::Diverted);
        }
        if copy.contains_key(path) {
            return None;
        }
        if self.has_gaps && self.returned.contains_key(path) {
            return Some(FalseChange::LeftOut);
        }
        (!self.would_be_sent(path)).then_some(FalseChange::NotSent)
    }

    /// Returns true if a copy has this path whenever the folder at home does.
    fn would_be_sent(&self, path: &[u8]) -> bool {
        let is_returned_result = self.returned.contains_key(path) && self.results.contains_key(path);
        self.base.contains_key(path) || (is_returned_result && !may_stay_by_name(path))
    }
}

/// The paths that were changed at home.
struct HomeChanges {
    /// The job gets these changes.
    taken: BTreeSet<Vec<u8>>,
    /// The job has changed these too.
    refused: BTreeSet<Vec<u8>>,
}

impl JobFiles {
    /// Returns true while the job's present attempt waits for the sync agent to send a new copy.
    pub(super) fn awaits_refresh(&self, job: &Job) -> bool {
        let request = self.activity.refresh.as_ref();
        job.holds_resources()
            && request.is_some_and(|request| request.attempt == job.attempt && request.answer.is_none())
    }

    /// Records the sync agent's answer: the list of the copy, or why it cannot be sent.
    pub(super) fn refresh_sent(&mut self, answer: Result<Digest, String>, has_gaps: bool) {
        if let Some(request) = &mut self.activity.refresh {
            request.answer = Some(answer.map(|list| HomeCopy { list, has_gaps }));
        }
    }

    /// Refreshes the lists if the job was requeued on request. The caller must begin the attempt before it saves the
    /// record: a late snapshot of the attempt before has the old versions, and would bring them home.
    pub(super) fn refresh_workspace(&mut self, job: &Job) -> Result<(), DepotError> {
        // A snapshot of no attempt is a new copy already, to which the depot has added the job's saved training.
        let has_deposited = self.record.snapshot.is_some() && self.record.snapshot_attempt > 0;
        let has_run = has_deposited || self.record.attempts.last().is_some_and(|attempt| attempt.owes_snapshot);
        // A requeue on request clears `moved`. A job that has it set was sent away from its node, and keeps its files.
        if !has_run || job.moved.is_some() {
            return Ok(());
        }
        let attempt = job.attempt.0;
        match self.await_copy(job)? {
            Ok(copy) => {
                let changes = self.take_changes_of(job, copy)?;
                self.note_home_changes(attempt, changes);
            }
            Err(why) => self.add_note(&format!(
                "attempt {attempt} ran without the changes made here since the submission, because {why}"
            )),
        }
        Ok(())
    }

    /// Tells the user which changes at home an attempt has got, and which it has not.
    fn note_home_changes(&mut self, attempt: u32, changes: HomeChanges) {
        if let Some(files) = name_files(&changes.taken) {
            self.add_note(&format!("after the requeue, attempt {attempt} got the changes made here to {files}"));
        }
        let mut refused = changes.refused.into_iter();
        let mut named: Vec<String> = refused.by_ref().take(NAMED_MAX).map(|path| first_and_more(&path, 1)).collect();
        // All further paths share one line.
        named.extend(name_files(&refused.collect()));
        for files in named {
            self.add_note(&format!(
                "attempt {attempt} did not get the changes made here to {files}: the job had changed the same file or \
                 folder; a new job would get them"
            ));
        }
    }

    /// Returns the new copy, or why the attempt starts without one. Fails with `Unavailable` while the copy may come.
    fn await_copy(&mut self, job: &Job) -> Result<Result<HomeCopy, String>, DepotError> {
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
        let longest = if self.activity.is_claimed { SENDING_WAIT } else { SYNC_AGENT_WAIT };
        if request.since.elapsed() > longest {
            return Ok(Err("this machine did not send them in time".to_owned()));
        }
        self.activity.refresh = Some(request);
        Err(DepotError::Unavailable("the job's workspace is being sent to the depot again".to_owned()))
    }

    /// Rewrites the job's lists with the changes in `copy`. The record is changed, but not saved.
    fn take_changes_of(&mut self, job: &Job, copy: HomeCopy) -> Result<HomeChanges, DepotError> {
        let mut at_home = by_path(&self.store.read_list(&self.store.file(self.key.uid, copy.list))?);
        let mut record = self.record.clone();
        let mut reader = self.lists();
        let mut names = workspace_lists(&mut record);
        let mut lists = names.try_map(|list_name| reader.get(list_name).map(|list| by_path(&list)))?;
        self.hide_false_changes(job, &lists.last_at_home, &mut at_home, copy.has_gaps)?;
        let changes = take_home_changes(&mut lists, &at_home);
        for (list_name, entries) in names.iter_mut().zip(lists.iter()) {
            **list_name = self.store_list(&to_list(entries))?;
        }
        let last_at_home = to_list(&lists.last_at_home);

        // The collector reads the base among the user's files, and keeps only what it names. So the job gets its own
        // links to the new contents, and to the old ones, which it may have copied.
        if record.delivered.is_empty() {
            self.store
                .files
                .replace(&self.store.file(self.key.uid, name(&record.base)?), &last_at_home.encode_to_vec())?;
        }
        let contents: HashSet<Digest> = list::contents(&last_at_home).collect();
        for content in self.sent_contents()?.symmetric_difference(&contents) {
            self.adopt(*content)?;
        }
        self.flush_links()?;

        // A late snapshot of an earlier attempt has the old versions, so it must not become the job's latest state.
        for attempt in &mut record.attempts {
            attempt.is_continued = false;
        }
        self.record = record;
        Ok(changes)
    }

    /// Makes a copy equal to the list that was last at home, in the paths that differ although the user has not changed
    /// them.
    fn hide_false_changes(
        &self,
        job: &Job,
        before: &EntriesByPath,
        copy: &mut EntriesByPath,
        has_gaps: bool,
    ) -> Result<(), DepotError> {
        let results = self.record.snapshot.as_ref().map_or(&self.record.base, |snapshot| &snapshot.results);
        let folder = crate::desks::folder_key(self.desk(), Path::new(&job.spec.work_dir));
        let history = DeliveryHistory {
            record: &self.record,
            diversions: Diversions::new(&self.record.diversions),
            base: by_path(&*self.lists().get(&self.record.base)?),
            results: by_path(&*self.lists().get(results)?),
            returned: by_path(&returned::paths_below(&self.store, self.key.uid, &folder)?),
            has_gaps,
        };
        let paths: BTreeSet<Vec<u8>> = before.keys().chain(copy.keys()).cloned().collect();
        for path in paths {
            if history.false_change(&path, copy).is_some() {
                copy.remove(&path);
                copy.extend(before.get(&path).map(|entry| (path, entry.clone())));
            }
        }
        Ok(())
    }
}

fn name_files(paths: &BTreeSet<Vec<u8>>) -> Option<String> {
    Some(first_and_more(paths.first()?, paths.len() as u64))
}

/// Returns the names of the lists in a record.
fn workspace_lists(record: &mut JobRecord) -> WorkspaceLists<&mut Vec<u8>> {
    WorkspaceLists {
        last_at_home: if record.delivered.is_empty() { &mut record.base } else { &mut record.delivered },
        snapshot: record.snapshot.as_mut().map(|snapshot| SnapshotLists {
            results: &mut snapshot.results,
            workspace: &mut snapshot.workspace,
            restart: &mut snapshot.restart,
        }),
    }
}

fn to_list(entries: &EntriesByPath) -> FileList {
    FileList { entries: entries.values().cloned().collect() }
}

pub(super) fn by_path(list: &FileList) -> EntriesByPath {
    list.entries.iter().map(|entry| (entry.path.clone(), entry.clone())).collect()
}

/// Applies to all lists what differs between the last list at home and the folder now, as far as the lists agree on it.
fn take_home_changes(lists: &mut WorkspaceLists<EntriesByPath>, at_home: &EntriesByPath) -> HomeChanges {
    let mut changed: BTreeSet<Vec<u8>> = lists.last_at_home.keys().chain(at_home.keys()).cloned().collect();
    // An entry is no change if it is what was last at home, or what the job has anyway.
    let known = [&lists.last_at_home, lists.of_job()];
    changed.retain(|path| !known.iter().any(|list| is_same(list.get(path), at_home.get(path))));
    // Folders are changed too, but the user is told only about files and links.
    let mut files = changed.clone();
    files.retain(|path| {
        [lists.last_at_home.get(path), at_home.get(path)].into_iter().flatten().any(|entry| !is_folder(entry))
    });

    // The contents of a folder are removed before it, and added after it.
    for path in changed.iter().rev() {
        if lists
            .iter()
            .all(|list| is_same(list.get(path), lists.last_at_home.get(path)) && !has_entries_below(list, path))
        {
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
    let (taken, refused) = files.into_iter().partition(|path| is_same(lists.last_at_home.get(path), at_home.get(path)));
    HomeChanges { taken, refused }
}

pub(super) fn is_folder(entry: &FileEntry) -> bool {
    entry.kind() == Kind::Folder
}

fn is_same(one: Option<&FileEntry>, other: Option<&FileEntry>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => list::has_same_contents(one, other) && (is_folder(one) || one.mode == other.mode),
        (one, other) => one.is_none() && other.is_none(),
    }
}

pub(super) fn has_entries_below(list: &EntriesByPath, folder: &[u8]) -> bool {
    let prefix = [folder, b"/"].concat();
    list.range(prefix.clone()..).next().is_some_and(|(path, _)| path.starts_with(&prefix))
}

/// Returns true if a path is free in a list, and its folder exists there.
fn has_place_for(list: &EntriesByPath, path: &[u8]) -> bool {
    let folder = list::split_path(path).0;
    !list.contains_key(path) && (folder.is_empty() || list.get(folder).is_some_and(is_folder))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// In a row `a=text` is a file, and any other word a folder.
    pub(in crate::jobs) fn entries(row: &str) -> EntriesByPath {
        let mut list = FileList::default();
        for word in row.split_whitespace() {
            list.entries.push(match word.split_once('=') {
                Some((path, text)) => FileEntry { path: path.into(), content: text.into(), ..FileEntry::default() },
                None => list::folder_entry(word.as_bytes()),
            });
        }
        by_path(&list)
    }

    fn lists_of(sent: &str, of_job: &str) -> WorkspaceLists<EntriesByPath> {
        let snapshot = SnapshotLists { results: entries(of_job), workspace: entries(of_job), restart: entries(of_job) };
        WorkspaceLists { last_at_home: entries(sent), snapshot: Some(snapshot) }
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
            let mut lists = lists_of(sent, of_job);
            let changes = take_home_changes(&mut lists, &entries(at_home));
            assert_eq!(lists, lists_of(sent_after, of_job_after), "{sent}, {of_job}, {at_home}");
            assert_eq!((changes.taken.len(), changes.refused.len()), counts, "{sent}, {of_job}, {at_home}");
        }
    }
}
