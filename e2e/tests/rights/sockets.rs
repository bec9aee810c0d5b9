//! The depot and the relay of steps, which have their own sockets and framing.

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
    scene::{Actor, Scene, as_uid},
};

fn send(scene: &Scene, actor: &Actor, socket: &str, request: &impl Message) -> UnixStream {
    let path = scene.site_of(actor).dir().join(socket);
    let mut stream = as_uid(actor.uid, || UnixStream::connect(path)).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.write_all(&frame(request)).unwrap();
    stream
}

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

pub fn try_depot(scene: &Scene, actor: &Actor, findings: &mut Findings) {
    let rows = [
        (Call::ReachDepot, Ask::Terms(pb::DepotNothing {})),
        (Call::PinImage, Ask::Progress(vec![0; 32])),
        (Call::UseOwnFiles, Ask::Latest(vec![0; 32])),
        (Call::UseOwnFiles, Ask::Get(vec![0; 32])),
        (Call::UseOwnFiles, Ask::Discard(9999)),
        (Call::UseOwnFiles, Ask::Job(pb::DepotJob { job_id: 9999, attempt: 0 })),
        (Call::MoveJobFiles, Ask::Job(pb::DepotJob { job_id: 9999, attempt: 1 })),
        (Call::MoveJobFiles, Ask::SpareRoom(0)),
    ];
    for (call, ask) in rows {
        let request = format!("depot {ask:?}");
        let answer: pb::DepotAnswer = first_answer(send(scene, actor, DEPOT_SOCKET, &pb::DepotAsk { ask: Some(ask) }));
        findings.record(actor, &request, call, None, !answer.refusal.contains(call.description()));
    }
}

pub fn try_relay(scene: &Scene, actor: &Actor, findings: &mut Findings) {
    for job in &scene.jobs {
        let request = pb::RelayTo { job_id: job.id, node: job.node.to_owned() };
        let answer: pb::FromStep = first_answer(send(scene, actor, RELAY_SOCKET, &request));
        let was_allowed = matches!(answer.message, Some(pb::from_step::Message::Challenge(_)));
        findings.record(actor, "relay", Call::EnterJob, Some(job), was_allowed);
    }
}
