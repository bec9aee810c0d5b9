//! Runs `gpun doctor --gpu` for a node that has no current result, so that nobody has to remember it.

use std::process::{Child, Command};
use std::time::{Duration, Instant};

use super::monitor::GpuJobCache;
use super::{NodeGpus, nvidia, probe};
use crate::claims;
use crate::launch::gpus::{GpuSet, GpuUnit};

/// The time between two trials that the owner has not interrupted. One may end without a result, as for lack of memory.
const RETRY_INTERVAL: Duration = Duration::from_secs(600);

pub(super) struct OwnTrial {
    command: Command,
    running: Option<Child>,
    last_start: Option<Instant>,
    /// The UUIDs of the GPUs that are tried as soon as they have no job and the owner has no claim.
    pub awaited: Vec<String>,
}

impl OwnTrial {
    pub(super) fn new(command: Command) -> Self {
        Self { command, running: None, last_start: None, awaited: Vec::new() }
    }

    /// Starts a trial if one of the `candidates` needs one and is idle, unless the owner has a claim on the node, a
    /// reboot is due, or CUDA does not work. Returns whether a trial runs.
    pub(super) fn advance<'a>(
        &mut self,
        gpus: &NodeGpus,
        candidates: impl Iterator<Item = &'a GpuUnit>,
        is_idle: impl Fn(&GpuUnit) -> bool,
    ) -> bool {
        let is_claimed = !claims::read(&gpus.node_dir).is_empty();
        self.last_start.take_if(|start| is_claimed || start.elapsed() >= RETRY_INTERVAL);
        self.running.take_if(|trial| !matches!(trial.try_wait(), Ok(None)));
        if self.running.is_some() {
            return true;
        }
        let results = gpus.trial_results();
        let mut due: Vec<&GpuUnit> = candidates
            .filter(|unit| results.is_due(unit) && probe::reason_to_withhold(&gpus.node_dir, unit).is_none())
            .collect();
        if !due.is_empty() && (self.last_start.is_some() || nvidia::is_driver_replaced(&gpus.found)) {
            due.clear();
        }
        self.awaited = due.iter().map(|unit| unit.uuid.clone()).collect();
        if is_claimed || !due.into_iter().any(is_idle) {
            return false;
        }
        self.last_start = Some(Instant::now());
        tracing::info!("`gpun doctor --gpu` has no current result; running it");
        let spawned = self.command.spawn();
        self.running = spawned.inspect_err(|error| tracing::error!(%error, "cannot start `gpun doctor --gpu`")).ok();
        self.running.is_some()
    }
}

impl NodeGpus {
    /// Returns whether the trial is about to take one of these GPUs. A job that got it first could never be saved, and
    /// on a busy cluster there would always be such a job.
    pub(crate) fn is_trial_next(&self, given: &GpuSet) -> bool {
        let awaited = self.latest.lock().map(|latest| latest.awaiting_trial.clone()).unwrap_or_default();
        let mut jobs = GpuJobCache::default();
        given.units.iter().any(|unit| {
            awaited.contains(&unit.uuid)
                && claims::read(&self.node_dir).is_empty()
                && !jobs.current(&self.node_dir).any(|job| job.has(unit))
        })
    }
}
