//! The files that earlier jobs have returned to a folder. A later job gets them although git ignores them, as it would
//! find them at home. Only the user's quota limits them.
//!
//! The depot keeps their paths, out of any job's reach.

use std::{cmp::Reverse, collections::HashSet, io, os::unix::ffi::OsStrExt, path::Path};

use gpun_proto::pb::{DepotNeeds, DepotTerms, FileEntry, FileList, depot_ask::Ask};

use crate::{
    client::Depot,
    data::{charged_bytes, overhead_bytes},
    error::DepotError,
    file_count, list,
    outgoing::OutgoingFiles,
    send::{sum_charged, unsent_files},
    size, walk,
};

/// In [`Ask::Inherited`], this stands for the job that is about to be submitted from the folder which the connection
/// has last named in [`Ask::Latest`].
pub const NEXT_JOB: u32 = 0;

/// Returns the paths that jobs have returned to a folder, and the folders above them. `folder` has no links.
pub fn of_folder(depot: &mut Depot, folder: &Path) -> io::Result<FileList> {
    depot.ask(Ask::Latest(folder.as_os_str().as_bytes().to_vec()))?;
    Ok(of_job(depot, NEXT_JOB)?)
}

/// Like [`of_folder`], for the folder from which a job was submitted.
pub(crate) fn of_job(depot: &mut Depot, job_id: u32) -> Result<FileList, DepotError> {
    depot.call(Ask::Inherited(job_id))
}

/// Refuses a workspace that is over the site's limits without the `returned` paths.
pub fn check_size(root: &Path, found: &FileList, returned: &FileList, terms: &DepotTerms) -> io::Result<()> {
    let returned: HashSet<&[u8]> = returned.entries.iter().map(|entry| entry.path.as_slice()).collect();
    let own = found.entries.iter().filter(|entry| !returned.contains(entry.path.as_slice()));
    walk::check_size(root, &FileList { entries: own.cloned().collect() }, terms)
}

/// Takes the earlier results for which the quota has no room out of a workspace's list. Returns a line that names them.
pub fn fit_into_quota(depot: &mut Depot, root: &Path, files: &mut OutgoingFiles) -> Result<Option<String>, DepotError> {
    if files.earlier_results.is_empty() {
        return Ok(None);
    }
    let overhead = overhead_bytes(&files.list);
    let free = depot.call::<DepotNeeds>(Ask::MakeRoom(0))?.room;
    if charged_bytes(&files.list).saturating_add(overhead) <= free {
        return Ok(None);
    }
    let (results, own): (Vec<&FileEntry>, Vec<&FileEntry>) = unsent_files(depot, root, &files.list)?
        .into_iter()
        .partition(|file| files.earlier_results.contains(&file.path));
    let needed = sum_charged(&own).saturating_add(overhead);
    let wanted = sum_charged(&results).saturating_add(needed);
    let DepotNeeds { room, is_disk_short, .. } = match depot.call(Ask::MakeRoom(wanted)) {
        Err(DepotError::NoRoom(_)) => DepotNeeds { room: free, is_disk_short: true, ..DepotNeeds::default() },
        answered => answered?,
    };
    if wanted <= room {
        return Ok(None);
    }
    // A quarter is left to the job's checkpoints and its own results.
    let staying = beyond_room(results, room.saturating_sub(needed) / 4 * 3);
    let line = staying_line(&staying, is_disk_short);
    let staying: HashSet<Vec<u8>> = staying.into_iter().map(|file| file.path.clone()).collect();
    files.list.entries.retain(|entry| !staying.contains(&entry.path));
    Ok(line)
}

/// Returns the files that do not fit into `room`, the newest first. Those go first because programs resume from them.
fn beyond_room(mut files: Vec<&FileEntry>, mut room: u64) -> Vec<&FileEntry> {
    files.sort_by_key(|file| Reverse(file.modified_ns));
    let mut staying = Vec::new();
    for file in files {
        match room.checked_sub(list::charged_size(file)) {
            Some(rest) => room = rest,
            None => staying.push(file),
        }
    }
    staying
}

fn staying_line(staying: &[&FileEntry], is_disk_short: bool) -> Option<String> {
    let newest = list::path(staying.first()?);
    let bytes = staying.iter().map(|file| file.size).fold(0, u64::saturating_add);
    let (limit, remedy) = if is_disk_short {
        ("the depot's disk", "make room in the depot")
    } else {
        ("your quota in the depot", "raise `user_gib`; `gpun workspace usage` shows which of your jobs hold the room")
    };
    Some(format!(
        "{limit} has no room for {} ({}) that earlier jobs have returned, so the job starts without {newest:?}{}. Move \
         the results that it does not need out of the folder, or ask the operators to {remedy}",
        file_count(staying.len() as u64),
        size(bytes),
        if staying.len() > 1 { " and others that are older" } else { "" }
    ))
}
