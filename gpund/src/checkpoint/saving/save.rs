//! Stores dumps in the vault, and records in the job's folder which checkpoints exist.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use gpun_depot::turn::TransferKind;
use gpun_disk::{Claim, Need};
use gpun_host::awaited_copies::AwaitedCopies;
use gpun_host::log::Discard as _;
use gpun_node::agent::Cause;
use gpun_node::phase::{Chip, Leaving};
use gpun_proto::background::TrafficClass;
use serde::{Deserialize, Serialize};

use super::dump::{copy_folder, discard_failed_dump, dump_into, has_own_files, resume_after_dump};
use super::folder_copy::FolderCopy;
use super::salt::job_salt;
use super::waiting_dump::{self, DumpWait, Obstacle};
use crate::checkpoint::stages::{Stage, StageTimer, Volume};
use crate::checkpoint::vault::journal::{Journal, JournalKind};
use crate::checkpoint::vault::received::ReceivedMemory;
use crate::checkpoint::vault::{PendingCheckpoint, StoreRequest, StoredCheckpoint, Vault, cut_by_address, pages_files};
use crate::checkpoint::{
    DumpPurpose, IMAGES_FOLDER, PRIVATE_FOLDERS, files::named_files, gpu, room, saving::fallback, saving::handover,
    saving::in_depot, saving::retention, saving::timing, saving::vault_room,
};
use crate::container::spool;
use crate::launch::attempts::read_record;
use crate::launch::entry::JobEntry;
use crate::launch::folder::{JobDir, read_json, write_json};
use crate::launch::pending_upload::running_attempt;
use crate::launch::spec::LaunchSpec;
use crate::step::away;
use crate::sys::cgroup::Cgroups;
use crate::sys::{self, Linux, Sys, volume};

/// The file in a job's folder that lists the checkpoints taken while the job ran.
pub const PERIODIC_CHECKPOINTS_FILE: &str = JobEntry::PeriodicCheckpoints.name();

/// How often a saver looks whether its job has been cancelled.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The error for a job that has a whole periodic dump, but could not be put back on its GPUs. It stays frozen.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NotBackOnGpus(String);

impl NotBackOnGpus {
    pub fn is_in(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<Self>())
    }
}

/// Whether a dump may be needed again if storing it fails or is interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DumpUse {
    Again,
    /// The dump is destroyed while it is stored.
    Last,
}

/// The file beside a periodic dump that takes the place of its images once their chunks are written.
const WRITTEN_DUMP_FILE: &str = "written.json";

/// A dump whose chunks are in the vault, but whose list is not.
#[derive(Serialize, Deserialize)]
struct WrittenDump {
    pending: PendingCheckpoint,
    at_ms: u64,
    steps: Vec<u32>,
    gpus: Option<Box<(Chip, u32)>>,
    gpu_mib: Option<u32>,
}

impl WrittenDump {
    /// Makes the dump a checkpoint, and writes the result file.
    fn commit(self, dir: &JobDir, spec: &LaunchSpec, vault: &Vault) -> io::Result<()> {
        let Self { pending, at_ms, steps, gpus, gpu_mib } = self;
        let timer = StageTimer::start();
        let StoredCheckpoint { manifest, bytes } = vault.commit(&pending)?;
        timer.record(spec, Stage::Sync, Volume::default());
        AwaitedCopies::of(spec.node_dir()).remove_job(spec.job_id);
        let paused_ms = super::pauses::Pauses::read(dir).total_ms_before(at_ms);
        let saved = Leaving::Saved { manifest, bytes, at_ms, paused_ms, steps, gpus, gpu_mib };
        write_json(&result_file(dir), &saved, false)
    }
}

/// Finishes storing the periodic dump that a drain has set aside. [`last_saved`] returns the result.
pub fn save_fallback(dir: &JobDir) -> io::Result<()> {
    let base = fallback::folder(dir);
    let at_ms = fallback::taken_ms(&base).ok_or_else(|| io::Error::other("no periodic dump has been set aside"))?;
    let spec = dir.read_launch()?;
    let written_file = base.join(WRITTEN_DUMP_FILE);
    if written_file.exists() {
        let vault = Vault::open(&spec.means.vault)?;
        vault.follow_daemon(spec.node_dir())?;
        let vault = room::for_writing(vault, &spec, room::vault_claim(&spec, Need::Leave));
        return read_json::<WrittenDump>(&written_file)?.commit(dir, &spec, &vault);
    }
    let stored = store(dir, &base, at_ms, DumpUse::Last, DumpPurpose::Leaving);
    retention::prune(dir, &spec, stored.is_ok());
    stored
}

