//! The notes that a checkpoint holds beside CRIU's images (ADR 0011).
//!
//! [`record`] writes them while the job is still frozen after its dump. [`apply`] uses them just before the restore, to
//! edit the images so that they fit the new machine.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Instant;

use gpun_host::log::Discard as _;
use gpun_node::usage::JobCounters;
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};

use super::files::carried::{self, CarriedFile};
use super::files::held::OpenFiles;
use super::files::listings::{self, OpenListing};
use super::files::local_writes::LocalWrites;
use super::files::view::{ContainerView, is_of_kernel};
use super::files::written::{self, WrittenFile};
use super::files::{databases, walks};
use super::images::{FILES_IMAGE, Image, REMAPS_IMAGE, file, plain};
use super::sockets::connections::{self, SavedSocket};
use super::sockets::first_addresses::{self, FirstAddresses};
use super::sockets::unix_connections;
use super::vault::file_images;
use super::{
    DumpPurpose, files::watches, gpu, restoring::foreign, restoring::labels, restoring::lost_folders, restoring::masks,
    restoring::mounts, restoring::optional, restoring::seccomp, sockets::ports,
};
use crate::container::bundle::{CRIU_OPTIONS, CRIU_OPTIONS_TEXT};
use crate::container::hostroot::is_system;
use crate::container::search_paths::{SEEN_FILE, SearchPaths};
use crate::container::{allowed_calls, saved_order, spool};
use crate::launch::folder::{JobDir, write_json};
use crate::launch::spec::{LaunchSpec, Root};
use crate::launch::usage;
use crate::step::record::StepFiles;
use crate::sys::text::RawText;
use crate::sys::{Linux, Sys, raw};

/// The name of the notes in the folder of images.
const NOTES_FILE: &str = "gpun.json";

/// The lowest descriptor through which CRIU inherits a socket. The runtime uses the first ones for its own files.
const FIRST_INHERITED_DESCRIPTOR: i32 = 32;

/// At most this much of a process's environment is read.
const ENVIRONMENT_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct CheckpointNotes {
    written: Vec<WrittenFile>,
    carried: Vec<CarriedFile>,
    connections: Vec<SavedSocket>,
    /// The inodes of the Unix sockets whose connections a restore resets.
    reset_unix_sockets: BTreeSet<u64>,
    first_addresses: Option<FirstAddresses>,
    local_writes: LocalWrites,
    /// The mount points at which the job saw the node's folders.
    seen_folders: Vec<RawText>,
    /// The devices that the job had without asking, and can continue without.
    shared_devices: Vec<PathBuf>,
    /// The usage of the job's tasks so far. CRIU does not restore the kernel's counters.
    used: JobCounters,
    listings: Vec<OpenListing>,
    /// See [`databases`].
    databases: Vec<RawText>,
    /// See [`walks`].
    walker: Option<String>,
}

/// The job would not find its copied files as it has left them.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct CopyDiffers(String);

/// Returns the counters of the script and of the steps that still run. Those of ended steps have been reported.
fn carried_usage(dir: &JobDir) -> JobCounters {
    let mut counters = usage::read_samples(dir).for_checkpoint();
    counters.retain_steps(|step| StepFiles::new(dir.path(), step).is_alive());
    counters
}

/// Raises the limit on open files as far as possible: a descriptor for each of the job's connections is held at once.
fn raise_descriptor_limit() -> io::Result<()> {
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit)?)
}

/// Adds the notes to the images of a frozen job that has these processes. After an error the images cannot be restored.
pub(super) fn record(
    dir: &JobDir,
    spec: &LaunchSpec,
    pids: &[i32],
    purpose: DumpPurpose,
    deadline: Instant,
) -> io::Result<()> {
    raise_descriptor_limit()?;
    let images = dir.images();
    let view = ContainerView::read(dir, spec)?;
    let (init_pid, started_ms) = dir.read_running()?.map_or((0, 0), |running| (running.init_pid, running.started_ms));
    let open = OpenFiles::scan(pids, init_pid, &view)?;
    if open.files.values().any(|file| spool::contains(file.name.as_path())) {
        return Err(io::Error::other("its training is in the middle of a save"));
    }
    let root = File::open(format!("/proc/{init_pid}/root"))?;
    let notes = CheckpointNotes {
        connections: connections::record(&open, &images)?,
        reset_unix_sockets: unix_connections::record(&open, &images)?,
        first_addresses: first_addresses::record(dir, spec)?,
        written: record_written_files(&open, &view, purpose, deadline)?,
        carried: carried::record(&open, &view, &images)?,
        local_writes: LocalWrites::record(dir, spec, &root, &open, &view)?,
        seen_folders: lost_folders::record(dir, spec, &root, &view)?,
        shared_devices: spec.limits.shared_devices.iter().map(|device| device.path.clone()).collect(),
        used: carried_usage(dir),
        listings: listings::record(pids, &view, started_ms, deadline)?,
        databases: databases::find(&open, &view, spec),
        walker: walks::find_in_frozen(pids).map(str::to_owned),
    };
    if purpose == DumpPurpose::Periodic
        && !spec.moves.session
        && let Some(why) = notes.copy_differences().pop()
    {
        return Err(io::Error::other(why));
    }
    if matches!(spec.root, Root::Host { .. }) {
        record_search_paths(dir, spec, pids, &root, &view)?;
    }
    saved_order::record(dir)?;
    watches::use_container_paths(dir, &view)?;
    write_json(&images.join(NOTES_FILE), &notes, false)
}

