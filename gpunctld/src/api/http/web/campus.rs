//! The dashboard's overview of the campus: the GPUs, their use over time, and the queue.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use gpun_compat::names::node_state;
use gpun_core::{
    State, TimeMs,
    authz::{Call, Caller, Viewer},
    job::{Job, JobState, NodeAlloc},
    node::{Liveness, Node},
    settings::PrivateData,
    view::NodeView,
};
use gpun_proto::pb;

use super::{
    Browser, Json, JsonResult, LoggedIn, jobs,
    types::{self, GpuState},
};
use crate::{
    api::{
        Error, blocking,
        service::{Service, may_see},
    },
    log::propose::clock_now,
};

/// The usage chart has this many steps, which cover one day.
const CHART_STEPS: usize = 96;
const CHART_STEP_S: u64 = 900;
const USAGE_CACHE_TIME: Duration = Duration::from_secs(60);
/// Most GPUs that are shown for a node. A node reports its own number, and a lent one may report any.
const GPUS_SHOWN_MAX: u32 = 256;

/// Describes the caller, and the choices that the form for submitting offers.
pub async fn me(request: LoggedIn) -> JsonResult {
    let Browser { service, caller, login, .. } = request.permit(Call::UseDashboard)?;
    let state = service.view();
    // A lent machine has users of its own, so the cluster's name and home for this uid may be somebody else's.
    let owner = match caller.confined_to() {
        Some(_) => None,
        None => Some(service.owner(caller.identity().clone()).await?),
    };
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
    }))
}

pub async fn campus(request: LoggedIn) -> JsonResult {
    let browser = request.permit(Call::UseDashboard)?;
    // The page still shows the queue if nodes are private.
    let nodes = match browser.service.nodes(&browser.caller, &[]).await {
        Err(Error::Denied(_)) => Vec::new(),
        nodes => nodes?,
    };
    let state = browser.service.view();
    let plan = browser.service.volatile.plan.load_full();
    let render = browser.render_context();
    let caller = browser.caller.clone();
    blocking(move || {
        let mut queue: Vec<_> = state.jobs().filter(|job| !job.is_over() && may_see(&state, &caller, job)).collect();
        // Pending jobs come first, by descending priority.
        queue.sort_by_cached_key(|job| {
            let priority = (job.state == JobState::Pending).then(|| plan.ranking.priority(&state, job));
            (Reverse(priority), job.id)
        });
        let present = nodes.iter().filter(|view| !view.node.is_gone());
        Json::of(&types::Campus {
            nodes: present.map(|view| describe_node(&state, &caller, view)).collect(),
            queue: jobs::job_table(&state, &plan, &queue, &render),
        })
    })
    .await
}

/// Returns the positions of the GPUs that a job has on a node, whole or in shards.
pub fn gpus_of(node: &Node, alloc: &NodeAlloc) -> Vec<u32> {
    node.inventory.gpus_used(&alloc.gres).iter().collect()
}

fn describe_node<'a>(state: &'a State, caller: &Caller, view: &'a NodeView) -> types::Node<'a> {
    let node = &view.node;
    let note = node_state::mark(view).map(|mark| mark.reason).unwrap_or_default();
    let users_by_gpu = users_by_gpu(state, caller, node);
    let gres = node.inventory.gres.iter().filter(|gres| gres.name == "gpu");
    let kinds = gres.flat_map(|gres| (0..gres.count).map(|_| gres.kind.as_deref().unwrap_or("GPU")));

    let mut gpus = Vec::new();
    for (index, kind) in (0..GPUS_SHOWN_MAX).zip(kinds) {
        let users = users_by_gpu.get(&index).cloned().unwrap_or_default();
        let (state, gpu_note) = gpu_state(node, index, &users, &note);
        let reading = view.readings.iter().find(|reading| reading.position == index);
        let percent = reading.and_then(|reading| reading.percent);
        gpus.push(types::Gpu { index, kind, state, users, percent, note: gpu_note.to_owned() });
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

/// Returns the users of each busy GPU, by its position. The user of a job that the caller may not see is "a guest".
fn users_by_gpu<'a>(state: &'a State, caller: &Caller, node: &Node) -> BTreeMap<u32, BTreeSet<&'a str>> {
    let mut users: BTreeMap<u32, BTreeSet<&str>> = BTreeMap::new();
    for job in node.taken.jobs.iter().filter_map(|id| state.job(*id)) {
        let user = if may_see(state, caller, job) { job.owner.user.as_str() } else { "a guest" };
        let allocs = job.run.iter().flat_map(|run| &run.allocs).filter(|alloc| alloc.node == node.id);
        for index in allocs.flat_map(|alloc| gpus_of(node, alloc)) {
            users.entry(index).or_default().insert(user);
        }
    }
    users
}

