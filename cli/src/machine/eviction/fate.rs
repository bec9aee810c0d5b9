//! Tells a machine's owner what has become of each job that had to leave.
//!
//! A controller knows where a job has gone. Without one, the node can only say whether the job was saved.

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, Instant},
};

use gpun_compat::text::{jobid::shown_id, printable::printable};
use gpun_host::folders::JOINED_FILE;
use gpun_proto::{
    core::{
        JobId,
        job::{Job, JobState},
        job_ref::JobRef,
        moves::{Course, Move},
        training::MovedTraining,
        view::JobView,
    },
    pb::{FormerGuest, Guest, OwnerAnswer},
    quick::BlockingClient,
};

use super::{NodeSocket, POLL_INTERVAL, status::transfer_lines};
use crate::{
    controller,
    machine::{
        handover,
        reach::{NOT_HEARD, Reach},
    },
    out::Out,
};

/// A pending job for which a node is free gets that node within this time.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the command waits for the machine's epilog of a job.
const EPILOG_TIMEOUT: Duration = Duration::from_secs(2);

/// The time between two reports of how far the uploads are.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The longest that the command waits to see where the jobs go.
pub(crate) const FOLLOW_TIMEOUT: Duration = Duration::from_secs(30);

/// Prints one line for each of `guests` as soon as its fate is known, or when [`FOLLOW_TIMEOUT`] has passed.
pub(crate) fn follow(guests: &[Guest], node: &mut NodeSocket, reach: Reach, out: &mut Out) -> anyhow::Result<()> {
    let mut unreported: Vec<&Guest> = guests.iter().collect();
    let started = Instant::now();
    let mut last_progress = started;
    let mut pending_since = BTreeMap::new();
    let mut epilog_since = BTreeMap::new();
    let mut shown_ids = BTreeMap::new();
    let mut client = match reach {
        Reach::Answers => controller::connect_to(&node.dir, Duration::ZERO).ok(),
        Reach::Silent => None,
    };
    // A lent machine that reaches no controller cannot reach the depot either, so there is no point in waiting.
    let is_cut_off = reach == Reach::Silent && node.dir.join(JOINED_FILE).exists();
    while !unreported.is_empty() && started.elapsed() < FOLLOW_TIMEOUT {
        let views = fetch_jobs(&mut client, &unreported);
        shown_ids.extend(views.iter().map(|view| (view.job.id.0, shown_id(&view.job))));
        let node_state = node.look()?;
        if last_progress.elapsed() >= PROGRESS_INTERVAL {
            last_progress = Instant::now();
            for line in transfer_lines(&node_state) {
                out.line(&line);
            }
        }
        for guest in std::mem::take(&mut unreported) {
            let fate = match views.iter().find(|view| view.job.id.0 == guest.job_id) {
                Some(view) => fate_in_cluster(guest, view, &node_state, &mut pending_since),
                None => fate_on_node(guest, &node_state),
            };
            let fate = fate.or_else(|| fate_of_waiting_dump(guest, &node_state));
            match fate.or_else(|| fate_in_epilog(guest, &node_state, &mut epilog_since)) {
                Some(fate) => out.line(&fate_line(guest, &shown_ids, &fate)),
                None => unreported.push(guest),
            }
        }
        out.flush();
        if is_cut_off {
            break;
        }
        thread::sleep((started.elapsed() / 10).clamp(POLL_INTERVAL, 5 * POLL_INTERVAL));
    }
    let fate = if is_cut_off {
        "has stopped here, but its work has not reached the cluster yet"
    } else {
        "is still being moved"
    };
    for guest in unreported {
        out.line(&fate_line(guest, &shown_ids, fate));
    }
    if reach == Reach::Silent {
        out.line(NOT_HEARD);
    }
    Ok(())
}

/// Asks the controller for the guests' jobs. After a failure, `client` is cleared and no more calls are made.
fn fetch_jobs(client: &mut Option<BlockingClient>, guests: &[&Guest]) -> Vec<JobView> {
    let Some(connection) = client else { return Vec::new() };
    let jobs: Vec<JobRef> =
        guests.iter().map(|guest| JobRef { job: JobId(guest.job_id), tasks: None, component: None }).collect();
    match controller::list_jobs(connection, &controller::request_jobs(&jobs)) {
        Ok(listed) => listed.jobs,
        Err(_) => {
            *client = None;
            Vec::new()
        }
    }
}

/// Returns the line about a guest. Only the controller knows ids such as `17_3`, which `shown_ids` has by raw id.
fn fate_line(guest: &Guest, shown_ids: &BTreeMap<u32, String>, fate: &str) -> String {
    let id = shown_ids.get(&guest.job_id).cloned().unwrap_or_else(|| guest.job_id.to_string());
    printable(&format!("Job {id} of {} {fate}.", guest.user)).into_owned()
}

fn fate_of_waiting_dump(guest: &Guest, node_state: &OwnerAnswer) -> Option<String> {
    let waits = node_state.guests.iter().any(|other| other.job_id == guest.job_id && other.awaits_depot);
    waits.then(|| "is saved on this machine, and waits for the depot, which is full or not responding".to_owned())
}

