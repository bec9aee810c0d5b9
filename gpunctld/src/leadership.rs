//! Starts the leader's work when this member is elected, and stops it when the member loses the lead.
//!
//! # Method
//!
//! The election itself is Raft's, in `gpun_raft_store`. This module only follows the [`Role`] that the store publishes.
//! At the start of a term it records this machine's configuration and address, starts the event loop ([`Shell`]) and
//! the background tasks, and starts the servers for users, nodes and HTTP. These servers have no sockets. The listeners
//! run on every member, and hand connections over through the channels in [`LeaderServices`].
//!
//! # Invariants
//!
//! A term begins with nothing but the replicated state. The plan, the nodes' health and the log's clock are all made
//! anew, so a new leader behaves exactly like a restarted one (ADR 0008).
//!
//! [`LeaderServices`] are published last, so no client is served before the configuration has been proposed. When the
//! lead is lost they are withdrawn first, so that new connections wait for the next leader.
//!
//! # Limits
//!
//! A member learns late that it no longer leads, and the servers of a term get [`STOP_TIMEOUT`] to finish their calls.
//! They can therefore overlap with the next term, here or on another member. The state is safe all the same, because it
//! changes only through the log, which takes no entry from a member without a majority.
//!
//! If the event loop panics, it is not restarted. The whole controller exits with an error.

