//! The JSON objects of nodes, partitions, reservations and licences.

use gpun_core::{
    accounting::PreemptMode,
    reservation::Reservation,
    view::{LicenseView, NodeView, PartitionView, ReservationView},
};
use serde_json::{Value, json};

use crate::{
    format::{
        FormatContext,
        json::{comma_list, merge, number, time},
    },
    scontrol::{self, reservation_keys::flag_names},
    text::{hostlist, preempt},
};

/// Returns an entry of `nodes`.
pub fn node(view: &NodeView, shown: &FormatContext<'_>) -> Value {
    let planned = view.planned.then(|| view.node.name.clone()).into_iter().collect();
    let more =
        json!({"tls_cert_last_renewal": time(None), "cert_flags": [], "topology": "", "suspend_time": number(None)});
    merge(scontrol::json::node(view, &planned, shown), more)
}

/// Returns an entry of `partitions`. `nodes` is every node of the cluster.
pub fn partition(view: &PartitionView, nodes: &[NodeView]) -> Value {
    let partition = &view.partition;
    let flags = [
        (partition.is_default, "DEFAULT"),
        (partition.hidden, "HIDDEN"),
        (partition.no_root, "NO_ROOT"),
        (partition.root_only, "ROOT_ONLY"),
        (partition.needs_reservation, "REQ_RESV"),
    ];
    let more = json!({
        "topology": "",
        "flags": names_of_set_flags(flags),
        "partition": {"exclusive": exclusive(partition.exclusive), "oversubscribe": "NO"},
        "preempt_mode": [partition.preempt_mode.map_or("CLUSTER_GLOBAL", preempt_word)],
    });
    merge(scontrol::json::partition(view, nodes), more)
}

/// Returns an entry of `reservations`.
pub fn reservation(view: &ReservationView) -> Value {
    let reservation = &view.reservation;
    let more = json!({
        "accounts": comma_list(&reservation.accounts), "users": comma_list(&reservation.users), "groups": "",
        "node_list": hostlist::compress(&reservation.nodes), "node_count": reservation.nodes.len(),
        "core_count": view.cores, "core_specializations": [], "tres": format!("cpu={}", view.cpus),
        "burst_buffer": "", "features": "", "licenses": "", "max_start_delay": 0,
        "purge_completed": {"time": number(None)}, "watts": number(None),
    });
    merge(reservation_description(reservation), more)
}

/// Returns an entry of `reservations` in the answer to a POST, which has the form of the request.
pub fn reservation_description(reservation: &Reservation) -> Value {
    json!({
        "name": reservation.name, "start_time": time(Some(reservation.start)), "end_time": time(Some(reservation.end)),
        "flags": flag_names(&reservation.flags).split_terminator(',').collect::<Value>(),
        "partition": reservation.partition.as_deref().unwrap_or_default(),
        "accounts": reservation.accounts, "users": reservation.users, "node_list": reservation.nodes,
    })
}

/// Returns an entry of `licenses`.
pub fn license(view: &LicenseView) -> Value {
    json!({
        "LicenseName": view.name, "Total": view.total, "Used": view.used, "Free": view.total.saturating_sub(view.used),
        "Remote": false, "Reserved": 0, "LastConsumed": 0, "LastDeficit": 0, "LastUpdate": 0, "Nodes": "",
    })
}

pub(super) fn names_of_set_flags<const N: usize>(flags: [(bool, &str); N]) -> Value {
    flags.into_iter().filter_map(|(on, name)| on.then_some(name)).collect()
}

pub(super) fn exclusive(whole_nodes: bool) -> &'static str {
    if whole_nodes { "NODE" } else { "NO" }
}

/// Returns Slurm's word for a mode. Slurm has none for `CHECKPOINT` and strict clients reject unknown words, so it is
/// shown as `REQUEUE`, which is what happens to such a job.
pub(super) fn preempt_word(mode: PreemptMode) -> &'static str {
    match mode {
        PreemptMode::Off => "DISABLED",
        PreemptMode::Checkpoint => "REQUEUE",
        other => preempt::show(Some(other)),
    }
}
