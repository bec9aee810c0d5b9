//! Invariant: every job whose id a client was told exists, and no id names two jobs.

use std::collections::BTreeSet;

use gpun_core::JobId;

use super::Violation;
use crate::world::World;

/// Checks that no job id was assigned twice, and that no request got two ids.
pub(crate) fn ids_are_unique(world: &World) -> Result<(), Violation> {
    match &world.witness.reused {
        Some(how) => Err(Violation::new("ids are unique", how.clone())),
        None => Ok(()),
    }
}

/// Checks that every acknowledged job is in the state or in the history, under the id that the log assigned.
pub(crate) fn all_exist(world: &World) -> Result<(), Violation> {
    let name = "no acknowledged job is lost";
    let history = world.controller.mirror.history().map_err(|how| Violation::new(name, how))?;
    let state = world.controller.state.jobs().map(|job| job.id);
    let known: BTreeSet<JobId> = state.chain(history.iter().map(|job| job.id)).collect();
    for (request, submission) in &world.submissions {
        let Some(job) = submission.acknowledged else { continue };
        if !known.contains(&job) {
            return Err(Violation::new(name, format!("{job} is not known")));
        }
        let accepted = world.witness.accepted.get(request);
        if accepted != Some(&job) {
            return Err(Violation::new(name, format!("a client was told {job}, the log says {accepted:?}")));
        }
    }
    Ok(())
}