/// Lists the folders in the search paths of the job's processes that it sees, so that its next node can compare.
fn record_search_paths(
    dir: &JobDir,
    spec: &LaunchSpec,
    pids: &[i32],
    root: &File,
    view: &ContainerView,
) -> io::Result<()> {
    let mut paths = SearchPaths::default();
    paths.add(spec.env.iter().map(RawText::as_bytes));
    for pid in pids {
        let mut environment = Vec::new();
        // A process that has exited has no environment.
        File::open(format!("/proc/{pid}/environ"))
            .and_then(|file| file.take(ENVIRONMENT_BYTES_MAX).read_to_end(&mut environment))
            .log_err();
        paths.add(environment.split(|byte| *byte == 0));
    }
    paths.0.retain(|folder, _| {
        // The system's folders differ between nodes as they do in Slurm, and every node provides the others.
        let is_provided = is_of_kernel(folder) || folder.starts_with("/run") || folder.starts_with(gpun_init::RUN_DIR);
        !is_system(folder) && !is_provided && view.as_user(|| raw::open_inside(root, folder)).is_ok()
    });
    Linux.create(&dir.run().join(SEEN_FILE), &paths.encode(), 0o600, None)
}

fn record_written_files(
    open: &OpenFiles,
    view: &ContainerView,
    purpose: DumpPurpose,
    deadline: Instant,
) -> io::Result<Vec<WrittenFile>> {
    let mut written = Vec::new();
    for file in open.files.values() {
        if file.is_deleted || !view.is_shared(file.name.as_path()) || !file.usage.is_written() {
            continue;
        }
        if Instant::now() >= deadline {
            return Err(io::Error::other("reading the files that it writes to took too long"));
        }
        written.push(WrittenFile::record(file, view, purpose)?);
    }
    Ok(written)
}

/// Adapts the images to this machine, rolls the job's files back to the images, and recreates its connections. Their
/// sockets stay open in this process, for CRIU to inherit.
///
/// # Errors
/// The job cannot continue on this node, or on any if the error wraps [`written::FilesChanged`] or [`CopyDiffers`].
pub(crate) fn apply(dir: &JobDir, spec: &LaunchSpec) -> io::Result<()> {
    raise_descriptor_limit()?;
    let images = dir.images();
    let view = ContainerView::read(dir, spec)?;
    // A sealed job's images come from another lab, so they are checked before anything acts on them.
    if let Some(slot) = spec.slot() {
        foreign::check_and_remap(&images, &slot, &view)?;
        file_images::unwrap_archives(&images)?;
    }
    if let Some(filter) = allowed_calls::filter(spec) {
        seccomp::enforce(&images, filter)?;
    }
    labels::remove(&images)?;
    let mut files = Image::read(&images.join(FILES_IMAGE))?;
    let mut remaps = Image::read(&images.join(REMAPS_IMAGE))?;
    let notes: CheckpointNotes = match fs::read(images.join(NOTES_FILE)) {
        Ok(bytes) => serde_json::from_slice(&bytes)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => adopt_old_checkpoint(dir, spec, &files, &view)?,
        Err(error) => return Err(error),
    };
    usage::write_earlier(dir, &notes.used)?;
    optional::remove_absent_mounts(&images, &view, &notes.shared_devices)?;
    let differences = fit_to_copies(&notes, &mut files, &view, spec)?;
    let unfollowed = notes.local_writes.check(dir, spec, &view)?;
    ports::adapt(&mut files, spec)?;
    let not_redirected = match &notes.first_addresses {
        Some(first) => first_addresses::redirect(first, dir, spec)?,
        None => None,
    };
    let rolled_back = written::roll_back(&notes.written, &view, spec)?;
    // A sealed job's notes come from another lab, which must not learn what this machine has.
    let lost = if spec.sealed.is_some() { None } else { lost_folders::notice(&notes.seen_folders, dir, spec, &view) };
    for notice in rolled_back.into_iter().chain(lost).chain(unfollowed).chain(not_redirected).chain(differences) {
        let mut notice_file = File::options().append(true).create(true).open(dir.notice())?;
        writeln!(notice_file, "{}: {notice}", spec.signature())?;
    }
    carried::restore(&notes.carried, &mut files, &mut remaps, dir, &view, spec)?;
    let mut sockets = connections::restore(&notes.connections, &mut files, &images, &view)?;
    sockets.extend(unix_connections::restore(&notes.reset_unix_sockets, &mut files, &images, &view)?);
    // This comes last, because the steps above make an automounter mount the folders that they look at.
    let mut mount_options = mounts::adapt(&images, &mut files, spec, &view)?;
    if spec.sealed.is_some() {
        mount_options.push_str(&masks::enforce(&images, &mut files, spec)?);
    }
    files.write(&images.join(FILES_IMAGE))?;
    remaps.write(&images.join(REMAPS_IMAGE))?;
    write_restore_options(dir, &sockets, &mount_options)
}

