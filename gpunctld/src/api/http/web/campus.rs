//! The dashboard's overview of the campus: the GPUs and the queue.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use axum::{extract::RawQuery, http::header, response::IntoResponse};
use bytes::Bytes;
use gpun_compat::{names::node_state, why::FAR_S};
use gpun_core::{
    State, TimeMs,
    authz::{Call, Caller, Subject, Viewer, authorize},
    job::{Job, NodeAlloc},
    node::{Liveness, Node},
    settings::PrivateData,
    view::NodeView,
};
use gpun_host::folders::KEY_SHELL;
use nix::unistd::{Uid, User};

use super::{
    Browser, Json, JsonResult, LoggedIn,
    list::{QueueSnapshot, queue_table},
    types::{self, GpuState},
};
use crate::{
    api::{Error, blocking, read::cluster, service::may_see},
    config::preset::Preset,
    log::propose::clock_now,
};

/// Most GPUs that are shown for a node. A node reports its own number, and a lent one may report any.
const GPUS_SHOWN_MAX: u32 = 256;

/// Describes the caller, and the choices that the form for submitting offers.
pub(super) async fn me(request: LoggedIn) -> JsonResult {
    let Browser { service, caller, login, .. } = request.permit(Call::UseDashboard)?;
    let state = service.view();
    // A lent machine has users of its own, so the cluster's name and home for this uid may be somebody else's.
    let owner = match caller.confined_to() {
        Some(_) => None,
        None => Some(service.owner(caller.identity().clone()).await?),
    };
    let uid = caller.uid();
    let account = if owner.is_some() { blocking(move || User::from_uid(Uid::from_raw(uid))).await? } else { Ok(None) };
    let shell_is = |name| matches!(&account, Ok(Some(user)) if user.shell.ends_with(name));
    let mut partitions: Vec<_> = state.partitions().filter(|partition| !partition.hidden).collect();
    if Viewer::new(&state, &caller).is_barred_from(PrivateData::Partitions) {
        partitions.clear();
    }
    partitions.sort_by_key(|partition| (!partition.is_default, partition.rank));
    let gres = state.nodes().flat_map(|node| &node.inventory.gres).filter(|gres| gres.name == "gpu");
    Ok(Json::of(&types::Me {
        cluster: &state.settings().cluster_name,
        user: owner.as_ref().map(|owner| owner.user.as_str()),
        home: owner.as_ref().map_or("", |owner| &owner.home),
        machines: login.tickets.keys().collect(),
        partitions: partitions.iter().map(|partition| &partition.name).collect(),
        gpu_kinds: gres.filter_map(|gres| gres.kind.as_ref()).collect(),
        are_all_gpus_apart: are_all_gpus_apart(&state),
        has_desks: state.nodes().any(|node| node.inventory.apart && !node.dismissed),
        has_presets: !Preset::all(state.settings()).is_empty(),
        has_shell: !["nologin", "false", KEY_SHELL].into_iter().any(shell_is),
        uses_ssh_keys: shell_is(KEY_SHELL),
        is_operator: authorize(&state, &caller, Call::ShowHealth, Subject::Any).is_ok(),
    }))
}

/// Returns whether there are GPUs, and only sealed jobs can get them.
fn are_all_gpus_apart(state: &State) -> bool {
    let present = state.nodes().filter(|node| !node.is_gone());
    let mut with_gpus = present.filter(|node| node.inventory.gres.iter().any(|gres| gres.name == "gpu")).peekable();
    with_gpus.peek().is_some() && with_gpus.all(|node| node.inventory.apart)
}

/// Describes the nodes, and the page of the queue that the query asks for.
pub(super) async fn campus(request: LoggedIn, RawQuery(query): RawQuery) -> Result<impl IntoResponse, Error> {
    let browser = request.permit(Call::UseDashboard)?;
    let query = query.unwrap_or_default();
    let snapshot = browser.queue_snapshot().await?;
    let describe = describe_campus(&browser, snapshot.clone(), query.clone());
    let sees_everything = browser.caller.confined_to().is_none() && snapshot.state.settings().private_data.is_empty();
    let body = if sees_everything {
        snapshot.campus_answers.get(query, browser.snapshot_lifetime(), describe).await?
    } else {
        describe.await?
    };
    Ok(([(header::CONTENT_TYPE, "application/json")], body))
}

/// Returns [`types::Campus`] as JSON.
async fn describe_campus(browser: &Browser, snapshot: Arc<QueueSnapshot>, query: String) -> Result<Bytes, Error> {
    let volatile = browser.service.volatile.clone();
    let render = browser.render_context();
    let caller = browser.caller.clone();
    blocking(move || {
        // The page still shows the queue if nodes are private.
        let nodes = match cluster::nodes(&snapshot.state, &volatile, &caller, &[]) {
            Err(Error::Denied(_)) => Vec::new(),
            nodes => nodes?,
        };
        let present = nodes.iter().filter(|view| !view.node.is_gone());
        let campus = types::Campus {
            nodes: present.map(|view| describe_node(&snapshot.state, &caller, view)).collect(),
            queue: queue_table(&snapshot, &caller, &query, &render),
        };
        serde_json::to_vec(&campus).map(Bytes::from).map_err(Error::internal)
    })
    .await?
}

/// Returns the positions of the GPUs that a job has on a node, whole or in shards.
pub(super) fn gpus_of(node: &Node, alloc: &NodeAlloc) -> Vec<u32> {
    node.inventory.gpus_used(&alloc.gres).iter().collect()
}

