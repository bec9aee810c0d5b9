//! Nodes' streams: the handshake, and messages turned into events.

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
use gpun_core::{Command, Digest, NodeId, Outcome, command::ENTRY_VERSION, node::Inventory, version};
use gpun_proto::{
    WIRE_VERSION,
    admission::Peer,
    decode,
    known::Node,
    pb::{self, from_node, node_link_server::NodeLink, to_node},
    pieces::is_paced,
    step::RELAYED_MAX,
    trust::PublicKey,
};
use gpun_raft_store::Store;
use tokio::sync::mpsc;
use tokio_stream::{Stream, StreamExt, wrappers::ReceiverStream};
use tonic::{Request, Response, Status, Streaming};

use super::relay::Ends;
use crate::{
    api::Error,
    keys::Keys,
    leader::{event::Event, feed::SyncFormat, volatile::Greeting},
    log::{
        app::{App, version_to_write},
        propose::Proposer,
    },
};

/// How long a node may take to answer the challenge.
const HELLO_WAIT: Duration = Duration::from_secs(10);
/// Messages that wait for a node at most. The loop never waits for a node: one that takes nothing loses its stream.
const TO_NODE_MAX: usize = 256;

/// The service that nodes dial.
pub struct Link {
    /// The loop.
    pub events: mpsc::Sender<Event>,
    /// The log.
    pub proposer: Proposer,
    /// The state.
    pub store: Store<App>,
    /// The cluster's name.
    pub cluster_name: String,
    /// How often nodes show themselves.
    pub beat: Duration,
    /// The cluster's key.
    pub keys: Arc<Keys>,
    /// Numbers of streams.
    pub sessions: Arc<AtomicU64>,
}

type ToNodeStream = Pin<Box<dyn Stream<Item = Result<pb::ToNode, Status>> + Send>>;
type RelayStream = ReceiverStream<Result<pb::Relayed, Status>>;

#[tonic::async_trait]
impl NodeLink for Link {
    type AttachStream = ToNodeStream;
    type RelayStream = RelayStream;

    async fn relay(&self, request: Request<Streaming<pb::Relayed>>) -> Result<Response<RelayStream>, Status> {
        let node = node(&request)?.who.name;
        let mut from_node = request.into_inner();
        let first = tokio::time::timeout(HELLO_WAIT, from_node.message()).await;
        let first = first.map_err(|_| Status::deadline_exceeded("the node did not say which relay it opens"))??;
        let first = first.ok_or_else(|| Status::cancelled("the node left"))?;
        let (to_node, messages) = mpsc::channel(RELAYED_MAX);
        // A node that nobody asked sees its call end.
        let ends = Ends { from_node, to_node };
        self.events
            .send(Event::Relayed { node, number: first.number, ends })
            .await
            .map_err(|_| Status::unavailable("the controller stops"))?;
        Ok(Response::new(ReceiverStream::new(messages)))
    }

    async fn attach(&self, request: Request<Streaming<pb::FromNode>>) -> Result<Response<ToNodeStream>, Status> {
        let (to_node, messages) = mpsc::channel(TO_NODE_MAX);
        let (errors, error) = mpsc::channel(1);
        let stream = Conversation {
            events: self.events.clone(),
            proposer: self.proposer.clone(),
            store: self.store.clone(),
            keys: self.keys.clone(),
            node: node(&request)?,
            sync_format: if is_paced(&request) { SyncFormat::Paced } else { SyncFormat::Whole },
            welcome: pb::Welcome {
                cluster_name: self.cluster_name.clone(),
                beat_ms: self.beat.as_millis() as u32,
                version: ENTRY_VERSION.into(),
                ..pb::Welcome::default()
            },
            stream: StreamId(self.sessions.fetch_add(1, Ordering::Relaxed) + 1),
            to_node,
        };
        let from_node = request.into_inner();
        tokio::spawn(async move {
            if let Err(status) = stream.run(from_node).await {
                tracing::warn!(reason = status.message(), "a node's stream ended");
                let _ = errors.send(status).await;
            }
        });
        let messages = ReceiverStream::new(messages).map(Ok).chain(ReceiverStream::new(error).map(Err));
        Ok(Response::new(Box::pin(messages)))
    }
}

/// One stream.
struct Conversation {
    events: mpsc::Sender<Event>,
    proposer: Proposer,
    store: Store<App>,
    keys: Arc<Keys>,
    welcome: pb::Welcome,
    node: Node,
    sync_format: SyncFormat,
    stream: StreamId,
    to_node: mpsc::Sender<pb::ToNode>,
}

