//! The list of clusters, which only ever contains this one.

use gpun_core::accounting::ROOT;
use serde_json::{Value, json};

use super::{
    Site, association,
    filter::{Filter, QuerySchema},
    tres::Resources,
};
use crate::{rest::query::Query, sacctmgr::AccountingContext};

/// The protocol version of Slurm 24.11.
const RPC_VERSION: u32 = 10752;

/// The cluster's only flag, which says that a machine may run several nodes.
const FLAG: &str = "MULTIPLE_SLURMD";

pub(super) const QUERY: QuerySchema = QuerySchema {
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

/// Returns the cluster if the name and the query select it, and an empty list otherwise.
pub(super) fn list(
    name: Option<&str>,
    query: &Query,
    world: &AccountingContext,
    site: &Site,
    resources: &Resources,
) -> Vec<Value> {
    let own = [
        ("classification", "UNCLASSIFIED"),
        ("cluster", &world.cluster),
        ("federation", ""),
        ("flags", FLAG),
        ("rpc_version", &RPC_VERSION.to_string()),
    ];
    let is_selected = name.is_none_or(|name| name == world.cluster.to_lowercase())
        && own.iter().all(|(name, value)| Filter::of(query, name).allows(value));
    if !is_selected {
        return Vec::new();
    }
    // Before the first account is added, root has no association.
    let root = match world.book.associations_in(ROOT).next() {
        Some(root) if root.user.is_none() => association::short(root, &world.cluster),
        _ => json!({"account": ROOT, "cluster": world.cluster, "partition": "", "user": "", "id": 0}),
    };
    vec![json!({
        "controller": {"host": site.controller.host, "port": site.controller.port},
        "flags": [FLAG],
        "name": world.cluster,
        "nodes": site.nodes,
        "select_plugin": "",
        "associations": {"root": root},
        "rpc_version": RPC_VERSION,
        "tres": resources.with_counts(&site.tres),
    })]
}
