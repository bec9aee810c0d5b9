//! Decides whether a node offers to run sealed jobs: only if such a job has started on its machine.
//!
//! A trial that passes leaves a proof in the cluster's folder, which names its conditions: the boot, the programs, and
//! whether the machine had a route. All nodes of the machine share the proof, so neither a second node nor a restart
//! costs a trial. A node tries again when the conditions change, when a job gets no network, when `gpun doctor` comes
//! to another result, and some minutes after a failure.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use anyhow::{Result, bail, ensure};
use gpun_host::file::{ignore_not_found, replace_unsynced};
use gpun_host::log::Discard as _;
use gpun_proto::step::SOCKET_FOLDER;
use tokio::sync::watch;

use super::{names_full_disk, sealed_trial, trial};
use crate::config::MachineConfig;
use crate::container::network;
use crate::launch::attempts::boot_id;
use crate::launch::spec::SEALING_PROOF;
use crate::sys::find_program;

/// How long a starting node waits for the first trial. It then continues without the offer, so that its other jobs keep
/// their lease.
const FIRST_TRIAL_WAIT: Duration = Duration::from_secs(15);

/// The time between two comparisons of the conditions.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The time after which a failed trial is repeated under the same conditions.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);

fn proof_file(cluster_dir: &Path) -> PathBuf {
    cluster_dir.join(SOCKET_FOLDER).join(SEALING_PROOF)
}

/// The conditions under which a trial would run now, and those of the last one that passed.
#[derive(PartialEq, Eq)]
struct SealingEvidence {
    conditions: String,
    proof: Option<String>,
    /// A trial that has failed is repeated when the disk has room again.
    has_room: bool,
}

impl SealingEvidence {
    fn read(machine: &MachineConfig, cluster_dir: &Path) -> Self {
        let has_route = network::default_route_interface().is_some();
        let mut conditions = format!("version {}\nboot {}\nroute {has_route}\n", gpun_host::VERSION, boot_id());
        for path in [machine.runtime().ok(), network::find_pasta(), find_program("nft")].into_iter().flatten() {
            if let Ok(file) = fs::metadata(&path) {
                conditions += &format!("{} {} {}.{}\n", path.display(), file.ino(), file.ctime(), file.ctime_nsec());
            }
        }
        let has_room = gpun_disk::account_of(cluster_dir).is_ok_and(|disk| disk.room(gpun_disk::Need::Start) > 0);
        Self { conditions, has_room, proof: fs::read_to_string(proof_file(cluster_dir)).ok() }
    }

    fn is_proven(&self) -> bool {
        self.proof.as_ref() == Some(&self.conditions)
    }
}

/// Says whether a trial runs although there is a valid proof.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RepeatTrial {
    Always,
    UnlessProven,
}

/// Starts a sealed job, and writes or removes the proof.
pub(super) fn try_start(machine: &MachineConfig, cluster_dir: &Path, shim: &Path, repeat: RepeatTrial) -> Result<()> {
    trial::in_scratch_folder(machine, cluster_dir, sealed_trial::FOLDER, |machine, dir| {
        // This is read under the folder's lock, because another node's trial may have passed during the wait for it.
        let evidence = SealingEvidence::read(machine, cluster_dir);
        if repeat == RepeatTrial::UnlessProven && evidence.is_proven() {
            return Ok(());
        }
        let started = sealed_trial::start(machine, dir, shim);
        let proof = proof_file(cluster_dir);
        // The proof's folder is missing on a machine without a node, which needs no proof.
        ignore_not_found(match &started {
            Ok(()) => replace_unsynced(&proof, evidence.conditions.as_bytes(), 0o644),
            Err(error) if names_full_disk(&format!("{error:#}")) => Ok(()),
            Err(_) => fs::remove_file(&proof),
        })?;
        started
    })
}

/// Starts a sealed job unless one has started under the same conditions. `gpund try-sealing` calls it.
pub fn prove(machine: &MachineConfig, cluster_dir: &Path, shim: &Path) -> Result<()> {
    try_start(machine, cluster_dir, shim, RepeatTrial::UnlessProven)
}

/// Starts a thread that keeps the returned value `true` while sealed jobs start here, and waits briefly for its first
/// result.
pub fn watch(machine: &MachineConfig, cluster_dir: &Path) -> io::Result<watch::Receiver<bool>> {
    let watcher = SealingWatcher {
        machine: machine.clone(),
        cluster_dir: cluster_dir.to_owned(),
        gpund: std::env::current_exe()?,
    };
    let (offer, receiver) = watch::channel(false);
    let (trial_done, first_trial) = mpsc::channel();
    thread::Builder::new().name("sealing".to_owned()).spawn(move || watcher.run(&offer, &trial_done))?;
    #[expect(clippy::let_underscore_must_use, reason = "the timeout only ends the wait")]
    let _ = first_trial.recv_timeout(FIRST_TRIAL_WAIT);
    Ok(receiver)
}

struct SealingWatcher {
    machine: MachineConfig,
    cluster_dir: PathBuf,
    gpund: PathBuf,
}

impl SealingWatcher {
    /// Checks again and again, publishes each result in `offer`, and then signals `trial_done`.
    fn run(&self, offer: &watch::Sender<bool>, trial_done: &mpsc::Sender<()>) {
        loop {
            let conditions = self.evidence().conditions;
            let checked = self.check();
            let can_seal = checked.is_ok();
            if let Err(error) = checked {
                tracing::warn!("jobs with --workspace=sync cannot run here: {error:#}");
            }
            // The conditions are those from before the trial, so that a change during it leads to another.
            let evidence = SealingEvidence { conditions, ..self.evidence() };
            if *offer.borrow() != can_seal {
                offer.send_replace(can_seal);
            }
            trial_done.send(()).ignore_closed();
            let finished = Instant::now();
            while self.evidence() == evidence && (can_seal || finished.elapsed() < RETRY_INTERVAL) {
                thread::sleep(CHECK_INTERVAL);
            }
        }
    }

    fn evidence(&self) -> SealingEvidence {
        SealingEvidence::read(&self.machine, &self.cluster_dir)
    }

    /// Fails with the reason why no sealed job starts. The trial runs in a process of its own, which cleans up even if
    /// the daemon exits.
    fn check(&self) -> Result<()> {
        if let Some(lacking) = network::lacking() {
            bail!(lacking);
        }
        if self.evidence().is_proven() {
            return Ok(());
        }
        let output =
            Command::new(&self.gpund).arg("try-sealing").arg(&self.cluster_dir).stdin(Stdio::null()).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(())
    }
}
