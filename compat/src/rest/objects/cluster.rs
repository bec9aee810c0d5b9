//! Nodes, partitions, reservations and licences.

use gpun_core::{
    accounting::PreemptMode,
    reservation::Reservation,
    view::{LicenseView, NodeView, PartitionView, ReservationView},
};
use serde_json::{Value, json};

use crate::{
    format::{
        Shown,
        json::{number, time, with, words},
    },
    scontrol::{self, reservation_keys::flag_names},
    text::{hostlist, preempt},
};

/// An entry of `nodes`.
pub fn node(view: &NodeView, shown: &Shown<'_>) -> Value {
    let planned = view.planned.then(|| view.node.name.clone()).into_iter().collect();
    let more =
        json!({"tls_cert_last_renewal": time(None), "cert_flags": [], "topology": "", "suspend_time": number(None)});
    with(scontrol::json::node(view, &planned, shown), more)
}

/// An entry of `partitions`; `nodes` are all nodes.
pub fn partition(view: &PartitionView, nodes: &[NodeView]) -> Value {
    let p = &view.partition;
    let flags = [
        (p.is_default, "DEFAULT"),
        (p.hidden, "HIDDEN"),
        (p.no_root, "NO_ROOT"),
        (p.root_only, "ROOT_ONLY"),
        (p.needs_reservation, "REQ_RESV"),
    ];
    let more = json!({
        "topology": "",
        "flags": those_set(flags),
        "partition": {"exclusive": exclusive(p.exclusive), "oversubscribe": "NO"},
        "preempt_mode": [p.preempt_mode.map_or("CLUSTER_GLOBAL", preempt_word)],
    });
    with(scontrol::json::partition(view, nodes), more)
}

/// An entry of `reservations`.
pub fn reservation(view: &ReservationView) -> Value {
    let one = &view.reservation;
    let more = json!({
        "accounts": words(&one.accounts), "users": words(&one.users), "groups": "",
        "node_list": hostlist::compress(&one.nodes), "node_count": one.nodes.len(),
        "core_count": view.cores, "core_specializations": [], "tres": format!("cpu={}", view.cpus),
        "burst_buffer": "", "features": "", "licenses": "", "max_start_delay": 0,
        "purge_completed": {"time": number(None)}, "watts": number(None),
    });
    with(reservation_description(one), more)
}

/// An entry of `reservations` in the answer to a POST, which has the form of the request.
pub fn reservation_description(one: &Reservation) -> Value {
    json!({
        "name": one.name, "start_time": time(Some(one.start)), "end_time": time(Some(one.end)),
        "flags": flag_names(&one.flags).split_terminator(',').collect::<Value>(),
        "partition": one.partition.as_deref().unwrap_or_default(),
        "accounts": one.accounts, "users": one.users, "node_list": one.nodes,
    })
}

/// An entry of `licenses`.
pub fn license(view: &LicenseView) -> Value {
    json!({
        "LicenseName": view.name, "Total": view.total, "Used": view.used, "Free": view.total.saturating_sub(view.used),
        "Remote": false, "Reserved": 0, "LastConsumed": 0, "LastDeficit": 0, "LastUpdate": 0, "Nodes": "",
    })
}

pub(super) fn those_set<const N: usize>(flags: [(bool, &str); N]) -> Value {
    flags.into_iter().filter_map(|(on, name)| on.then_some(name)).collect()
}

pub(super) fn exclusive(whole_nodes: bool) -> &'static str {
    if whole_nodes { "NODE" } else { "NO" }
}

/// Slurm has no word for `CHECKPOINT`, and strict clients refuse others. Such a job is requeued.
pub(super) fn preempt_word(mode: PreemptMode) -> &'static str {
    match mode {
        PreemptMode::Off => "DISABLED",
        PreemptMode::Checkpoint => "REQUEUE",
        other => preempt::show(Some(other)),
    }
}