impl Conversation {
    async fn run(self, mut from_node: Streaming<pb::FromNode>) -> Result<(), Status> {
        let (written, key) = (version_to_write(&self.store), self.keys.authority().public());
        let (node, step_port, greeting) = self.greet(&mut from_node).await?;
        let stream = self.stream;
        let steps_at = Some(SocketAddr::new(self.node.address, step_port)).filter(|_| step_port > 0);
        let attached = Event::Attached { stream, node, to_node: self.to_node.clone(), steps_at, greeting };
        let gone = |_| Status::unavailable("the controller is stopping");
        self.events.send(attached).await.map_err(gone)?;
        // From here on only the loop holds the stream's way out: it drops it to end the stream.
        let Self { events, to_node, store, keys, node: machine, .. } = self;
        let way_out = to_node.downgrade();
        drop(to_node);
        let result = loop {
            let message = from_node.message().await;
            if !belongs(&store, &machine) {
                break Err(dismissed(&machine));
            }
            if way_out.strong_count() == 0 {
                break Err(Status::unavailable(
                    "the controller sends nothing more on this stream; the node attaches again",
                ));
            }
            // The next stream brings the node the new key, and the log all of the node's inventory.
            if version_to_write(&store) > written || keys.authority().public() != key {
                break Err(Status::unavailable("the cluster has a new key or version; the node attaches again"));
            }
            let event = match message {
                Ok(Some(pb::FromNode { message: Some(from_node::Message::Reports(reports)), .. })) => {
                    Event::Reports { stream, node, reports }
                }
                Ok(Some(pb::FromNode { message: Some(from_node::Message::Health(health)), .. })) => {
                    Event::Health { node, health }
                }
                Ok(Some(pb::FromNode { message: Some(from_node::Message::Measured(measured)), .. })) => {
                    Event::Measured { node, measured }
                }
                Ok(Some(pb::FromNode { message: Some(from_node::Message::Answer(answer)), .. })) => {
                    Event::Answered { node, answer }
                }
                Ok(Some(_)) => continue,
                Ok(None) => break Ok(()),
                Err(status) => break Err(status),
            };
            events.send(event).await.map_err(gone)?;
        };
        events.send(Event::Detached { stream, node }).await.map_err(gone)?;
        result
    }

    async fn greet(&self, from_node: &mut Streaming<pb::FromNode>) -> Result<(NodeId, u16, Greeting), Status> {
        if !belongs(&self.store, &self.node) {
            return Err(dismissed(&self.node));
        }
        let first = tokio::time::timeout(HELLO_WAIT, from_node.message())
            .await
            .map_err(|_| Status::deadline_exceeded("the node did not introduce itself"))??;
        let Some(first) = first else { return Err(Status::cancelled("the node left")) };
        let Some(from_node::Message::Hello(hello)) = first.message else {
            return Err(Status::invalid_argument("the node did not introduce itself"));
        };
        // One more or less is an upgrade under way.
        if hello.wire_version.abs_diff(WIRE_VERSION) > 1 {
            return Err(Status::failed_precondition(format!(
                "the controller speaks version {WIRE_VERSION} of the link and the node {}: install the same release on both",
                hello.wire_version
            )));
        }
        let inventory: Inventory = decode(&hello.inventory).map_err(Error::unreadable)?;
        let name = self.node.who.name.clone();
        let register = Command::RegisterNode { name: name.clone(), inventory: Box::new(inventory) };
        let node = match self.proposer.propose(register).await {
            Ok(Outcome::Registered { node }) => node,
            Ok(Outcome::Refused(refusal)) => return Err(Status::failed_precondition(refusal.to_string())),
            Ok(_) => return Err(Status::internal("an unexpected outcome of a registration")),
            Err(error) => return Err(Status::unavailable(error.to_string())),
        };
        tracing::info!(node = name, id = node.0, "node attached");
        let cluster = hello.cluster.try_into().ok().map(PublicKey);
        let mut welcome = pb::Welcome { node_id: node.0, ..self.welcome.clone() };
        let authority = self.keys.authority();
        if cluster.is_some_and(|key| authority.has_replaced(key)) {
            welcome.cluster = authority.public().0.to_vec();
            welcome.certificate = authority.certify(&self.node.who).map_err(Error::internal)?.to_vec();
        }
        self.send(to_node::Message::Welcome(welcome)).await?;
        let greeting = Greeting { version: version::said(hello.version), cluster, sync_format: self.sync_format };
        Ok((node, u16::try_from(hello.step_port).unwrap_or(0), greeting))
    }

    async fn send(&self, message: to_node::Message) -> Result<(), Status> {
        let message = pb::ToNode { message: Some(message) };
        self.to_node.send(message).await.map_err(|_| Status::cancelled("the node left"))
    }
}

/// The node at the other end of a connection.
fn node<T>(request: &Request<T>) -> Result<Node, Status> {
    let peer = request.extensions().get::<Peer<Node>>();
    peer.map(|peer| peer.info.clone()).ok_or_else(|| Status::internal("nobody knows which node dials"))
}

fn belongs(store: &Store<App>, node: &Node) -> bool {
    let who = &node.who;
    store.view().view.machines().has(&who.name, who.role, Digest(who.key.0))
}

fn dismissed(node: &Node) -> Status {
    Status::unauthenticated(format!(
        "{} does not belong to this cluster any more: `gpun join` with a new invitation brings it back",
        node.who.name
    ))
}
