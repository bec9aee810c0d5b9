//! Connects the simulator's nodes to the leader's real sessions, and checks that no job runs twice at a time.

use std::{cell::RefCell, collections::BTreeMap, net::Ipv4Addr, sync::Arc};

use futures_util::{FutureExt, StreamExt, future::join_all};
use gpun_core::{
    Command, Digest, IndexSet, JobId, MemoryMib,
    command::{Act, ENTRY_VERSION, Identity},
    machine::Role,
    node::Inventory,
};
use gpun_node::agent::Key;
use gpun_proto::{
    decode, encode,
    known::Node,
    pb::{self, from_node, to_node},
    pieces::SyncReader,
    trust::{MachineIdentity, PublicKey},
};
use gpun_sim::{
    message::{FromNode, Launch, ToNode},
    node::SimNode,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::{
    network::{CALL_TIMEOUT, call, service_of},
    world::{CONTROLLERS, now, pause, world},
};
use crate::{
    leadership::Leadership,
    network::nodes::{NodeService, ToNodeStream},
};

const TURN_MS: u64 = 100;
const EXCHANGE_MS: u64 = 300;

/// The two directions of a node's stream, as they end on the leader's machine.
type Stream = (mpsc::UnboundedSender<pb::FromNode>, ToNodeStream);

pub(super) async fn run() -> turmoil::Result {
    let inventory = Inventory { cpus: 8, memory: MemoryMib(2000), ..Inventory::default() };
    let seed = world(|world| world.seed);
    let nodes =
        ["s1", "s2", "s3"].map(|name| RefCell::new(SimNode::new(name.into(), inventory.clone(), 0, None, seed)));
    tokio::join!(run_jobs(&nodes), join_all(nodes.iter().enumerate().map(|(index, node)| keep_attached(index, node))));
    Ok(())
}

async fn run_jobs(nodes: &[RefCell<SimNode>]) {
    loop {
        pause(TURN_MS).await;
        let mut live = BTreeMap::new();
        for mut node in nodes.iter().map(RefCell::borrow_mut) {
            node.turn(now());
            if !std::mem::take(&mut node.launched).is_empty() {
                world(|world| world.last_launch = now());
            }
            for (key, _) in node.processes.iter().filter(|(_, process)| process.is_live(now())) {
                let other = live.insert(key.job, key.attempt);
                assert!(other.is_none() || world(|world| world.has_every_command), "{key} runs beside {other:?}");
            }
        }
    }
}

async fn keep_attached(index: usize, node: &RefCell<SimNode>) {
    loop {
        pause(EXCHANGE_MS).await;
        if !node.borrow().says.is_empty() {
            attach(index, node).await;
            node.borrow_mut().unlink();
        }
    }
}

/// Finds the leader, and carries a node's messages until the stream breaks.
async fn attach(index: usize, node: &RefCell<SimNode>) -> Option<()> {
    let dials = CONTROLLERS.map(|number| {
        let name = node.borrow().name.clone();
        call(number, CALL_TIMEOUT, |controller| open_stream(controller, name))
            .map(move |stream| Some((number, stream??)))
    });
    let (leader, mut stream) = join_all(dials).await.into_iter().flatten().next()?;
    let mut has_greeted = false;
    while world(|world| world.unplugged_until[index]) <= now() {
        let said = std::mem::take(&mut node.borrow_mut().says);
        // The node has given this stream up.
        if std::mem::replace(&mut has_greeted, true) && said.iter().any(|message| matches!(message, FromNode::Hello)) {
            break;
        }
        let sent = said.into_iter().map(|message| to_wire(message, &node.borrow())).collect();
        let received;
        (stream, received) = call(leader, CALL_TIMEOUT, async move |_| exchange(stream, sent)).await??;
        for message in received.into_iter().filter_map(from_wire) {
            let mut node = node.borrow_mut();
            node.session = Some(1);
            node.hear(message, now());
        }
        pause(EXCHANGE_MS).await;
    }
    Some(())
}

async fn open_stream(controller: Arc<Leadership>, name: String) -> Option<Stream> {
    let leader = service_of(&controller)?;
    let who = MachineIdentity { role: Role::Submit, name: name.clone(), key: PublicKey([1; 32]) };
    if !leader.store.view().view.machines().members.contains_key(&name) {
        let act = Act::Admit { name, role: who.role, key: Digest(who.key.0) };
        leader.proposer.propose(Command::Act { who: Identity::ROOT, act }).await.ok()?;
    }
    let service = NodeService {
        last_stream_id: now().into(),
        ..controller.node_service(leader.proposer.clone(), leader.events.clone())
    };
    let (sender, from_node) = mpsc::unbounded_channel();
    let machine = Node { who, address: Ipv4Addr::LOCALHOST.into() };
    Some((sender, service.start_session(machine, UnboundedReceiverStream::new(from_node).map(Ok).boxed())))
}

/// Delivers a node's messages, and takes those that wait for it. Returns `None` if the stream has ended.
fn exchange(mut stream: Stream, sent: Vec<from_node::Message>) -> Option<(Stream, Vec<to_node::Message>)> {
    for message in sent {
        stream.0.send(pb::FromNode { message: Some(message) }).ok()?;
    }
    let mut received = Vec::new();
    while let Some(next) = stream.1.next().now_or_never() {
        received.extend(next?.ok()?.message);
    }
    Some((stream, received))
}

fn to_wire(message: FromNode, node: &SimNode) -> from_node::Message {
    match message {
        FromNode::Hello => from_node::Message::Hello(pb::Hello {
            inventory: encode(&node.inventory),
            version: ENTRY_VERSION.into(),
            ..pb::Hello::default()
        }),
        FromNode::Beat { sent } => from_node::Message::Health(pb::Health { said: sent, ..pb::Health::default() }),
        FromNode::Reports(number, sent, reports) => from_node::Message::Reports(pb::Reports {
            number,
            sent_ms: sent.0,
            reports: reports.iter().map(encode).collect(),
        }),
    }
}

fn from_wire(message: to_node::Message) -> Option<ToNode> {
    let launch = |launch: &pb::Launch| Launch {
        key: Key::new(launch.job_id, launch.attempt),
        cpus: IndexSet::new(),
        task: 0,
        origin: JobId(launch.job_id),
        held: None,
        resume: None,
        has_several_nodes: false,
    };
    Some(match message {
        to_node::Message::Welcome(_) => ToNode::Welcome,
        to_node::Message::SyncPiece(piece) => {
            let sync =
                SyncReader::default().push(&piece).unwrap().expect("a small document is one piece").sync.unwrap();
            ToNode::Sync(decode(&sync.desired).unwrap(), sync.launches.iter().map(launch).collect())
        }
        to_node::Message::ReportsTaken(number) => ToNode::Taken(number),
        to_node::Message::Beat(beat) => ToNode::Echo { sent: beat.said },
        _ => return None,
    })
}