/// Describes a guest whose epilog is slow. `epilog_since` records when each job was first seen in its epilog.
fn fate_in_epilog(
    guest: &Guest,
    node_state: &OwnerAnswer,
    epilog_since: &mut BTreeMap<u32, Instant>,
) -> Option<String> {
    if !node_state.guests.iter().any(|other| other.job_id == guest.job_id && other.in_epilog) {
        return None;
    }
    let since = epilog_since.entry(guest.job_id).or_insert_with(Instant::now);
    (since.elapsed() >= EPILOG_TIMEOUT).then(|| "has stopped here, and waits for this machine's epilog".to_owned())
}

/// Describes a guest's fate as the node knows it. Returns `None` while the guest's work is still being stored.
fn fate_on_node(guest: &Guest, node_state: &OwnerAnswer) -> Option<String> {
    let key = (guest.job_id, guest.attempt);
    if node_state.guests.iter().any(|other| (other.job_id, other.attempt) == key) {
        return None;
    }
    Some(match node_state.former_guests.iter().find(|other| (other.job_id, other.attempt) == key) {
        Some(former) => fate_of_former(former),
        None => "is no longer here".to_owned(),
    })
}

/// A node knows only of the saves that it has made itself, and not whether the cluster runs the job again.
fn fate_of_former(former: &FormerGuest) -> String {
    if former.is_saved {
        return "was saved. It can continue on a machine of the same kind, or start again on another, unless it runs in place".to_owned();
    }
    let (fate, start) = match former.training_step {
        Some(step) if former.is_training_complete => {
            return format!("can start again elsewhere, and its training was saved at step {step}");
        }
        // No save has failed, as when the training had finished. `reason` is about the job's memory.
        Some(step) if former.training_problem.is_empty() => {
            return format!("has stopped here. If it may run again, it starts from its training's save at step {step}");
        }
        Some(step) => ("its training was not saved again", format!("the save at step {step}")),
        None => ("was not saved", "an earlier save, its own files or its beginning".to_owned()),
    };
    let reason = if former.training_problem.is_empty() { &former.reason } else { &former.training_problem };
    let reason = if reason.is_empty() { String::new() } else { format!(": {reason}") };
    format!("has stopped here, and {fate}{reason}. If it may run again, it starts from {start}")
}

/// Describes a guest's fate as the controller knows it. Returns `None` while the guest is still on its way.
///
/// A job only becomes pending once its checkpoint is in the vault, which may take long. `pending_since` therefore
/// records when each job was first seen pending.
fn fate_in_cluster(
    guest: &Guest,
    view: &JobView,
    node_state: &OwnerAnswer,
    pending_since: &mut BTreeMap<u32, Instant>,
) -> Option<String> {
    let job = &view.job;
    // A running job is still on its way out, unless it is in a later attempt or the machine is lent again.
    let is_settled = node_state.taken_ms == 0 || job.attempt.0 > guest.attempt;
    // A job keeps the record of its last move. One from an earlier attempt is not about this departure.
    let moved = job.moved.as_deref().filter(|moved| moved.attempt.0 >= guest.attempt);
    let setback = moved.filter(|moved| moved.course != Course::Continues);
    let nodes = view.nodes.join(",");
    let fate = match (job.state, setback) {
        (JobState::Running, _) if !is_settled || !handover::has_started(job) => return None,
        (JobState::Running, Some(moved)) => format!("{}, {}", moved.outcome(&format!(" on {nodes}")), because(moved)),
        // For example, the job has called `scontrol requeue`.
        (JobState::Running, None) if has_restarted(job, guest) => format!("starts again on {nodes}"),
        (JobState::Running, None) => format!("continues on {nodes}"),
        (JobState::Suspended, _) => return None,
        (JobState::Pending, _) if job.is_in_place() => {
            let course = setback.map_or("continues here".to_owned(), |moved| moved.outcome(" here"));
            format!("runs in place, and {course} when the machine is lent again, provided that it stays in the cluster")
        }
        (JobState::Pending, _) => {
            let since = pending_since.entry(guest.job_id).or_insert_with(Instant::now);
            // The planner has not considered the job yet, or may still place it in its next round.
            if view.last_evaluated.is_none() || since.elapsed() < PLACEMENT_TIMEOUT {
                return None;
            }
            format!("is waiting for another node{}", moved.map(|moved| outlook(job, moved)).unwrap_or_default())
        }
        (JobState::Preempted, Some(moved)) => format!("has ended and will not run again, {}", because(moved)),
        (JobState::Preempted, None) => "has ended and will not run again".to_owned(),
        _ if job.attempt.0 > guest.attempt && job.run.is_some() => {
            format!("moved to {nodes}, and has already ended there")
        }
        _ => "has ended".to_owned(),
    };
    // The detail names what was ended so that the rest could be saved, unless it describes a failed restore.
    match moved {
        Some(moved) if setback.is_none() && moved.failed_on.is_empty() && !moved.detail.is_empty() => {
            Some(format!("{fate}, but {}", moved.detail))
        }
        _ => Some(fate),
    }
}

