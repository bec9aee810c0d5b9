//! Tells the dumpers of jobs which GPUs the machine's owner waits for, so that they release those early.

use std::collections::BTreeMap;

use gpun_node::agent::{Held, Key, Stage};

use super::Daemon;
use crate::checkpoint::gpu;

/// Whether the GPUs of each attempt are claimed, as this daemon has last written it.
#[derive(Default)]
pub(super) struct GpuClaims(BTreeMap<Key, bool>);

impl Daemon {
    /// Brings the claims up to date. This precedes the agent's turn, so that a supervisor finds a claim withdrawn when
    /// it is told that its job stays.
    pub(super) fn update_gpu_claims(&mut self) {
        let written = std::mem::take(&mut self.gpu_claims.0);
        for (&key, held) in &self.node.ledger.view.held {
            if held.wish.gpus.is_empty() || matches!(held.stage, Stage::Ready | Stage::Ended { .. }) {
                continue;
            }
            // A job with `--signal` has been promised that it can save its own work if its dump fails.
            let is_claimed = held.warning.is_none() && self.owner_waits_for_gpus(key, held);
            if written.get(&key) != Some(&is_claimed) {
                let dir = self.disk.job_dir(key);
                let result = if is_claimed { gpu::claim(&dir) } else { gpu::withdraw_claim(&dir) };
                if let Err(error) = result {
                    tracing::warn!(job = %key, %error, "cannot record whether the owner waits for a job's GPUs");
                }
            }
            self.gpu_claims.0.insert(key, is_claimed);
        }
    }

    /// Returns whether the owner's claim sends a job away, or the policy does so for the owner's program on its GPU.
    fn owner_waits_for_gpus(&self, key: Key, held: &Held) -> bool {
        if self.claims.claims().eviction_of(&held.wish.gpus).is_some() {
            return true;
        }
        self.lender.leaving().contains(&key)
            && self.site.gpus.used_by_others().iter().any(|gpu| held.wish.gpus.contains(gpu))
    }
}
