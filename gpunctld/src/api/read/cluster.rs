//! Lists the nodes, partitions, reservations and settings that a caller may see.

use gpun_core::{
    State,
    authz::{Caller, Viewer},
    settings::PrivateData,
    stats::StatsView,
    view::{ClusterView, NodeView, PartitionView, ReservationView, WhyView},
};

use super::views;
use crate::{
    api::{Error, service::may_see},
    leader::volatile::VolatileState,
    log::propose::clock_now,
};

/// Returns the named nodes, or all if `names` is empty, sorted by name.
pub(crate) fn nodes(
    state: &State,
    volatile: &VolatileState,
    caller: &Caller,
    names: &[String],
) -> Result<Vec<NodeView>, Error> {
    let viewer = Viewer::new(state, caller);
    if !viewer.sees_any_node() {
        return Err(private(PrivateData::Nodes));
    }
    let mut nodes: Vec<_> = state.nodes().filter(|node| names.is_empty() || names.contains(&node.name)).collect();
    nodes.retain(|node| viewer.sees_node(&node.name));
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let planned = views::planned_nodes(&volatile.plan.load());
    let reserved = views::active_reservations(state, clock_now());
    let mut node_views = Vec::with_capacity(nodes.len());
    for node in nodes {
        let reservation = reserved.get(node.name.as_str()).copied();
        let mut view = views::node_view(state, volatile, node, planned.contains(&node.id), reservation);
        viewer.redact_node(&mut view);
        node_views.push(view);
    }
    Ok(node_views)
}

/// Returns the named partitions, or all if `names` is empty, in the order of the configuration.
pub(crate) fn partitions(state: &State, caller: &Caller, names: &[String]) -> Result<Vec<PartitionView>, Error> {
    if Viewer::new(state, caller).is_barred_from(PrivateData::Partitions) {
        return Err(private(PrivateData::Partitions));
    }
    let mut wanted: Vec<_> =
        state.partitions().filter(|partition| names.is_empty() || names.contains(&partition.name)).collect();
    wanted.sort_by(|a, b| (a.rank, &a.name).cmp(&(b.rank, &b.name)));
    Ok(wanted.into_iter().map(|partition| views::partition_view(state, partition)).collect())
}

fn private(kind: PrivateData) -> Error {
    Error::Denied(format!("Access/permission denied: only operators may see the {} of this cluster", kind.name()))
}

pub(crate) fn reservations(state: &State, caller: &Caller) -> Vec<ReservationView> {
    let viewer = Viewer::new(state, caller);
    let mut all = views::reservation_views(state);
    all.retain(|view| viewer.sees_reservation(&view.reservation));
    all
}

/// Removes the text of the configuration if the caller may not see the nodes or partitions that it describes.
pub(crate) fn redact_settings(state: &State, caller: &Caller, view: &mut ClusterView) {
    let viewer = Viewer::new(state, caller);
    if viewer.is_barred_from(PrivateData::Nodes) || viewer.is_barred_from(PrivateData::Partitions) {
        view.settings.source = None;
    }
}

/// Removes the calls of other users if users are private.
pub(crate) fn redact_stats(state: &State, caller: &Caller, view: &mut StatsView) {
    if Viewer::new(state, caller).is_barred_from(PrivateData::Users) {
        view.by_user.retain(|(uid, _)| *uid == caller.uid());
    }
}

/// Removes the explanations of jobs that the caller may not see, and such jobs from the other explanations.
pub(crate) fn redact_explanations(state: &State, caller: &Caller, answers: &mut Vec<WhyView>) {
    let viewer = Viewer::new(state, caller);
    answers.retain(|answer| may_see(state, caller, &answer.job.job));
    for answer in answers {
        viewer.redact_why(answer);
    }
}
