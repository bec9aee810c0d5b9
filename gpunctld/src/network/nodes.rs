//! Serves nodes' streams on the leader: registers each node, and turns its messages into events for the leader's loop.

use std::{
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use gpun_control::StreamId;
use gpun_core::{Command, NodeId, Outcome, command::ENTRY_VERSION, node::Inventory, version};
use gpun_host::log::Discard as _;
use gpun_proto::{
    admission::Peer,
    decode,
    known::Node,
    pb::{self, from_node, node_link_server::NodeLink, to_node},
    step::RELAYED_MAX,
    trust::PublicKey,
};
use gpun_raft_store::Store;
use tokio::sync::mpsc;
use tokio_stream::{Stream, StreamExt, wrappers::ReceiverStream};
use tonic::{Request, Response, Status, Streaming};

use super::{gpu_use::GpuUseInbox, join::is_admitted, relay::RelayCall};
use crate::{
    api::Error,
    keys::Keys,
    leader::{event::LoopEvent, volatile::Greeting},
    log::{
        app::{StateMachine, version_to_write},
        propose::Proposer,
    },
};

/// How long a node may take to send the first message of a call.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Most messages that wait to be sent to a node. The loop never waits for a node: one that reads nothing loses its
/// stream.
const TO_NODE_QUEUE_MAX: usize = 256;

/// The gRPC service that nodes dial.
pub(crate) struct NodeService {
    /// The inbox of the leader's loop.
    pub events: mpsc::Sender<LoopEvent>,
    pub proposer: Proposer,
    pub store: Store<StateMachine>,
    pub cluster_name: String,
    pub heartbeat_interval: Duration,
    pub keys: Arc<Keys>,
    /// Streams are numbered from 1 in each term, so that the loop can tell which of a node's streams is the newest.
    pub last_stream_id: AtomicU64,
}

pub(crate) type ToNodeStream = Pin<Box<dyn Stream<Item = Result<pb::ToNode, Status>> + Send>>;
type FromNodeStream = Pin<Box<dyn Stream<Item = Result<pb::FromNode, Status>> + Send>>;
type RelayStream = ReceiverStream<Result<pb::Relayed, Status>>;

#[tonic::async_trait]
impl NodeLink for NodeService {
    type AttachStream = ToNodeStream;
    type RelayStream = RelayStream;

    async fn relay(&self, request: Request<Streaming<pb::Relayed>>) -> Result<Response<RelayStream>, Status> {
        let node_name = calling_node(&request)?.who.name;
        let mut from_node = request.into_inner();
        let first = first_message(&mut from_node, "the node did not say which relay it opens").await?;
        let (to_node, messages) = mpsc::channel(RELAYED_MAX);
        // If nobody has asked for this relay, the loop drops the call, which ends it.
        let event = LoopEvent::Relayed { node_name, number: first.number, call: RelayCall { from_node, to_node } };
        send_event(&self.events, event).await?;
        Ok(Response::new(ReceiverStream::new(messages)))
    }

    async fn attach(&self, request: Request<Streaming<pb::FromNode>>) -> Result<Response<ToNodeStream>, Status> {
        Ok(Response::new(self.start_session(calling_node(&request)?, Box::pin(request.into_inner()))))
    }
}

impl NodeService {
    /// Serves a node's messages in a task, and returns those for the node.
    pub(crate) fn start_session(&self, machine: Node, from_node: FromNodeStream) -> ToNodeStream {
        let (to_node, messages) = mpsc::channel(TO_NODE_QUEUE_MAX);
        let (error_sender, final_error) = mpsc::channel(1);
        let session = NodeSession {
            events: self.events.clone(),
            proposer: self.proposer.clone(),
            store: self.store.clone(),
            keys: self.keys.clone(),
            machine,
            welcome: pb::Welcome {
                cluster_name: self.cluster_name.clone(),
                beat_ms: self.heartbeat_interval.as_millis() as u32,
                version: ENTRY_VERSION.into(),
                ..pb::Welcome::default()
            },
            stream: StreamId(self.last_stream_id.fetch_add(1, Ordering::Relaxed) + 1),
        };
        tokio::spawn(async move {
            let node = session.machine.who.name.clone();
            if let Err(status) = session.run(from_node, to_node).await {
                tracing::warn!(node, reason = status.message(), "a node's stream ended");
                error_sender.send(status).await.ignore_closed();
            }
        });
        let messages = ReceiverStream::new(messages).map(Ok).chain(ReceiverStream::new(final_error).map(Err));
        Box::pin(messages)
    }
}

/// The controller's side of one stream of a node.
struct NodeSession {
    events: mpsc::Sender<LoopEvent>,
    proposer: Proposer,
    store: Store<StateMachine>,
    keys: Arc<Keys>,
    /// The part of the welcome that is the same for all nodes.
    welcome: pb::Welcome,
    machine: Node,
    stream: StreamId,
}

/// The most addresses that are kept of a machine. Each launch lists those of all the job's nodes.
const ADDRESSES_MAX: usize = 32;

/// The result of a stream's handshake.
struct Registration {
    node: NodeId,
    steps_at: Option<SocketAddr>,
    greeting: Greeting,
}

impl NodeSession {
    /// Registers the node, and passes its messages to the loop until the stream ends or must be ended.
    async fn run(self, mut from_node: FromNodeStream, to_node: mpsc::Sender<pb::ToNode>) -> Result<(), Status> {
        let version_at_start = version_to_write(&self.store);
        let key_at_start = self.keys.authority().public();
        let Registration { node, steps_at, greeting } = self.register(&mut from_node, &to_node).await?;
        let stream = self.stream;
        // From here on only the loop keeps the sending half alive, and drops it to end the stream.
        let weak_to_node = to_node.downgrade();
        send_event(&self.events, LoopEvent::Attached { stream, node, to_node, steps_at, greeting }).await?;
        let mut gpu_use = GpuUseInbox::new(node);
        let result = loop {
            let received = from_node.try_next().await;
            // A machine may be dismissed while its stream is open, and its certificate stays valid.
            if let Err(status) = self.check_admitted() {
                break Err(status);
            }
            if weak_to_node.strong_count() == 0 {
                break Err(Status::unavailable("the controller has closed this stream; the node will reconnect"));
            }
            // A new handshake brings the node the new key, and lets the log record all of the node's inventory.
            if version_to_write(&self.store) > version_at_start || self.keys.authority().public() != key_at_start {
                break Err(Status::unavailable("the cluster has a new key or version; the node will reconnect"));
            }
            let message = match received {
                Ok(Some(envelope)) => envelope.message,
                Ok(None) => break Ok(()),
                Err(status) => break Err(status),
            };
            let event = match message {
                Some(from_node::Message::Reports(reports)) => LoopEvent::Reports { stream, node, reports },
                Some(from_node::Message::Health(health)) => LoopEvent::Health { node, health },
                Some(from_node::Message::Measured(measured)) => LoopEvent::Measured { node, measured },
                Some(from_node::Message::Answer(answer)) => LoopEvent::Answered { node, answer },
                Some(from_node::Message::AskChunkNames(request)) => LoopEvent::AskChunkNames { node, request },
                Some(from_node::Message::ChunkNames(answer)) => LoopEvent::ChunkNames { node, answer },
                Some(from_node::Message::StoredJobs(request)) => LoopEvent::StoredJobs { node, request },
                Some(from_node::Message::GpuUse(totals)) => {
                    gpu_use.receive(totals, &self.store, &self.proposer);
                    continue;
                }
                _ => continue,
            };
            send_event(&self.events, event).await?;
        };
        send_event(&self.events, LoopEvent::Detached { stream, node }).await?;
        result
    }

    /// Reads the node's hello, records its inventory in the log, and welcomes it.
    async fn register(
        &self,
        from_node: &mut FromNodeStream,
        to_node: &mpsc::Sender<pb::ToNode>,
    ) -> Result<Registration, Status> {
        self.check_admitted()?;
        let name = &self.machine.who.name;
        let hello = read_hello(from_node).await?;
        let version = version::from_announced(hello.version);
        version::check_peer(&format!("node {name}"), version).map_err(Status::failed_precondition)?;
        let inventory: Inventory = decode(&hello.inventory).map_err(Error::unreadable)?;
        let command = Command::RegisterNode { name: name.clone(), inventory: Box::new(inventory) };
        let node = match self.proposer.propose(command).await {
            Ok(Outcome::Registered { node }) => node,
            Ok(Outcome::Refused(refusal)) => return Err(Status::failed_precondition(refusal.to_string())),
            Ok(_) => return Err(Status::internal("the registration had an unexpected outcome")),
            Err(error) => return Err(Status::unavailable(error.to_string())),
        };
        tracing::info!(node = name, id = node.0, "node attached");

        let trusted_key = hello.cluster.try_into().ok().map(PublicKey);
        let welcome = to_node::Message::Welcome(self.welcome_for(node, trusted_key)?);
        to_node.send(pb::ToNode { message: Some(welcome) }).await.map_err(|_| node_left())?;

        let steps_at = match u16::try_from(hello.step_port) {
            Ok(0) | Err(_) => None,
            Ok(port) => Some(SocketAddr::new(self.machine.address, port)),
        };
        let addresses = hello.addresses.iter().take(ADDRESSES_MAX).filter_map(|text| text.parse().ok()).collect();
        let greeting = Greeting { addresses, version, cluster: trusted_key };
        Ok(Registration { node, steps_at, greeting })
    }

    /// Returns a node's welcome. If the node trusts a key that has been replaced, it gets the new key and a
    /// certificate.
    fn welcome_for(&self, node: NodeId, trusted_key: Option<PublicKey>) -> Result<pb::Welcome, Status> {
        let mut welcome = pb::Welcome { node_id: node.0, ..self.welcome.clone() };
        let authority = self.keys.authority();
        if trusted_key.is_some_and(|key| authority.has_replaced(key)) {
            welcome.cluster = authority.public().0.to_vec();
            welcome.certificate = authority.certify(&self.machine.who).map_err(Error::internal)?.to_vec();
        }
        Ok(welcome)
    }

    fn check_admitted(&self) -> Result<(), Status> {
        if is_admitted(&self.store, &self.machine.who) {
            return Ok(());
        }
        Err(Status::unauthenticated(format!("{} {}", self.machine.who.name, gpun_core::machine::IS_REMOVED)))
    }
}

/// Reads the first message of a stream, which must be a hello.
async fn read_hello(from_node: &mut FromNodeStream) -> Result<pb::Hello, Status> {
    const NO_HELLO: &str = "the node did not introduce itself";
    let Some(from_node::Message::Hello(hello)) = first_message(from_node, NO_HELLO).await?.message else {
        return Err(Status::invalid_argument(NO_HELLO));
    };
    Ok(hello)
}

async fn first_message<T>(
    from_node: &mut (impl Stream<Item = Result<T, Status>> + Unpin),
    timeout_text: &str,
) -> Result<T, Status> {
    match tokio::time::timeout(FIRST_MESSAGE_TIMEOUT, from_node.try_next()).await {
        Ok(received) => received?.ok_or_else(node_left),
        Err(_) => Err(Status::deadline_exceeded(timeout_text)),
    }
}

async fn send_event(events: &mpsc::Sender<LoopEvent>, event: LoopEvent) -> Result<(), Status> {
    events.send(event).await.map_err(|_| Status::unavailable("the controller no longer leads"))
}

fn node_left() -> Status {
    Status::cancelled("the node left")
}

/// Returns the node that the listener has identified by the connection's certificate.
fn calling_node<T>(request: &Request<T>) -> Result<Node, Status> {
    match request.extensions().get::<Peer<Node>>() {
        Some(peer) => Ok(peer.info.clone()),
        None => Err(Status::internal("cannot tell which node is calling")),
    }
}
