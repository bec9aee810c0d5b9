//! What the leader knows besides the replicated state. It is lost when the leader changes.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use arc_swap::ArcSwap;
use gpun_core::{
    MemoryMib, NodeId, TimeMs,
    gpu::Reading,
    node::{Liveness, Node},
};
use gpun_sched::Plan;

use super::{feed::SyncFormat, stats::Stats};

/// What a node's stream last said.
#[derive(Debug, Clone, Default)]
pub struct Health {
    /// When.
    pub last_contact: TimeMs,
    /// Load, in hundredths.
    pub load_hundredths: Option<u32>,
    /// Free memory.
    pub memory_unused: Option<MemoryMib>,
    /// Where its steps are reached over the network.
    pub steps_at: Option<SocketAddr>,
    /// How its GPUs are used.
    pub readings: Vec<Reading>,
    /// What it said at the beginning.
    pub greeting: Option<Greeting>,
}

/// What a node says of itself beside its inventory.
#[derive(Debug, Clone, Copy)]
pub struct Greeting {
    /// The version of entries that it reads.
    pub version: u16,
    /// The cluster's key that it trusts, if it says so.
    pub cluster: Option<gpun_proto::trust::PublicKey>,
    pub sync_format: SyncFormat,
}

/// What the loop knows and readers show; none of it is replicated.
#[derive(Default)]
pub struct Volatile {
    /// The last plan; its verdicts are the words on waiting jobs.
    pub plan: ArcSwap<Plan>,
    /// What nodes last said.
    pub health: Mutex<BTreeMap<NodeId, Health>>,
    /// What was done so far.
    pub stats: Stats,
}

impl Volatile {
    /// What a node last said.
    pub fn health_of(&self, node: NodeId) -> Health {
        self.health.lock().ok().and_then(|health| health.get(&node).cloned()).unwrap_or_default()
    }

    /// How a node's GPUs are used; nothing is known of one that is down.
    pub fn readings_of(&self, node: &Node) -> Vec<Reading> {
        if node.liveness == Liveness::Up { self.health_of(node.id).readings } else { Vec::new() }
    }
}

/// The controller as shown.
#[derive(Debug, Clone)]
pub struct About {
    /// Its host.
    pub host: String,
    /// When it started.
    pub started: TimeMs,
    /// The cluster's folder.
    pub cluster_dir: String,
    /// More that the configuration says.
    pub more: Arc<Vec<(String, String)>>,
}
