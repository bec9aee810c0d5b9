//! Says what unlike processors and GPUs mean for the next move of a job.

use gpun_core::{
    State,
    job::{Job, JobState},
    moves::MachineCounts,
    processor::{CPUID_PREFIX, REGISTER_LAYOUT_PREFIX},
};

use super::rounded_span;

/// The shortest wait of which a restored job's user is told.
const LONG_WAIT_S: u64 = 120;

/// Says how many machines can restore a checkpoint. `which` is "machines" or "other machines".
pub fn count_text(counts: MachineCounts, which: &str) -> String {
    let MachineCounts { can_run, can_restore, .. } = counts;
    if can_run == 0 {
        return format!("the cluster has no {which} in service that can run it");
    }
    let text = format!("of the {which} in service that can run it, {can_restore} of {can_run} can restore its memory");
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
        Some(_) if job.own_files().has_resumed => "it resumes from its own files on the first that is free".to_owned(),
        Some(span) => format!(
            "it waits for one that can only if that is expected within {span}, the work that it would repeat, and \
             otherwise starts again on the first that is free"
        ),
        None if job.has_batch_script() && !job.spec.session && !job.may_requeue() => format!(
            "with --no-requeue it waits for one that can, without a limit; `scontrol update job={} Requeue=1` lets it \
             start again",
            job.id
        ),
        None => "it cannot start again, so it waits for one that can, without a limit".to_owned(),
    };
    counts.are_unlike().then(|| format!("{}; {outcome}", count_text(counts, "machines")))
}

/// Returns a clause for a restored job that has waited long, because a program that watches the clock may now stop early.
pub fn long_wait(job: &Job) -> Option<String> {
    let run = job.run.as_ref().filter(|run| run.resumed_s.is_some())?;
    let waited_s = run.placed.since_s(job.moved.as_ref()?.left?);
    (waited_s >= LONG_WAIT_S).then(|| format!(", after {} in which its clocks ran on", rounded_span(waited_s)))
}

/// Completes "a processor with" for a capability that a checkpoint needs.
pub fn capability_text(name: &str) -> &str {
    if name.starts_with(REGISTER_LAYOUT_PREFIX) {
        "the same registers"
    } else {
        name.strip_prefix(CPUID_PREFIX).unwrap_or(name)
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::{TimeMs, moves::Move, run::Run, testing};

    use super::*;

    #[test]
    fn only_a_restored_job_is_told_of_a_long_wait() {
        let told = Some(", after 3 min in which its clocks ran on");
        for (waited_s, resumed_s, expected) in [(180, Some(1), told), (119, Some(1), None), (180, None, None)] {
            let run = Run { resumed_s, ..Run::new(String::new(), Vec::new(), TimeMs(waited_s * 1000)) };
            let moved = Box::new(Move { left: Some(TimeMs(0)), ..Move::default() });
            let job = Job { run: Some(run), moved: Some(moved), ..testing::job() };
            assert_eq!(long_wait(&job).as_deref(), expected);
        }
    }
}
