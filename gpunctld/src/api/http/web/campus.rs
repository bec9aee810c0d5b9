//! The page of the campus: GPUs, their use over time, and the queue.

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use gpun_compat::names::node_state;
use gpun_core::{
    State,
    authz::{Call, Caller},
    history::Record,
    job::{Job, JobState, NodeAlloc},
    node::{Liveness, Node},
    view::NodeView,
};
use gpun_proto::pb;
use serde_json::{Value, json};

use super::{Answer, Browser, Json, LoggedIn, jobs};
use crate::{
    api::{Error, blocking, service::may_see},
    log::propose::clock_now,
};

/// The chart has this many steps of this many seconds.
const STEPS: (usize, u64) = (96, 900);

pub async fn me(request: LoggedIn) -> Answer {
    let Browser { service, caller, login, .. } = request.permit(Call::UseDashboard)?;
    let state = service.view();
    let owner = match caller.confined_to() {
        Some(_) => None,
        None => Some(service.owner(caller.identity().clone()).await?),
    };
    let mut partitions: Vec<_> = state.partitions().filter(|one| !one.hidden).collect();
    partitions.sort_by_key(|one| (!one.is_default, one.rank));
    let gres = state.nodes().flat_map(|node| &node.inventory.gres).filter(|gres| gres.name == "gpu");
    Ok(Json(json!({
        "cluster": state.settings().cluster_name,
        "user": owner.as_ref().map(|owner| &owner.user),
        "home": owner.as_ref().map_or("", |owner| &owner.home),
        "machines": Vec::from_iter(login.tickets.keys()),
        "partitions": Vec::from_iter(partitions.iter().map(|one| &one.name)),
        "gpu_kinds": BTreeSet::from_iter(gres.filter_map(|gres| gres.kind.as_ref())),
    })))
}

pub async fn campus(request: LoggedIn) -> Answer {
    let browser = request.permit(Call::UseDashboard)?;
    let nodes = browser.service.nodes(&[]).await?;
    let state = browser.service.view();
    let plan = browser.service.volatile.plan.load_full();
    let around = browser.surroundings();
    let caller = browser.caller.clone();
    blocking(move || {
        let mut queue: Vec<_> = state.jobs().filter(|job| !job.is_over() && may_see(&state, &caller, job)).collect();
        let priority = |job: &Job| (job.state == JobState::Pending).then(|| plan.ranking.priority(&state, job));
        queue.sort_by_cached_key(|job| (Reverse(priority(job)), job.id));
        let nodes = nodes.iter().filter(|view| !view.node.is_gone()).map(|view| node(&state, &caller, view));
        Json(json!({"nodes": Value::from_iter(nodes), "queue": jobs::table(&state, &plan, &queue, &around)}))
    })
    .await
}

/// The positions of the GPUs that a job has on a node, whole or in shards.
pub fn gpus_of(node: &Node, alloc: &NodeAlloc) -> Vec<u32> {
    node.inventory.gpus_used(&alloc.gres).iter().collect()
}

fn node(state: &State, caller: &Caller, view: &NodeView) -> Value {
    let node = &view.node;
    let note = node_state::mark(view).map(|mark| mark.reason).unwrap_or_default();
    let mut holders = Vec::new();
    for job in node.taken.jobs.iter().filter_map(|id| state.job(*id)) {
        let user = if may_see(state, caller, job) { job.owner.user.as_str() } else { "a guest" };
        let allocs = job.run.iter().flat_map(|run| &run.allocs).filter(|alloc| alloc.node == node.id);
        holders.extend(allocs.flat_map(|alloc| gpus_of(node, alloc)).map(|index| (index, user)));
    }
    let kinds = node.inventory.gres.iter().filter(|gres| gres.name == "gpu");
    let kinds = kinds.flat_map(|gres| (0..gres.count).map(|_| gres.kind.as_deref().unwrap_or("GPU")));
    // A node states its own number, and a lent one may state any.
    let tiles = (0..256).zip(kinds).map(|(index, kind)| {
        let users = BTreeSet::from_iter(holders.iter().filter(|(one, _)| *one == index).map(|(_, user)| *user));
        let taken =
            node.inventory.taken_back.as_ref().filter(|taken| taken.gpus.is_empty() || taken.gpus.contains(index));
        let fault = node.inventory.gpus.get(index as usize).and_then(|gpu| gpu.fault.as_ref());
        let (state, note) = match (fault, taken) {
            (Some(fault), _) => ("ill", fault.as_str()),
            (_, Some(taken)) => ("taken_back", taken.reason.as_str()),
            _ if node.liveness == Liveness::Up && !users.is_empty() => ("lent", ""),
            _ if node.takes_jobs() => ("free", ""),
            _ => ("away", note.as_str()),
        };
        let percent = view.readings.iter().find(|one| one.position == index).and_then(|one| one.percent);
        json!({"index": index, "kind": kind, "state": state, "users": users, "percent": percent, "note": note})
    });
    json!({
        "name": node.name, "state": node_state::of(view, false).long(), "note": note, "lab": node.inventory.lab,
        "cpus": node.inventory.cpus, "cpus_taken": view.cpus_taken, "gpus": Value::from_iter(tiles),
    })
}

pub async fn usage(request: LoggedIn) -> Answer {
    let Browser { http, service, caller, _slot, .. } = request.permit(Call::UseDashboard)?;
    let make = async {
        let now = clock_now();
        let state = service.view();
        let start = now.as_s().saturating_sub(STEPS.0 as u64 * STEPS.1);
        let request =
            pb::ListRecordsRequest { from_ms: start * 1000, until_ms: now.0, duplicates: true, ..Default::default() };
        let (_slot, records) = service.records_for_sums(&caller, request).await?.records();
        blocking(move || {
            let (mut gpus, mut cpus) = ([0.0; STEPS.0], [0.0; STEPS.0]);
            for record in records {
                let Record { view, .. } = record?;
                let (Some(run), Some((from, until))) = (&view.job.run, jobs::stay(&view.job)) else { continue };
                let (from, until) = (from.saturating_sub(start), until.unwrap_or(now.as_s()).saturating_sub(start));
                let gres = run.allocs.iter().flat_map(|alloc| &alloc.gres).filter(|gres| gres.name == "gpu");
                spread(&mut gpus, from, until, gres.map(|gres| gres.indexes.len()).sum());
                spread(&mut cpus, from, until, run.allocs.iter().map(|alloc| alloc.cpus.len()).sum());
            }
            let nodes = || state.nodes().filter(|node| !node.is_gone());
            Ok::<_, Error>(json!({
                "start": start, "step": STEPS.1, "gpus": &gpus[..], "cpus": &cpus[..],
                "gpus_total": nodes().map(|node| u64::from(node.gres_count("gpu", None))).sum::<u64>(),
                "cpus_total": nodes().map(|node| u64::from(node.inventory.cpus)).sum::<u64>(),
            }))
        })
        .await?
    };
    http.kept.usage.get((), Duration::from_secs(60), make).await.map(Json)
}

/// Adds to the mean of each step what was held between two times, in seconds since the first step began.
fn spread(means: &mut [f64], from: u64, until: u64, held: u64) {
    for (mean, begins) in means.iter_mut().zip((0..).step_by(STEPS.1 as usize)) {
        let overlap = until.min(begins + STEPS.1).saturating_sub(from.max(begins));
        *mean += (overlap * held) as f64 / STEPS.1 as f64;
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
