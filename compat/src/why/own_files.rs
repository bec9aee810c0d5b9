//! Says what a job that starts again keeps of its work: its own files, its spare checkpoint, and its total time.

use gpun_core::{
    job::{Job, JobState},
    moves::Course,
};

use super::rounded_span;

/// Completes "a program needs".
pub(super) const OWN_OPTION: &str =
    "its own option to continue from its files, such as timm's --resume, GROMACS's -cpi or lm-eval's --use_cache";

/// Returns a line for the output of a job whose script starts again, if that can still change what becomes of it.
pub fn restart_line(job: &Job) -> Option<String> {
    if job.checkpoint.is_some() {
        return None;
    }
    if job.own_files().has_yet_to_resume() && job.has_time_after_limit() {
        return Some(
            "it passes its next time limit only if it resumes, by reading a file that it has written before".to_owned(),
        );
    }
    let span = rounded_span(job.spare()?.worth_s());
    Some(format!(
        "its checkpoint is kept: until it resumes from its own files or has run for {span}, it goes back to that if a \
         machine that can restore it is free"
    ))
}

/// Returns the sentences for `gpun why`, one for each line.
pub(super) fn sentences(job: &Job) -> Vec<String> {
    let mut lines = Vec::new();
    let has_started_again = job.moved.as_ref().is_some_and(|moved| moved.course == Course::StartsAgain);
    if job.own_files().has_resumed {
        lines.push("It has read a file that an earlier run wrote, so it probably resumes by itself.".to_owned());
    } else if has_started_again && job.holds_resources() && job.times_of_earlier_runs().is_some() {
        lines.extend(restart_line(job).map(|line| format!("{}.", super::capitalize(&line))));
        if !job.is_known_training() {
            lines.push(format!("It has not read a file of its earlier run so far. A program needs {OWN_OPTION}."));
        }
    }
    lines.extend(total_sentence(job));
    lines
}

fn total_sentence(job: &Job) -> Option<String> {
    let total_s = Some(job.spec.protection().total_s).filter(|total_s| *total_s > 0)?;
    let used_s = job.training.as_ref()?.used_s;
    let [used, total] = [used_s, total_s].map(rounded_span);
    match job.state {
        JobState::Running | JobState::Suspended => {
            Some(format!("Its earlier runs have taken {used} of its total of {total}."))
        }
        JobState::Timeout if used_s >= total_s => {
            Some(format!("Its runs have used up its total of {total}."))
        }
        JobState::Timeout if job.own_files().has_yet_to_resume() => Some(format!(
            "It did not pass this time limit, because it may begin from zero each time: it read no file of its earlier \
             run, and its memory was not saved. A program needs {OWN_OPTION}. One that skips finished inputs must read \
             one of its latest results."
        )),
        JobState::Timeout => Some(
            "It did not pass its time limit, because that run saved nothing: neither its memory, nor a training, nor a \
             file other than logs and caches."
                .to_owned(),
        ),
        _ => None,
    }
}
