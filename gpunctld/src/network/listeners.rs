//! Accepts the connections of users, nodes and other controllers, and routes them. This runs on every member.
//!
//! Users connect to a Unix socket, where the kernel says who they are. Nodes and other controllers dial one TCP
//! address, where the certificate says which machine it is and the first message says what it wants. Connections to
//! `rest_address` come in through [`super::http`], and those of the login proxy through [`super::login_socket`].
//!
//! | connection | if this member leads | otherwise |
//! | --- | --- | --- |
//! | a user's calls, relay or HTTP | is served here | is passed on to the leader, byte for byte (ADR 0008) |
//! | a node's stream | is served here | is closed, and the node tries the next controller |
//! | a machine that joins | is served here | is told to ask elsewhere |
//! | another controller's Raft messages | is served here | is served here |
//!
//! Connections for the depot go to the member that keeps it, whichever leads. No connection is passed from controller
//! to controller twice, because members that disagree about the leader would pass it in a circle. Each counts towards
//! the limits of a [`ConnectionLimiter`] for as long as it holds its [`ConnectionPermit`].

use std::{future::pending, io, net::IpAddr, ops::ControlFlow, sync::Arc, time::Duration};

use gpun_core::{
    authz::{Call, Caller, Subject, authorize},
    command::Identity,
};
use gpun_depot_server::DepotHost;
use gpun_host::log::Discard as _;
use gpun_proto::{
    admission::{
        AnonymousConnections, Connection, ConnectionHandle, ConnectionLimiter, ConnectionLimits, ConnectionPermit,
        ConnectionRefused, IdleTimeouts,
    },
    caller::{Opening, UserSocket},
    known::{IdentifiedStream, Node, NodeStream},
    log::job_log,
    preamble::{NodeUser, Preamble},
    quick,
    trust::{MachineIdentity, Purpose, RemoteStream, Role, agreed_class, carry_buffered},
};
use gpun_raft_store::{Impairment, Store};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional},
    net::{TcpListener, TcpStream, UnixListener, UnixStream},
    sync::{mpsc, watch},
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{
    callers::{Destination, Forwarded, forwarded},
    join::{self, Admission, is_admitted},
    peers, relay,
    user_names::{check_user_name, name_on_this_machine},
};
use crate::{
    api::{
        Error as ApiError, campus_check,
        guard::GuardedService,
        http::{self, HttpConnection},
    },
    config::live::LiveConfig,
    keys::Keys,
    log::{app::StateMachine, propose::clock_now},
};

/// The timeouts of a connection. Clients wait at most a minute for an answer, and nodes speak every few seconds.
const PATIENCE: IdleTimeouts = IdleTimeouts { opening: Duration::from_secs(10), idle: Duration::from_secs(90) };
/// How long a connection from the network may take to show of which kind it is.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after an error of `accept`, such as a lack of memory.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a user's connection waits for a leader. Elections take less than a second.
const LEADER_TIMEOUT: Duration = Duration::from_secs(8);
const LEADER_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a caller who is denied may take to read the reason.
const DENIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection in the form in which tonic's servers take it.
pub(crate) type Accepted<S> = io::Result<Connection<S>>;

/// The services that take connections while this member leads.
#[derive(Clone)]
pub(crate) struct LeaderServices {
    pub users: mpsc::Sender<Accepted<IdentifiedStream<UnixStream, Caller>>>,
    pub nodes: mpsc::Sender<Accepted<NodeStream>>,
    pub http: mpsc::Sender<HttpConnection>,
    pub relays: Arc<relay::RelayService>,
    pub admission: Arc<Admission>,
    pub service: GuardedService,
}

/// The state that the accept loops of this member share.
pub(crate) struct Listeners {
    own_number: u64,
    keys: Arc<Keys>,
    store: Store<StateMachine>,
    config: Arc<LiveConfig>,
    /// Holds `None` while this member does not lead.
    services: watch::Receiver<Option<LeaderServices>>,
    depot: Arc<DepotHost>,
    calls_gate: ConnectionLimiter,
    relay_gate: ConnectionLimiter,
    depot_gate: ConnectionLimiter,
    rest_socket_gate: ConnectionLimiter,
    /// Counts the connections to `rest_address` and the login socket. Only the leader finds out whose they are.
    rest_address_gate: ConnectionLimiter,
    /// Counts the connections to the address that nodes and controllers dial.
    network_gate: ConnectionLimiter,
    /// The limits of each gate. The two gates for TCP have no limit per user.
    pub limits: ConnectionLimits,
    /// The TCP connections that have not finished their handshake. If there are too many, the oldest is closed.
    handshakes: Mutex<AnonymousConnections>,
}

