//! Lists and reads a job's files for the dashboard: those in its working folder, and those that wait in the depot.
//!
//! A job chooses its folder, and a lent machine can put links into it. So only the user's own regular files and folders
//! are offered, and no path may lead out of the working folder.

use std::{
    cmp::Reverse,
    fs::{self, File, Metadata},
    io::{self, Read, Write},
    os::unix::{ffi::OsStringExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use gpun_depot::{
    client::{Depot, Source, name},
    error::DepotError,
    list, walk,
};
use gpun_proto::pb::{
    DepotJobStatus, DepotJobStatuses, FileEntry, JobDownload, JobFileListing, JobPath, depot_ask::Ask, file_entry::Kind,
};
use nix::unistd::Uid;

use crate::job::depot;

/// The most entries of each of a listing's two lists.
const LISTED_MAX: usize = 200;

const NS_PER_S: i64 = 1_000_000_000;

/// Lists one folder of a job, and its files in the depot. A failure of either becomes a note.
pub(super) fn list(folder: &JobPath) -> JobFileListing {
    let mut listing = JobFileListing::default();
    match own_entries(Path::new(&folder.work_dir), Path::new(&folder.path)) {
        Ok(mut entries) => {
            listing.entry_count = entries.len() as u64;
            entries.sort_by_key(|entry| Reverse(entry.modified_ns));
            entries.truncate(LISTED_MAX);
            listing.entries = entries;
        }
        Err(error) => listing.notes.push(format!("{error:#}")),
    }
    if folder.is_sealed {
        match depot_status(folder.job_id) {
            Ok(status) => {
                listing.waiting_count = status.files.len() as u64;
                listing.waiting = status.files.into_iter().take(LISTED_MAX).collect();
                listing.notes.extend(status.notes.into_iter().chain(status.lines));
            }
            Err(error) => listing.notes.push(format!("cannot list the job's files in the depot: {error}")),
        }
    }
    listing
}

/// Returns the depot's status of a job with only its regular files. It is empty if the depot has nothing of the job.
fn depot_status(job_id: u32) -> Result<DepotJobStatus, DepotError> {
    let statuses: DepotJobStatuses = match Depot::connect(&depot::socket())?.call(Ask::Jobs(job_id.to_string())) {
        Err(DepotError::Denied(_)) => DepotJobStatuses::default(),
        answered => answered?,
    };
    // An array's id also selects its tasks.
    let mut status = statuses.jobs.into_iter().find(|status| status.job_id == job_id).unwrap_or_default();
    status.files.retain(|entry| entry.kind() == Kind::File);
    Ok(status)
}

fn is_own(metadata: &Metadata) -> bool {
    metadata.uid() == Uid::effective().as_raw()
}

/// Returns the real path of `path` below `work_dir`, and fails if that is outside.
fn resolve(work_dir: &Path, path: &Path) -> io::Result<PathBuf> {
    let real = work_dir.join(path).canonicalize()?;
    if !real.starts_with(work_dir.canonicalize()?) {
        return Err(io::Error::other("it is outside the job's folder"));
    }
    Ok(real)
}

fn cannot_read(work_dir: &Path, path: &Path) -> String {
    format!("cannot read {}", work_dir.join(path).display())
}

/// Returns the user's regular files and folders in one folder, sorted by name. Paths are relative to `work_dir`.
fn own_entries(work_dir: &Path, folder: &Path) -> anyhow::Result<Vec<FileEntry>> {
    let items = resolve(work_dir, folder).and_then(fs::read_dir).with_context(|| cannot_read(work_dir, folder))?;
    let mut entries = Vec::new();
    for item in items {
        let item = item.with_context(|| cannot_read(work_dir, folder))?;
        // An entry may have been removed since the folder was read.
        let Ok(metadata) = item.metadata() else { continue };
        if !is_own(&metadata) || !(metadata.is_file() || metadata.is_dir()) {
            continue;
        }
        let mut entry = FileEntry {
            path: folder.join(item.file_name()).into_os_string().into_vec(),
            size: metadata.len(),
            mode: metadata.mode(),
            modified_ns: metadata.mtime().saturating_mul(NS_PER_S),
            ..FileEntry::default()
        };
        if metadata.is_dir() {
            entry.set_kind(Kind::Folder);
        }
        entries.push(entry);
    }
    entries.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(entries)
}

/// Opens one of the user's regular files, and returns it with its size.
fn open_own_file(work_dir: &Path, path: &Path) -> anyhow::Result<(File, u64)> {
    let real = resolve(work_dir, path).with_context(|| cannot_read(work_dir, path))?;
    let file = walk::open_plain(&real).with_context(|| cannot_read(work_dir, path))?;
    let metadata = file.metadata()?;
    ensure!(is_own(&metadata), "{}: it belongs to another user", cannot_read(work_dir, path));
    Ok((file, metadata.len()))
}

/// Writes the size and then the bytes of a download. Nothing is written unless it can be opened.
pub(super) fn download(download: &JobDownload, out: &mut impl Write) -> anyhow::Result<()> {
    let job = download.of.as_ref().context("the request names no file")?;
    match (download.is_in_depot, download.is_archive) {
        (false, false) => send_file(job, out),
        (false, true) => send_folder(job, out),
        (true, false) => send_waiting_file(job, out),
        (true, true) => send_waiting_files(job, out),
    }
}

fn announce(size: u64, out: &mut impl Write) -> io::Result<()> {
    out.write_all(&size.to_be_bytes())?;
    out.flush()
}

fn send_file(job: &JobPath, out: &mut impl Write) -> anyhow::Result<()> {
    let (file, size) = open_own_file(Path::new(&job.work_dir), Path::new(&job.path))?;
    announce(size, out)?;
    ensure!(io::copy(&mut file.take(size), out)? == size, "the file became shorter while it was read");
    Ok(())
}

fn send_folder(job: &JobPath, out: &mut impl Write) -> anyhow::Result<()> {
    let work_dir = Path::new(&job.work_dir);
    let mut remaining = own_entries(work_dir, Path::new(&job.path))?;
    announce(0, out)?;
    let mut archive = tar::Builder::new(out);
    while let Some(entry) = remaining.pop() {
        if entry.kind() == Kind::Folder {
            remaining.extend(own_entries(work_dir, list::path(&entry))?);
        } else {
            let (mut file, size) = open_own_file(work_dir, list::path(&entry))?;
            append(&mut archive, job.job_id, &entry, size, &mut file)?;
        }
    }
    Ok(archive.finish()?)
}

fn send_waiting_file(job: &JobPath, out: &mut impl Write) -> anyhow::Result<()> {
    let files = depot_status(job.job_id)?.files;
    let entry = files.iter().find(|entry| entry.path == job.path.as_bytes());
    let entry = entry.with_context(|| format!("the depot does not have {}: it may have come home", job.path))?;
    let mut source = Depot::for_job(&depot::socket(), job.job_id, 0)?;
    source.get(&[name(&entry.content)?], &mut |_, size, contents| {
        announce(size, out)?;
        io::copy(contents, out)?;
        Ok(())
    })?;
    Ok(())
}

fn send_waiting_files(job: &JobPath, out: &mut impl Write) -> anyhow::Result<()> {
    let files = depot_status(job.job_id)?.files;
    ensure!(!files.is_empty(), "the depot has no files of job {}: they may have come home", job.job_id);
    let names = files.iter().map(|entry| name(&entry.content)).collect::<io::Result<Vec<_>>>()?;
    let mut source = Depot::for_job(&depot::socket(), job.job_id, 0)?;
    announce(0, out)?;
    let mut archive = tar::Builder::new(out);
    source.get(&names, &mut |index, size, contents| append(&mut archive, job.job_id, &files[index], size, contents))?;
    Ok(archive.finish()?)
}

/// Adds a file to an archive, below a folder that is named after the job.
fn append(
    archive: &mut tar::Builder<impl Write>,
    job_id: u32,
    entry: &FileEntry,
    size: u64,
    contents: &mut dyn Read,
) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Regular);
    header.set_size(size);
    header.set_mode(entry.mode & 0o755);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime((entry.modified_ns / NS_PER_S).try_into().unwrap_or(0));
    let mut limited = Read::take(contents, size);
    archive.append_data(&mut header, Path::new(&format!("job-{job_id}")).join(list::path(entry)), &mut limited)?;
    if limited.limit() > 0 {
        return Err(io::Error::other("a file became shorter while it was read"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, symlink};

    use super::*;

    /// Makes the working folder `p`, with all that must not be offered beside what must.
    fn project() -> tempfile::TempDir {
        let home = tempfile::tempdir().unwrap();
        let work_dir = home.path().join("p");
        fs::create_dir_all(work_dir.join("runs")).unwrap();
        for path in ["secret", "p/result", "p/runs/model", "p/foreign"] {
            fs::write(home.path().join(path), path).unwrap();
        }
        chown(work_dir.join("foreign"), Some(61001), None).unwrap();
        symlink("../secret", work_dir.join("link")).unwrap();
        symlink("..", work_dir.join("up")).unwrap();
        nix::unistd::mkfifo(&work_dir.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        home
    }

    fn job_path(home: &tempfile::TempDir, path: &str) -> JobPath {
        let work_dir = home.path().join("p").display().to_string();
        JobPath { job_id: 7, is_sealed: false, work_dir, path: path.to_owned() }
    }

    #[test]
    fn only_the_users_files_and_folders_are_listed() {
        let home = project();
        let rows: [(&str, &[&str], usize); 5] =
            [("", &["result", "runs"], 0), ("runs", &["runs/model"], 0), ("..", &[], 1), ("up", &[], 1), ("/", &[], 1)];
        for (path, expected, notes) in rows {
            let listing = list(&job_path(&home, path));
            let mut found: Vec<&str> = listing.entries.iter().filter_map(|entry| list::path(entry).to_str()).collect();
            found.sort_unstable();
            assert_eq!((found.as_slice(), listing.notes.len()), (expected, notes), "{path}");
        }
    }

    #[test]
    fn only_the_users_regular_files_in_the_folder_are_sent() {
        let home = project();
        let mut sent = Vec::new();
        send_file(&job_path(&home, "runs/model"), &mut sent).unwrap();
        assert_eq!(sent, b"\0\0\0\0\0\0\0\x0cp/runs/model");

        let absolute = home.path().join("secret").display().to_string();
        for path in ["../secret", absolute.as_str(), "link", "up/secret", "foreign", "pipe", "runs", "missing"] {
            let mut sent = Vec::new();
            assert!(send_file(&job_path(&home, path), &mut sent).is_err() && sent.is_empty(), "{path}");
        }
    }

    #[test]
    fn an_archive_has_what_the_listings_have() {
        let mut sent = Vec::new();
        send_folder(&job_path(&project(), ""), &mut sent).unwrap();
        let mut archive = tar::Archive::new(&sent[8..]);
        let mut found = Vec::new();
        for entry in archive.entries().unwrap() {
            let entry = entry.unwrap();
            let path = entry.path().unwrap().display().to_string();
            found.push(format!("{path}: {}", io::read_to_string(entry).unwrap()));
        }
        assert_eq!(found, ["job-7/runs/model: p/runs/model", "job-7/result: p/result"]);
    }
}
