//! Tests when an idle session falls asleep, and what wakes it.

use crate::build::*;
use gpun_core::{
    Command, JobId,
    checkpoint::Checkpoint,
    command::{Act, EndKind, Identity, JobEvent},
    desired::desired,
    job::Hold,
    session::Sleep::{Asleep, Falling},
    spec::JobSpec,
    step::{NewStep, StepSpec},
};

/// Applies the event that `letter` names to a job that runs on `n1`.
fn apply_event(world: &mut World, job: JobId, letter: char) {
    match letter {
        // The node reports that the job is idle.
        'i' => {
            world.report("n1", job, 1, JobEvent::Idle);
        }
        // A step is created.
        's' => {
            let new = NewStep { job, request: world.next_request_id(), spec: StepSpec::default(), token: digest(2) };
            world.apply_ok(Command::CreateStep { who: Identity::ROOT, new: Box::new(new) });
        }
        // The job cannot be saved.
        'n' => {
            world.report("n1", job, 1, JobEvent::NotSaved { why: "full".into() });
        }
        // The job is saved and ends.
        'v' => {
            let saved = Checkpoint { manifest: digest(1), at: world.now, ..small_checkpoint() };
            world.report("n1", job, 1, released_with(world.now, saved));
        }
        // The job is killed without a checkpoint.
        'k' => {
            world.end("n1", job, 1, EndKind::Released, BY_SIGKILL);
        }
        // The job's hold is released.
        'r' => {
            world.act(&Identity::ROOT, Act::Release(one(job))).unwrap();
        }
        other => panic!("unknown event {other}"),
    }
}

#[test]
fn only_an_unused_session_that_was_saved_sleeps() {
    // Each row says whether the job is a session, lists events for `apply_event`, and gives the sleep state after them.
    let rows = [
        (true, "i", Some(Falling)),
        (false, "i", None),
        (true, "si", None),
        (true, "is", None),
        (true, "in", None),
        (true, "ini", Some(Falling)),
        (true, "iv", Some(Asleep)),
        (true, "isv", None),
        (true, "ik", None),
        (true, "v", None),
        (true, "ivr", None),
    ];
    for (session, events, expected) in rows {
        let mut world = World::new();
        let job = world.start_job(JobSpec { session, ..tasks(1) });
        for letter in events.chars() {
            apply_event(&mut world, job, letter);
        }

        let is_held = world.job(job).hold == Hold::User;
        let node_must_save = desired(&world.state, world.node_id("n1")).jobs.iter().any(|job| job.returns);
        assert_eq!(world.job(job).sleep, expected, "{events}");
        assert_eq!(is_held, expected == Some(Asleep), "{events}");
        assert_eq!(node_must_save, expected == Some(Falling), "{events}");
    }
}
