//! What the state says of an end is what happened.

use gpun_core::job::{Job, JobState, Reason};
use gpun_node::{agent::Key, phase::ExitKind};

use super::Broken;
use crate::{message::Ms, world::World};

/// As much may a run time be off.
const APART: Ms = 2_000;

/// Takes note of what ended, and how in truth.
pub fn witness(world: &mut World) {
    for node in &mut world.nodes {
        for (key, kind, exit, ran) in node.ended.drain(..) {
            world.witness.ended.insert(key, (kind, exit));
            world.witness.ran.insert(key, (world.now.saturating_sub(ran), ran));
        }
    }
}

/// Jobs that completed did, and jobs that failed failed so.
///
/// # Errors
/// One did not.
pub fn are_true(world: &World) -> Result<(), Broken> {
    let name = "ends are true";
    let history = world.controller.mirror.history().map_err(|how| Broken::new(name, how))?;
    let state = world.controller.state.jobs().map(|job| (**job).clone());
    // An allocation ends as its client says.
    let mut all = state.chain(history).filter(|job| job.spec.client.is_none());
    all.try_for_each(|job| {
        is_true(world, &job).and_then(|()| is_as_long(world, &job)).map_err(|how| Broken::new(name, how))
    })
}

/// The run time of a script is the true one, whatever clock jumped meanwhile. While a controller whose clock is wrong does not run,
/// nobody knows how much time passes.
fn is_as_long(world: &World, job: &Job) -> Result<(), String> {
    let Some(run) = job.run.as_ref().filter(|run| job.state == JobState::Completed && run.allocs.len() == 1) else {
        return Ok(());
    };
    let real = world.witness.ran.get(&Key { job: job.id, attempt: job.attempt });
    let real = real.filter(|(began, _)| *began >= world.controller.up_since);
    let (Some((_, real)), Some(launched), Some(ended)) = (real, run.launched, run.script_end()) else { return Ok(()) };
    let said = ended.0.saturating_sub(launched.0);
    if said.abs_diff(*real) <= APART {
        return Ok(());
    }
    Err(format!("{} is said to have run for {said} ms, it ran for {real} ms", job.id))
}

fn is_true(world: &World, job: &Job) -> Result<(), String> {
    let truth = world.witness.ended.get(&Key { job: job.id, attempt: job.attempt });
    let (id, code) = (job.id, job.exit.code);
    match (job.state, job.reason, truth) {
        (JobState::Completed, _, Some((ExitKind::Exited, (0, 0)))) => Ok(()),
        (JobState::Completed, ..) => Err(format!("{id} is said to have completed, it ended as {truth:?}")),
        (JobState::Failed, Reason::NonZeroExitCode, Some((ExitKind::Exited, (real, _)))) if *real == code => Ok(()),
        (JobState::Failed, Reason::NonZeroExitCode, _) => {
            Err(format!("{id} is said to have failed with {code}, it ended as {truth:?}"))
        }
        // It went on in another attempt, or could neither go on nor start again.
        (JobState::Preempted, ..) => Ok(()),
        _ if !job.is_over() => Err(format!("{id} is not over")),
        _ => Ok(()),
    }
}