/// Returns a GPU's state and the note that explains it. `node_note` says why the node is down or drained.
fn gpu_state<'a>(node: &'a Node, index: u32, users: &BTreeSet<&str>, node_note: &'a str) -> (GpuState, &'a str) {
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
    } else if node.takes_jobs() {
        (GpuState::Free, "")
    } else {
        (GpuState::Away, node_note)
    }
}

pub async fn usage(request: LoggedIn) -> JsonResult {
    let browser = request.permit(Call::UseDashboard)?;
    let compute = compute_usage(&browser.service, &browser.caller);
    Ok(Json::of(&browser.http.page_cache.usage.get((), USAGE_CACHE_TIME, compute).await?))
}

/// Sums up the records of all jobs of the last day. The result names no job, so all callers share it.
async fn compute_usage(service: &Service, caller: &Caller) -> Result<types::Usage, Error> {
    let now = clock_now();
    let state = service.view();
    let start = now.as_s().saturating_sub(CHART_STEPS as u64 * CHART_STEP_S);
    let request =
        pb::ListRecordsRequest { from_ms: start * 1000, until_ms: now.0, duplicates: true, ..Default::default() };
    let (_slot, records) = service.records_for_sums(caller, request).await?.records();
    blocking(move || {
        let mut usage = types::Usage {
            start,
            step: CHART_STEP_S,
            gpus: vec![0.0; CHART_STEPS],
            cpus: vec![0.0; CHART_STEPS],
            gpus_total: 0,
            cpus_total: 0,
        };
        for record in records {
            add_attempt(&mut usage, &record?.view.job, now.as_s());
        }
        for node in state.nodes().filter(|node| !node.is_gone()) {
            usage.gpus_total += u64::from(node.gres_count("gpu", None));
            usage.cpus_total += u64::from(node.inventory.cpus);
        }
        Ok(usage)
    })
    .await?
}

fn add_attempt(usage: &mut types::Usage, job: &Job, now_s: u64) {
    let Some(run) = &job.run else { return };
    let from = jobs::started_s(run).saturating_sub(usage.start);
    let until = job.ended.map_or(now_s, TimeMs::as_s).saturating_sub(usage.start);
    let gpus = run.allocs.iter().flat_map(|alloc| &alloc.gres).filter(|gres| gres.name == "gpu");
    spread(&mut usage.gpus, from, until, gpus.map(|gres| gres.indexes.len()).sum());
    spread(&mut usage.cpus, from, until, run.allocs.iter().map(|alloc| alloc.cpus.len()).sum());
}

/// Adds `held` resources to the mean of each step, by the part of the step that is between `from` and `until`. Both are
/// in seconds since the first step began.
fn spread(means: &mut [f64], from: u64, until: u64, held: u64) {
    for (mean, begins) in means.iter_mut().zip((0..).step_by(CHART_STEP_S as usize)) {
        let overlap = until.min(begins + CHART_STEP_S).saturating_sub(from.max(begins));
        *mean += (overlap * held) as f64 / CHART_STEP_S as f64;
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_run_counts_in_each_step_by_its_part_of_it() {
        let mut means = [0.0; 4];
        super::spread(&mut means, 450, 2025, 4);
        super::spread(&mut means, 900, 99_999, 1);
        assert_eq!(means, [2.0, 5.0, 2.0, 1.0]);
    }
}
