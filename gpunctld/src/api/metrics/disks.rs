//! Metrics of the disk that holds each node's folder. A node that has not reported its disk has no line.

use gpun_core::{State, settings::PrivateData};
use gpun_proto::pb::NodeDisk;

use super::{is_private, page::MetricsPage};
use crate::leader::volatile::VolatileState;

/// Each metric's name, help text and value.
const METRICS: [(&str, &str, fn(NodeDisk) -> u64); 2] = [
    ("gpunion_node_disk_bytes", "Size of the node's disk", |disk| disk.size),
    ("gpunion_node_disk_room_bytes", "Bytes that fit beside the owner's reserve before caches give way", |disk| {
        disk.room
    }),
];

pub(super) fn write_disks(page: &mut MetricsPage, state: &State, volatile: &VolatileState) {
    if is_private(state, &[PrivateData::Nodes]) {
        return;
    }
    let disks: Vec<_> =
        state.nodes().filter_map(|node| Some((&node.name, volatile.health_of(node.id).disk?))).collect();
    for (name, help, value_of) in METRICS {
        let lines = disks.iter().map(|(node, disk)| (vec![("node", (*node).clone())], value_of(*disk)));
        page.gauges_with_labels(name, help, lines);
    }
}
