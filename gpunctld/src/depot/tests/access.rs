//! Which files of the depot a user and a lent machine get, and which a machine may write.

use gpun_core::{Digest, command::EndKind, spec::JobSpec};
use gpun_depot::client::{Depot as Client, Source};
use gpun_proto::pb::{DepotAppend, DepotOccasion, depot_ask::Ask};

use super::world::{World, write};

fn name_of(contents: &str) -> Digest {
    Digest(blake3::hash(contents.as_bytes()).into())
}

fn gets(client: std::io::Result<Client>, contents: &str) -> bool {
    client.and_then(|mut client| client.get(&[name_of(contents)], &mut |_, _, _| Ok(()))).is_ok()
}

#[test]
fn a_user_gets_only_their_own_files_and_a_lent_machine_only_those_of_its_jobs() {
    let (_temp, world) = World::create();
    for (contents, hold) in [("of another job", true), ("of this job", false)] {
        write(&world.workspace(), "input", contents);
        world.submit(JobSpec { hold, ..JobSpec::default() });
    }
    let attempt = world.start();
    let of_other_user = world.open_depot().store.file(7, name_of("of another user"));
    write(&world.folder, of_other_user.to_str().unwrap(), "of another user");

    let as_user = |contents| gets(Client::connect(&world.socket()), contents);
    let as_node = |contents| gets(Client::for_job(&world.socket(), attempt.job_id, attempt.number), contents);
    let files = ["of this job", "of another job", "of another user"];
    assert_eq!(world.with_depot(|| files.map(as_user)), [true, true, false]);
    assert_eq!(world.with_depot_for(Some("lab"), || files.map(as_node)), [true, false, false]);
    assert_eq!(world.with_depot_for(Some("lab"), || files.map(as_user)), [false; 3]);
    assert_eq!(world.with_depot_for(Some("another"), || files.map(as_node)), [false; 3]);
    world.end(&attempt, EndKind::Exited);
    assert_eq!(world.with_depot_for(Some("lab"), || files.map(as_node)), [false; 3]);
}

#[test]
fn a_machine_adds_no_file_once_it_has_sent_all() {
    let (_temp, world) = World::create();
    world.submit(JobSpec::default());
    let attempt = world.start();
    world.end(&attempt, EndKind::Exited);
    for name in ["result", "late"] {
        write(&attempt.files.workspace, name, name);
        world.with_depot_for(Some("lab"), || attempt.deposit(DepotOccasion::Ended)).unwrap();
    }
    world.deliver(&attempt);
    assert_eq!(["result", "late"].map(|name| world.workspace().join(name).exists()), [true, false]);
}

#[test]
fn a_machine_writes_only_to_the_output_file_that_was_submitted() {
    let (_temp, world) = World::create();
    world.submit(JobSpec::default());
    let attempt = world.start();
    // Errors share the file of the output here. Stream 2 is the depot's own.
    let is_accepted = [0, 1, 2, u32::MAX].map(|stream| {
        let more = DepotAppend { stream, offset: 0, bytes: format!("stream {stream}\n").into() };
        let append = || Client::for_job(&world.socket(), attempt.job_id, attempt.number)?.ask(Ask::Append(more));
        world.with_depot_for(Some("lab"), append).is_ok()
    });
    assert_eq!(is_accepted, [true, true, false, false]);
    world.end(&attempt, EndKind::Exited);
    world.deliver(&attempt);
    assert_eq!(world.output(), "stream 0\n");
    assert_eq!(std::fs::read_dir(world.workspace()).unwrap().count(), 0);
}
