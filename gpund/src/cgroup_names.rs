//! Names the cgroups of a cluster's nodes on this machine.

use std::path::Path;

use crate::sys::text::to_hex;
use sha2::{Digest as _, Sha256};

/// The folder, within the cluster's, for the trials of GPUs. They have their own, so that `gpun up` does not wait for one.
pub(crate) const GPU_TRIAL_FOLDER: &str = "doctor-gpu";

/// Returns the parent cgroup of a node's jobs. It differs between the nodes and clusters that share a machine.
pub fn cgroup_parent(cluster_dir: &Path, node_name: &str) -> String {
    let node: String = node_name.chars().map(|c| if c.is_ascii_alphanumeric() || c == '-' { c } else { '_' }).collect();
    cgroup_prefix(cluster_dir) + &node
}

/// Returns what [`cgroup_parent`] begins with for the cluster of the node in `node_dir`, and for the trials of its GPUs.
pub(crate) fn own_cgroups(node_dir: &Path) -> Vec<String> {
    let cluster_dir = node_dir.ancestors().nth(2).unwrap_or(node_dir);
    vec![cgroup_prefix(cluster_dir), cgroup_prefix(&cluster_dir.join(GPU_TRIAL_FOLDER))]
}

fn cgroup_prefix(cluster_dir: &Path) -> String {
    let cluster = to_hex(&Sha256::digest(cluster_dir.as_os_str().as_encoded_bytes()));
    format!("/gpun_{}_", cluster.get(..8).unwrap_or(&cluster))
}
