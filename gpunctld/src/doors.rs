//! Where users, nodes and other controllers come in, whoever leads. Users are served here if this member leads; else their
//! connections are passed on to the one that does. Nodes look for it themselves.

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use gpun_core::{Digest, command::Identity};
use gpun_proto::{
    admission::{Connection, Gate, Handle, Limits, Newcomers, Pass, Patience},
    errand::{self, Errand, Local},
    known::{Node, NodeStream, User, UserStream, local_name},
    quick,
    trust::{Far, Purpose, Role, Tls, Who, carry},
};
use gpun_raft_store::Store;
use tokio::{
    io::{AsyncWriteExt, copy_bidirectional},
    net::{TcpListener, TcpStream, UnixListener, UnixStream},
    sync::{mpsc, watch},
    task::spawn_blocking,
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::{
    app::App,
    join::{self, Gatekeeper},
    peers, relay,
};

/// Clients wait at most a minute for an answer, and nodes show themselves every few seconds.
const PATIENCE: Patience = Patience { opening: Duration::from_secs(10), idle: Duration::from_secs(90) };
/// After an error of `accept`, such as a lack of memory, the next try waits for this long.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// How long a user waits for somebody to lead. Elections take less than a second.
const LEADER_WAIT: Duration = Duration::from_secs(8);
/// Between two tries to reach the leader.
const LEADER_RETRY: Duration = Duration::from_millis(100);

/// How long a caller who is denied may take to read why.
const DENIAL_WAIT: Duration = Duration::from_secs(10);

/// Connections as servers take them.
pub type Accepted<S> = io::Result<Connection<S>>;

/// What takes connections while this member leads.
#[derive(Clone)]
pub struct Desk {
    /// Users' calls.
    pub users: mpsc::Sender<Accepted<UserStream>>,
    /// Nodes' streams.
    pub nodes: mpsc::Sender<Accepted<NodeStream>>,
    /// Users' ways to steps.
    pub relays: Arc<relay::Door>,
    /// Machines that want to belong to the cluster.
    pub gatekeeper: Arc<Gatekeeper>,
}

/// The doors of this member.
pub struct Doors {
    /// Its number.
    number: u64,
    tls: Tls,
    store: Store<App>,
    desk: watch::Receiver<Option<Desk>>,
    /// Counts connections of users, by what they are for, and those over the network.
    calls: Gate,
    relays: Gate,
    network: Gate,
    newcomers: Mutex<Newcomers>,
}

/// A user who came in.
struct Visitor {
    stream: UnixStream,
    errand: Errand,
    pass: Pass,
    /// Another controller passed the connection on: it goes no further.
    is_passed_on: bool,
}

impl Doors {
    /// Doors of a process that may open `files` files.
    pub fn new(number: u64, tls: Tls, store: Store<App>, desk: watch::Receiver<Option<Desk>>, files: u64) -> Arc<Self> {
        let limits = Limits::for_files(files);
        // The kernel does not say whose a TCP connection is.
        let network = Limits { per_user: limits.total, ..limits };
        Arc::new(Self {
            number,
            tls,
            store,
            desk,
            calls: Gate::new(limits),
            relays: Gate::new(limits),
            network: Gate::new(network),
            newcomers: Mutex::new(Newcomers::new(limits.total / 2)),
        })
    }

    /// Lets in users' calls.
    pub async fn calls(self: Arc<Self>, listener: UnixListener) {
        let refusal = |why: &str| {
            if self.calls.should_tell() {
                tracing::warn!(why, "connection refused");
            }
            quick::refusal(why)
        };
        loop {
            let (stream, pass) = self.calls.accept(&listener, refusal).await;
            self.clone().let_in(stream, pass, Errand::Calls);
        }
    }

    /// Lets in users who want to reach a step through here.
    pub async fn relays(self: Arc<Self>, listener: UnixListener) {
        loop {
            let (stream, pass) = self.relays.accept(&listener, relay::refusal).await;
            self.clone().let_in(stream, pass, Errand::Relay);
        }
    }

    /// Lets in nodes and other controllers. Everybody on the machine may dial, and until a node has shown its key it is one of many
    /// newcomers.
    pub async fn network(self: Arc<Self>, listener: TcpListener) {
        loop {
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::debug!(%error, "cannot accept a node's connection");
                    sleep(ACCEPT_RETRY).await;
                    continue;
                }
            };
            let pass = match self.network.enter(0) {
                Ok(pass) => pass,
                Err(refused) => {
                    if self.network.should_tell() {
                        tracing::warn!(why = %refused, "connection to the nodes' address refused");
                    }
                    continue;
                }
            };
            let doors = self.clone();
            tokio::spawn(async move {
                if let Err(error) = doors.attend(stream, pass).await {
                    tracing::debug!(%error, "a connection from the network ended");
                }
            });
        }
    }

    fn let_in(self: Arc<Self>, stream: UnixStream, pass: Pass, errand: fn(User) -> Errand) {
        // Without a known peer it is gone already.
        let Ok(peer) = stream.peer_cred() else { return };
        let errand = errand(User { who: Identity { uid: peer.uid(), gid: peer.gid() }, lent: None });
        tokio::spawn(self.usher(Visitor { stream, errand, pass, is_passed_on: false }));
    }

    async fn attend(self: Arc<Self>, stream: TcpStream, pass: Pass) -> io::Result<()> {
        let address = stream.peer_addr()?.ip().to_canonical();
        let newcomer = Handle::default();
        self.newcomers.lock().unwrap_or_else(PoisonError::into_inner).add(newcomer.clone());
        let (mut stream, peer) = tokio::select! {
            known = self.tls.welcome(stream) => known?,
            () = newcomer.hung_up() => return Ok(()),
        };
        newcomer.trust();
        let who = match (peer.purpose, peer.who) {
            (Purpose::Peer, Some(who)) => who,
            (Purpose::Node, Some(who)) => return self.let_node_in(stream, Node { who, address }, pass).await,
            (Purpose::Join, _) => {
                let gatekeeper = self.desk.borrow().as_ref().map(|desk| desk.gatekeeper.clone());
                return join::attend(gatekeeper, &mut stream).await;
            }
            _ => return Ok(()),
        };
        let errand = errand::errand_of(&mut stream).await?;
        let (errand, local) = match (who.role, errand) {
            (Role::Controller, Errand::Messages) => return peers::serve_messages(&self.store, stream).await,
            (Role::Controller, Errand::Snapshot) => return peers::serve_snapshot(&self.store, stream).await,
            (Role::Controller, errand) => (errand, None),
            (_, Errand::Calls(user)) => (Errand::Calls(self.believe(&who, &user)?), Some(Local::from(user))),
            (_, Errand::Relay(user)) => (Errand::Relay(self.believe(&who, &user)?), Some(Local::from(user))),
            _ => return Err(stranger()),
        };
        let entered = match &errand {
            Errand::Relay(user) => self.relays.enter(user.who.uid),
            Errand::Calls(user) => self.calls.enter(user.who.uid),
            Errand::Messages | Errand::Snapshot => return Ok(()),
        };
        if let Some(local) = local
            && let Err(why) = check_name(local, &who.name).await
        {
            let words = if matches!(errand, Errand::Relay(_)) { relay::refusal(&why) } else { quick::denial(&why) };
            return deny(stream, &words).await;
        }
        let stream = carry(stream)?;
        match entered {
            // Those of other controllers go no further; whoever else dials is brought to the leader.
            Ok(pass) => {
                let is_passed_on = who.role == Role::Controller;
                let ushered = self.clone().usher(Visitor { stream, errand, pass, is_passed_on });
                ushered.await;
            }
            Err(refused) => refuse(stream, &errand, &refused.to_string()).await,
        }
        Ok(())
    }

    /// The user whom a machine speaks for, if it belongs to the cluster.
    fn believe(&self, machine: &Who, user: &User) -> io::Result<User> {
        let view = self.store.view();
        if !view.view.machines().has(&machine.name, machine.role, Digest(machine.key.0)) {
            return Err(stranger());
        }
        let lent = (machine.role == Role::Provider).then(|| machine.name.clone());
        Ok(User { lent, who: user.who.clone() })
    }

    async fn let_node_in(&self, stream: Far, node: Node, pass: Pass) -> io::Result<()> {
        // If another member leads, the node finds it as the next on its list.
        let Some(desk) = self.desk.borrow().clone() else { return Ok(()) };
        let connection = Connection::new(NodeStream::new(stream, node), pass, PATIENCE);
        desk.nodes.send(Ok(connection)).await.map_err(io::Error::other)
    }

    /// Takes a user to whoever leads; while nobody does, the user waits.
    async fn usher(self: Arc<Self>, visitor: Visitor) {
        let too_late = Instant::now() + LEADER_WAIT;
        let (mut desk, mut role) = (self.desk.clone(), self.store.watch_role());
        loop {
            let here = desk.borrow_and_update().clone();
            let leader = role.borrow_and_update().leader.clone().filter(|leader| leader.node_id != self.number);
            if let Some(here) = here {
                match &visitor.errand {
                    Errand::Relay(user) => {
                        if let Err(error) = here.relays.attend(visitor.stream, user, visitor.pass).await {
                            tracing::debug!(%error, "a relay broke");
                        }
                        return;
                    }
                    Errand::Calls(user) => {
                        // No place: this member just stopped leading.
                        if let Ok(place) = here.users.reserve().await {
                            let stream = UserStream::new(visitor.stream, user.clone());
                            place.send(Ok(Connection::new(stream, visitor.pass, PATIENCE)));
                            return;
                        }
                    }
                    Errand::Messages | Errand::Snapshot => return,
                }
            } else if let Some(leader) = leader.filter(|_| !visitor.is_passed_on) {
                let dialled = tokio::select! {
                    dialled = errand::dial(&leader.addr, &self.tls, &visitor.errand) => dialled,
                    // One that hangs takes its time, and another leads meanwhile.
                    changed = role.changed() => if changed.is_ok() { continue } else { return },
                };
                match dialled {
                    Ok(there) => return pass_on(visitor, there, role, leader.node_id).await,
                    Err(error) => tracing::debug!(leader = leader.node_id, %error, "the leader is not reached yet"),
                }
            }
            tokio::select! {
                changed = desk.changed() => if changed.is_err() { return },
                changed = role.changed() => if changed.is_err() { return },
                () = sleep(LEADER_RETRY) => {}
                () = sleep_until(too_late) => {
                    let why = "no controller leads: a majority of them does not answer; try again later";
                    return refuse(visitor.stream, &visitor.errand, why).await;
                }
            }
        }
    }
}

