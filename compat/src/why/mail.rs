//! The bodies of jobs' mail: what has happened, in the sentences of `gpun why`, and what the user can do.
//!
//! `mailx` runs a line that begins with a tilde as a command, and stops at one with a single dot. So text from a job or
//! a node never begins a line, and no line is long enough to be split.

use gpun_core::{
    JobId,
    job::{Hold, Job, JobState},
    mail::{Letter, MailEvent},
    notice::Notice,
    view::Cause,
};
use jiff::tz::TimeZone;

use super::{describe_idle_gpus, describe_past, describe_result, describe_sleep, head, sentence, training};
use crate::text::printable::printable;

/// A line of a message may have 998 bytes.
const LINE_MAX_BYTES: usize = 900;

/// Returns the body of a letter. `nodes` is the host list of the job's run, or empty.
pub fn body(job: &Job, letter: &Letter, nodes: &str, zone: &TimeZone) -> String {
    let id = id_in_commands(job);
    let mut text = match (job.array_id(), letter.array) {
        (Some(array), Some(_)) => {
            let event = match letter.occasion {
                MailEvent::Begin => "The first task has started",
                _ => "All tasks have ended",
            };
            format!("{event} in array {array} ({}).\n", printable(&job.spec.name))
        }
        _ => format!("{}{}\n", head(job), describe_event(job, letter, zone)),
    };
    if let Some(advice) = advice(job, letter) {
        text.push_str(&format!("\n{advice}\n"));
    }
    text.push_str(&format!("\nFolder: {}\n", printable(&job.spec.work_dir)));
    if !nodes.is_empty() && letter.array.is_none() {
        text.push_str(&format!("Nodes: {}\n", printable(nodes)));
    }
    if let Some(name) = zone.iana_name() {
        text.push_str(&format!("Time zone: {name}\n"));
    }
    text.push_str(&format!("Its present state: `gpun why {id}`\n"));
    if letter.notice.is_some() {
        text.push_str(&format!("To stop its mail: `scontrol update JobId={id} MailType=NONE`\n"));
    }
    text.lines().map(|line| format!("{}\n", &line[..line.floor_char_boundary(LINE_MAX_BYTES)])).collect()
}

/// Commands name a task's whole array, because one notice may stand for many tasks.
fn id_in_commands(job: &Job) -> JobId {
    job.array_id().unwrap_or(job.id)
}

/// Completes the sentence that begins with the job's name. The job may have changed since the letter was written.
fn describe_event(job: &Job, letter: &Letter, zone: &TimeZone) -> String {
    let event = match (letter.notice, letter.occasion) {
        (Some(Notice::Asleep), _) => return describe_sleep(job),
        (Some(Notice::IdleGpus | Notice::IdleGpusEnd), _) => {
            return format!(" holds GPUs that it does not use.{}", describe_idle_gpus(job, zone));
        }
        (Some(Notice::Held), _) => {
            format!(" is waiting.\n  {}", sentence(&Cause::Held { by_operator: job.hold == Hold::Admin }, zone))
        }
        (Some(Notice::Moved | Notice::RolledBack), _) => " had to leave its node.".to_owned(),
        (None, MailEvent::Requeue) => " has returned to the queue.".to_owned(),
        (None, MailEvent::Begin) => return " has started.".to_owned(),
        (None, MailEvent::InvalidDependency) => return " has a dependency that can no longer be met.".to_owned(),
        (None, MailEvent::Time50 | MailEvent::Time80 | MailEvent::Time90) => {
            return " has used at least half of its time limit.".to_owned();
        }
        (None, _) if job.state == letter.state => describe_result(job, zone),
        (None, _) => return " has ended, and has been requeued since.".to_owned(),
    };
    event + &describe_past(job)
}

fn advice(job: &Job, letter: &Letter) -> Option<String> {
    if job.state.is_final() {
        let may_continue = job.is_resumable() && letter.array.is_none();
        return may_continue.then(|| format!("Its {}.", training::how_to_continue(job)));
    }
    let id = id_in_commands(job);
    let next = match (job.state, job.hold) {
        (JobState::Pending, Hold::None) => "You need not do anything: it runs when a node has room.",
        (JobState::Pending, _) => "It waits until it is released.",
        _ => "You need not do anything: it has a node again.",
    };
    Some(match letter.notice {
        Some(Notice::Moved) => next.to_owned(),
        Some(Notice::RolledBack) => {
            format!("{next}\nA job that is saved more often repeats less: see --checkpoint in sbatch(1).")
        }
        Some(Notice::Held) if job.hold == Hold::Admin => "Ask an operator to release it, or cancel it.".to_owned(),
        Some(Notice::Held) => format!("Release it with `scontrol release {id}`, or cancel it."),
        Some(Notice::Asleep) => "Its programs and their memory are kept. End it if you no longer need it.".to_owned(),
        Some(Notice::IdleGpus | Notice::IdleGpusEnd) => {
            "Check that its program runs on the GPU. If it needs none, end it and start it without one.".to_owned()
        }
        None if letter.occasion == MailEvent::Requeue && job.moved.is_some() && !job.is_known_training() => {
            format!("{next}\nA job that is saved keeps its work: see --checkpoint in sbatch(1).")
        }
        None => return None,
    })
}

#[cfg(test)]
mod tests {
    use gpun_core::{Shared, moves::Move, spec::JobSpec, testing};

    use super::*;

    #[test]
    fn text_of_a_job_or_a_node_begins_no_line_and_is_cut() {
        let text = format!("~!x\r\n~!x\n.\n{}", "~é".repeat(2000));
        let job = Job {
            spec: Shared::new(JobSpec { name: text.clone(), work_dir: text.clone(), ..JobSpec::default() }),
            moved: Some(Box::new(Move { why: text.clone(), ..Move::default() })),
            reason_text: Some(text.clone()),
            ..testing::job()
        };
        for notice in [None, Some(Notice::Moved), Some(Notice::Held), Some(Notice::Asleep), Some(Notice::IdleGpus)] {
            let letter = Letter { notice, ..Letter::new(&job, MailEvent::Requeue, 0) };
            let body = body(&job, &letter, &text, &TimeZone::UTC);
            assert!(body.contains("~!x"));
            for line in body.split(['\r', '\n']) {
                assert!(!line.starts_with(['~', '.']) && line.len() <= LINE_MAX_BYTES, "{line}");
            }
        }
    }
}
