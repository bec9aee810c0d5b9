//! The operators' page: the controllers, the depot, the nodes' disks, and what is out of service.

use std::path::Path;

use gpun_compat::names::node_state;
use gpun_core::{
    TimeMs,
    authz::{Call, Caller},
    view::NodeView,
};
use gpun_proto::{DEPOT_SOCKET, pb::DepotCopyState};
use serde::Serialize;

use super::{Json, JsonResult, LoggedIn};
use crate::{
    api::{health, read::cluster, service::Service},
    log::propose::clock_now,
};

/// A node that has been silent for this long has missed several heartbeats.
const NOT_RESPONDING_AFTER_S: u64 = 20;

/// The answer to `GET health`.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Health<'a> {
    pub controllers: Vec<ControllerHealth>,
    /// This is null if the depot does not answer.
    pub depot: Option<DepotHealth<'a>>,
    /// The ids of the sealed jobs whose files no machine can deliver.
    pub stranded: Vec<u32>,
    pub faults: Vec<Fault>,
    /// The nodes' names with their disks. The one with the least room is first.
    pub disks: Vec<(&'a str, Disk)>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct ControllerHealth {
    pub id: u64,
    pub address: String,
    pub is_leader: bool,
    /// The entries of the log that it has not received yet.
    pub lag: u64,
    pub problem: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct DepotHealth<'a> {
    pub controller: u64,
    pub disk: Option<Disk>,
    pub is_full: bool,
    /// The location is empty if the depot stays in its folder.
    pub store: &'a str,
    pub store_problem: &'a str,
    pub is_moving: bool,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Disk {
    pub bytes: u64,
    /// The bytes that fit before caches give way.
    pub room: u64,
}

/// A node or a GPU that is out of service.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Fault {
    pub name: String,
    pub state: String,
    pub reason: String,
}

pub(super) async fn show(request: LoggedIn) -> JsonResult {
    let browser = request.permit(Call::ShowHealth)?;
    let service = &browser.service;
    let depot = health::depot_state(Path::new(&service.about.cluster_dir).join(DEPOT_SOCKET)).await;
    let mut nodes = cluster::nodes(&service.view(), &service.volatile, &browser.caller, &[])?;
    nodes.retain(|view| !view.node.is_gone());
    let mut disks = Vec::new();
    for NodeView { node, .. } in &nodes {
        if let Some(disk) = service.volatile.health_of(node.id).disk {
            disks.push((node.name.as_str(), Disk { bytes: disk.size, room: disk.room }));
        }
    }
    disks.sort_by_key(|(_, disk)| disk.room);
    Ok(Json::of(&Health {
        controllers: controllers(service, &browser.caller),
        depot: depot.as_ref().map(|depot| describe_depot(depot, &browser.caller)),
        stranded: service.view().stranded_jobs().map(|job| job.id.0).collect(),
        faults: nodes.iter().flat_map(faults_of).collect(),
        disks,
    }))
}

fn controllers(service: &Service, caller: &Caller) -> Vec<ControllerHealth> {
    let mut problems = service.contact(caller).problems;
    let mut controllers = Vec::new();
    for member in service.members() {
        controllers.push(ControllerHealth {
            id: member.id,
            is_leader: member.leader,
            lag: member.last_log_index.saturating_sub(member.applied_index),
            problem: problems.remove(&member.id),
            address: member.address,
        });
    }
    controllers
}

fn describe_depot<'a>(depot: &'a DepotCopyState, caller: &Caller) -> DepotHealth<'a> {
    // The depot has answered as it does to root, and an S3 service's error may name the site's key.
    let store = depot.store.as_ref();
    let problem = store.map_or("", |store| &store.problem);
    let hides_problem = caller.uid() != 0 && !problem.is_empty();
    DepotHealth {
        controller: depot.keeper,
        disk: depot.disk.map(|disk| Disk { bytes: disk.size, room: disk.room }),
        is_full: depot.disk.is_some_and(|disk| disk.is_full),
        store: store.map_or("", |store| &store.location),
        store_problem: if hides_problem { "root sees the reason" } else { problem },
        is_moving: store.is_some_and(|store| store.is_moving),
    }
}

fn faults_of(view: &NodeView) -> Vec<Fault> {
    let node = &view.node;
    let mut faults = Vec::new();
    if health::is_out_of_service(node) {
        let reason = node_state::mark(view).map(|mark| mark.reason).unwrap_or_default();
        faults.push(Fault { name: node.name.clone(), state: node_state::of(view, false).long(), reason });
    } else if !health::is_with_owner(node)
        && let Some(reason) = describe_silence(view.last_contact, clock_now())
    {
        faults.push(Fault { name: node.name.clone(), state: "not responding".to_owned(), reason });
    }
    if let Some(reason) = node.inventory.gpu_problem.clone() {
        faults.push(Fault { name: node.name.clone(), state: "lacks GPUs".to_owned(), reason });
    }
    for (position, gpu) in node.inventory.gpus.iter().enumerate() {
        if let Some(reason) = gpu.fault.clone() {
            faults.push(Fault { name: format!("{}, GPU {position}", node.name), state: "faulty".to_owned(), reason });
        }
    }
    faults
}

fn describe_silence(last_contact: Option<TimeMs>, now: TimeMs) -> Option<String> {
    let Some(last_contact) = last_contact else { return Some("No message since the leader was elected".to_owned()) };
    let silence_s = now.since_s(last_contact);
    (silence_s >= NOT_RESPONDING_AFTER_S).then(|| format!("No message for {silence_s} s"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_node_is_shown_before_it_counts_as_down() {
        let now = TimeMs(60_000);
        assert_eq!(describe_silence(Some(TimeMs(54_000)), now), None);
        assert_eq!(describe_silence(Some(TimeMs(9_000)), now).unwrap(), "No message for 51 s");
        assert!(describe_silence(None, now).is_some());
    }
}
