//! Tests that senders wait in the depot's queue, and that users and owners see them there.

use std::{fs, thread};

use gpun_core::{spec::JobSpec, transfer::QUEUED_BYTES_MIN};
use gpun_depot::{
    client::Depot as Client,
    turn::{SHUTDOWN_MARK, TransferKind, last_answer, transfers_in},
};
use gpun_proto::pb::{DepotJobStatuses, depot_ask::Ask};

use super::world::World;

#[test]
fn a_transfer_waits_for_shorter_ones_unless_its_machine_shuts_down() {
    let (_temp, world) = World::create();
    let [first, second, long] = [(); 3].map(|()| {
        world.submit(JobSpec::default());
        world.start()
    });
    world.with_depot(|| {
        let running = [&first, &second].map(|attempt| {
            let turn = attempt.turn_request(TransferKind::Files, false).enter(QUEUED_BYTES_MIN);
            turn.take(1);
            turn
        });
        let waiting = long.turn_request(TransferKind::Dump, false).enter(2 * QUEUED_BYTES_MIN);
        while transfers_in(&long.files.notes).next().is_none() {
            thread::yield_now();
        }
        let statuses: DepotJobStatuses =
            Client::connect(&world.socket()).unwrap().call(Ask::Jobs(long.job_id.to_string())).unwrap();
        let turn = statuses.jobs[0].transfers[0].turn.unwrap();
        assert_eq!((turn.may_send, turn.ahead, waiting.may_send()), (false, 2, false));

        fs::write(long.files.notes.join(SHUTDOWN_MARK), "").unwrap();
        waiting.take(1);
        while running.iter().all(|turn| turn.may_send()) {
            thread::yield_now();
        }
        drop(waiting);
        for turn in &running {
            turn.take(1);
        }
    });
}

#[test]
fn a_transfer_runs_without_the_queue_and_only_its_own_machine_enters_it() {
    let (_temp, world) = World::create();
    world.submit(JobSpec::default());
    let attempt = world.start();
    let send = || attempt.turn_request(TransferKind::Files, false).enter(QUEUED_BYTES_MIN).take(1);
    send();
    world.with_depot_for(Some("another"), send);
    assert!(last_answer(&attempt.files.notes).is_none());
}
