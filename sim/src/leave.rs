//! Simulates the dumps of a job, from which it can resume on another node.
//!
//! The simulation needs no vault, because a checkpoint's digest encodes its whole content: a [`Progress`].

use gpun_core::{Digest, JobId};
use gpun_node::{agent::Key, phase::Leaving};

use crate::{dice::Dice, message::Ms};

/// The content of a simulated checkpoint: how far a script had come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    pub job: JobId,
    /// The attempt that first started the script.
    pub begun: u32,
    /// How long the script had run, over all attempts.
    pub ran: Ms,
}

impl Progress {
    /// Encodes the checkpoint as its digest.
    pub fn digest(self) -> Digest {
        let mut bytes = [1; 32];
        bytes[..4].copy_from_slice(&self.job.0.to_be_bytes());
        bytes[4..8].copy_from_slice(&self.begun.to_be_bytes());
        bytes[8..16].copy_from_slice(&self.ran.to_be_bytes());
        Digest(bytes)
    }

    /// Decodes a digest that [`Self::digest`] made.
    pub fn read(digest: &Digest) -> Self {
        let bytes = &digest.0;
        Self {
            job: JobId(read_big_endian(&bytes[0..4]) as u32),
            begun: read_big_endian(&bytes[4..8]) as u32,
            ran: read_big_endian(&bytes[8..16]),
        }
    }

    /// Returns the supervisor's report that this checkpoint was taken at `at_ms`.
    pub fn saved(self, at_ms: u64) -> Leaving {
        let name = self.digest().to_string();
        Leaving::Saved { manifest: name, bytes: 1, at_ms, paused_ms: 0, steps: Vec::new(), gpus: None, gpu_mib: None }
    }
}

fn read_big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

/// The result of an order to save a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SaveOutcome {
    /// The job is saved and exits.
    Saved,
    /// The job cannot be saved and keeps running.
    Refused,
    /// Saving hangs for ever.
    Stuck,
}

/// Returns how a save that begins at `now` ends, and how long it takes.
pub fn fate(seed: u64, key: Key, now: Ms) -> (SaveOutcome, Ms) {
    let mut dice = Dice::new(seed ^ (u64::from(key.job.0) << 32) ^ (u64::from(key.attempt.0) << 16) ^ now);
    let fate = match dice.range(0, 19) {
        0..=14 => SaveOutcome::Saved,
        15..=18 => SaveOutcome::Refused,
        _ => SaveOutcome::Stuck,
    };
    let duration = dice.choose(&[100, 1_000, 8_000]).unwrap_or(100) + dice.range(0, 500);
    (fate, duration)
}

/// Returns true if this attempt fails to restore its checkpoint.
pub fn is_refused(seed: u64, key: Key) -> bool {
    Dice::new(seed ^ 0x9e57 ^ (u64::from(key.job.0) << 32) ^ u64::from(key.attempt.0)).percent(10)
}
