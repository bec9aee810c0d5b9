//! The cluster: there is one.

use gpun_core::accounting::ROOT;
use serde_json::{Value, json};

use super::{
    Site, association,
    filter::{Filter, Known},
    tres::Resources,
};
use crate::{rest::query::Query, sacctmgr::World};

/// The number of Slurm 24.11's protocol.
const RPC_VERSION: u32 = 10752;

/// A machine may run several nodes.
const FLAG: &str = "MULTIPLE_SLURMD";

pub(super) const KNOWN: Known = Known {
    parser: "CLUSTER_CONDITION",
    names: &[
        "classification",
        "cluster",
        "federation",
        "flags",
        "format",
        "rpc_version",
        "update_time",
        "usage_end",
        "usage_start",
    ],
    booleans: &["with_deleted", "with_usage"],
};

/// The cluster, if the name and the query mean it.
pub(super) fn list(name: Option<&str>, query: &Query, world: &World, site: &Site, resources: &Resources) -> Vec<Value> {
    let own = [
        ("classification", "UNCLASSIFIED"),
        ("cluster", &world.cluster),
        ("federation", ""),
        ("flags", FLAG),
        ("rpc_version", &RPC_VERSION.to_string()),
    ];
    let is_meant = name.is_none_or(|name| name == world.cluster.to_lowercase())
        && own.iter().all(|(name, value)| Filter::of(query, name).allows(value));
    if !is_meant {
        return Vec::new();
    }
    // Before the first account is added, root has no association.
    let root = world.book.associations_in(ROOT).next().filter(|one| one.user.is_none());
    let unfounded = || json!({"account": ROOT, "cluster": world.cluster, "partition": "", "user": "", "id": 0});
    vec![json!({
        "controller": {"host": site.controller.host, "port": site.controller.port},
        "flags": [FLAG],
        "name": world.cluster,
        "nodes": site.nodes,
        "select_plugin": "",
        "associations": {"root": root.map_or_else(unfounded, |one| association::short(one, &world.cluster))},
        "rpc_version": RPC_VERSION,
        "tres": resources.with_counts(&site.tres),
    })]
}