use std::{
    path::Path,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use anyhow::Context;
use gpun_core::{
    Command, Outcome, Refusal,
    settings::{Settings, SettingsSource},
};
use gpun_host::log::Discard as _;
use gpun_proto::{
    DEPOT_SOCKET, MESSAGE_MAX_BYTES,
    meter::Metered,
    pb::{
        audit_server::AuditServer, controller_server::ControllerServer, desks_server::DesksServer,
        lists_server::ListsServer, members_server::MembersServer, node_link_server::NodeLinkServer,
        queue_server::QueueServer, web_server::WebServer,
    },
};
use gpun_raft_store::{Member, ProposeError, Role, Store};
use tokio::{
    sync::{mpsc, watch},
    task::{JoinHandle, JoinSet},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Server, server::Router};
use tracing::Instrument as _;

use crate::{
    api::{
        access::HttpAuth, grpc::GrpcService, guard::GuardedService, http, keep_alive::KeepAliveCalls, metrics,
        read::listing::Listings, service::Service,
    },
    audit::layer::AuditLayer,
    config::{
        live::LiveConfig,
        offer::{self, FileStatus},
    },
    filter::pool::FilterPool,
    keys::Keys,
    leader::{
        audit, crontabs,
        event::LoopEvent,
        mail::Mailer,
        retention,
        shell::{EVENTS_MAX, Shell},
        volatile::{ControllerInfo, VolatileState},
    },
    log::{app::StateMachine, propose::Proposer},
    network::{
        checkpoint_relay::CheckpointRelays, join::Admission, listeners::LeaderServices, nodes::NodeService,
        relay::RelayService,
    },
    users::UserDirectory,
};
use tower::layer::util::{Identity, Stack};

/// How long the end of a term waits for calls under way.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a new leader keeps trying to record the configuration while the log returns errors.
const CONFIGURE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a new leader waits for the other members to say which version of entries they read.
const VERSIONS_TIMEOUT: Duration = Duration::from_secs(2);
const CONFIGURE_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Most concurrent calls on a client's connection. `scancel` and `scontrol` have up to a hundred under way.
const CLIENT_CALLS_MAX: u32 = 128;
/// Most concurrent calls on a node's connection. A node needs one.
const NODE_CALLS_MAX: u32 = 4;
const HEADERS_MAX_BYTES: u32 = 16 << 10;

/// The parts of a controller that outlast its terms as leader, and from which each term is started.
pub(crate) struct Leadership {
    pub store: Store<StateMachine>,
    pub config: Arc<LiveConfig>,
    pub keys: Arc<Keys>,
    /// This controller's number and address in the Raft group.
    pub member: Member,
    pub about: ControllerInfo,
    /// The limits on the number of connections.
    pub limits: gpun_proto::admission::ConnectionLimits,
    /// Tells the listeners where to send connections. It holds `None` while this member does not lead.
    pub services: watch::Sender<Option<LeaderServices>>,
}

/// Returns once this member leads. Until then, it logs each change of the leader.
#[tracing::instrument(name = "follower", skip_all)]
async fn follow(roles: &mut watch::Receiver<Role>) -> Result<(), watch::error::RecvError> {
    let mut leader = None;
    loop {
        let role = roles.wait_for(|role| role.is_leader || role.leader != leader).await?.clone();
        if role.is_leader {
            return Ok(());
        }
        leader = role.leader;
        match &leader {
            Some(leader) => tracing::info!(term = role.term, controller = leader.node_id, "a leader has been elected"),
            None => tracing::info!(term = role.term, "no leader is known"),
        }
    }
}

impl Leadership {
    /// Serves as leader whenever this member is elected, until `stopping` is set.
    ///
    /// # Errors
    /// After an error the process cannot continue, and must be restarted.
    pub(crate) async fn run(&self, mut stopping: watch::Receiver<bool>) -> anyhow::Result<()> {
        let mut role = self.store.watch_role();
        loop {
            tokio::select! {
                elected = follow(&mut role) => if elected.is_err() {
                    // The store has failed. `serve` notices that too, and reports the reason.
                    return std::future::pending().await;
                },
                () = wait_until_set(&mut stopping) => return Ok(()),
            }
            let Some(mut term) = self.start_term(&mut role).await? else { continue };
            tokio::select! {
                _ = role.wait_for(|role| !role.is_leader) => {
                    tracing::warn!("this controller is no longer the leader");
                    self.services.send_replace(None);
                    // The term's calls may take some time to end, and the next term must not wait for them.
                    tokio::spawn(term.end());
                }
                () = wait_until_set(&mut stopping) => {
                    term.end().await;
                    return Ok(());
                }
                ended = &mut term.event_loop => {
                    let why = ended.err().map(|error| error.to_string()).unwrap_or_default();
                    anyhow::bail!("the controller stopped because its main loop ended; start it again: {why}")
                }
            }
        }
    }

    /// Starts all of the leader's work. Returns `None` if the lead is lost before the configuration is recorded.
    #[tracing::instrument(name = "leader", skip_all, fields(term = role.borrow().term))]
    async fn start_term(&self, role: &mut watch::Receiver<Role>) -> anyhow::Result<Option<Term>> {
        let proposer = Proposer::start(self.store.clone(), self.config.started.log_batch_max);
        tokio::select! {
            recorded = self.record_configuration(&proposer) => recorded?,
            _ = role.wait_for(|role| !role.is_leader) => return Ok(None),
        }
        self.record_own_address().await;

        let volatile = Arc::new(VolatileState::default());
        let (events, inbox) = mpsc::channel(EVENTS_MAX);
        let config = self.config.clone();
        let shell = Shell::new(
            self.store.clone(),
            proposer.clone(),
            volatile.clone(),
            events.clone(),
            self.about.cluster_dir.clone(),
            Some(Mailer::start(move || config.current().mailer.clone())),
        );
        let (stop, _) = watch::channel(false);
        let mut term = Term {
            stop,
            proposer: proposer.clone(),
            event_loop: tokio::spawn(shell.run(inbox).in_current_span()),
            tasks: JoinSet::new(),
            servers: JoinSet::new(),
        };
        term.tasks.spawn(send_ticks(self.store.clone(), events.clone()).in_current_span());
        volatile.stats.reset(&self.store.view().view);
        term.tasks.spawn(retention::run(self.store.clone(), proposer.clone()).in_current_span());
        term.tasks.spawn(audit::run(self.store.clone(), proposer.clone()).in_current_span());
        term.tasks.spawn(crate::audit::run(proposer.clone()).in_current_span());
        term.tasks.spawn(crontabs::run(self.store.clone(), proposer.clone()).in_current_span());

        let services = self.start_servers(&mut term, proposer, volatile, events);
        self.services.send_replace(Some(services));
        tracing::info!(jobs = self.store.view().view.job_count(), "this controller is now the leader");
        Ok(Some(term))
    }

    /// Starts the servers for HTTP, users and nodes, and returns the means to hand them connections.
    fn start_servers(
        &self,
        term: &mut Term,
        proposer: Proposer,
        volatile: Arc<VolatileState>,
        events: mpsc::Sender<LoopEvent>,
    ) -> LeaderServices {
        let Self { store, config, keys, about, .. } = self;
        let node_service = self.node_service(proposer.clone(), events.clone());
        let admission = Arc::new(Admission {
            store: store.clone(),
            proposer: proposer.clone(),
            keys: keys.clone(),
            cluster_name: config.started.settings.cluster_name.clone(),
            config: config.clone(),
        });
        let service = Arc::new(Service {
            store: store.clone(),
            keys: keys.clone(),
            proposer,
            volatile: volatile.clone(),
            users: Arc::new(UserDirectory::with_people_in(store.clone())),
            listings: Listings::default(),
            advice_pause_end: tokio::sync::Mutex::default(),
            about: about.clone(),
            filter: FilterPool::new(about.cluster_dir.clone()),
            access: HttpAuth::new(config.clone()),
            sign_in_codes: Default::default(),
            keep_alive: KeepAliveCalls::new(events.clone(), term.stop.subscribe()),
            events: events.clone(),
        });
        if let Some(address) = self.config.started.metrics_address {
            let depot_socket = Path::new(&self.about.cluster_dir).join(DEPOT_SOCKET);
            term.tasks.spawn(metrics::serve(address, service.clone(), depot_socket).in_current_span());
        }
        let service = GrpcService(GuardedService::new(service));

        let (http, http_connections) = mpsc::channel(1);
        term.tasks.spawn(http::serve(service.0.clone(), http_connections, self.limits).in_current_span());

        let (users, user_connections) = mpsc::channel(1);
        let router = user_router(service.clone(), volatile.clone());
        term.servers.spawn(router.serve_with_incoming_shutdown(ReceiverStream::new(user_connections), term.stopped()));

        let (nodes, node_connections) = mpsc::channel(1);
        let router = node_router(node_service);
        term.servers.spawn(router.serve_with_incoming_shutdown(ReceiverStream::new(node_connections), term.stopped()));

        let checkpoints = CheckpointRelays::default();
        let relays = Arc::new(RelayService {
            store: store.clone(),
            proposer: term.proposer.clone(),
            events,
            volatile,
            checkpoints,
        });
        LeaderServices { users, nodes, http, relays, admission, service: service.0 }
    }

    pub(crate) fn node_service(&self, proposer: Proposer, events: mpsc::Sender<LoopEvent>) -> NodeService {
        NodeService {
            events,
            store: self.store.clone(),
            proposer,
            cluster_name: self.config.started.settings.cluster_name.clone(),
            heartbeat_interval: self.config.started.heartbeat_interval,
            keys: self.keys.clone(),
            last_stream_id: AtomicU64::new(0),
        }
    }

    /// Tells the Raft group this controller's address, if it knows another.
    ///
    /// A lone controller may come back on another port. One of several refuses to start in that case (see `serve`).
    async fn record_own_address(&self) {
        let is_known = self.store.status().members.iter().any(|status| status.member == self.member);
        if !is_known && let Err(error) = self.store.move_member(&self.member).await {
            tracing::warn!(%error, "cannot record this controller's address; the cluster keeps the old one");
        }
    }

    /// Proposes this machine's `gpunion.toml` if it should replace the cluster's settings (see [`offer`]).
    async fn record_configuration(&self, proposer: &Proposer) -> anyhow::Result<()> {
        let cluster_dir = Path::new(&self.about.cluster_dir);
        let started = tokio::time::Instant::now();
        loop {
            let Some(change) = self.configuration_change(cluster_dir) else { return Ok(()) };
            match proposer.propose(change.command).await {
                // The state had a later revision than the one that was read, so the comparison is made again.
                Ok(Outcome::Refused(Refusal::RecordExists { .. })) => {}
                // The other members may not have said their versions yet.
                Ok(Outcome::Refused(Refusal::Upgrading)) if started.elapsed() < VERSIONS_TIMEOUT => {}
                Ok(Outcome::Refused(refusal @ Refusal::Upgrading)) => {
                    tracing::warn!(%refusal, "gpunion.toml takes effect after the upgrade");
                    return Ok(());
                }
                Ok(Outcome::Refused(refusal)) => anyhow::bail!("the configuration was rejected: {refusal}"),
                Ok(_) => {
                    if let Some(base) = &change.new_base {
                        offer::set_base(cluster_dir, base);
                    }
                    return Ok(());
                }
                // A controller that cannot write still answers questions. The settings follow when the disk has room.
                Err(error @ ProposeError::DiskFull { .. }) => {
                    tracing::warn!(%error, "cannot record the configuration; using the cluster's existing settings");
                    return Ok(());
                }
                Err(error) if started.elapsed() > CONFIGURE_TIMEOUT => {
                    return Err(error).context("cannot record the configuration");
                }
                Err(_) => {}
            }
            tokio::time::sleep(CONFIGURE_RETRY_INTERVAL).await;
        }
    }

    /// Returns the change that this leader should make to the cluster's settings, if any.
    fn configuration_change(&self, cluster_dir: &Path) -> Option<ConfigurationChange> {
        let config = self.config.file();
        let current = self.store.view().view.settings().clone();
        if matches!(config.status(cluster_dir, &current), FileStatus::Changed | FileStatus::Touched) {
            let source = config.source_after(&current);
            let settings = Box::new(Settings { source: Some(source.clone()), ..config.settings.clone() });
            let command = Command::Configure { settings, partitions: config.partitions.clone() };
            return Some(ConfigurationChange { command, new_base: Some(source) });
        }
        // A leader of an earlier version turned mail off if its own machine could send none.
        if current.mail {
            return None;
        }
        let command = offer::amendment(Settings { mail: true, ..current });
        Some(ConfigurationChange { command, new_base: None })
    }
}

struct ConfigurationChange {
    command: Command,
    /// The base of this machine's file once the command is applied. `None` if the command does not come from the file.
    new_base: Option<SettingsSource>,
}

/// The tasks of one term as leader.
struct Term {
    /// Set when the term ends.
    stop: watch::Sender<bool>,
    proposer: Proposer,
    event_loop: JoinHandle<()>,
    /// The tasks that are aborted when the term ends.
    tasks: JoinSet<()>,
    /// The gRPC servers, which may finish their calls when the term ends.
    servers: JoinSet<Result<(), tonic::transport::Error>>,
}

impl Term {
    /// Returns a future that completes when the term ends.
    fn stopped(&self) -> impl Future<Output = ()> + use<> {
        let mut stopping = self.stop.subscribe();
        async move { wait_until_set(&mut stopping).await }
    }

    /// Stops all tasks. Calls that are still under way after [`STOP_TIMEOUT`] are cut off.
    async fn end(mut self) {
        self.stop.send_replace(true);
        // Nodes' streams never end by themselves. Aborting the loop drops their last senders, which ends them.
        self.event_loop.abort();
        self.tasks.shutdown().await;
        let proposer = self.proposer.clone();
        let stopping = async { tokio::join!(self.join_servers(), crate::audit::write_counts(&proposer)) };
        tokio::time::timeout(STOP_TIMEOUT, stopping).await.log_err();
    }

    async fn join_servers(&mut self) {
        while let Some(joined) = self.servers.join_next().await {
            if let Ok(Err(error)) = joined {
                tracing::warn!(%error, "a server stopped with an error");
            }
        }
    }
}

/// Returns the gRPC services for users. They share one meter, which counts their calls in `volatile`.
fn user_router(service: GrpcService, volatile: Arc<VolatileState>) -> Router<Stack<AuditLayer, Identity>> {
    let layer = AuditLayer(service.0.proposer().clone());
    let audit = AuditServer::new(service.clone());
    let web = WebServer::new(service.clone());
    let desks = DesksServer::new(service.clone());
    let members = MembersServer::new(service.clone());
    let queue = QueueServer::new(service.clone());
    let lists = ListsServer::new(service.clone()).max_decoding_message_size(MESSAGE_MAX_BYTES);
    let controller = ControllerServer::new(service)
        .max_decoding_message_size(MESSAGE_MAX_BYTES)
        .max_encoding_message_size(MESSAGE_MAX_BYTES);
    let controller = Metered::new(controller, volatile);
    limited_server(CLIENT_CALLS_MAX)
        .layer(layer)
        .add_service(controller.sharing_limit(audit))
        .add_service(controller.sharing_limit(lists))
        .add_service(controller.sharing_limit(members))
        .add_service(controller.sharing_limit(web))
        .add_service(controller.sharing_limit(desks))
        .add_service(controller.sharing_limit(queue))
        .add_service(controller)
}

fn node_router(service: NodeService) -> Router {
    let service = NodeLinkServer::new(service)
        .max_decoding_message_size(MESSAGE_MAX_BYTES)
        .max_encoding_message_size(MESSAGE_MAX_BYTES);
    limited_server(NODE_CALLS_MAX).add_service(service)
}

/// Returns a server that limits the concurrent calls and the size of headers on each connection.
fn limited_server(calls_max: u32) -> Server {
    Server::builder().max_concurrent_streams(calls_max).http2_max_header_list_size(HEADERS_MAX_BYTES)
}

/// Sends the event loop an event each second, and whenever entries have been applied.
async fn send_ticks(store: Store<StateMachine>, events: mpsc::Sender<LoopEvent>) {
    let mut applied = store.watch_applied();
    let mut seconds = tokio::time::interval(Duration::from_secs(1));
    seconds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    loop {
        let event = tokio::select! {
            changed = applied.changed() => match changed {
                Ok(()) => LoopEvent::Leader(gpun_control::Event::Applied),
                Err(_) => return,
            },
            _ = seconds.tick() => LoopEvent::Leader(gpun_control::Event::Second),
        };
        if events.send(event).await.is_err() {
            return;
        }
    }
}

/// Waits until the flag is true or its sender is dropped.
async fn wait_until_set(flag: &mut watch::Receiver<bool>) {
    flag.wait_for(|is_set| *is_set).await.ignore_closed();
}
