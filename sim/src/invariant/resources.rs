//! Invariant: no CPU of a node belongs to two containers at the same time.

use gpun_core::IndexSet;
use gpun_node::agent::Key;

use super::Violation;
use crate::world::World;

/// Checks that the containers of each node have disjoint CPUs, except those that a preemption has suspended.
pub(crate) fn once_on_each_node(world: &World) -> Result<(), Violation> {
    for node in &world.nodes {
        let mut taken = IndexSet::default();
        for (key, process) in node.processes.iter().filter(|(key, _)| !world.witness.lenders.contains(key)) {
            if process.cpus.iter().any(|cpu| taken.contains(cpu)) {
                let all: Vec<String> =
                    node.processes.iter().map(|(key, process)| format!("{key} on {:?}", process.cpus)).collect();
                let how = format!("{key} shares a CPU of {}: {all:?}", node.name);
                return Err(Violation::new("no CPU is given twice", how));
            }
            taken.insert_all(&process.cpus);
        }
    }
    Ok(())
}

/// Records which attempts a preemption has suspended. Other jobs may use their CPUs until they are resumed.
pub(crate) fn witness(world: &mut World) {
    for job in world.controller.state.jobs().filter(|job| job.holds_resources()) {
        let key = Key { job: job.id, attempt: job.attempt };
        if job.lends_cpus() {
            world.witness.lenders.insert(key);
        } else {
            world.witness.lenders.remove(&key);
        }
    }
}
