//! Makes sure that the vault can take a job's checkpoint while the job can still be warned, or run on.

use std::io;
use std::time::{Duration, Instant};

use gpun_disk::{Claim, Need, NoRoom, is_same_disk};

use super::dump::{cannot_save, image_file_bytes};
use super::salt::job_salt;
use super::save::{previous_manifest, private_folders_in};
use super::waiting_dump::Obstacle;
use crate::checkpoint::vault::{StoreRequest, Vault};
use crate::checkpoint::{DumpPurpose, gpu, room, saving::in_depot, saving::sizes};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;

/// Files of pages shrink while they are stored, so beside them the vault needs at most this much.
const CONSUMED_IMAGES_BYTES_MAX: u64 = 64 << 20;

/// How long a job that has to leave waits for the depot's answer before it is dumped without one.
const DEPOT_WAIT: Duration = Duration::from_secs(2);

/// Checks before a dump of about `memory_bytes` that the vault works, and has room for that.
pub(crate) fn check_before_dump(
    dir: &JobDir,
    spec: &LaunchSpec,
    purpose: DumpPurpose,
    memory_bytes: u64,
) -> io::Result<()> {
    let check = || {
        let vault = open(spec)?;
        // A job that leaves is measured exactly after its dump, which is too late only if its GPUs are given away.
        let is_estimated = purpose == DumpPurpose::Periodic || spec.gpus.is_some();
        // On one disk the dump's own claim covers the memory, because its chunks are linked into the vault.
        if let Some(claim) = room::vault_claim(spec, crate::checkpoint::need_of(purpose))
            .filter(|_| is_estimated && !shares_disk(dir, spec))
        {
            claim.reserve(memory_bytes)?;
        }
        if purpose == DumpPurpose::Leaving && in_depot::uses_depot(spec) {
            return check_depot(vault, dir, spec, memory_bytes);
        }
        vault.time().map(drop)
    };
    check().map_err(|error| vault_failure(spec, error))
}

/// Accepts a depot that does not answer or is full, if the dump may wait for it on this machine's disk.
fn check_depot(vault: Vault, dir: &JobDir, spec: &LaunchSpec, memory_bytes: u64) -> io::Result<()> {
    let is_within_cap = |cap| memory_bytes.saturating_add(sizes::private_bytes(dir)) <= cap;
    let (sender, answer) = std::sync::mpsc::channel();
    std::thread::Builder::new().spawn(move || sender.send(vault.time().map(drop)).is_ok())?;
    match answer.recv_timeout(DEPOT_WAIT) {
        Ok(Err(error)) if Obstacle::of(&error).is_none() => Err(error),
        Ok(Ok(())) => Ok(()),
        _ if spec.limits.disk_max.is_none_or(is_within_cap) => Ok(()),
        Ok(refused) => refused,
        Err(_) => answer.recv().map_err(io::Error::other)?,
    }
}

/// Claims the room for the checkpoint of a job that is dumped and about to be killed, and leaves the claim to its saver.
///
/// Compression and the last checkpoint may shrink the job's files to almost nothing, which only storing them shows. So
/// if they might not fit, they are stored now. That stops halfway to the `deadline`, and the job then leaves anyway.
pub(crate) fn claim_before_kill(dir: &JobDir, spec: &LaunchSpec, deadline: Instant) -> io::Result<()> {
    // A job whose GPUs the owner has been given cannot be warned, and its saver may yet find room.
    if gpu::is_released(dir) || in_depot::uses_depot(spec) {
        return Ok(());
    }
    let claim_room = || {
        let Some(claim) = room::vault_claim(spec, Need::Leave) else { return open(spec)?.time().map(drop) };
        let image_bytes = image_bytes_to_store(dir, spec)?;
        match claim.reserve(image_bytes.saturating_add(sizes::private_bytes(dir))) {
            Err(error) if NoRoom::of(&error).is_some() => {
                claim.reserve(image_bytes)?;
                let halfway = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2;
                store_files(dir, spec, halfway).map_err(|stored| if is_full(&stored) { error } else { stored })?;
            }
            reserved => reserved?,
        }
        claim.hand_over()
    };
    claim_room().map_err(|error| vault_failure(spec, error))
}

/// Returns the claim with which a dump is stored: the one of [`claim_before_kill`], or else a new one.
pub(crate) fn claim_for_store(spec: &LaunchSpec, purpose: DumpPurpose) -> io::Result<Option<Claim>> {
    room::vault_claim(spec, crate::checkpoint::need_of(purpose))
        .map(|claim| claim.take_over().map(|()| claim))
        .transpose()
}

fn store_files(dir: &JobDir, spec: &LaunchSpec, deadline: Instant) -> io::Result<()> {
    let names: Vec<&str> = private_folders_in(dir.path()).collect();
    let previous = previous_manifest(dir, spec);
    let request = StoreRequest { before: previous.as_deref(), ..StoreRequest::new(dir.path(), &names, job_salt(dir)?) };
    room::for_writing(open(spec)?, spec, room::vault_claim(spec, Need::Leave)).store_files_until(&request, deadline)
}

fn is_full(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::StorageFull
}

/// Returns the most room that the images of a dump take in the vault, beyond what they take now.
fn image_bytes_to_store(dir: &JobDir, spec: &LaunchSpec) -> io::Result<u64> {
    let file_bytes = image_file_bytes(dir)?;
    if shares_disk(dir, spec) {
        return Ok(file_bytes.min(CONSUMED_IMAGES_BYTES_MAX));
    }
    Ok(file_bytes + open(spec)?.lacking_bytes(&dir.images())?)
}

pub(super) fn shares_disk(dir: &JobDir, spec: &LaunchSpec) -> bool {
    spec.means.vault.local_folder().is_some_and(|folder| is_same_disk(folder, dir.path()))
}

fn open(spec: &LaunchSpec) -> io::Result<Vault> {
    let vault = Vault::open(&spec.means.vault)?;
    vault.follow_daemon(spec.node_dir())?;
    Ok(vault)
}

fn vault_failure(spec: &LaunchSpec, error: io::Error) -> io::Error {
    cannot_save(format!("the vault {}: {}", spec.means.vault.at, room::explain("the checkpoint", error)))
}