/// A user's connection that has been counted, and has yet to be routed.
struct UserConnection {
    stream: UnixStream,
    destination: Destination,
    /// The name or the address of the machine from which the connection comes, for the audit trail.
    origin: String,
    pass: ConnectionPermit,
    /// Another controller has passed the connection on, so it must not be passed on again.
    is_passed_on: bool,
}

/// Reads the token of a bulk connection to the depot. Of any other connection, nothing is consumed.
async fn read_bulk_token(stream: &mut TcpStream) -> io::Result<Option<[u8; 32]>> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    if first != [gpun_depot::bulk::FIRST_BYTE] {
        return Ok(None);
    }
    let mut token = [0; 32];
    stream.read_exact(&mut first).await?;
    stream.read_exact(&mut token).await?;
    Ok(Some(token))
}

impl Listeners {
    /// Creates the listeners of a process that may open `open_files_max` files.
    pub(crate) fn new(
        own_number: u64,
        keys: Arc<Keys>,
        store: Store<StateMachine>,
        config: Arc<LiveConfig>,
        services: watch::Receiver<Option<LeaderServices>>,
        depot: Arc<DepotHost>,
        open_files_max: u64,
    ) -> Arc<Self> {
        let limits = ConnectionLimits::for_files(open_files_max);
        // The kernel does not say which user is behind a TCP connection.
        let tcp_limits = ConnectionLimits { per_user: limits.total, ..limits };
        Arc::new(Self {
            own_number,
            keys,
            store,
            config,
            services,
            depot,
            calls_gate: ConnectionLimiter::new(limits),
            relay_gate: ConnectionLimiter::new(limits),
            depot_gate: ConnectionLimiter::new(limits),
            rest_socket_gate: ConnectionLimiter::new(limits),
            rest_address_gate: ConnectionLimiter::new(tcp_limits),
            network_gate: ConnectionLimiter::new(tcp_limits),
            limits,
            handshakes: Mutex::new(AnonymousConnections::new(limits.total / 2)),
        })
    }

    /// Accepts this machine's users on one of the Unix sockets, for ever.
    pub(crate) async fn accept_users(self: Arc<Self>, listener: UnixListener, socket: UserSocket) {
        loop {
            let (stream, pass) = self.gate_of(socket).accept(&listener, |why| self.refuse_local(socket, why)).await;
            // If the kernel knows no peer, the peer has closed the connection already.
            let Ok(peer) = stream.peer_cred() else { continue };
            let destination = Destination::Socket(socket, Caller::User(Identity { uid: peer.uid(), gid: peer.gid() }));
            tokio::spawn(self.clone().route(UserConnection {
                stream,
                destination,
                origin: gpun_proto::host_name(),
                pass,
                is_passed_on: false,
            }));
        }
    }

    /// Returns the answer for a local user who is over a limit. Refused calls are also logged, at most once a minute.
    fn refuse_local(&self, socket: UserSocket, why: &str) -> Vec<u8> {
        if socket == UserSocket::Calls && self.calls_gate.should_tell() {
            tracing::warn!(why, "connection refused");
        }
        refusal(socket, why)
    }

    /// Counts and routes a connection to the login socket, or one to `rest_address` whose TLS has been taken off.
    pub(super) async fn serve_http(self: Arc<Self>, mut stream: UnixStream, destination: Destination, origin: String) {
        match self.count(&destination) {
            Ok(pass) => self.route(UserConnection { stream, destination, origin, pass, is_passed_on: false }).await,
            Err(refused) => {
                // No gate counts this connection, so it is closed without waiting for the client.
                stream.write_all(&refusal(destination.protocol(), &refused.to_string())).await.log_err();
            }
        }
    }

