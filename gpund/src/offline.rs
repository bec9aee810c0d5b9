//! Serves a request about claims while the node's daemon is stopped or hangs. `gpun` runs this as root.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use gpun_core::TimeMs;
use gpun_host::log::Discard as _;
use gpun_node::agent::Key;
use gpun_node::policy::Tenant;
use gpun_node::shimlink::ShimCommand;
use gpun_proto::pb::owner_ask::Ask;
use gpun_proto::pb::{ClaimState, Guest, OwnerAnswer};

use crate::claims::{ClaimStore, machine_size};
use crate::gpu::NodeGpus;
use crate::gpu::monitor::send_to_supervisor;
use crate::launch::attempts::AttemptStore;
use crate::launch::folder::JobDir;
use crate::policy::tenant_of;
use crate::sys::cgroup::Cgroups;
use crate::sys::{Linux, probe};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// A job that has processes on the machine, or is about to.
struct RunningJob {
    dir: JobDir,
    cgroup: String,
    tenant: Tenant,
}

/// Carries out a request on the claims' files, and describes the node. With `clear`, it then removes the jobs that are in
/// the way of the claim with that name.
pub fn answer(node_dir: &Path, ask: Ask, clear: Option<&str>) -> io::Result<OwnerAnswer> {
    let mut store = ClaimStore::open(node_dir);
    store.refresh();
    let gpus = NodeGpus::of_node(node_dir);
    // GPUs that are only configured are not in the list.
    let gpu_count = if gpus.units.is_empty() { u32::MAX } else { gpus.units.len() as u32 };
    let mut answer = OwnerAnswer { gpu_uuids: gpus.nvidia_uuids(), ..OwnerAnswer::default() };
    if let Err(refused) = store.apply(ask, &gpus, gpu_count, 0) {
        return Ok(OwnerAnswer { refused, ..answer });
    }

    let cgroups = Cgroups::detect(&Linux)?;
    let jobs = running_jobs(node_dir, &cgroups)?;
    let guest = |(key, job): (&Key, &RunningJob)| Guest {
        job_id: key.job.0,
        attempt: key.attempt.0,
        user: job.tenant.user.clone(),
        gpus: job.tenant.gpus.iter().copied().collect(),
        ..Guest::default()
    };
    answer.guests = jobs.iter().map(guest).collect();
    let tenants = jobs.iter().map(|(key, job)| (*key, job.tenant.clone())).collect();
    store.claims().describe(&mut answer, &store.claims().displaced(|| machine_size(0), &tenants));

    if let Some(claim) = answer.claims.iter().find(|claim| Some(claim.name.as_str()) == clear) {
        let in_the_way: Vec<_> = jobs.iter().filter(|(key, _)| claim.jobs.contains(&key.job.0)).collect();
        remove_jobs(&in_the_way, claim, &cgroups)?;
    } else if store.has_unstored() {
        return Err(io::ErrorKind::StorageFull.into());
    }
    Ok(answer)
}

fn running_jobs(node_dir: &Path, cgroups: &Cgroups) -> io::Result<BTreeMap<Key, RunningJob>> {
    let attempts = AttemptStore::open(node_dir)?;
    let mut jobs = BTreeMap::new();
    for saved in attempts.unfinished()? {
        let dir = attempts.job_dir(saved.key);
        let spec = dir.read_launch()?;
        let started = dir.read_running()?.map(|running| TimeMs(running.started_ms));
        let is_starting = started.is_none() && dir.shim_alive()?;
        if is_starting || !cgroups.processes(&Linux, &spec.cgroup()).is_empty() {
            let tenant = tenant_of(&spec, &saved.record.wish.gpus, started.unwrap_or_else(probe::now));
            jobs.insert(saved.key, RunningJob { dir, cgroup: spec.cgroup(), tenant });
        }
    }
    Ok(jobs)
}

/// Has the jobs' supervisors save them within the claim's grace, and kills what is left then.
fn remove_jobs(jobs: &[(&Key, &RunningJob)], claim: &ClaimState, cgroups: &Cgroups) -> io::Result<()> {
    let within_s = (claim.grace_end_ms.saturating_sub(probe::now().0) / 1000).max(1);
    for (_, job) in jobs {
        send_to_supervisor(&job.dir, ShimCommand::Release { within_s }).warn_err("cannot have a job saved");
    }
    let is_there = |job: &RunningJob| {
        !cgroups.processes(&Linux, &job.cgroup).is_empty() || !(job.dir.running().exists() || job.dir.exit().exists())
    };
    while probe::now().0 < claim.grace_end_ms && jobs.iter().any(|(_, job)| is_there(job)) {
        std::thread::sleep(POLL_INTERVAL);
    }
    for (key, job) in jobs.iter().filter(|(_, job)| is_there(job)) {
        send_to_supervisor(&job.dir, ShimCommand::Kill).warn_err("cannot tell a job's supervisor to kill it");
        let killed = cgroups.kill(&Linux, &job.cgroup, KILL_TIMEOUT);
        killed.map_err(|error| io::Error::other(format!("job {} is still here: {error}", key.job)))?;
    }
    Ok(())
}