impl CheckpointNotes {
    /// Says why the job would not work in any copy of its folders.
    fn copy_differences(&self) -> Vec<String> {
        self.databases
            .first()
            .map(databases::explain)
            .into_iter()
            .chain(self.walker.as_deref().map(walks::explain))
            .collect()
    }
}

/// Lets the job's listings continue. Fails if one cannot, or if the job could no longer write to a database.
///
/// A session cannot start again, and would lose everything. It continues, and the notices for it are returned.
fn fit_to_copies(
    notes: &CheckpointNotes,
    files: &mut Image,
    view: &ContainerView,
    spec: &LaunchSpec,
) -> io::Result<Vec<String>> {
    let mut differences = notes.copy_differences();
    if let Some(folder) = listings::restore(&notes.listings, files, view)?.first() {
        differences.push(format!(
            "it was in the middle of listing {:?}, and its place there does not survive the move; read the whole listing first, \
             as with `sorted(os.listdir(…))`",
            folder.as_path()
        ));
    }
    match differences.first() {
        Some(why) if !spec.moves.session => Err(io::Error::other(CopyDiffers(why.clone()))),
        _ => Ok(differences),
    }
}

/// Returns the file with CRIU's options for this restore, which name the inherited sockets. They cannot be among the
/// bundle's options: CRIU 4.1 reads those twice, and closes each socket the first time.
pub(crate) fn restore_options_file(dir: &JobDir) -> PathBuf {
    dir.checkpoint().join("inherit.conf")
}

fn write_restore_options(dir: &JobDir, sockets: &[(String, OwnedFd)], mount_options: &str) -> io::Result<()> {
    let mut options = File::create(restore_options_file(dir))?;
    options.write_all(mount_options.as_bytes())?;
    if gpu::is_off(dir) {
        writeln!(options, "leave-stopped")?;
    }
    for (name, socket) in sockets {
        // The duplicate is not closed on exec, so it stays open in the runtime and in CRIU.
        let descriptor = fcntl(socket, FcntlArg::F_DUPFD(FIRST_INHERITED_DESCRIPTOR))?;
        writeln!(options, "inherit-fd fd[{descriptor}]:{name}")?;
    }
    Ok(())
}

/// Prepares the restore of a checkpoint of an earlier version, which has no notes. Returns notes that hold what CRIU's
/// images say about the job's output files.
fn adopt_old_checkpoint(
    dir: &JobDir,
    spec: &LaunchSpec,
    files: &Image,
    view: &ContainerView,
) -> io::Result<CheckpointNotes> {
    if spec.identity.uid == 0 {
        // In such a checkpoint, CRIU itself has saved the connections of root's jobs.
        fs::write(dir.bundle().join(CRIU_OPTIONS), CRIU_OPTIONS_TEXT.replace("tcp-close\n", ""))?;
    }
    let mut notes = CheckpointNotes::default();
    for name in [&spec.stdio.stdout, &spec.stdio.stderr] {
        if view.is_shared(name.as_path())
            && let Some(file) = files.parts(file::PLAIN).find(|file| file.bytes(plain::NAME) == name.as_bytes())
            && let Some(size) = file.number(plain::SIZE)
        {
            notes.written.push(WrittenFile::stream(name.clone(), size));
        }
    }
    Ok(notes)
}
