//! The user's side of `gpun workspace push`: finds what has changed at home since the job last had it, and sends that
//! to the depot, which hands it to the job's node.

use std::{
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use gpun_proto::pb::{
    DepotPush, DepotPushReport, DepotPushState, FileEntry, FileList, depot_ask::Ask, depot_push::Step, file_entry::Kind,
};

use super::{compare::HomeFile, into_job::differs};
use crate::{
    client::{Depot, name},
    error::{DepotError, if_present},
    folder::{OpenFolder, is_unchanged},
    list, outgoing, returned,
    upload::send_unnamed,
    walk,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often the folder is compared again because files of the job have come home meanwhile.
const TRIES_MAX: usize = 5;

/// Brings the changes in a running job's folder at home into the job. `waits` is told what the push is waiting for.
pub fn push(socket: &Path, job_id: u32, waits: &mut dyn FnMut(&str)) -> Result<DepotPushReport, DepotError> {
    let mut depot = Depot::connect(socket)?;
    for _ in 0..TRIES_MAX {
        let opened = await_step(&mut depot, job_id, Step::Open, waits)?;
        let before = list::fetch(&mut Depot::for_job(socket, job_id, 0)?, name(&opened.before)?)?;
        let root = Path::new(&opened.folder);
        let data: Vec<PathBuf> = opened.data_folders.iter().map(PathBuf::from).collect();
        // The ignored results that other jobs have returned meanwhile are not the user's changes.
        let mut returned = returned::of_job(&mut depot, job_id)?;
        let known = list::by_path(&before);
        returned.entries.retain(|entry| known.contains_key(entry.path.as_slice()));
        let found = outgoing::scan_with_data(root, &returned, &data)?.list;
        let top = OpenFolder::open(root)?;
        let mut written = written_entries(&top, &before, found)?;
        walk::check_size(root, &written, &depot.terms()?)?;
        send_unnamed(&mut depot, &mut written, root, &|entry| top.open_file(&entry.path), &mut |_, _| {})?;
        let request = DepotPush {
            job_id,
            step: Step::Send.into(),
            deleted: deleted_paths(&top, &before, &written)?,
            written: written.entries,
            before: opened.before,
        };
        let mut state: DepotPushState = depot.call(Ask::Push(request))?;
        if !state.waits_for.is_empty() {
            state = await_step(&mut depot, job_id, Step::Wait, waits)?;
        }
        if let Some(report) = state.report {
            return Ok(report);
        }
    }
    Err(DepotError::Denied("files kept arriving in the job's folder while it was compared; try again".to_owned()))
}

/// Repeats a step until the depot waits for nothing.
fn await_step(
    depot: &mut Depot,
    job_id: u32,
    step: Step,
    waits: &mut dyn FnMut(&str),
) -> Result<DepotPushState, DepotError> {
    loop {
        let request = DepotPush { job_id, step: step.into(), ..DepotPush::default() };
        let state: DepotPushState = depot.call(Ask::Push(request))?;
        if state.waits_for.is_empty() {
            return Ok(state);
        }
        waits(&state.waits_for);
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the entries at home that `before` lacks or has in another version. Files have no contents yet.
fn written_entries(top: &OpenFolder, before: &FileList, found: FileList) -> io::Result<FileList> {
    let before = list::by_path(before);
    let mut written = FileList::default();
    for mut entry in found.entries {
        let old = before.get(entry.path.as_slice()).copied();
        if let Some(old) = old.filter(|old| old.kind() == Kind::File && entry.kind() == Kind::File)
            && (is_unchanged(old, &entry) || has_contents(top, old)?)
        {
            entry.content.clone_from(&old.content);
        }
        if differs(old, Some(&entry)) {
            if entry.kind() == Kind::File {
                entry.content.clear();
            }
            written.entries.push(entry);
        }
    }
    Ok(written)
}

fn has_contents(top: &OpenFolder, entry: &FileEntry) -> io::Result<bool> {
    let (parent, name) = list::split_path(&entry.path);
    let Some(folder) = top.find_subfolder(parent)? else { return Ok(false) };
    let Some(metadata) = folder.metadata_of(name)? else { return Ok(false) };
    Ok(HomeFile { path: &folder.path_of(name), metadata: &metadata }.equals(entry))
}

/// Returns the paths of `before` at which nothing is at home now. A file that is only ignored is not among them.
fn deleted_paths(top: &OpenFolder, before: &FileList, written: &FileList) -> io::Result<Vec<Vec<u8>>> {
    let written = list::by_path(written);
    let mut deleted = Vec::new();
    for old in before.entries.iter().filter(|old| !written.contains_key(old.path.as_slice())) {
        let (parent, name) = list::split_path(&old.path);
        let is_present = match top.find_subfolder(parent) {
            Ok(Some(folder)) => if_present(fs::symlink_metadata(folder.path_of(name)))?.is_some(),
            Ok(None) => false,
            Err(error) if error.kind() == ErrorKind::PermissionDenied => true,
            Err(error) => return Err(error),
        };
        if !is_present {
            deleted.push(old.path.clone());
        }
    }
    Ok(deleted)
}
