//! Makes the calls of the depot and of the relay of steps, which have their own sockets and framing.

use std::{
    io::{Read, Write},
    net::Shutdown,
    os::unix::net::UnixStream,
};

use gpun_core::authz::Call;
use gpun_e2e::DEADLINE;
use gpun_proto::{
    DEPOT_SOCKET,
    pb::{self, depot_ask::Ask},
    step::{FrameReader, RELAY_SOCKET, frame},
};
use prost::Message;

use super::{
    Findings,
    scene::{Caller, Scene, as_uid},
};

/// Connects as the caller to a socket on the caller's machine, and sends one frame.
fn send(scene: &Scene, caller: &Caller, socket: &str, request: &impl Message) -> UnixStream {
    let path = scene.site_of(caller).dir().join(socket);
    let mut stream = as_uid(caller.uid, || UnixStream::connect(path)).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.write_all(&frame(request)).unwrap();
    stream
}

/// Reads the first message, and closes the connection.
fn first_answer<M: Message + Default>(mut stream: UnixStream) -> M {
    let mut frames = FrameReader::default();
    let mut buffer = [0; 4096];
    loop {
        if let Some(message) = frames.next_message().unwrap() {
            stream.shutdown(Shutdown::Both).unwrap();
            return message;
        }
        let length = stream.read(&mut buffer).unwrap();
        assert_ne!(length, 0, "the connection has ended without an answer");
        frames.push(&buffer[..length]);
    }
}

/// Sends requests to the depot as one caller. A request counts as denied only if its refusal names the table's row,
/// or the removal of the id's former user.
pub(super) fn try_depot(scene: &Scene, caller: &Caller, findings: &mut Findings) {
    let rows = [
        (Call::ReachDepot, Ask::Terms(pb::DepotNothing {})),
        (Call::PinImage, Ask::Progress(vec![0; 32])),
        (Call::UseOwnFiles, Ask::Latest(vec![0; 32])),
        (Call::UseOwnFiles, Ask::Get(vec![0; 32])),
        (Call::UseOwnFiles, Ask::Discard(9999)),
        (Call::UseOwnFiles, Ask::Job(pb::DepotJob { job_id: 9999, attempt: 0 })),
        (Call::MoveJobFiles, Ask::Job(pb::DepotJob { job_id: 9999, attempt: 1 })),
        (Call::MoveJobFiles, Ask::SpareRoom(0)),
        (Call::MoveJobFiles, Ask::FindBases(vec![0; 32])),
        (Call::MoveJobFiles, Ask::OpenBulk(false)),
        (Call::MoveJobFiles, Ask::PutChunk(pb::DepotChunk::default())),
        (Call::MoveJobFiles, Ask::GetChunk(vec![0; 32])),
        (Call::UseOwnFiles, Ask::CopyState(pb::DepotNothing {})),
        (Call::BarUsers, Ask::RemovePerson(pb::DepotPerson { uid: 9999, name: "none".to_owned() })),
        (Call::ManageCluster, Ask::HandOver(9999)),
        (Call::ChangeCluster, Ask::Usage(pb::DepotUsers { uid: None })),
        (Call::ChangeCluster, Ask::Free(pb::DepotUsers { uid: Some(9999) })),
    ];
    for (call, ask) in rows {
        let request = format!("depot {ask:?}");
        let answer: pb::DepotAnswer = first_answer(send(scene, caller, DEPOT_SOCKET, &pb::DepotAsk { ask: Some(ask) }));
        let is_denied = [call.description(), "gpun people remove"].iter().any(|text| answer.refusal.contains(text));
        findings.record(caller, &request, call, None, !is_denied);
    }
}

/// Asks the relay for a connection to each job's node. If that is allowed, the answer is the node's challenge.
pub(super) fn try_relay(scene: &Scene, caller: &Caller, findings: &mut Findings) {
    for job in &scene.jobs {
        let request = pb::RelayTo { job_id: job.id, node: job.node.to_owned(), ..pb::RelayTo::default() };
        let answer: pb::FromStep = first_answer(send(scene, caller, RELAY_SOCKET, &request));
        let was_allowed = matches!(answer.message, Some(pb::from_step::Message::Challenge(_)));
        findings.record(caller, "relay", Call::EnterJob, Some(job), was_allowed);
    }
}
