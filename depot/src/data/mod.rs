//! Sends a job's data folders to the depot, whole.
//!
//! A data folder may have hundreds of thousands of files, and is usually unchanged or partly known to the depot. So
//! each step spares the next as much as it can:
//!
//! 1. [`scan`] takes one `stat` of each file. If the depot knows the fingerprint of that scan, it answers with the name
//!    of the folder's list, and nothing else travels.
//! 2. Otherwise the depot returns the [`hashes`] that earlier uploads have left with it. Only other files are read.
//! 3. The depot says which contents it lacks, and how much of a large file it has. Only the rest is sent.
//!
//! The list of a data folder has no stamps, so the same files always give the same list.

pub mod hashes;
mod limits;
mod listing;
mod reading;
mod upload;

use std::{
    io,
    path::{Path, PathBuf},
};

use gpun_core::Digest;
use gpun_proto::pb::{DepotNeeds, FileList, depot_ask::Ask};

pub(crate) use self::limits::{charged_bytes, overhead_bytes};
use self::upload::{FolderUpload, Shortcut};
pub use self::{
    limits::check_limits,
    listing::{scan, why_refused},
};
use crate::{client::Depot, error::DepotError, outgoing::StayReason, send::unsent_bytes};

/// The depot keeps the beginning of a file of at least this size when an upload breaks. A smaller file is held in
/// memory between hashing and sending.
pub const LARGE_FILE_BYTES: u64 = 4 << 20;

/// The variables that name caches. Libraries take locks and add files there, so a read-only cache makes them fail.
pub const CACHE_VARIABLES: [&str; 5] = ["HF_DATASETS_CACHE", "HF_HOME", "HF_HUB_CACHE", "TORCH_HOME", "XDG_CACHE_HOME"];

/// A data folder whose files are listed and not read yet.
#[derive(Debug)]
pub struct DataScan {
    /// The folder's path without links.
    pub root: PathBuf,
    pub list: FileList,
    /// The outermost paths that stay, relative to `root`. A folder's path ends with a slash.
    pub left_behind: Vec<(PathBuf, StayReason)>,
}

/// All that one job takes into the depot.
#[derive(Debug, Clone, Copy)]
pub struct Submission<'a> {
    pub data: &'a [DataScan],
    /// The workspace, and an image that is sent. They count against the limits, but [`send`] does not send them.
    pub others: &'a [(&'a Path, &'a FileList)],
}

/// The work for which an upload waits at the moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataStage {
    Reading,
    Sending,
}

/// How far the upload of one folder is. The totals leave out the files that the depot was known to have.
#[derive(Debug, Clone, Copy)]
pub struct DataProgress<'a> {
    pub folder: &'a Path,
    pub stage: DataStage,
    pub done_bytes: u64,
    pub total_bytes: u64,
    pub done_files: u64,
    pub total_files: u64,
}

type ShowProgress<'a> = dyn FnMut(DataProgress<'_>) + 'a;

/// Sends the data folders of a submission, and returns the name of each one's list. If the depot cannot make room for
/// the whole submission, no content is sent.
///
/// After an error the caller must open a new connection. Another call continues where this one has stopped.
pub fn send(
    depot: &mut Depot,
    submission: &Submission<'_>,
    progress: &mut dyn FnMut(DataProgress<'_>),
) -> io::Result<Vec<Digest>> {
    let sent = match send_folders(depot, submission, Shortcut::IfUnchanged, progress) {
        // The depot has lost a file meanwhile, or the beginning that it had of one was damaged.
        Err(DepotError::Missing(_)) => send_folders(depot, submission, Shortcut::IfUnchanged, progress),
        sent => sent,
    };
    Ok(sent?)
}

/// Sends a data folder of which the depot has lost something, and returns the name of its list.
pub fn send_again(depot: &mut Depot, root: &Path) -> Result<Digest, DepotError> {
    let data = [scan(root, None)?];
    let names = send_folders(depot, &Submission { data: &data, others: &[] }, Shortcut::Never, &mut |_| {})?;
    Ok(names[0])
}

fn send_folders(
    depot: &mut Depot,
    submission: &Submission<'_>,
    shortcut: Shortcut,
    progress: &mut ShowProgress<'_>,
) -> Result<Vec<Digest>, DepotError> {
    let mut uploads = Vec::new();
    for scan in submission.data {
        uploads.push(FolderUpload::open(depot, scan, shortcut)?);
    }
    make_room(depot, submission, &mut uploads, progress)?;
    uploads.into_iter().map(|upload| upload.finish(depot, progress)).collect()
}

/// Ensures that the user's quota has room for what is still to be sent, or refuses the submission.
fn make_room(
    depot: &mut Depot,
    submission: &Submission<'_>,
    uploads: &mut [FolderUpload<'_>],
    progress: &mut ShowProgress<'_>,
) -> Result<(), DepotError> {
    let mut at_most: u64 = submission.others.iter().map(|(_, list)| limits::charged_bytes(list)).sum();
    for upload in uploads.iter_mut() {
        at_most += upload.find_unsent(depot)?;
    }
    if at_most <= depot.call::<DepotNeeds>(Ask::MakeRoom(0))?.room {
        return Ok(());
    }
    // The depot may have the unread files under other paths, and must not remove just those to make room for them.
    let mut wanted = 0;
    for upload in uploads.iter_mut() {
        upload.hash_all(depot, progress)?;
        wanted += upload.find_unsent(depot)?;
    }
    for (root, list) in submission.others {
        wanted += unsent_bytes(depot, root, list)?;
    }
    let needs: DepotNeeds = depot.call(Ask::MakeRoom(wanted))?;
    if wanted > needs.room {
        return Err(limits::no_room(submission, wanted, &needs));
    }
    Ok(())
}