/// Carries bytes between a user and the leader until one of them closes, or another leads.
async fn pass_on(mut visitor: Visitor, mut there: Far, mut role: watch::Receiver<gpun_raft_store::Role>, leader: u64) {
    let changed = role.wait_for(|role| role.leader.as_ref().is_none_or(|now| now.node_id != leader));
    tokio::select! {
        carried = copy_bidirectional(&mut visitor.stream, &mut there) => {
            if let Err(error) = carried {
                tracing::debug!(%error, "a connection that was passed on broke");
            }
        }
        _ = changed => {}
    }
}

/// Refuses a caller whose number is another person's in the cluster than on the caller's machine.
async fn check_name(Local { who: Identity { uid, .. }, name }: Local, machine: &str) -> Result<(), String> {
    let Some(there) = name else { return Ok(()) };
    match spawn_blocking(move || local_name(uid)).await.map_err(io::Error::other).flatten() {
        Ok(Some(here)) if here != there => Err(format!(
            "user number {uid} is {there} on {machine} and somebody else in the cluster: use the cluster from a machine on which you \
             have your own number"
        )),
        Ok(_) => Ok(()),
        Err(error) => Err(format!("the controller cannot look up user number {uid}: {error}")),
    }
}

/// Sends the words, and waits a moment for the caller to close: closing with its request unread would reset the connection, and
/// the words would be lost.
async fn deny(mut stream: Far, words: &[u8]) -> io::Result<()> {
    stream.write_all(words).await?;
    stream.flush().await?;
    timeout(DENIAL_WAIT, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await?.map(drop)
}

fn stranger() -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, "the machine does not belong to the cluster, or not for that")
}

async fn refuse(mut stream: UnixStream, errand: &Errand, why: &str) {
    let words = if matches!(errand, Errand::Relay(_)) { relay::refusal(why) } else { quick::refusal(why) };
    // Whoever is gone needs no answer.
    let _ = stream.write_all(&words).await;
}
