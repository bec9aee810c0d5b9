//! Says what unlike processors and GPUs mean for the next move of a job.

use gpun_core::{
    State,
    job::{Job, JobState},
    moves::MachineCounts,
    processor::{CPUID_PREFIX, REGISTER_LAYOUT_PREFIX},
};

use super::rounded_span;

/// Says how many machines can restore a checkpoint. `which` is "machines" or "other machines".
pub fn count_text(counts: MachineCounts, which: &str) -> String {
    let MachineCounts { can_run, can_restore, .. } = counts;
    if can_run == 0 {
        return format!("the cluster has no {which} that can run it");
    }
    let text = format!("of the {which} that can run it, {can_restore} of {can_run} can restore its memory");
    if counts.are_unlike() { format!("{text}, because processors or GPUs differ") } else { text }
}

/// Says what a move will do to a running job whose memory is saved, if some machine could only start it again.
pub fn next_move(state: &State, job: &Job) -> Option<String> {
    let counts = state.count_machines(job);
    let outcome = if job.may_requeue() && !job.spec.session {
        "it starts again unless waiting for one that can is quicker"
    } else {
        "it waits for one that can, without a limit"
    };
    counts.are_unlike().then(|| format!("{}; {outcome}", count_text(counts, "other machines")))
}

/// Says how long a job waits for a machine that can restore its checkpoint, if some other machine could start it again.
pub fn wait_for_restore(state: &State, job: &Job) -> Option<String> {
    if job.state != JobState::Pending || !state.must_restore(job) {
        return None;
    }
    let counts = state.count_machines(job);
    let outcome = match state.work_at_stake_s(job).map(rounded_span) {
        Some(span) => format!(
            "it waits for one that can only if that is expected within {span}, the work that it would repeat, and \
             otherwise starts again on the first that is free"
        ),
        None => "it cannot start again, so it waits for one that can, without a limit".to_owned(),
    };
    counts.are_unlike().then(|| format!("{}; {outcome}", count_text(counts, "machines")))
}

/// Completes "a processor with" for a capability that a checkpoint needs.
pub fn capability_text(name: &str) -> &str {
    if name.starts_with(REGISTER_LAYOUT_PREFIX) {
        "the same registers"
    } else {
        name.strip_prefix(CPUID_PREFIX).unwrap_or(name)
    }
}
