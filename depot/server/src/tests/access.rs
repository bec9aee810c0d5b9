//! Tests which of the depot's files a user and a lent machine may read, and which a machine may write.

use std::io;

use gpun_core::{
    Command, Digest, MemoryMib,
    command::{EndKind, JobEvent},
    node::{GresInventory, Inventory},
    prefetch::{AHEAD_BYTES_MIN, ATTEMPT_AHEAD},
    spec::{GresRequest, JobSpec},
};
use gpun_depot::{
    attempt::SealedAttempt,
    client::{Depot as Client, Source},
};
use gpun_proto::pb::{DepotAppend, DepotObject, DepotOccasion, depot_ask::Ask, depot_object::Act};

use super::world::{World, write};

/// Returns the name under which the depot stores a file with these contents.
fn name_of(contents: &str) -> Digest {
    Digest(blake3::hash(contents.as_bytes()).into())
}

/// Returns true if the client was let in, and can read the file with these contents.
fn can_read(client: io::Result<Client>, contents: &str) -> bool {
    let Ok(mut client) = client else { return false };
    client.get(&[name_of(contents)], &mut |_, _, _| Ok(())).is_ok()
}

fn connect_as_node(world: &World, attempt: &SealedAttempt) -> io::Result<Client> {
    Client::for_job(&world.socket(), attempt.job_id, attempt.number)
}

/// Returns which of the files a client can read that connects as the user.
fn readable_as_user(world: &World, files: [&str; 3]) -> [bool; 3] {
    files.map(|contents| can_read(Client::connect(&world.socket()), contents))
}

/// Returns which of the files a client can read that connects as the node of `attempt`.
fn readable_as_node(world: &World, attempt: &SealedAttempt, files: [&str; 3]) -> [bool; 3] {
    files.map(|contents| can_read(connect_as_node(world, attempt), contents))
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

    let files = ["of this job", "of another job", "of another user"];
    assert_eq!(world.with_depot(|| readable_as_user(&world, files)), [true, true, false]);
    assert_eq!(world.with_depot_for(Some("lab"), || readable_as_node(&world, &attempt, files)), [true, false, false]);
    assert_eq!(world.with_depot_for(Some("lab"), || readable_as_user(&world, files)), [false; 3]);
    assert_eq!(world.with_depot_for(Some("another"), || readable_as_node(&world, &attempt, files)), [false; 3]);

    // The machine loses its access when the job ends.
    world.end(&attempt, EndKind::Exited);
    assert_eq!(world.with_depot_for(Some("lab"), || readable_as_node(&world, &attempt, files)), [false; 3]);
}

#[test]
fn a_machine_that_fetches_ahead_gets_only_the_image_and_only_on_an_order() {
    let (_temp, world) = World::create();
    let gres = vec![GresInventory { name: "gpu".to_owned(), kind: None, count: 1, files: Vec::new() }];
    let lab = Inventory { cpus: 8, memory: MemoryMib(100), gres, has_depot: true, seals: true, ..Inventory::default() };
    let inventory = Box::new(Inventory { fetches_ahead: true, ..lab.clone() });
    world.apply(Command::RegisterNode { name: "lab".to_owned(), inventory });
    write(&world.workspace(), "input", "of this job");
    let image = name_of("the image");
    write(&world.folder, world.open_depot().store.file(0, image).to_str().unwrap(), "the image");
    let gres = vec![GresRequest { name: "gpu".to_owned(), kind: None, count: 1, bare: false }];
    let job = world.submit_with_image(JobSpec { gres, ..JobSpec::default() }, image, AHEAD_BYTES_MIN);
    assert!(world.place().is_empty());

    let readable = |machine, contents| {
        world.with_depot_for(Some(machine), || {
            can_read(Client::for_job(&world.socket(), job.0, ATTEMPT_AHEAD.0), contents)
        })
    };
    assert!(readable("lab", "the image"));
    assert!(!readable("lab", "of this job"));
    assert!(!readable("another", "the image"));

    // The right ends when the job starts elsewhere, although the machine has not reported the end of its fetch.
    let without_gpu = Inventory { gres: Vec::new(), fetches_ahead: true, ..lab.clone() };
    for (name, inventory) in [("lab", without_gpu), ("another", lab)] {
        world.apply(Command::RegisterNode { name: name.to_owned(), inventory: Box::new(inventory) });
    }
    assert_eq!(world.place(), [job]);
    assert!(!readable("lab", "the image"));
}

#[test]
fn a_machine_that_expects_a_job_only_reads_its_chunks() {
    let (_temp, world) = World::create();
    let job = world.submit(JobSpec::default());
    let attempt = world.start();
    let lab = Inventory { cpus: 8, memory: MemoryMib(100), has_depot: true, seals: true, ..Inventory::default() };
    let inventory = Box::new(Inventory { expects_jobs: true, ..lab });
    world.apply(Command::RegisterNode { name: "another".to_owned(), inventory });
    let is_allowed = |machine, number, act: Act, kind: &str| {
        // As a list, these bytes have only the name that belongs to no chunk.
        let list = [&1_u32.to_le_bytes()[..], &[0; 32]].concat();
        let bytes: &[u8] = if act == Act::Put { &list } else { b"" };
        let object =
            DepotObject { act: act.into(), kind: kind.to_owned(), name: vec![1; 32], size: bytes.len() as u64 };
        world.with_depot_for(Some(machine), || {
            let Ok(mut client) = Client::for_job(&world.socket(), job.0, number) else { return false };
            client.ask_with(Ask::Object(object), bytes).and_then(|answer| client.body(&answer, 100)).is_ok()
        })
    };
    for kind in ["chunks", "lists"] {
        assert!(is_allowed("lab", attempt.number, Act::Put, kind));
    }
    world.report(&attempt, JobEvent::MoveExpected(true));
    world.place();

    let rows = [
        ("another", Act::Put, "chunks", false),
        ("another", Act::Delete, "chunks", false),
        ("another", Act::List, "chunks", false),
        ("another", Act::Get, "lists", false),
        ("lab", Act::Get, "chunks", false),
        ("another", Act::Get, "chunks", true),
    ];
    for (machine, act, kind, expected) in rows {
        assert_eq!(is_allowed(machine, ATTEMPT_AHEAD.0, act, kind), expected, "{machine} {act:?} {kind}");
    }
    world.report(&attempt, JobEvent::MoveExpected(false));
    assert!(!is_allowed("another", ATTEMPT_AHEAD.0, Act::Get, "chunks"));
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

    // Stream 1 is accepted but not delivered, because the job's errors share the file of its output. Stream 2 is the
    // depot's own.
    let is_accepted = [0, 1, 2, u32::MAX].map(|stream| {
        let append = DepotAppend { stream, offset: 0, bytes: format!("stream {stream}\n").into() };
        world.with_depot_for(Some("lab"), || connect_as_node(&world, &attempt)?.ask(Ask::Append(append))).is_ok()
    });
    assert_eq!(is_accepted, [true, true, false, false]);

    world.end(&attempt, EndKind::Exited);
    world.deliver(&attempt);
    assert_eq!(world.output(), "stream 0\n");
    assert_eq!(std::fs::read_dir(world.workspace()).unwrap().count(), 0);
}
