//! Tests that a spooled save counts only when it has arrived from all nodes.

use gpun_core::training::SpoolProgress::{self, Arrived, Failed, Sending, Waiting};

use super::*;

/// Returns the report of a part that was saved at step 10, and has spooled step 20.
fn spooled(progress: SpoolProgress) -> PartTraining {
    let part = match progress {
        Waiting | Sending => left(saved(10, 1), LeaveAnswer::Saved),
        Arrived => left(saved(20, 2), LeaveAnswer::Saved),
        Failed => left(failed(saved(10, 1)), LeaveAnswer::Unsaved),
    };
    PartTraining { spool: Some(progress), ..part }
}

#[test]
fn all_parts_are_killed_before_a_spooled_save_counts() {
    for (first, last, step) in [(Arrived, Arrived, 20), (Arrived, Failed, 10), (Failed, Arrived, 10)] {
        let mut world = world_for_trainings();
        let job = start_on_both_nodes(&mut world, training_job());
        world.report_now("n2", job, JobEvent::Leaving { warning_s: 55 });
        for node in ["n1", "n2"] {
            world.report_training(node, job, spooled(Waiting));
        }
        assert_eq!(world.departure_on("n1"), Some(TrainingDeparture::Saved));
        assert!(!world.orders_of("n2").training.unwrap().has_killed_part);
        world.report_training("n1", job, spooled(Sending));
        assert!(world.orders_of("n2").training.unwrap().has_killed_part);

        for (node, progress, step) in [("n1", first, 10), ("n2", last, step)] {
            assert!(world.job(job).holds_resources());
            world.end_training(node, job, EndKind::Released, spooled(progress));
            let moved = world.last_move(job).training.as_ref().unwrap();
            assert_eq!((moved.saved.unwrap().step, moved.is_complete), (step, step == 20), "{first:?} {last:?}");
        }
    }
}

#[test]
fn a_spooled_save_waits_for_a_node_that_has_not_noticed_it() {
    let mut world = world_for_trainings();
    let job = start_on_both_nodes(&mut world, training_job());
    world.report_training("n2", job, live());
    world.end_training("n1", job, EndKind::TimeLimit, spooled(Arrived));
    assert_eq!(world.job(job).training_save(), None);
    world.end_training("n2", job, EndKind::Ordered, PartTraining { leave: None, ..spooled(Arrived) });
    assert_eq!(world.job(job).training_save().unwrap().step, 20);
}
