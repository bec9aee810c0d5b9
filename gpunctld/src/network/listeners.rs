//! Accepts users, nodes and other controllers, on every member. Users are served here if this member leads; else their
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
    pub users: mpsc::Sender<Accepted<UserStream>>,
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
    errand: Errand,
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

    /// Lets in who wants the depot.
    pub async fn depot(self: Arc<Self>, listener: UnixListener) {
        loop {
            let (stream, pass) = self.to_depot.accept(&listener, gpun_depot::client::refusal).await;
            self.clone().let_in(stream, pass, Errand::Depot);
        }
    }

    /// Lets in users of the REST interface on this machine.
    pub async fn rest(self: Arc<Self>, listener: UnixListener) {
        loop {
            let (stream, pass) = self.http.accept(&listener, gpun_proto::http::refusal).await;
            self.clone().let_in(stream, pass, |user| Errand::Http(Some(user)));
        }
    }

    /// Lets in a connection to `rest_address`.
    pub(super) async fn let_stranger_in(self: Arc<Self>, mut stream: UnixStream) {
        let errand = Errand::Http(None);
        match self.strangers.enter(0) {
            Ok(pass) => self.route(Incoming { stream, errand, pass, is_passed_on: false }).await,
            // Nothing counts this connection, so it is closed at once.
            Err(refused) => drop(stream.write_all(&refusal(&errand, &refused.to_string())).await),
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

    fn let_in(self: Arc<Self>, stream: UnixStream, pass: Pass, errand: fn(User) -> Errand) {
        // Without a known peer it is gone already.
        let Ok(peer) = stream.peer_cred() else { return };
        let errand = errand(User { who: Identity { uid: peer.uid(), gid: peer.gid() }, lent: None });
        tokio::spawn(self.route(Incoming { stream, errand, pass, is_passed_on: false }));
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
        let errand = errand::errand_of(&mut stream).await?;
        let (errand, local) = match (who.role, errand) {
            (Role::Controller, errand @ (Errand::Messages | Errand::Snapshot | Errand::Keys)) => {
                return tokio::select! {
                    served = self.serve_controller(errand, stream) => served,
                    () = outdated => Ok(()),
                };
            }
            (_, Errand::Terms) if self.belongs(&who) => return self.tell_terms(stream).await,
            (Role::Controller, errand) => (errand, None),
            (_, Errand::Calls(user)) => (Errand::Calls(self.admit_user(&who, &user)?), Some(Local::from(user))),
            (_, Errand::Relay(user)) => (Errand::Relay(self.admit_user(&who, &user)?), Some(Local::from(user))),
            (_, Errand::Depot(user)) => (Errand::Depot(self.admit_user(&who, &user)?), Some(Local::from(user))),
            (_, Errand::Http(Some(user))) if !who.role.is_lent() => {
                (Errand::Http(Some(self.admit_user(&who, &user)?)), Some(Local::from(user)))
            }
            (_, Errand::SealedCalls(user)) => {
                (Errand::Calls(User { lent: Some(who.name.clone()), ..self.admit_user(&who, &user)? }), None)
            }
            _ => return Err(stranger()),
        };
        let entered = match &errand {
            Errand::Relay(user) => self.relays.enter(user.who.uid),
            Errand::Calls(user) => self.calls.enter(user.who.uid),
            Errand::Depot(user) => self.to_depot.enter(user.who.uid),
            Errand::Http(Some(user)) => self.http.enter(user.who.uid),
            Errand::Http(None) => self.strangers.enter(0),
            _ => return Ok(()),
        };
        if let Some(local) = local
            && let Err(why) = check_name(local, &who.name).await
        {
            let words = if matches!(errand, Errand::Calls(_)) { quick::denial(&why) } else { refusal(&errand, &why) };
            return deny(stream, &words).await;
        }
        let stream = if who.role == Role::Controller { carry_until(stream, outdated) } else { carry(stream) }?;
        match entered {
            // Those of other controllers go no further; whoever else dials is brought to the leader.
            Ok(pass) => {
                let is_passed_on = who.role == Role::Controller && who.name != gpun_proto::peers::NAME;
                let routed = self.clone().route(Incoming { stream, errand, pass, is_passed_on });
                routed.await;
            }
            Err(refused) => refuse(stream, &errand, &refused.to_string()).await,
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

    /// Accepts the user that a machine names, if the machine belongs to the cluster.
    fn admit_user(&self, machine: &Who, user: &User) -> io::Result<User> {
        if !self.belongs(machine) {
            return Err(stranger());
        }
        let lent = machine.role.is_lent().then(|| machine.name.clone());
        Ok(User { lent, who: user.who.clone() })
    }

    async fn let_node_in(&self, stream: Far, node: Node, pass: Pass) -> io::Result<()> {
        // If another member leads, the node finds it as the next on its list.
        let Some(services) = self.services.borrow().clone() else { return Ok(()) };
        let connection = Connection::new(NodeStream::new(stream, node), pass, PATIENCE);
        services.nodes.send(Ok(connection)).await.map_err(io::Error::other)
    }

    async fn route_to_depot(&self, mut incoming: Incoming, user: User) {
        let Some(address) = self.depot.elsewhere() else {
            if let Err(error) = self.depot.clone().attend(incoming.stream, user, incoming.pass) {
                tracing::warn!(%error, "the depot cannot take a connection");
            }
            return;
        };
        let why = match incoming.is_passed_on {
            true => "the controllers do not agree yet which of them keeps the depot".to_owned(),
            false => match errand::dial(&address, &self.keys.tls, &incoming.errand).await {
                Ok(mut there) => return drop(copy_bidirectional(&mut incoming.stream, &mut there).await),
                Err(error) => format!("the controller that keeps the depot, at {address}, does not answer: {error}"),
            },
        };
        refuse(incoming.stream, &incoming.errand, &why).await;
    }

    /// Passes a user's connection to the leader. During an election it waits.
    async fn route(self: Arc<Self>, incoming: Incoming) {
        if let Errand::Depot(user) = incoming.errand.clone() {
            return self.route_to_depot(incoming, user).await;
        }
        let too_late = Instant::now() + LEADER_WAIT;
        let (mut services, mut role) = (self.services.clone(), self.store.watch_role());
        loop {
            let here = services.borrow_and_update().clone();
            let leader = role.borrow_and_update().leader.clone().filter(|leader| leader.node_id != self.number);
            if let Some(here) = here {
                match &incoming.errand {
                    Errand::Relay(user) => {
                        if let Err(error) = here.relays.attend(incoming.stream, user, incoming.pass).await {
                            tracing::debug!(%error, "a relay broke");
                        }
                        return;
                    }
                    Errand::Calls(user) => {
                        // No place: this member just stopped leading.
                        if let Ok(place) = here.users.reserve().await {
                            let stream = UserStream::new(incoming.stream, user.clone());
                            place.send(Ok(Connection::new(stream, incoming.pass, PATIENCE)));
                            return;
                        }
                    }
                    Errand::Http(user) => {
                        if let Ok(place) = here.http.reserve().await {
                            place.send((Connection::new(incoming.stream, incoming.pass, PATIENCE), user.clone()));
                            return;
                        }
                    }
                    _ => return,
                }
            } else if let Some(leader) = leader.filter(|_| !incoming.is_passed_on) {
                let dialled = tokio::select! {
                    dialled = errand::dial(&leader.addr, &self.keys.tls, &incoming.errand) => dialled,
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
                    return refuse(incoming.stream, &incoming.errand, why).await;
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

fn refusal(errand: &Errand, why: &str) -> Vec<u8> {
    match errand {
        Errand::Relay(_) => relay::refusal(why),
        Errand::Depot(_) => gpun_depot::client::refusal(why),
        Errand::Http(_) => gpun_proto::http::refusal(why),
        _ => quick::refusal(why),
    }
}

async fn refuse(mut stream: UnixStream, errand: &Errand, why: &str) {
    // Whoever is gone needs no answer.
    let _ = stream.write_all(&refusal(errand, why)).await;
    if matches!(errand, Errand::Http(_)) {
        http::close(stream).await;
    }
}
