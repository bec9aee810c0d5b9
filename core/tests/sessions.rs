//! A session falls asleep, and wakes.

use crate::build::*;
use gpun_core::{
    Command, Refusal,
    checkpoint::Checkpoint,
    command::{Act, EndKind, Identity, JobEvent, PartEndReport},
    desired::desired,
    job::Hold,
    session::Sleep::{Asleep, Falling},
    spec::JobSpec,
    step::{NewStep, StepSpec},
    version,
};

/// `i` the node reports it idle, `s` a step is made, `n` it cannot be saved, `v` it is saved and ends, `k` it ends unsaved, `r` a release.
#[test]
fn only_an_unused_session_that_was_saved_sleeps() {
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
    for (session, events, right) in rows {
        let mut world = World::new();
        let job = world.submit(JobSpec { session, ..tasks(1) });
        world.place(job, &["n1"]);
        world.launch("n1", job, 1);
        for event in events.chars() {
            let saved = Checkpoint {
                manifest: digest(1),
                at: world.now,
                ran_s: 0,
                bytes: 1,
                node: None,
                failed: 0,
                steps: Vec::new(),
                kept: Vec::new(),
                before: None,
                processor: Vec::new(),
                gpus: None,
                took_ms: None,
            };
            let end = PartEndReport {
                checkpoint: (event == 'v').then_some(saved),
                ..ended(world.now, EndKind::Released, (0, 9))
            };
            match event {
                'i' => drop(world.report("n1", job, 1, JobEvent::Idle)),
                'n' => drop(world.report("n1", job, 1, JobEvent::NotSaved { why: "full".into() })),
                'r' => drop(world.act(&Identity::ROOT, Act::Release(one(job))).unwrap()),
                's' => {
                    let new = Box::new(NewStep {
                        job,
                        request: world.request(),
                        spec: StepSpec::default(),
                        token: digest(2),
                    });
                    world.done(Command::CreateStep { who: Identity::ROOT, new });
                }
                _ => drop(world.report("n1", job, 1, JobEvent::Ended(end))),
            }
        }
        let document = desired(&world.state, world.state.node_named("n1").unwrap().id);
        let found =
            (world.job(job).sleep, world.job(job).hold == Hold::User, document.jobs.iter().any(|job| job.returns));
        assert_eq!(found, (right, right == Some(Asleep), right == Some(Falling)), "{events}");
    }
}

#[test]
fn a_session_waits_until_all_controllers_know_sessions() {
    let submit = World::new().submission(&Identity::ROOT, JobSpec { session: true, ..tasks(1) });
    let lowered =
        [version::SHARES, version::SESSIONS].map(|version| Command::Submit(Box::new(submit.clone())).lower_to(version));
    assert_eq!(lowered, [Err(Refusal::Upgrading), Ok(())]);
}