/// Stores a dumped job in the vault. No process of the job may be left. [`last_saved`] returns the result.
///
/// The dump cannot be used afterwards, even if this fails.
pub fn save(dir: &JobDir, at_ms: u64) -> io::Result<()> {
    // After a reboot, the saver is no child of a supervisor.
    volume::enter(dir.path())?;
    let copy = copy_folder(dir);
    let base = if has_own_files(dir) { copy.as_path() } else { dir.path() };
    let spec = dir.read_launch()?;
    if in_depot::uses_depot(&spec) {
        let stored = waiting_dump::while_flushing(dir, at_ms, || store_in_depot(dir, &spec, base, at_ms));
        // The chunks of a failed try would take the room of the job's files.
        retention::prune(dir, &spec, stored.is_ok());
        return stored;
    }
    let stored = if vault_room::shares_disk(dir, &spec) {
        store(dir, base, at_ms, DumpUse::Last, DumpPurpose::Leaving)
    } else {
        waiting_dump::while_flushing(dir, at_ms, || store(dir, base, at_ms, DumpUse::Again, DumpPurpose::Leaving))
    };
    // After a failure the supervisor removes the leftovers, because a dump that is set aside may need some of them.
    stored.inspect(|()| retention::prune(dir, &spec, true))
}

/// Returns when the job's dump is no longer wanted. The process that [saves](save) it should then exit.
pub fn wait_for_cancel(dir: &JobDir) -> io::Result<()> {
    while read_record(dir).is_none_or(|record| record.wish.end != Some(Cause::Cancelled)) {
        std::thread::sleep(CANCEL_POLL_INTERVAL);
    }
    waiting_dump::unmark(dir)
}

/// Stores the dump of a sealed job that has left. The owner has her machine back, so this outlasts a depot that is
/// absent or full.
fn store_in_depot(dir: &JobDir, spec: &LaunchSpec, base: &Path, at_ms: u64) -> io::Result<()> {
    let mut wait = DumpWait::new(dir, at_ms);
    let mut may_give_up_older = true;
    loop {
        let is_there = Vault::open(&spec.means.vault).and_then(|vault| vault.time());
        let stored = is_there.and_then(|_| store(dir, base, at_ms, DumpUse::Again, DumpPurpose::Leaving));
        let Err(error) = stored else { return Ok(()) };
        let tries_again = match Obstacle::of(&error) {
            // Each earlier checkpoint may keep its own version of a large file, and this one is worth more.
            Some(Obstacle::NoRoom)
                if std::mem::take(&mut may_give_up_older) && in_depot::give_up_older(dir, spec).unwrap_or(false) =>
            {
                true
            }
            Some(Obstacle::NoRoom) => {
                // Others may need the room that this try has taken.
                retention::prune(dir, spec, false);
                wait_for_room(dir, spec, &mut wait)
            }
            Some(Obstacle::Absent) => wait.pause(Obstacle::Absent),
            None => false,
        };
        if !tries_again {
            return Err(error);
        }
    }
}

/// Waits until a dump has room in the depot, because a try that cannot succeed makes the user's other uploads fail too.
/// Returns false if the saver must stop. The dump's size is only an upper bound, so one try follows the last pause.
fn wait_for_room(dir: &JobDir, spec: &LaunchSpec, wait: &mut DumpWait<'_>) -> bool {
    let mut has_room = in_depot::has_room_for_dump(dir, spec);
    let mut has_paused = false;
    while !(has_room && has_paused) && wait.pause(Obstacle::NoRoom) {
        has_paused = true;
        has_room = in_depot::has_room_for_dump(dir, spec);
    }
    has_paused && waiting_dump::may_wait(dir)
}

/// Takes a checkpoint of a job that runs on. The job is frozen only while its memory and its private folders are copied
/// to this machine's disk, for at most `within` and a time that grows with its size. [`last_saved`] returns the result.
///
/// If the job has to leave meanwhile, or cannot return to its GPUs, nothing is stored. The job stays frozen,
/// and its supervisor ends it and calls [`save`].
///
/// # Errors
/// The message tells the job's user why it cannot be saved. The job's supervisor must then let it continue, unless the
/// error is [`NotBackOnGpus`].
pub fn take_periodic(dir: &JobDir, within: Duration) -> io::Result<()> {
    keep_and_log(dir, within, |line| tracing::warn!("{line}"))
}