/// Describes how a waiting job will resume. The text is empty for one that can only continue where it was.
fn outlook(job: &Job, moved: &Move) -> String {
    let outcome = moved.outcome("");
    match (moved.course, job.alternative_to_restore()) {
        (Course::Continues, None) => String::new(),
        (Course::Continues, Some(alternative)) => format!(". It then {outcome}{alternative}"),
        (_, alternative) => format!(", {}. It then {outcome}{}", because(moved), alternative.unwrap_or_default()),
    }
}

/// Returns the cause of a move as a clause, with the explanation of its lost work in parentheses.
fn because(moved: &Move) -> String {
    let cause = &moved.why;
    let training = moved.training.as_ref();
    if let Some(failure) = training.and_then(MovedTraining::describe_failure) {
        format!("because {cause} ({failure})")
    } else if moved.detail.is_empty() || training.is_some_and(MovedTraining::loses_nothing) {
        format!("because {cause}")
    } else {
        format!("because {cause} ({})", moved.detail)
    }
}

/// Returns whether the job runs in a later attempt than the guest's, and that attempt did not begin from a checkpoint.
fn has_restarted(job: &Job, guest: &Guest) -> bool {
    job.attempt.0 > guest.attempt && job.run.as_ref().is_some_and(|run| run.resumed_s.is_none())
}

#[cfg(test)]
mod tests {
    use gpun_proto::core::{
        checkpoint::Checkpoint,
        testing,
        training::{JobTraining, TrainingSave},
    };

    use super::*;

    #[test]
    fn without_a_controller_only_an_answered_save_is_claimed() {
        let plain = FormerGuest { reason: "it uses NCCL".to_owned(), ..FormerGuest::default() };
        let saved = FormerGuest { training_step: Some(12), is_training_complete: true, ..plain.clone() };
        let late = FormerGuest { training_problem: "no answer".to_owned(), ..plain.clone() };
        let rows = [
            (
                FormerGuest { training_step: Some(30), ..plain.clone() },
                "has stopped here. If it may run again, it starts from its training's save at step 30",
            ),
            (
                plain,
                "has stopped here, and was not saved: it uses NCCL. If it may run again, it starts from an earlier \
                 save, its own files or its beginning",
            ),
            (
                FormerGuest { is_saved: true, ..saved.clone() },
                "was saved. It can continue on a machine of the same kind, or start again on another, unless it runs in place",
            ),
            (saved, "can start again elsewhere, and its training was saved at step 12"),
            (
                FormerGuest { training_step: Some(7), ..late.clone() },
                "has stopped here, and its training was not saved again: no answer. If it may run again, it starts \
                 from the save at step 7",
            ),
            (
                late,
                "has stopped here, and was not saved: no answer. If it may run again, it starts from an earlier save, \
                 its own files or its beginning",
            ),
        ];
        for (former, expected) in rows {
            assert_eq!(fate_of_former(&former), expected);
        }
    }

    #[test]
    fn an_array_task_is_named_as_in_squeue_if_the_controller_has_answered() {
        let guest = Guest { job_id: 156, user: "alice".to_owned(), ..Guest::default() };
        let shown_ids = BTreeMap::from([(156, "155_0".to_owned())]);
        assert_eq!(fate_line(&guest, &shown_ids, "has ended"), "Job 155_0 of alice has ended.");
        assert_eq!(fate_line(&guest, &BTreeMap::new(), "has ended"), "Job 156 of alice has ended.");
    }

    #[test]
    fn a_move_is_explained_by_what_has_cost_work() {
        let saved = MovedTraining { is_complete: true, ..MovedTraining::default() };
        let failed = MovedTraining { is_complete: false, why_unsaved: Some("no space".to_owned()), ..saved.clone() };
        let rows = [
            (None, "because it left (it uses NCCL)"),
            (Some(saved), "because it left"),
            (Some(failed), "because it left (the last save of its training failed: no space)"),
        ];
        for (training, expected) in rows {
            let detail = "it uses NCCL".to_owned();
            assert_eq!(because(&Move { why: "it left".to_owned(), detail, training, ..Move::default() }), expected);
        }
    }

    #[test]
    fn a_waiting_job_with_both_kinds_of_save_is_not_promised_its_memory() {
        let checkpoint = Some(Checkpoint { ran_s: 9, ..testing::checkpoint() });
        let moved = Move { course: Course::Continues, ..Move::default() };
        let either = ". It then continues where it was, or resumes its training, which was saved at step 12, if no \
                      node that can restore it has room";
        for (ran_s, expected) in [(9, either), (8, "")] {
            let saved = Some(TrainingSave { step: 12, ran_s, ..TrainingSave::default() });
            let training = Some(Box::new(JobTraining { saved, ..JobTraining::default() }));
            let job = Job { checkpoint: checkpoint.clone(), training, ..testing::job() };
            assert_eq!(outlook(&job, &moved), expected);
        }
    }
}