    /// Accepts nodes, other controllers and machines that join, for ever.
    pub(crate) async fn accept_machines(self: Arc<Self>, listener: TcpListener) {
        loop {
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::debug!(%error, "cannot accept a node's connection");
                    sleep(ACCEPT_RETRY_INTERVAL).await;
                    continue;
                }
            };
            let pass = match self.network_gate.enter(0) {
                Ok(pass) => pass,
                Err(refused) => {
                    if self.network_gate.should_tell() {
                        tracing::warn!(why = %refused, "connection to the nodes' address refused");
                    }
                    continue;
                }
            };
            let listeners = self.clone();
            tokio::spawn(async move {
                if let Err(error) = listeners.serve_machine(stream, pass).await {
                    tracing::debug!(%error, "a connection from the network ended");
                }
            });
        }
    }

    fn gate_of(&self, socket: UserSocket) -> &ConnectionLimiter {
        match socket {
            UserSocket::Calls => &self.calls_gate,
            UserSocket::Relay => &self.relay_gate,
            UserSocket::Depot => &self.depot_gate,
            UserSocket::Rest => &self.rest_socket_gate,
        }
    }

    /// Counts a connection towards its user's limit.
    fn count(&self, destination: &Destination) -> Result<ConnectionPermit, ConnectionRefused> {
        match destination {
            Destination::Socket(socket, caller) => self.gate_of(*socket).enter(caller.uid()),
            Destination::RestAddress | Destination::LoginSocket => self.rest_address_gate.enter(0),
        }
    }

    /// Anybody can cause this warning, so its rate is limited. A peer that only hangs up does not count.
    fn log_failed_handshake(&self, address: IpAddr, error: &io::Error) {
        if error.kind() == io::ErrorKind::InvalidData && self.network_gate.should_tell() {
            tracing::warn!(%address, %error, "the TLS handshake with a machine has failed; if it is ours, let it join again");
        }
    }

    /// Does the TLS handshake of a connection from the network, and serves it according to its purpose.
    async fn serve_machine(self: Arc<Self>, mut stream: TcpStream, pass: ConnectionPermit) -> io::Result<()> {
        let address = stream.peer_addr()?.ip().to_canonical();
        // This must begin before the handshake, so that it misses no change of the key that the handshake used.
        let key_outdated = self.keys.outdated();
        // Anybody may dial. Until the peer has shown its key, later connections can push this one out.
        let handshake = ConnectionHandle::default();
        self.handshakes.lock().add(handshake.clone());
        let token = tokio::select! {
            token = timeout(FIRST_BYTES_TIMEOUT, read_bulk_token(&mut stream)) => token??,
            () = handshake.hung_up() => return Ok(()),
        };
        if let Some(token) = token {
            // Transfers must leave the places at this address to nodes and to Raft.
            let pass = self.depot_gate.enter(0).map_err(io::Error::other)?;
            self.depot.accept_bulk(&token, stream.into_std()?, pass)?;
            handshake.trust();
            return Ok(());
        }
        let (mut stream, peer) = tokio::select! {
            welcomed = self.keys.tls.welcome(stream) => welcomed.inspect_err(|error| self.log_failed_handshake(address, error))?,
            () = handshake.hung_up() => return Ok(()),
        };
        handshake.trust();
        match (peer.purpose, peer.who) {
            (Purpose::Peer, Some(machine)) => self.serve_preamble(stream, machine, address, key_outdated, pass).await,
            (Purpose::Node, Some(who)) => self.serve_node(stream, Node { who, address }, pass).await,
            (Purpose::Join, _) => {
                let admission = self.services.borrow().as_ref().map(|services| services.admission.clone());
                join::serve(admission, &mut stream, &address.to_string()).await
            }
            _ => Ok(()),
        }
    }

    /// Reads what a machine wants from its first message, checks that it may ask for that, and serves it.
    ///
    /// A controller is trusted for its certificate alone, so its connection is closed when `key_outdated` completes.
    /// Any other machine must also be listed in the state.
    async fn serve_preamble(
        self: Arc<Self>,
        mut stream: RemoteStream,
        machine: MachineIdentity,
        address: IpAddr,
        key_outdated: impl Future<Output = ()> + Send + 'static,
        pass: ConnectionPermit,
    ) -> io::Result<()> {
        let is_controller = machine.role == Role::Controller;
        let (opening, origin) = Opening::receive_with_origin(&mut stream).await?;
        let origin = origin.filter(|_| is_controller).unwrap_or_else(|| address.to_string());
        match opening {
            Opening::Errand(preamble @ (Preamble::Messages | Preamble::Snapshot | Preamble::Keys)) if is_controller => {
                tokio::select! {
                    served = self.serve_controller(preamble, stream) => served,
                    () = key_outdated => Ok(()),
                }
            }
            Opening::MachineSettings if is_controller => {
                stream.write_all(&gpun_proto::step::frame(&self.config.machine_settings().await?)).await?;
                stream.shutdown().await
            }
            Opening::Reload(options) if is_controller => {
                stream.write_all(&gpun_proto::step::frame(&self.config.reload(options, &self.keys.tls).await)).await?;
                stream.shutdown().await
            }
            Opening::CampusCheck if is_controller => {
                campus_check::machine::serve(stream, &self.store, &self.config).await
            }
            Opening::JobLog(job) if is_controller => {
                stream.write_all(&gpun_proto::step::frame(&job_log(job.0, None).await?)).await?;
                stream.shutdown().await
            }
            opening if !is_controller && !is_admitted(&self.store, &machine) => {
                // A follower may not have heard yet that the machine has joined.
                if !matches!(opening, Opening::Errand(Preamble::Calls(_))) || self.services.borrow().is_none() {
                    return Err(not_permitted());
                }
                deny(stream, &quick::denial(&format!("{} {}", machine.name, gpun_core::machine::IS_REMOVED))).await
            }
            Opening::Errand(Preamble::Terms) if !is_controller => self.announce_terms(stream).await,
            opening => {
                let forwarded = forwarded(&machine, opening).ok_or_else(not_permitted)?;
                if forwarded.destination.protocol() == UserSocket::Depot {
                    // It counts as the depot's from here on, also if it is passed on to another controller.
                    drop(pass);
                }
                self.serve_forwarded(stream, &machine, origin, forwarded, key_outdated).await
            }
        }
    }

    /// Checks, counts and routes a user's connection that `machine` passes on.
    async fn serve_forwarded(
        self: Arc<Self>,
        stream: RemoteStream,
        machine: &MachineIdentity,
        origin: String,
        forwarded: Forwarded,
        key_outdated: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<()> {
        let Forwarded { mut destination, local } = forwarded;
        if let Destination::Socket(_, caller) = &mut destination
            && let Some(account) = local.as_ref().and_then(|local| local.desk_account(&machine.name))
            && machine.role == Role::Apart
        {
            *caller = Caller::at_desk(&self.store.view().view, account, clock_now());
        }
        // A request on the REST socket could show a token or a login instead, so the caller is checked before any
        // request is read.
        if let Destination::Socket(UserSocket::Rest, caller) = &destination
            && authorize(&self.store.view().view, caller, Call::UseRest, Subject::Any).is_err()
        {
            return Err(not_permitted());
        }
        let counted = self.count(&destination);
        if let Some(local) = local
            && let Err(why) = check_user_name(local, machine, destination.protocol(), &self.store.view().view).await
        {
            let answer = match destination.protocol() {
                UserSocket::Calls => quick::denial(&why),
                protocol => refusal(protocol, &why),
            };
            return deny(stream, &answer).await;
        }
        let is_controller = machine.role == Role::Controller;
        let buffer_bytes = agreed_class(&stream).buffer_bytes(destination.protocol() == UserSocket::Depot);
        let stream = if is_controller {
            carry_buffered(buffer_bytes, stream, key_outdated)?
        } else {
            carry_buffered(buffer_bytes, stream, pending())?
        };
        match counted {
            Ok(pass) => {
                // `gpun_proto::peers::ask` dials with a controller's certificate too, and must reach the leader.
                let is_passed_on = is_controller && machine.name != gpun_proto::peers::NAME;
                self.route(UserConnection { stream, destination, origin, pass, is_passed_on }).await;
            }
            Err(refused) => refuse(stream, &destination, &refused.to_string()).await,
        }
        Ok(())
    }

    async fn serve_controller(&self, preamble: Preamble, stream: RemoteStream) -> io::Result<()> {
        match preamble {
            Preamble::Snapshot => peers::serve_snapshot(&self.store, stream).await,
            Preamble::Keys => self.keys.receive(stream).await,
            _ => peers::serve_messages(&self.store, stream).await,
        }
    }

    /// Sends a node the Raft term whenever this member begins to lead, until the node closes the connection.
    ///
    /// The node then moves to the new leader at once. Its stream to a machine that has died would take 20 seconds to
    /// break.
    async fn announce_terms(&self, mut stream: RemoteStream) -> io::Result<()> {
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

    async fn serve_node(&self, stream: RemoteStream, node: Node, pass: ConnectionPermit) -> io::Result<()> {
        // If another member leads, the connection is closed, and the node tries the next address on its list.
        let Some(services) = self.services.borrow().clone() else { return Ok(()) };
        let connection = Connection::new(NodeStream::new(stream, node), pass, PATIENCE);
        services.nodes.send(Ok(connection)).await.map_err(io::Error::other)
    }

    /// Brings a user's connection to the member that serves it.
    async fn route(self: Arc<Self>, connection: UserConnection) {
        if let Destination::Socket(UserSocket::Depot, caller) = &connection.destination {
            let caller = caller.clone();
            self.route_to_depot(connection, caller).await;
        } else {
            self.route_to_leader(connection).await;
        }
    }

    async fn route_to_depot(&self, mut connection: UserConnection, caller: Caller) {
        let Some(address) = self.depot.primary_elsewhere() else {
            if let Some(why @ Impairment::StateDiffers) = self.store.impairment_of(self.own_number) {
                let why = format!("the depot's controller serves nobody for now: {why}");
                return refuse(connection.stream, &connection.destination, &why).await;
            }
            if let Err(error) = self.depot.serve(connection.stream, caller, connection.pass) {
                tracing::warn!(%error, "the depot cannot accept a connection");
            }
            return;
        };
        if connection.is_passed_on {
            let why = "the controllers have not yet agreed which of them hosts the depot";
            return refuse(connection.stream, &connection.destination, why).await;
        }
        let opening = match self.opening_for(&connection.destination).await {
            Ok(opening) => opening,
            Err(why) => return refuse(connection.stream, &connection.destination, &why).await,
        };
        match opening.dial(&address, &self.keys.tls).await {
            Ok(mut primary) => {
                tokio::select! {
                    _ = copy_bidirectional(&mut connection.stream, &mut primary) => {}
                    () = self.depot.has_moved_from(&address) => {}
                }
            }
            Err(error) => {
                let why = format!("cannot reach the controller that hosts the depot, at {address}: {error}");
                refuse(connection.stream, &connection.destination, &why).await;
            }
        }
    }

    /// Serves a connection here or passes it on to the leader. During an election it waits up to [`LEADER_TIMEOUT`].
    async fn route_to_leader(&self, mut connection: UserConnection) {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        let mut services = self.services.clone();
        let mut role = self.store.watch_role();
        loop {
            let own_services = services.borrow_and_update().clone();
            let leader = role.borrow_and_update().leader.clone();
            if let Some(own_services) = own_services {
                match own_services.serve(connection).await {
                    ControlFlow::Break(()) => return,
                    ControlFlow::Continue(unserved) => connection = unserved,
                }
            } else if let Some(leader) = leader
                && leader.node_id != self.own_number
                && !connection.is_passed_on
            {
                let opening = match self.opening_for(&connection.destination).await {
                    Ok(opening) => opening,
                    Err(why) => return refuse(connection.stream, &connection.destination, &why).await,
                };
                let dialled = tokio::select! {
                    dialled = opening.dial_for(Some(&connection.origin), &leader.addr, &self.keys.tls) => dialled,
                    // Dialling a leader that hangs takes long, and another may be elected meanwhile.
                    changed = role.changed() => if changed.is_ok() { continue } else { return },
                };
                match dialled {
                    Ok(to_leader) => return pass_on(connection, to_leader, role, leader.node_id).await,
                    Err(error) => tracing::debug!(leader = leader.node_id, %error, "cannot reach the leader; retrying"),
                }
            }
            tokio::select! {
                changed = services.changed() => if changed.is_err() { return },
                changed = role.changed() => if changed.is_err() { return },
                () = sleep(LEADER_RETRY_INTERVAL) => {}
                () = sleep_until(deadline) => {
                    let why = "there is no leader, because a majority of the controllers is not responding; try again \
                        later";
                    return refuse(connection.stream, &connection.destination, why).await;
                }
            }
        }
    }

    /// Returns the opening of a connection on which another controller serves a user of this one. The error is the text
    /// for that user.
    async fn opening_for(&self, destination: &Destination) -> Result<Opening, String> {
        Ok(match destination {
            Destination::RestAddress => Opening::Errand(Preamble::Http(None)),
            Destination::LoginSocket => Opening::LoginSocket,
            Destination::Socket(socket, Caller::User(who)) => {
                let user = NodeUser { who: who.clone(), name: name_on_this_machine(who.uid).await? };
                Opening::OwnUser(socket.preamble_of(user.into()))
            }
            Destination::Socket(socket, caller) => Opening::PassedOn(*socket, caller.clone()),
        })
    }
}

impl LeaderServices {
    /// Hands a connection to its server. Returns it in `Continue` if that has stopped, because the term has just ended.
    async fn serve(&self, mut connection: UserConnection) -> ControlFlow<(), UserConnection> {
        if let Destination::Socket(UserSocket::Calls, caller) = &mut connection.destination
            && let Some(account) = caller.desk_account()
        {
            *caller = self.service.welcome(account.clone()).await;
        }
        if let Destination::Socket(UserSocket::Calls | UserSocket::Relay, caller) = &connection.destination
            && let Err(error) = self.service.identify(caller).await
        {
            // A client tries again after a refusal, but not after a denial.
            if matches!(error, ApiError::Invalid(_)) && connection.destination.protocol() == UserSocket::Calls {
                connection.stream.write_all(&quick::denial(&error.to_string())).await.log_err();
            } else {
                refuse(connection.stream, &connection.destination, &error.to_string()).await;
            }
            return ControlFlow::Break(());
        }
        match &connection.destination {
            Destination::Socket(UserSocket::Relay, caller) => {
                if let Err(error) =
                    self.relays.serve(connection.stream, caller, &connection.origin, connection.pass).await
                {
                    tracing::debug!(%error, "a relay connection failed");
                }
            }
            Destination::Socket(UserSocket::Calls, caller) => {
                let Ok(permit) = self.users.reserve().await else { return ControlFlow::Continue(connection) };
                let stream = IdentifiedStream::new(connection.stream, caller.clone());
                permit.send(Ok(accept(stream, connection.pass, &connection.origin)));
            }
            Destination::Socket(UserSocket::Rest, _) | Destination::RestAddress | Destination::LoginSocket => {
                let Ok(permit) = self.http.reserve().await else { return ControlFlow::Continue(connection) };
                let destination = connection.destination.clone();
                permit.send((accept(connection.stream, connection.pass, &connection.origin), destination));
            }
            // `Listeners::route` never sends these to the leader.
            Destination::Socket(UserSocket::Depot, _) => {}
        }
        ControlFlow::Break(())
    }
}

fn accept<S>(stream: S, pass: ConnectionPermit, origin: &str) -> Connection<S> {
    let connection = Connection::new(stream, pass, PATIENCE);
    connection.handle().set_origin(origin);
    connection
}

/// Copies bytes between a user and the leader until the connection ends, or the leader changes.
async fn pass_on(
    mut connection: UserConnection,
    mut to_leader: RemoteStream,
    mut role: watch::Receiver<gpun_raft_store::Role>,
    leader_number: u64,
) {
    let leader_changed =
        role.wait_for(|role| role.leader.as_ref().is_none_or(|leader| leader.node_id != leader_number));
    tokio::select! {
        copied = copy_bidirectional(&mut connection.stream, &mut to_leader) => {
            if let Err(error) = copied {
                tracing::debug!(%error, "a forwarded connection failed");
            }
        }
        _ = leader_changed => {}
    }
}

/// Sends `answer`, and waits a moment for the caller to close. Closing while its request is unread would reset the
/// connection, and the answer would be lost.
async fn deny(mut stream: RemoteStream, answer: &[u8]) -> io::Result<()> {
    stream.write_all(answer).await?;
    stream.flush().await?;
    timeout(DENIAL_TIMEOUT, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await??;
    Ok(())
}

fn not_permitted() -> io::Error {
    io::Error::new(
        io::ErrorKind::PermissionDenied,
        "the machine does not belong to the cluster, or is not allowed to make this request",
    )
}

/// Encodes a refusal in the protocol that is spoken on `socket`.
fn refusal(socket: UserSocket, why: &str) -> Vec<u8> {
    match socket {
        UserSocket::Calls => quick::refusal(why),
        UserSocket::Relay => relay::refusal(why),
        UserSocket::Depot => gpun_depot::client::refusal(why),
        UserSocket::Rest => gpun_proto::http::refusal(why),
    }
}

/// Sends a refusal and closes the connection.
async fn refuse(mut stream: UnixStream, destination: &Destination, why: &str) {
    let protocol = destination.protocol();
    // A client that has left needs no answer.
    stream.write_all(&refusal(protocol, why)).await.log_err();
    if protocol == UserSocket::Rest {
        http::close(stream).await;
    }
}