/// Works like [`take_periodic`], and passes to `log` each failure that leaves the checkpoint itself whole.
///
/// `gpund-shim` calls this one, because it has no subscriber for `tracing`.
pub fn keep_and_log(dir: &JobDir, within: Duration, log: fn(&str)) -> io::Result<()> {
    let spec = dir.read_launch()?;
    let claim = room::dump_claim(dir, &spec, Need::Checkpoint);
    take_periodic_checkpoint(&claim, dir, &spec, within, log).inspect_err(|error| {
        if !NotBackOnGpus::is_in(error) {
            discard_failed_dump(dir);
        }
    })
}

fn take_periodic_checkpoint(
    claim: &Claim,
    dir: &JobDir,
    spec: &LaunchSpec,
    within: Duration,
    log: fn(&str),
) -> io::Result<()> {
    let folders = FolderCopy::prepare(dir, spec);
    let at_ms = Linux.now_ms();
    let copy = copy_folder(dir);
    let save_count = in_depot::training_save_count(dir, spec);
    let cgroups = Cgroups::detect(&Linux)?;
    fallback::discard(dir);
    let within = timing::periodic_time(spec, crate::checkpoint::handled_bytes(&cgroups, &spec.cgroup()), within);

    let deadline = Instant::now() + within;
    let paused_steps = dump_into(claim, dir, within, DumpPurpose::Periodic)?;
    let copied = folders.take(&copy, claim, deadline);
    claim.reserve(0)?;
    if let Some(deadline) = handover::leaving_deadline(dir) {
        // The job leaves with its own folders, so their copy would only take room from its checkpoint.
        sys::tree::remove(&copy)?;
        vault_room::claim_before_kill(dir, spec, deadline)?;
        return handover::mark_whole(dir);
    }
    copied?;
    volume::check(dir.path())?;
    spool::remove(&JobDir::new(&copy))?;
    // With the images, the copy has the layout of a job's folder.
    DirBuilder::new().mode(0o700).create(copy.join("checkpoint"))?;
    fs::rename(dir.checkpoint().join("img"), copy.join(IMAGES_FOLDER))?;
    fallback::mark(&copy, at_ms);
    // The mark comes first, because the job may die on its way back.
    handover::mark_whole(dir)?;
    gpu::put_on(dir, Instant::now() + within).map_err(|error| io::Error::other(NotBackOnGpus(error.to_string())))?;
    resume_after_dump(&Linux, dir, spec, &cgroups)?;
    drop(paused_steps);
    if has_to_leave(dir) {
        fallback::set_aside(dir);
        return Err(io::Error::other("the job has to leave, and has run since this dump"));
    }

    in_depot::leave_jobs_network(spec);
    let stored = store(dir, &copy, at_ms, DumpUse::Again, DumpPurpose::Periodic);
    retention::prune(dir, spec, stored.is_ok());
    stored?;
    in_depot::deposit_files(dir, spec, &copy, save_count, log);
    sys::tree::remove(&dir.checkpoint())
}

pub(super) fn has_to_leave(dir: &JobDir) -> bool {
    handover::leaving_deadline(dir).is_some()
}

/// Returns the names of the private folders that exist in `base`.
pub(crate) fn private_folders_in(base: &Path) -> impl Iterator<Item = &'static str> {
    PRIVATE_FOLDERS.into_iter().filter(move |name| JobDir::new(base).private_folder(name).is_dir())
}

