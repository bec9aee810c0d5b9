//! The work of a node ahead of a job's move: it names the chunks of the last checkpoint, and stores the running job's
//! memory.
//!
//! The job is not paused, so a chunk may be torn. That is harmless: no list is written here, and the final dump names
//! only chunks whose contents it has hashed itself.

use std::io;
use std::ops::ControlFlow;

use gpun_proto::background::TrafficClass;

use super::live_memory::LiveMemory;
use crate::checkpoint::saving::salt::job_salt;
use crate::checkpoint::saving::save::previous_manifest;
use crate::checkpoint::vault::Vault;
use crate::checkpoint::vault::journal::Journal;
use crate::checkpoint::{room, saving::handover, saving::in_depot};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::Linux;
use crate::sys::cgroup::Cgroups;

/// A copy needs this many times the job's memory in the vault. The dump may lie on the same disk, and the checkpoint
/// must fit even if it shares nothing with the copy.
const ROOM_FACTOR: u64 = 3;

/// Writes the names of the chunks of the job's last checkpoint into its journal, unless a store has done that.
pub(crate) fn announce_last_checkpoint(dir: &JobDir) -> io::Result<()> {
    let spec = dir.read_launch()?;
    let Some(manifest) = previous_manifest(dir, &spec) else { return Ok(()) };
    let Some(journal) = Journal::begin_first(dir.path()) else { return Ok(()) };
    for name in Vault::open(&spec.means.vault)?.referenced_by(&manifest)? {
        journal.note(&name);
    }
    Ok(())
}

/// Opens the vault for chunks of this much memory, which no list may ever refer to. Fails unless it has room to spare.
pub(crate) fn open_ahead(spec: &LaunchSpec, class: TrafficClass, memory_bytes: u64) -> io::Result<Vault> {
    let vault = Vault::open_as(&spec.means.vault, class)?;
    let room_bytes = memory_bytes.saturating_mul(ROOM_FACTOR);
    vault.expect(room_bytes, true)?;
    if in_depot::uses_depot(spec) && in_depot::spare_room(spec, room_bytes)? < room_bytes {
        return Err(io::ErrorKind::QuotaExceeded.into());
    }
    Ok(room::for_writing(vault, spec, room::ahead_claim(spec)))
}

/// Stores the memory of a running job as the chunks that its dump would have. Stops when a dump begins.
pub fn copy_ahead(dir: &JobDir) -> io::Result<()> {
    let spec = dir.read_launch()?;
    let cgroups = Cgroups::detect(&Linux)?;
    let memory_bytes = cgroups.anonymous_bytes(&Linux, &spec.cgroup());
    let vault = open_ahead(&spec, TrafficClass::Background, memory_bytes)?;

    let salt = job_salt(dir)?;
    let journal = Journal::resume(dir.path());
    let mut on_chunk = |name: blake3::Hash| {
        journal.note(&name);
        if handover::is_under_way(dir) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    let mut stored_bytes = 0;
    for pid in cgroups.processes(&Linux, &spec.cgroup()) {
        if stored_bytes >= memory_bytes || handover::is_under_way(dir) {
            break;
        }
        let Ok(memory) = LiveMemory::open(pid) else { continue };
        // The pid may have passed to a process outside the job before its memory was opened.
        if cgroups.processes(&Linux, &spec.cgroup()).contains(&pid) {
            stored_bytes += vault.store_memory(salt, memory.contents, &memory.present, &mut on_chunk)?;
        }
    }
    Ok(())
}
