//! Accepts users, nodes and other controllers, on every member. Users are served here if this member leads; else their
//! connections are passed on to the one that does. Nodes look for it themselves.

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use gpun_core::{
    Digest,
    authz::{Call, Caller, Subject, authorize},
    command::Identity,
    version,
};
use gpun_proto::{
    admission::{Connection, Gate, Handle, Limits, Newcomers, Pass, Patience, Refused},
    caller::{Opening, UserSocket},
    errand::{Errand, Local},
    known::{Known, Node, NodeStream, local_name},
    quick,
    trust::{Far, Purpose, Role, Who, carry, carry_until},
};
use gpun_raft_store::Store;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional},
    net::{TcpListener, TcpStream, UnixListener, UnixStream},
    sync::{mpsc, watch},
    task::spawn_blocking,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{
    callers::{Destination, Forwarded, forwarded},
    join::{self, Admission},
    peers, relay,
};
use crate::{
    api::http::{self, Visitor},
    depot::Depot,
    keys::Keys,
    log::app::App,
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
pub struct LeaderServices {
    /// Users' calls.
    pub users: mpsc::Sender<Accepted<Known<UnixStream, Caller>>>,
    /// Nodes' streams.
    pub nodes: mpsc::Sender<Accepted<NodeStream>>,
    /// Connections of HTTP.
    pub http: mpsc::Sender<Visitor>,
    /// Users' ways to steps.
    pub relays: Arc<relay::RelayService>,
    /// Machines that want to belong to the cluster.
    pub admission: Arc<Admission>,
}

/// The sockets of this member.
pub struct Listeners {
    /// Its number.
    number: u64,
    keys: Arc<Keys>,
    store: Store<App>,
    services: watch::Receiver<Option<LeaderServices>>,
    depot: Arc<Depot>,
    /// Counts connections of users, by what they are for, and those over the network.
    calls: Gate,
    relays: Gate,
    to_depot: Gate,
    http: Gate,
    /// Counts HTTP from the network. The leader finds out whose it is.
    strangers: Gate,
    network: Gate,
    /// Of each gate.
    pub limits: Limits,
    newcomers: Mutex<Newcomers>,
}

/// A user's connection.
struct Incoming {
    stream: UnixStream,
    destination: Destination,
    pass: Pass,
    /// Another controller passed the connection on: it goes no further.
    is_passed_on: bool,
}

impl Listeners {
    /// For a process that may open `files` files.
    pub fn new(
        number: u64,
        keys: Arc<Keys>,
        store: Store<App>,
        services: watch::Receiver<Option<LeaderServices>>,
        depot: Arc<Depot>,
        files: u64,
    ) -> Arc<Self> {
        let limits = Limits::for_files(files);
        // The kernel does not say whose a TCP connection is.
        let network = Limits { per_user: limits.total, ..limits };
        Arc::new(Self {
            number,
            keys,
            store,
            services,
            calls: Gate::new(limits),
            relays: Gate::new(limits),
            to_depot: Gate::new(limits),
            http: Gate::new(limits),
            strangers: Gate::new(network),
            limits,
            depot,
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
            self.clone().let_in(stream, pass, UserSocket::Calls);
        }
    }

    /// Lets in users who want to reach a step through here.
    pub async fn relays(self: Arc<Self>, listener: UnixListener) {
        loop {
            let (stream, pass) = self.relays.accept(&listener, relay::refusal).await;
            self.clone().let_in(stream, pass, UserSocket::Relay);
        }
    }

    /// Lets in who wants the depot.
    pub async fn depot(self: Arc<Self>, listener: UnixListener) {
        loop {
            let (stream, pass) = self.to_depot.accept(&listener, gpun_depot::client::refusal).await;
            self.clone().let_in(stream, pass, UserSocket::Depot);
        }
    }

    /// Lets in users of the REST interface on this machine.
    pub async fn rest(self: Arc<Self>, listener: UnixListener) {
        loop {
            let (stream, pass) = self.http.accept(&listener, gpun_proto::http::refusal).await;
            self.clone().let_in(stream, pass, UserSocket::Rest);
        }
    }

    /// Lets in a connection to `rest_address`.
    pub(super) async fn let_stranger_in(self: Arc<Self>, mut stream: UnixStream) {
        let destination = Destination::RestAddress;
        match self.enter(&destination) {
            Ok(pass) => self.route(Incoming { stream, destination, pass, is_passed_on: false }).await,
            // Nothing counts this connection, so it is closed at once.
            Err(refused) => drop(stream.write_all(&refusal(&destination, &refused.to_string())).await),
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
            let listeners = self.clone();
            tokio::spawn(async move {
                if let Err(error) = listeners.attend(stream, pass).await {
                    tracing::debug!(%error, "a connection from the network ended");
                }
            });
        }
    }

    fn let_in(self: Arc<Self>, stream: UnixStream, pass: Pass, socket: UserSocket) {
        // Without a known peer it is gone already.
        let Ok(peer) = stream.peer_cred() else { return };
        let destination = Destination::Socket(socket, Caller::User(Identity { uid: peer.uid(), gid: peer.gid() }));
        tokio::spawn(self.route(Incoming { stream, destination, pass, is_passed_on: false }));
    }

    /// Counts a connection towards its user's limit.
    fn enter(&self, destination: &Destination) -> Result<Pass, Refused> {
        match destination {
            Destination::Socket(UserSocket::Calls, caller) => self.calls.enter(caller.uid()),
            Destination::Socket(UserSocket::Relay, caller) => self.relays.enter(caller.uid()),
            Destination::Socket(UserSocket::Depot, caller) => self.to_depot.enter(caller.uid()),
            Destination::Socket(UserSocket::Rest, caller) => self.http.enter(caller.uid()),
            Destination::RestAddress => self.strangers.enter(0),
        }
    }

    async fn attend(self: Arc<Self>, stream: TcpStream, pass: Pass) -> io::Result<()> {
        let address = stream.peer_addr()?.ip().to_canonical();
        let (newcomer, outdated) = (Handle::default(), self.keys.outdated());
        self.newcomers.lock().unwrap_or_else(PoisonError::into_inner).add(newcomer.clone());
        let (mut stream, peer) = tokio::select! {
            known = self.keys.tls.welcome(stream) => known?,
            () = newcomer.hung_up() => return Ok(()),
        };
        newcomer.trust();
        let who = match (peer.purpose, peer.who) {
            (Purpose::Peer, Some(who)) => who,
            (Purpose::Node, Some(who)) => return self.let_node_in(stream, Node { who, address }, pass).await,
            (Purpose::Join, _) => {
                let admission = self.services.borrow().as_ref().map(|services| services.admission.clone());
                return join::attend(admission, &mut stream).await;
            }
            _ => return Ok(()),
        };
        let is_controller = who.role == Role::Controller;
        let Forwarded { destination, local } = match Opening::receive(&mut stream).await? {
            Opening::Errand(errand @ (Errand::Messages | Errand::Snapshot | Errand::Keys)) if is_controller => {
                return tokio::select! {
                    served = self.serve_controller(errand, stream) => served,
                    () = outdated => Ok(()),
                };
            }
            _ if !is_controller && !self.belongs(&who) => return Err(stranger()),
            Opening::Errand(Errand::Terms) if !is_controller => return self.tell_terms(stream).await,
            opening => forwarded(&who, opening).ok_or_else(stranger)?,
        };
        // A request on that socket could show a token or a login instead, so it is refused before any is read.
        if let Destination::Socket(UserSocket::Rest, caller) = &destination
            && authorize(&self.store.view().view, caller, Call::UseRest, Subject::Any).is_err()
        {
            return Err(stranger());
        }
        let entered = self.enter(&destination);
        if let Some(local) = local
            && let Err(why) = check_name(local, &who.name).await
        {
            let is_grpc = matches!(destination, Destination::Socket(UserSocket::Calls, _));
            let words = if is_grpc { quick::denial(&why) } else { refusal(&destination, &why) };
            return deny(stream, &words).await;
        }
        let stream = if is_controller { carry_until(stream, outdated) } else { carry(stream) }?;
        match entered {
            // Those of other controllers go no further; whoever else dials is brought to the leader.
            Ok(pass) => {
                let is_passed_on = is_controller && who.name != gpun_proto::peers::NAME;
                let routed = self.clone().route(Incoming { stream, destination, pass, is_passed_on });
                routed.await;
            }
            Err(refused) => refuse(stream, &destination, &refused.to_string()).await,
        }
        Ok(())
    }

    async fn serve_controller(&self, errand: Errand, stream: Far) -> io::Result<()> {
        match errand {
            Errand::Snapshot => peers::serve_snapshot(&self.store, stream).await,
            Errand::Keys => self.keys.take(stream).await,
            _ => peers::serve_messages(&self.store, stream).await,
        }
    }

    /// Tells a node whenever this member begins to lead, until the node is gone.
    async fn tell_terms(&self, mut stream: Far) -> io::Result<()> {
        let mut services = self.services.clone();
        loop {
            if services.borrow_and_update().is_some() {
                let term = self.store.watch_role().borrow().term;
                stream.write_u64(term).await?;
                stream.flush().await?;
            }
            tokio::select! {
                changed = services.changed() => changed.map_err(io::Error::other)?,
                _ = stream.read_u8() => return Ok(()),
            }
        }
    }

    fn belongs(&self, machine: &Who) -> bool {
        self.store.view().view.machines().has(&machine.name, machine.role, Digest(machine.key.0))
    }

    /// Opens the connection by which another controller serves a user.
    async fn dial(&self, address: &str, destination: &Destination) -> io::Result<Far> {
        let opening = match destination {
            Destination::RestAddress => Opening::Errand(Errand::Http(None)),
            Destination::Socket(socket, caller) if self.store.view().view.entry_version() >= version::CALLERS => {
                Opening::PassedOn(*socket, caller.clone())
            }
            Destination::Socket(socket, caller) => Opening::Errand(socket.errand(caller)),
        };
        opening.dial(address, &self.keys.tls).await
    }

    async fn let_node_in(&self, stream: Far, node: Node, pass: Pass) -> io::Result<()> {
        // If another member leads, the node finds it as the next on its list.
        let Some(services) = self.services.borrow().clone() else { return Ok(()) };
        let connection = Connection::new(NodeStream::new(stream, node), pass, PATIENCE);
        services.nodes.send(Ok(connection)).await.map_err(io::Error::other)
    }

    async fn route_to_depot(&self, mut incoming: Incoming, caller: Caller) {
        let Some(address) = self.depot.elsewhere() else {
            if let Err(error) = self.depot.clone().attend(incoming.stream, caller, incoming.pass) {
                tracing::warn!(%error, "the depot cannot take a connection");
            }
            return;
        };
        let why = match incoming.is_passed_on {
            true => "the controllers do not agree yet which of them keeps the depot".to_owned(),
            false => match self.dial(&address, &incoming.destination).await {
                Ok(mut there) => return drop(copy_bidirectional(&mut incoming.stream, &mut there).await),
                Err(error) => format!("the controller that keeps the depot, at {address}, does not answer: {error}"),
            },
        };
        refuse(incoming.stream, &incoming.destination, &why).await;
    }

    /// Passes a user's connection to the leader. During an election it waits.
    async fn route(self: Arc<Self>, incoming: Incoming) {
        if let Destination::Socket(UserSocket::Depot, caller) = incoming.destination.clone() {
            return self.route_to_depot(incoming, caller).await;
        }
        let too_late = Instant::now() + LEADER_WAIT;
        let (mut services, mut role) = (self.services.clone(), self.store.watch_role());
        loop {
            let here = services.borrow_and_update().clone();
            let leader = role.borrow_and_update().leader.clone().filter(|leader| leader.node_id != self.number);
            if let Some(here) = here {
                match &incoming.destination {
                    Destination::Socket(UserSocket::Relay, caller) => {
                        if let Err(error) = here.relays.attend(incoming.stream, caller, incoming.pass).await {
                            tracing::debug!(%error, "a relay broke");
                        }
                        return;
                    }
                    Destination::Socket(UserSocket::Calls, caller) => {
                        // No place: this member just stopped leading.
                        if let Ok(place) = here.users.reserve().await {
                            let stream = Known::new(incoming.stream, caller.clone());
                            place.send(Ok(Connection::new(stream, incoming.pass, PATIENCE)));
                            return;
                        }
                    }
                    Destination::Socket(UserSocket::Rest, _) | Destination::RestAddress => {
                        if let Ok(place) = here.http.reserve().await {
                            let caller = incoming.destination.caller().cloned();
                            place.send((Connection::new(incoming.stream, incoming.pass, PATIENCE), caller));
                            return;
                        }
                    }
                    Destination::Socket(UserSocket::Depot, _) => return,
                }
            } else if let Some(leader) = leader.filter(|_| !incoming.is_passed_on) {
                let dialled = tokio::select! {
                    dialled = self.dial(&leader.addr, &incoming.destination) => dialled,
                    // One that hangs takes its time, and another leads meanwhile.
                    changed = role.changed() => if changed.is_ok() { continue } else { return },
                };
                match dialled {
                    Ok(there) => return pass_on(incoming, there, role, leader.node_id).await,
                    Err(error) => tracing::debug!(leader = leader.node_id, %error, "the leader is not reached yet"),
                }
            }
            tokio::select! {
                changed = services.changed() => if changed.is_err() { return },
                changed = role.changed() => if changed.is_err() { return },
                () = sleep(LEADER_RETRY) => {}
                () = sleep_until(too_late) => {
                    let why = "no controller leads: a majority of them does not answer; try again later";
                    return refuse(incoming.stream, &incoming.destination, why).await;
                }
            }
        }
    }
}

/// Carries bytes between a user and the leader until one of them closes, or another leads.
async fn pass_on(
    mut incoming: Incoming,
    mut there: Far,
    mut role: watch::Receiver<gpun_raft_store::Role>,
    leader: u64,
) {
    let changed = role.wait_for(|role| role.leader.as_ref().is_none_or(|now| now.node_id != leader));
    tokio::select! {
        carried = copy_bidirectional(&mut incoming.stream, &mut there) => {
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

fn refusal(destination: &Destination, why: &str) -> Vec<u8> {
    match destination {
        Destination::Socket(UserSocket::Calls, _) => quick::refusal(why),
        Destination::Socket(UserSocket::Relay, _) => relay::refusal(why),
        Destination::Socket(UserSocket::Depot, _) => gpun_depot::client::refusal(why),
        Destination::Socket(UserSocket::Rest, _) | Destination::RestAddress => gpun_proto::http::refusal(why),
    }
}

async fn refuse(mut stream: UnixStream, destination: &Destination, why: &str) {
    // Whoever is gone needs no answer.
    let _ = stream.write_all(&refusal(destination, why)).await;
    if matches!(destination, Destination::Socket(UserSocket::Rest, _) | Destination::RestAddress) {
        http::close(stream).await;
    }
}