/// Stores the images and the private folders that lie in `base`, and writes the result file.
fn store(dir: &JobDir, base: &Path, at_ms: u64, dump_use: DumpUse, purpose: DumpPurpose) -> io::Result<()> {
    let timer = StageTimer::start();
    sys::raw::keep_freed_memory();
    // The work of a job that has left is lost if this takes too long, so it does not yield to other traffic.
    let class = if purpose == DumpPurpose::Leaving { TrafficClass::Normal } else { TrafficClass::Background };
    // The images are last, so that the small files which have not changed make the same packs in each checkpoint.
    let names: Vec<&str> = private_folders_in(base).chain([IMAGES_FOLDER]).collect();
    let spec = dir.read_launch()?;
    let named = named_files::send(dir, &spec, base, &names, class)?;
    let previous = previous_manifest(dir, &spec);
    let images = base.join(IMAGES_FOLDER);
    let steps = away::saved_steps(&images);
    let required = gpu::required_gpus(&images);
    let gpu_mib = required.as_ref().map(|required| u32::try_from(required.mib).unwrap_or(u32::MAX));
    let gpus = required.map(|required| Box::new((required.chip, required.count)));

    let before = previous.as_deref();
    let received = ReceivedMemory::read(&images)?;
    let captured = ReceivedMemory::read(base)?;
    // The dump may have filled the node's disk. Under another salt, the checkpoint is merely larger.
    let salt = job_salt(dir).unwrap_or_else(|_| rand::random());
    let salt = received.as_ref().or(captured.as_ref()).map_or(salt, ReceivedMemory::salt);
    let mut request = StoreRequest { before, named, received, captured, ..StoreRequest::new(base, &names, salt) };
    request.cuts = cut_by_address(&images);
    if dump_use == DumpUse::Last {
        request.consumed = pages_files(&images);
    }
    let vault = Vault::open_as(&spec.means.vault, class)?;
    vault.follow_daemon(spec.node_dir())?;
    let vault = room::for_writing(vault, &spec, vault_room::claim_for_store(&spec, purpose)?);
    let attempt = in_depot::uses_depot(&spec).then(|| running_attempt(dir, &spec, base));
    let is_periodic = purpose == DumpPurpose::Periodic;
    let vault = vault.in_queue(attempt.map(|attempt| attempt.turn_request(TransferKind::Dump, is_periodic)));
    let vault = vault.with_cache(in_depot::cache_for_return(&spec, base, &names));
    let journal = Journal::begin(dir.path(), JournalKind::Names);
    let pending = vault.store_checkpoint(&request, &mut |name| journal.note(&name));
    let is_full = format!("the disk of the vault {} has no room for it", spec.means.vault.at);
    let pending = pending.map_err(|error| room::reword(error, &is_full))?;
    volume::check(base)?;
    let volume = Volume { bytes: pending.bytes, transferred_bytes: vault.transferred_bytes() };
    let written = WrittenDump { pending, at_ms, steps, gpus, gpu_mib };
    // A commit in the depot flushes nothing on this node. It may have to be repeated, as may one after a reboot.
    if !in_depot::uses_depot(&spec) && (purpose, dump_use) != (DumpPurpose::Leaving, DumpUse::Again) {
        remove_images_before_commit(base, &written)?;
    }
    timer.record(&spec, Stage::Store, volume);

    written.commit(dir, &spec, &vault)?;
    fallback::unmark(base)?;
    // A job that has left is paused until its end is reported, and its supervisor removes all its files after that.
    if purpose == DumpPurpose::Leaving {
        return Ok(());
    }
    previous_manifest(dir, &spec).map(|newest| vault.prune_cache(&newest)).transpose().log_err();
    sys::tree::remove(&images)
}

/// Removes the images before the kernel writes them to the disk, which the commit needs.
/// A periodic dump stays fit for [`save_fallback`].
fn remove_images_before_commit(base: &Path, written: &WrittenDump) -> io::Result<()> {
    if fallback::taken_ms(base).is_some() && write_json(&base.join(WRITTEN_DUMP_FILE), written, false).is_err() {
        fallback::unmark(base)?;
    }
    sys::tree::remove(&base.join(IMAGES_FOLDER))
}

/// Returns the attempt's last checkpoint, or else the one from which it was restored. It is kept longest.
pub(crate) fn previous_manifest(dir: &JobDir, spec: &LaunchSpec) -> Option<String> {
    retention::newest_manifests(dir, spec, 1).pop()
}

/// Returns the checkpoint's name in the vault, or `None` if the job was not saved.
pub(crate) fn manifest_of(outcome: Leaving) -> Option<String> {
    match outcome {
        Leaving::Saved { manifest, .. } => Some(manifest),
        _ => None,
    }
}

pub(super) fn result_file(dir: &JobDir) -> PathBuf {
    dir.entry(JobEntry::LastSaved)
}

/// Returns the checkpoint that [`save`] or [`take_periodic`] stored last.
pub fn last_saved(sys: &dyn Sys, dir: &JobDir) -> Option<Leaving> {
    serde_json::from_slice(&sys.read(&result_file(dir)).ok()?).ok()
}

/// Returns the checkpoints in `PERIODIC_CHECKPOINTS_FILE`, oldest first. A missing or damaged file counts as empty.
pub fn periodic_checkpoints(dir: &JobDir) -> Vec<Leaving> {
    let Ok(bytes) = fs::read(dir.entry(JobEntry::PeriodicCheckpoints)) else { return Vec::new() };
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// Removes a checkpoint from the vault. Failure is ignored, because the vault's sweep removes it after a month.
pub fn forget(spec: &LaunchSpec, manifest: &str) {
    if let Ok(vault) = Vault::open(&spec.means.vault) {
        vault.forget(manifest, spec.resume_at).log_err();
    }
}
