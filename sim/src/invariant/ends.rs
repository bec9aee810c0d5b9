//! Invariant: a job recorded as completed or failed really ended that way, and ran for as long as is recorded.

use gpun_core::job::{Job, JobState, Reason};
use gpun_node::{agent::Key, phase::ExitKind};

use super::Violation;
use crate::{message::Ms, world::World};

/// The largest error that a recorded run time may have.
const RUN_TIME_TOLERANCE: Ms = 2_000;

/// Collects from the nodes how their scripts really ended.
pub(crate) fn witness(world: &mut World) {
    for node in &mut world.nodes {
        for (key, kind, exit, ran) in node.ended.drain(..) {
            world.witness.ended.insert(key, (kind, exit));
            world.witness.ran.insert(key, (world.now.saturating_sub(ran), ran));
        }
    }
}

/// Checks the recorded end and run time of every job against what really happened.
pub(crate) fn are_true(world: &World) -> Result<(), Violation> {
    let name = "ends are true";
    let history = world.controller.mirror.history().map_err(|how| Violation::new(name, how))?;
    let state = world.controller.state.jobs().map(|job| (**job).clone());
    // Allocations are left out, because their clients decide how they end. So are components, which follow their leader.
    for job in state.chain(history).filter(|job| job.spec.client.is_none() && job.runs_script()) {
        check_end(world, &job).map_err(|how| Violation::new(name, how))?;
        check_run_time(world, &job).map_err(|how| Violation::new(name, how))?;
    }
    Ok(())
}

/// Checks that a completed script's recorded run time is the true one, even if a clock jumped meanwhile.
///
/// Scripts that began before the controller's last start are exempt: while a controller with a wrong clock is down,
/// nobody knows how much time passes.
fn check_run_time(world: &World, job: &Job) -> Result<(), String> {
    let Some(run) = &job.run else { return Ok(()) };
    if job.state != JobState::Completed || run.allocs.len() != 1 {
        return Ok(());
    }
    let Some((began, real)) = world.witness.ran.get(&Key { job: job.id, attempt: job.attempt }) else { return Ok(()) };
    if *began < world.controller.up_since {
        return Ok(());
    }
    let (Some(launched), Some(ended)) = (run.launched, run.script_end()) else { return Ok(()) };
    let recorded = ended.0.saturating_sub(launched.0);
    if recorded.abs_diff(*real) <= RUN_TIME_TOLERANCE {
        return Ok(());
    }
    Err(format!("{} is recorded to have run for {recorded} ms, but ran for {real} ms", job.id))
}

fn check_end(world: &World, job: &Job) -> Result<(), String> {
    let truth = world.witness.ended.get(&Key { job: job.id, attempt: job.attempt });
    let id = job.id;
    let code = job.exit.code;
    match (job.state, job.reason, truth) {
        (JobState::Completed, _, Some((ExitKind::Exited, (0, 0)))) => Ok(()),
        (JobState::Completed, ..) => Err(format!("{id} is recorded as completed, but ended as {truth:?}")),
        (JobState::Failed, Reason::NonZeroExitCode, Some((ExitKind::Exited, (real, _)))) if *real == code => Ok(()),
        (JobState::Failed, Reason::NonZeroExitCode, _) => {
            Err(format!("{id} is recorded as failed with {code}, but ended as {truth:?}"))
        }
        // The job resumed in another attempt, or could neither resume nor start again.
        (JobState::Preempted, ..) => Ok(()),
        _ if !job.is_over() => Err(format!("{id} is not over")),
        _ => Ok(()),
    }
}
