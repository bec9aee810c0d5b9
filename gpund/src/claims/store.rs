//! Keeps each claim in a file of its own, so that claims can be made and ended beside a daemon that does not answer.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use gpun_core::MemoryMib;
use gpun_core::lending::LendingRoom;
use gpun_host::log::Discard as _;
use gpun_node::memory::MachineMemory;
use gpun_proto::DRAIN_CLAIM;
use gpun_proto::pb::owner_ask::Ask;

use super::{Claim, Claims, Moment, SHUTDOWN_CLAIM, add_gpus_by_file, check_name};
use crate::eviction::{self, EvictionOrder};
use crate::launch::attempts::boot_id;
use crate::launch::folder::{read_json, write_json};
use crate::launch::gpus::GpuSet;
use crate::sys::{ignore_not_found, probe, process};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct ClaimStore {
    node_dir: PathBuf,
    boot: String,
    claims: Claims,
    /// The claims that are in force without a file: a shutdown's, and those for which the disk was too full.
    unstored: BTreeMap<String, Claim>,
}

impl ClaimStore {
    pub(crate) fn open(node_dir: &Path) -> Self {
        Self { node_dir: node_dir.to_owned(), boot: boot_id(), claims: read(node_dir), unstored: BTreeMap::new() }
    }

    pub(crate) fn claims(&self) -> &Claims {
        &self.claims
    }

    /// Reads the files again, and removes the claims that have ended. Returns when to call this again.
    pub(crate) fn refresh(&mut self) -> Option<Duration> {
        self.claims = read(&self.node_dir);
        for (name, claim) in std::mem::take(&mut self.unstored) {
            if name == SHUTDOWN_CLAIM || write(&self.node_dir, &name, &claim).is_err() {
                self.unstored.insert(name.clone(), claim.clone());
            }
            self.claims.0.insert(name, claim);
        }
        if self.claims.is_empty() {
            return None;
        }
        let lasting = self.claims.without_ended(&self.moment());
        self.change_to(&lasting).warn_err("cannot remove a claim that has ended");
        self.claims = lasting;
        Some(CHECK_INTERVAL)
    }

    /// Carries out a request of the user `uid`, on a node that has `found` all or none of its `gpu_count` GPUs.
    ///
    /// A claim that cannot be written is refused, because a restart would undo it. But a full disk is a reason to take a
    /// machine back, so that claim is written later.
    pub(crate) fn apply(&mut self, mut ask: Ask, found: &GpuSet, gpu_count: u32, uid: u32) -> Result<(), String> {
        if let Ask::Claim(request) = &mut ask {
            add_gpus_by_file(request, found);
        }
        let claims = self.claims.after(ask, gpu_count, uid, &self.moment())?;
        self.change_to(&claims).map_err(|error| format!("cannot write to {}: {error}", self.node_dir.display()))?;
        self.claims = claims;
        Ok(())
    }

    pub(crate) fn has_unstored(&self) -> bool {
        !self.unstored.is_empty()
    }

    fn moment(&self) -> Moment<'_> {
        Moment { now: probe::now(), boot: &self.boot, start_ticks: &start_ticks }
    }

    fn change_to(&mut self, new: &Claims) -> io::Result<()> {
        for name in self.claims.0.keys().filter(|name| !new.0.contains_key(*name)) {
            tracing::info!(name, "a claim of the machine's owner has ended");
            ignore_not_found(fs::remove_file(file(&self.node_dir, name)))?;
            self.unstored.remove(name);
        }
        for (name, claim) in new.0.iter().filter(|(name, claim)| self.claims.0.get(*name) != Some(claim)) {
            tracing::info!(name, ?claim, "received a claim of the machine's owner");
            if name != SHUTDOWN_CLAIM && write_if_room(&self.node_dir, name, claim)? {
                self.unstored.remove(name);
            } else {
                self.unstored.insert(name.clone(), claim.clone());
            }
        }
        Ok(())
    }
}

/// Returns what a machine can lend whose node has `node_cpus`.
pub(crate) fn machine_size(node_cpus: u32) -> LendingRoom {
    let memory = probe::machine_memory().map_or(MemoryMib(u64::MAX), MachineMemory::lendable);
    LendingRoom::new(node_cpus.max(probe::usable_cpus() as u32), memory)
}

fn start_ticks(pid: u32) -> Option<u64> {
    process::start_ticks(&String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/stat")).ok()?))
}

fn folder(node_dir: &Path) -> PathBuf {
    node_dir.join("claims")
}

fn file(node_dir: &Path, name: &str) -> PathBuf {
    if name == DRAIN_CLAIM { eviction::file(node_dir) } else { folder(node_dir).join(format!("{name}.json")) }
}

/// Returns the claims that have a file. One that cannot be read keeps new jobs off the whole machine.
pub(crate) fn read(node_dir: &Path) -> Claims {
    let files = fs::read_dir(folder(node_dir)).into_iter().flatten().flatten();
    let named = files.filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".json")?.to_owned()));
    let names = named.filter(|name| check_name(name).is_ok()).chain([DRAIN_CLAIM.to_owned()]);
    let claims = names.filter_map(|name| match read_json(&file(node_dir, &name)) {
        Ok(claim) => Some((name, claim)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => Some((name, Claim::of(EvictionOrder::unreadable(&error)))),
    });
    Claims(claims.collect())
}

fn write(node_dir: &Path, name: &str, claim: &Claim) -> io::Result<()> {
    fs::create_dir_all(folder(node_dir))?;
    write_json(&file(node_dir, name), claim, true)
}

/// Returns false if the disk is full.
fn write_if_room(node_dir: &Path, name: &str, claim: &Claim) -> io::Result<bool> {
    match write(node_dir, name, claim) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            tracing::warn!(%error, "cannot store the owner's claim; carrying it out, and storing it when there is room");
            Ok(false)
        }
        written => written.map(|()| true),
    }
}
