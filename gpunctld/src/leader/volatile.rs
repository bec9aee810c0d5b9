//! The leader's knowledge beyond the replicated state. It is lost when the leader changes.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
};

use arc_swap::ArcSwap;
use gpun_core::{
    JobId, MemoryMib, NodeId, TimeMs,
    gpu::GpuReading,
    node::{Liveness, Node},
};
use gpun_sched::Plan;

use super::stats::Stats;

/// The latest news from a node's stream.
#[derive(Debug, Clone, Default)]
pub(crate) struct NodeHealth {
    /// The time of the node's last message, by this machine's clock. Zero if it has not spoken to this leader.
    pub last_contact: TimeMs,
    pub load_hundredths: Option<u32>,
    pub memory_unused: Option<MemoryMib>,
    pub disk: Option<gpun_proto::pb::NodeDisk>,
    /// The address at which the node serves steps over the network, if it does.
    pub steps_at: Option<SocketAddr>,
    /// The usage of the node's GPUs.
    pub readings: Vec<GpuReading>,
    pub greeting: Option<Greeting>,
}

/// The facts that a node states at the start of a stream, apart from its inventory.
#[derive(Debug, Clone)]
pub(crate) struct Greeting {
    /// The addresses that the machine says it has. Nothing may connect to them on its word.
    pub addresses: Arc<[IpAddr]>,
    /// The version of entries that the node reads.
    pub version: u16,
    /// The cluster's key that the node trusts, if it names one.
    pub cluster: Option<gpun_proto::trust::PublicKey>,
}

/// The unreplicated state that the leader's loop writes and the API shows.
#[derive(Default)]
pub(crate) struct VolatileState {
    /// The last plan. Its verdicts are the reasons that are shown for waiting jobs.
    pub plan: ArcSwap<Plan>,
    pub health: Mutex<BTreeMap<NodeId, NodeHealth>>,
    pub stats: Stats,
}

impl VolatileState {
    /// Returns the latest news from a node, or the default if it has not spoken to this leader.
    pub(crate) fn health_of(&self, node: NodeId) -> NodeHealth {
        let Ok(health) = self.health.lock() else { return NodeHealth::default() };
        health.get(&node).cloned().unwrap_or_default()
    }

    /// Returns the most memory that a job now uses on one of a node's GPUs.
    pub(crate) fn gpu_memory_of(&self, job: JobId, node: NodeId) -> Option<MemoryMib> {
        let shares = self.health_of(node).readings.into_iter().flat_map(|reading| reading.jobs);
        shares.filter(|(holder, _)| *holder == job).map(|(_, usage)| usage.memory).max()
    }

    /// Returns the usage of a node's GPUs, or nothing if the node is not up.
    pub(crate) fn readings_of(&self, node: &Node) -> Vec<GpuReading> {
        if node.liveness == Liveness::Up { self.health_of(node.id).readings } else { Vec::new() }
    }
}

/// Facts about this controller's process, as clients are shown them.
#[derive(Debug, Clone)]
pub(crate) struct ControllerInfo {
    pub host: String,
    pub started: TimeMs,
    /// The canonical path of the cluster's folder.
    pub cluster_dir: String,
    /// Further settings as names and values, in the order in which to show them.
    pub more: Arc<Vec<(String, String)>>,
}
