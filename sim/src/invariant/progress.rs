//! Invariant: once the faults have ended, every accepted job ends, and nothing of it is left on the nodes.

use gpun_sched::PlanLimits;

use super::Violation;
use crate::world::World;

/// Returns a violation that lists the jobs, nodes and clients that have not come to rest.
pub(crate) fn still_open(world: &World) -> Violation {
    let state = &world.controller.state;
    let plan = gpun_sched::plan(state, world.controller.wall(world.now), &PlanLimits::default());
    let open: Vec<String> = state
        .jobs()
        .filter(|job| !job.is_over())
        .map(|job| {
            let verdict = plan.verdict(state, job).map(|verdict| verdict.reason);
            let attempt = job.attempt.0;
            let run = job.run.is_some();
            format!(
                "{} {:?} {:?} attempt {attempt} run {run} verdict {verdict:?} {:?}",
                job.id, job.state, job.reason, job.spec
            )
        })
        .collect();
    let busy_nodes: Vec<String> = world
        .nodes
        .iter()
        .filter(|node| !node.is_empty())
        .map(|node| format!("{}: {:?}", node.name, node.processes.keys().collect::<Vec<_>>()))
        .collect();
    let waiting = world.submissions.values().filter(|submission| submission.is_open()).count();
    let how =
        format!("jobs {open:?}; nodes {busy_nodes:?}; {waiting} clients wait; controller up: {}", world.controller.up);
    Violation::new("everything comes to an end", how)
}

/// Checks that every node is empty and that no job holds resources.
pub(crate) fn nothing_is_left(world: &World) -> Result<(), Violation> {
    let holds_resources = world.controller.state.jobs().any(|job| job.holds_resources());
    let has_leftovers = world.nodes.iter().any(|node| !node.is_empty());
    if holds_resources || has_leftovers { Err(still_open(world)) } else { Ok(()) }
}
