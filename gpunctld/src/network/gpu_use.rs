//! Puts what is new in a node's daily totals into the log. See [`gpun_core::gpu_use`].

use std::time::Duration;

use gpun_core::{
    Command, NodeId,
    gpu_use::{DAYS_KEPT, GpuUseByDay, GpuUseRecord},
    mirror::{Table, decode},
};
use gpun_raft_store::{BoxError, MirrorRead, Store};
use tokio::time::Instant;

use crate::log::{
    app::StateMachine,
    propose::{Proposer, clock_now},
};

/// A stream's totals are recorded once in this time multiplied by the number of nodes. So the log gets at most 1,000
/// entries an hour, and one for each new stream, whatever the size of the cluster.
const INTERVAL_PER_NODE: Duration = Duration::from_millis(3600);

const MESSAGE_BYTES_MAX: usize = DAYS_KEPT * 256;

/// Receives the totals of one stream.
pub(super) struct GpuUseInbox {
    node: NodeId,
    due: Instant,
}

impl GpuUseInbox {
    pub(super) fn new(node: NodeId) -> Self {
        Self { node, due: Instant::now() }
    }

    /// Records a message in the background, or drops it if it is early. The next one covers the same days.
    pub(super) fn receive(&mut self, message: Vec<u8>, store: &Store<StateMachine>, proposer: &Proposer) {
        if Instant::now() < self.due {
            return;
        }
        self.due = Instant::now() + INTERVAL_PER_NODE * store.view().view.nodes().count() as u32;
        let node = self.node;
        let recording = record(node, message, store.clone(), proposer.clone());
        tokio::spawn(async move {
            if let Err(error) = recording.await {
                tracing::warn!(node = node.0, %error, "cannot record the use of a node's GPUs; the node will repeat it");
            }
        });
    }
}

async fn record(id: NodeId, message: Vec<u8>, store: Store<StateMachine>, proposer: Proposer) -> Result<(), BoxError> {
    if message.len() > MESSAGE_BYTES_MAX {
        return Err("its message is too long".into());
    }
    let state = store.view().view.clone();
    let Some(node) = state.node(id) else { return Ok(()) };
    let plausible = state.plausible_gpu_use(node, &decode(&message)?, clock_now());
    let name = node.name.clone();
    let mirror = store.mirror();
    let days = tokio::task::spawn_blocking(move || keep_new(&*mirror, &name, plausible)).await??;
    if !days.is_empty() {
        proposer.propose(Command::RecordGpuUse { node: id, days }).await?;
    }
    Ok(())
}

/// Returns the totals that cover more than the stored ones.
fn keep_new(mirror: &dyn MirrorRead, machine: &str, days: GpuUseByDay) -> Result<GpuUseByDay, BoxError> {
    let mut new = GpuUseByDay::new();
    for (day, used) in days {
        let is_new = match mirror.get(Table::GpuUse as u8, &day.key(machine))? {
            Some(stored) => used.supersedes(&decode::<GpuUseRecord>(&stored)?.used),
            None => true,
        };
        if is_new {
            new.insert(day, used);
        }
    }
    Ok(new)
}

#[cfg(test)]
mod tests {
    use gpun_core::{
        gpu_use::{Day, GpuUse},
        mirror::encode,
    };
    use gpun_raft_store::{MemMirror, MirrorBatch};

    use super::*;

    #[test]
    fn a_repeated_or_smaller_total_stays_out_of_the_log() {
        let total = |measured_ms| GpuUse { measured_ms, ..GpuUse::default() };
        let mut batch = MirrorBatch::new();
        batch.put(Table::GpuUse as u8, &Day(1).key("n1"), encode(&GpuUseRecord { lab: None, used: total(5) }));
        let mut mirror = MemMirror::new();
        mirror.write(&batch);
        for (machine, day, ms, kept) in
            [("n1", 1, 5, 0), ("n1", 1, 4, 0), ("n1", 1, 6, 1), ("n1", 2, 1, 1), ("n2", 1, 1, 1)]
        {
            let new = keep_new(&mirror, machine, [(Day(day), total(ms))].into()).unwrap();
            assert_eq!(new.len(), kept, "{machine} {day} {ms}");
        }
    }
}