fn describe_node<'a>(state: &'a State, caller: &Caller, view: &'a NodeView) -> types::Node<'a> {
    let node = &view.node;
    let note = node_state::mark(view).map(|mark| mark.reason).unwrap_or_default();
    let mut holders_by_gpu = holders_by_gpu(state, caller, node);
    let gres = node.inventory.gres.iter().filter(|gres| gres.name == "gpu");
    let kinds = gres.flat_map(|gres| (0..gres.count).map(|_| gres.kind.as_deref().unwrap_or("GPU")));

    let mut gpus = Vec::new();
    for (index, kind) in (0..GPUS_SHOWN_MAX).zip(kinds) {
        let holders = holders_by_gpu.remove(&index).unwrap_or_default();
        let (state, gpu_note) = gpu_state(view, index, &holders.users, &note);
        let until = match state {
            GpuState::Lent => holders.free_by(),
            GpuState::TakenBack => node.inventory.taken_back.as_ref().and_then(|notice| notice.until),
            GpuState::Free | GpuState::Faulty | GpuState::Away => None,
        };
        let reading = view.readings.iter().find(|reading| reading.position == index);
        let memory = node.inventory.gpus.get(index as usize).and_then(|gpu| gpu.memory);
        gpus.push(types::Gpu {
            index,
            kind,
            state,
            users: holders.users,
            has_guest: holders.has_guest,
            percent: reading.and_then(|reading| reading.percent),
            memory_mib: memory.map(|memory| memory.0),
            memory_used_mib: reading.and_then(|reading| reading.memory).map(|memory| memory.0),
            until: until.and_then(|until| foreseeable_s(until, clock_now())),
            note: gpu_note.to_owned(),
        });
    }
    types::Node {
        name: &node.name,
        state: node_state::of(view, false).long(),
        note,
        lab: node.inventory.lab.as_deref(),
        cpus: node.inventory.cpus,
        cpus_taken: view.cpus_taken,
        gpus,
    }
}

/// Returns a time in seconds if it is in the foreseeable future. A lent machine may report any time.
pub(super) fn foreseeable_s(time: TimeMs, now: TimeMs) -> Option<u64> {
    if time > now && time.since_s(now) < FAR_S { Some(time.as_s()) } else { None }
}

/// The jobs on one GPU, as far as the caller may know them.
#[derive(Default)]
struct GpuHolders<'a> {
    users: BTreeSet<&'a str>,
    has_guest: bool,
    /// When each job reaches its time limit. `None` means that it has none, or that the job is hidden.
    limits: Vec<Option<TimeMs>>,
}

impl<'a> GpuHolders<'a> {
    fn add(&mut self, state: &State, caller: &Caller, node: &Node, job: &'a Job) {
        if !may_see(state, caller, job) {
            self.users.insert("another user");
            self.limits.push(None);
            return;
        }
        self.users.insert(&job.owner.user);
        self.has_guest |= node.inventory.lab.as_deref().is_some_and(|lab| !state.is_of_lab(job, lab));
        self.limits.push(job.runs_until());
    }

    /// Returns when the last of the jobs reaches its time limit, if that is known.
    fn free_by(&self) -> Option<TimeMs> {
        if self.limits.contains(&None) { None } else { self.limits.iter().flatten().max().copied() }
    }
}

/// Returns the holders of each busy GPU, by its position.
fn holders_by_gpu<'a>(state: &'a State, caller: &Caller, node: &Node) -> BTreeMap<u32, GpuHolders<'a>> {
    let mut holders: BTreeMap<u32, GpuHolders<'a>> = BTreeMap::new();
    for job in node.taken.jobs.iter().filter_map(|id| state.job(*id)) {
        let allocs = job.run.iter().flat_map(|run| &run.allocs).filter(|alloc| alloc.node == node.id);
        for index in allocs.flat_map(|alloc| gpus_of(node, alloc)) {
            holders.entry(index).or_default().add(state, caller, node, job);
        }
    }
    holders
}

/// Returns a GPU's state and the note that explains it. `node_note` says why the node is down or drained.
fn gpu_state<'a>(view: &'a NodeView, index: u32, users: &BTreeSet<&str>, node_note: &'a str) -> (GpuState, &'a str) {
    let node = &view.node;
    if let Some(fault) = node.inventory.gpus.get(index as usize).and_then(|gpu| gpu.fault.as_ref()) {
        return (GpuState::Faulty, fault);
    }
    if let Some(taken) = &node.inventory.taken_back
        && (taken.gpus.is_empty() || taken.gpus.contains(index))
    {
        return (GpuState::TakenBack, &taken.reason);
    }
    if node.liveness == Liveness::Up && !users.is_empty() {
        (GpuState::Lent, "")
    } else if node.takes_jobs() && !view.maint {
        (GpuState::Free, "")
    } else {
        (GpuState::Away, node_note)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_is_free_when_the_last_known_limit_is_reached() {
        let rows: [(&[Option<u64>], Option<u64>); 5] = [
            (&[], None),
            (&[Some(9000), Some(5000)], Some(9)),
            (&[Some(9000), None], None),
            (&[Some(500)], None),
            (&[Some(u64::MAX)], None),
        ];
        for (limits_ms, shown_s) in rows {
            let limits = limits_ms.iter().map(|limit| limit.map(TimeMs)).collect();
            let holders = GpuHolders { limits, ..GpuHolders::default() };
            assert_eq!(holders.free_by().and_then(|end| foreseeable_s(end, TimeMs(1000))), shown_s, "{limits_ms:?}");
        }
    }
}
