//! Invariants of the worlds that [`crate::rights`] describes: a lab's job does not wait for a guest beyond the grace
//! period, a barred person has no running process, and nobody holds more GPUs than her limit, whole or in shards.

use std::collections::BTreeMap;

use gpun_core::{
    JobId, State,
    job::{Job, Reason},
    layout::GPU,
    node::Node,
    preempt::SAVE_S,
};
use gpun_node::agent::Key;

use super::Violation;
use crate::{
    load,
    message::Ms,
    rights::{GPUS_MAX, GUESTS, OWNERS, SHARDS_PER_GPU},
    world::World,
};

/// The grace period, and the time for a guest that was not saved to be ended by force.
const GUEST_TIMEOUT: Ms = (SAVE_S + 45) * 1000;
/// How long a process may run after a bar. An owner's eviction that has begun may take 40 seconds.
const BAR_TIMEOUT: Ms = 45_000;

#[derive(Debug, Default)]
pub(crate) struct RightsWitness {
    /// The lab's job that only guests keep from the lab's machine, and since when.
    waiting: Option<(JobId, Ms)>,
    /// Since when each barred person's container has run, by its node's index.
    barred: BTreeMap<(usize, Key), Ms>,
}

pub(crate) fn lab_goes_first(world: &mut World) -> Result<(), Violation> {
    let is_attached = world.is_attached(0);
    let witness = &mut world.witness.rights;
    let state = &world.controller.state;
    let job = waiting_for_guests(state).filter(|job| {
        let verdict = world.controller.last_plan.verdict(state, job);
        verdict.is_some_and(|verdict| matches!(verdict.reason, Reason::Resources | Reason::Priority))
    });
    let Some(job) = job.filter(|_| is_attached) else {
        witness.waiting = None;
        return Ok(());
    };
    let since = witness.waiting.filter(|(id, _)| *id == job.id).map_or(world.now, |(_, since)| since);
    witness.waiting = Some((job.id, since));
    if world.now - since > GUEST_TIMEOUT {
        return Err(Violation::new("the lab goes first", format!("{} has waited for guests since {since}", job.id)));
    }
    Ok(())
}

/// Returns the lab's first waiting job, if each of them would fit on the lab's machine, and only guests are there.
fn waiting_for_guests(state: &State) -> Option<&Job> {
    let node = state.node_named(&load::node_name(0)).filter(|node| node.takes_jobs())?;
    let is_guest = |id: &JobId| state.job(*id).is_some_and(|job| job.owner.uid != OWNERS.1);
    let is_reserved = state.reservations().any(|reservation| reservation.nodes.contains(&node.name));
    if node.taken.jobs.is_empty() || !node.taken.jobs.iter().all(is_guest) || is_reserved {
        return None;
    }
    let waiting = || state.queue().filter(|job| job.owner.uid == OWNERS.1 && job.is_ready());
    waiting().next().filter(|_| waiting().all(|job| fits(job, node))).map(|job| &**job)
}

fn fits(job: &Job, node: &Node) -> bool {
    let spec = &job.spec;
    let has_gpus = spec.gres.iter().all(|gpus| gpus.count <= node.gres_count(GPU, None));
    spec.nodes_min() == 1 && spec.tasks() <= node.inventory.cpus && has_gpus && job.shortage.is_none()
}

/// A job that has to leave or to end may run, because a stopped process acts on no signal.
pub(crate) fn barred_people_run_nothing(world: &mut World) -> Result<(), Violation> {
    let state = &world.controller.state;
    let mut running = BTreeMap::new();
    for (at, node) in world.nodes.iter().enumerate().filter(|(at, _)| world.is_attached(*at)) {
        for (key, _) in node.processes.iter().filter(|(_, process)| process.is_live(world.now)) {
            let Some(job) = state.job(key.job).filter(|job| job.attempt == key.attempt) else { continue };
            if state.is_barred(job.owner.uid) && job.holds_resources() && !job.is_leaving() && !job.is_departing() {
                let since = world.witness.rights.barred.get(&(at, *key)).copied().unwrap_or(world.now);
                if world.now - since > BAR_TIMEOUT {
                    return Err(Violation::new("a barred person runs nothing", format!("{key} runs on node {at}")));
                }
                running.insert((at, *key), since);
            }
        }
    }
    world.witness.rights.barred = running;
    Ok(())
}

/// The GPUs are counted from the jobs' allocations, independently of the state's own sums.
pub(crate) fn limit_counts_shards(state: &State) -> Result<(), Violation> {
    let jobs = state.jobs().filter(|job| GUESTS.1.contains(&job.owner.uid) && !job.state.is_final());
    let held = jobs.flat_map(|job| &job.run).flat_map(|run| &run.allocs).flat_map(|alloc| &alloc.gres);
    let per_gpu = u64::from(SHARDS_PER_GPU);
    let shards: u64 = held.map(|gres| gres.indexes.len() * if gres.name == GPU { per_gpu } else { 1 }).sum();
    if shards > GPUS_MAX * per_gpu {
        return Err(Violation::new("limits count shards", format!("the guests' GPUs make {shards} shards")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::{RunConfig, rights, world::World};

    #[test]
    fn the_rules_of_release_0_5_violate_each_invariant() {
        let failure = |seed| {
            let mut world = World::new(RunConfig { seed, broken: None });
            world.controller.older_version = Some(33);
            world.run().err()
        };
        for (name, pinned) in
            [("the lab goes first", 382), ("a barred person runs nothing", 6), ("limits count shards", 14)]
        {
            let mut seeds = [pinned].into_iter().chain(1..2000).filter(|seed| rights::are_tested(*seed));
            let found = seeds.find(|seed| failure(*seed).is_some_and(|failure| failure.what.contains(name)));
            println!("pin seed {found:?} for {name}");
            assert!(found.is_some(), "{name}");
        }
    }
}
