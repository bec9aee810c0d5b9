//! Runs `gpun doctor --gpu` for a node that has no current result, so that nobody has to remember it.

use std::process::{Child, Command};
use std::time::{Duration, Instant};

use super::{NodeGpus, nvidia, probe};
use crate::claims;
use crate::launch::gpus::GpuUnit;

/// The time between two trials. One may end without a result, as when a job takes its GPU first.
const RETRY_INTERVAL: Duration = Duration::from_secs(600);

pub(super) struct OwnTrial {
    command: Command,
    running: Option<Child>,
    last_start: Option<Instant>,
}

impl OwnTrial {
    pub(super) fn new(command: Command) -> Self {
        Self { command, running: None, last_start: None }
    }

    /// Starts a trial if one of the `idle` GPUs needs one, unless the owner has taken the node back, a reboot is due, or
    /// CUDA does not work. Returns whether a trial runs.
    pub(super) fn advance<'a>(&mut self, gpus: &NodeGpus, mut idle: impl Iterator<Item = &'a GpuUnit>) -> bool {
        self.running.take_if(|trial| !matches!(trial.try_wait(), Ok(None)));
        if self.running.is_some() || self.last_start.is_some_and(|start| start.elapsed() < RETRY_INTERVAL) {
            return self.running.is_some();
        }
        let results = gpus.trial_results();
        if !idle.any(|unit| results.is_due(unit) && probe::reason_to_withhold(&gpus.node_dir, unit).is_none())
            || nvidia::is_driver_replaced(&gpus.found)
            || !claims::read(&gpus.node_dir).is_empty()
        {
            return false;
        }
        self.last_start = Some(Instant::now());
        tracing::info!("`gpun doctor --gpu` has no current result; running it");
        let spawned = self.command.spawn();
        self.running = spawned.inspect_err(|error| tracing::error!(%error, "cannot start `gpun doctor --gpu`")).ok();
        self.running.is_some()
    }
}
