//! Limits the room that a sealed job's checkpoints take in the depot.
//!
//! They count against the user's quota, which the job's results need too. So the job keeps only its last two
//! checkpoints, and a periodic one is skipped rather than take the share that is reserved for results.

use std::fs::File;
use std::io;
use std::path::Path;

use gpun_core::prefetch::AHEAD_BYTES_MIN;
use gpun_depot::error::DepotError;
use gpun_depot::size;
use gpun_host::log::Discard as _;
use gpun_proto::pb::{DepotNeeds, depot_ask::Ask};
use gpund_store::data::Cache;
use nix::sched::{CloneFlags, setns};
use nix::unistd::getppid;

use super::retention::{needed_manifests, newest_manifests, prune};
use super::sizes;
use crate::checkpoint::vault::spool::Spool;
use crate::checkpoint::vault::{Vault, received};
use crate::launch::folder::JobDir;
use crate::launch::pending_upload::running_attempt;
use crate::launch::spec::LaunchSpec;
use crate::sys::tree::bytes_below;

pub(crate) fn uses_depot(spec: &LaunchSpec) -> bool {
    spec.sealed.is_some() && spec.has_depot()
}

/// Returns where the node keeps the chunks of the checkpoint of these trees, so that the job need not download them if it
/// returns. A small one is not kept.
pub(super) fn cache_for_return(spec: &LaunchSpec, base: &Path, names: &[&str]) -> Option<Spool> {
    let trees = names.iter().map(|name| JobDir::new(base).private_folder(name)).chain([received::folder_in(base)]);
    let bytes = uses_depot(spec).then(|| trees.map(|tree| bytes_below(&tree)).sum())?;
    let admitted = (bytes >= AHEAD_BYTES_MIN).then(|| Cache::of_job(spec).admit_chunks(spec.job_id, bytes))?;
    admitted.inspect_err(|error| tracing::debug!(%error, "cannot keep a copy of the checkpoint")).ok()?
}

/// Moves this thread of a dumper from the job's network into the supervisor's, from which bulk connections reach the depot.
pub(crate) fn leave_jobs_network(spec: &LaunchSpec) {
    if uses_depot(spec) {
        let network = File::open(format!("/proc/{}/ns/net", getppid()));
        network.and_then(|network| Ok(setns(network, CloneFlags::CLONE_NEWNET)?)).log_err();
    }
}

/// Removes the older of the job's two checkpoints from the depot. Returns false if it has no two there.
pub(crate) fn give_up_older(dir: &JobDir, spec: &LaunchSpec) -> io::Result<bool> {
    if !uses_depot(spec) || newest_manifests(dir, spec, 2).len() < 2 {
        return Ok(false);
    }
    Vault::open(&spec.means.vault)?.keep_only(&needed_manifests(dir, spec, 1)?)?;
    Ok(true)
}

/// Makes room for a checkpoint that may be skipped, if need be by giving up the older of the job's two.
pub(crate) fn make_room(dir: &JobDir, spec: &LaunchSpec, bytes: u64) -> Result<(), DepotError> {
    if !uses_depot(spec) {
        return Ok(());
    }
    let fits = |room: &DepotNeeds| room.room_for_others >= bytes;
    let mut room = ask_room(spec, bytes)?;
    if !fits(&room) {
        // A drain that was withdrawn may have left chunks that no list refers to.
        prune(dir, spec, false);
        room = ask_room(spec, bytes)?;
    }
    if !fits(&room) && give_up_older(dir, spec)? {
        room = ask_room(spec, bytes)?;
    }
    if !fits(&room) {
        let place = if room.is_disk_short { "the depot's disk" } else { "its user's quota in the depot (`user_gib`)" };
        return Err(DepotError::NoRoom(format!(
            "a checkpoint needs up to {}, but only {} of {place} is not reserved for results",
            size(bytes),
            size(room.room_for_others)
        )));
    }
    Ok(())
}

/// Returns the room in the depot that is not reserved for results.
pub(crate) fn spare_room(spec: &LaunchSpec, wanted: u64) -> io::Result<u64> {
    Ok(ask_room(spec, wanted)?.room_for_others)
}

/// Asks for the room of a whole dump, which also shows operators the depot as full for as long as that does not fit.
pub(crate) fn has_room_for_dump(dir: &JobDir, spec: &LaunchSpec) -> bool {
    let bytes = bytes_below(&dir.checkpoint()).saturating_add(sizes::private_bytes(dir));
    // The next try shows what is wrong with a depot that does not answer.
    let room = ask_room(spec, bytes).inspect_err(|error| tracing::debug!(%error, "cannot ask the depot for room"));
    room.map_or(true, |room| room.room.max(room.room_for_others) >= bytes)
}

fn ask_room(spec: &LaunchSpec, wanted: u64) -> io::Result<DepotNeeds> {
    Ok(spec.open_depot()?.call(Ask::SpareRoom(wanted))?)
}

/// Returns the number of saves that the job's training has begun to send to the depot.
pub(crate) fn training_save_count(dir: &JobDir, spec: &LaunchSpec) -> u64 {
    running_attempt(dir, spec, dir.path()).training_save_count()
}

/// Sends the files of a periodic checkpoint as plain files too, because the depot cannot read a checkpoint. They are
/// delivered to the user if the machine is lost and the job does not continue.
///
/// `save_count` is the result of [`training_save_count`] from before the dump.
pub(crate) fn deposit_files(dir: &JobDir, spec: &LaunchSpec, copy: &Path, save_count: u64, log: fn(&str)) {
    if uses_depot(spec)
        && let Err(error) = running_attempt(dir, spec, copy).deposit_checkpoint_files(save_count)
    {
        log(&format!("cannot send the files of the checkpoint: {error}"));
    }
}
