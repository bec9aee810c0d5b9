//! Jobs that leave a node and go on elsewhere, as a job's supervisor does it. The vault is never needed: the name of a checkpoint says
//! all that is in it.

use gpun_core::{Digest, JobId};
use gpun_node::{agent::Key, phase::Leaving};

use crate::{dice::Dice, message::Ms};

/// How far a script had come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// Of this job.
    pub job: JobId,
    /// The attempt that began it.
    pub begun: u32,
    /// How long it had run by then.
    pub ran: Ms,
}

impl Progress {
    /// The checkpoint's name.
    pub fn digest(self) -> Digest {
        let mut bytes = [1; 32];
        bytes[..4].copy_from_slice(&self.job.0.to_be_bytes());
        bytes[4..8].copy_from_slice(&self.begun.to_be_bytes());
        bytes[8..16].copy_from_slice(&self.ran.to_be_bytes());
        Digest(bytes)
    }

    /// Reads a checkpoint by its name.
    pub fn read(digest: &Digest) -> Self {
        let number =
            |from: usize, to: usize| digest.0[from..to].iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        Self { job: JobId(number(0, 4) as u32), begun: number(4, 8) as u32, ran: number(8, 16) }
    }

    /// What the supervisor says of it.
    pub fn saved(self, at_ms: u64) -> Leaving {
        let name = self.digest().0.iter().map(|byte| format!("{byte:02x}")).collect();
        Leaving::Saved { manifest: name, bytes: 1, at_ms, steps: Vec::new(), gpus: None }
    }
}

/// What becomes of a job that is to be saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// It is saved, and gone.
    Saved,
    /// It can't be, and runs on.
    Refused,
    /// Whoever saves it hangs.
    Stuck,
}

/// How that goes, and how long it takes.
pub fn fate(seed: u64, key: Key, now: Ms) -> (Fate, Ms) {
    let mut dice = Dice::new(seed ^ (u64::from(key.job.0) << 32) ^ (u64::from(key.attempt.0) << 16) ^ now);
    let fate = match dice.range(0, 19) {
        0..=14 => Fate::Saved,
        15..=18 => Fate::Refused,
        _ => Fate::Stuck,
    };
    (fate, dice.choose(&[100, 1_000, 8_000]).unwrap_or(100) + dice.range(0, 500))
}

/// True if a job can't go on from its checkpoint here.
pub fn is_refused(seed: u64, key: Key) -> bool {
    Dice::new(seed ^ 0x9e57 ^ (u64::from(key.job.0) << 32) ^ u64::from(key.attempt.0)).percent(10)
}
