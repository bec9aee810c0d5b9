//! Tests the messages that `scontrol notify` sends to a job, and what becomes of them and of signals when it moves.

use gpun_core::{
    JobId, Refusal,
    checkpoint::Checkpoint,
    command::{Act, EndKind, JobEvent, PartEndReport},
    delivery::Delivered,
    desired::{DesiredJob, desired},
    spec::JobSpec,
    view::shown,
};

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

/// Sends a job two signals and two messages, and moves it to n2. Returns its orders there.
fn orders_after_move(checkpoint: Option<Checkpoint>, delivered: Option<Delivered>) -> DesiredJob {
    let mut world = World::new();
    let job = world.start_job(tasks(1));
    for act in [signal(job), notify(job, "first"), signal(job), notify(job, "second")] {
        assert_eq!(world.act(&ALICE, act), Ok(1));
    }
    let end = PartEndReport { checkpoint, delivered, ..ended(world.now, EndKind::Released, BY_SIGKILL) };
    world.report("n1", job, 1, JobEvent::Ended(end));
    assert_eq!(world.act(&ALICE, signal(job)), Err(Refusal::JobPending));
    world.place(job, &["n2"]);
    desired(&world.state, world.node_id("n2")).jobs.remove(0)
}

#[test]
fn what_a_job_has_not_received_follows_it() {
    let first_of_each = Some(Delivered { signal: 1, message: 1 });
    let restored = orders_after_move(Some(small_checkpoint()), first_of_each);
    assert!(matches!(&restored.signals[..], [order] if order.number == 2), "{restored:?}");
    assert!(matches!(&restored.messages[..], [line] if line.text.ends_with("second")), "{restored:?}");

    let restarted = orders_after_move(None, first_of_each);
    assert!(restarted.signals.is_empty());
    assert!(matches!(&restarted.messages[..], [_, line] if line.text.ends_with("not delivered: 10")), "{restarted:?}");

    for delivered in [Some(Delivered { signal: 2, message: 2 }), None] {
        let orders = orders_after_move(Some(small_checkpoint()), delivered);
        assert!(orders.signals.is_empty() && orders.messages.is_empty(), "nothing is repeated: {orders:?}");
    }
}
