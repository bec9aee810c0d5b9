//! Tests the messages that `scontrol notify` sends to a job.

use gpun_core::{JobId, Refusal, command::Act, desired::desired, spec::JobSpec, view::shown};

use crate::build::*;

fn notify(job: JobId, text: &str) -> Act {
    Act::Notify { jobs: one(job), text: text.to_owned() }
}

#[test]
fn a_message_reaches_only_the_node_of_a_running_script() {
    let mut world = World::new();
    let job = world.submit(JobSpec { nodes_min: Some(2), ..tasks(2) });
    assert_eq!(world.act(&ALICE, notify(job, "early")), Err(Refusal::NotRunning));
    world.place(job, &["n1", "n2"]);
    assert_eq!(world.act(&BOB, notify(job, "foreign")), Err(Refusal::AccessDenied));
    assert!(world.act(&ALICE, notify(job, "two\nlines")).is_err());
    assert!(world.act(&ALICE, notify(job, &"x".repeat(2000))).is_err());
    assert_eq!(world.act(&OPERATOR, notify(job, "hello")), Ok(1));

    let [first, second] = ["n1", "n2"].map(|node| desired(&world.state, world.node_id(node)).jobs.remove(0).messages);
    assert!(matches!(&first[..], [line] if line.text.ends_with(": error: hello")), "{first:?}");
    assert!(second.is_empty());
    assert!(shown(world.state.job(job).unwrap()).messages.is_empty(), "listings and the history lack the message");
}

#[test]
fn a_signal_or_message_is_refused_while_the_owner_sends_the_job_away() {
    for evicts in [false, true] {
        let mut world = World::new();
        let job = world.start_job(tasks(1));
        world.start_step(job);
        let mut inventory = taken_back_by(1000);
        inventory.taken_back.as_mut().unwrap().evicts = evicts;
        world.register("n1", inventory);

        let expected = if evicts { Err(Refusal::Leaving { job }) } else { Ok(1) };
        for act in [signal(job), notify(job, "hello"), Act::SignalStep { jobs: one(job), step: 0, signal: 9 }] {
            assert_eq!(world.act(&ALICE, act), expected);
        }
        assert_eq!(world.act(&BOB, signal(job)), Err(Refusal::AccessDenied));
        assert_eq!(world.act(&ALICE, Act::Cancel(one(job))), Ok(1));
    }
}
