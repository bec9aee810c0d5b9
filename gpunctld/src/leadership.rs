//! What runs while this member leads: the loop that decides, the servers of users and nodes, and the tasks that go with them. It
//! begins with nothing but the state, so a new leader and a restarted one are the same.

use std::{
    path::Path,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use anyhow::Context;
use gpun_core::{Command, Outcome, Refusal, settings::Settings};
use gpun_proto::{
    MESSAGE_MAX_BYTES,
    meter::Metered,
    pb::{
        controller_server::ControllerServer, lists_server::ListsServer, members_server::MembersServer,
        node_link_server::NodeLinkServer, queue_server::QueueServer, web_server::WebServer,
    },
};
use gpun_raft_store::{Member, ProposeError, Role, Store};
use tokio::{
    sync::{mpsc, watch},
    task::{JoinHandle, JoinSet},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;

use crate::{
    api::{
        access::Access, grpc::Grpc, guard::GuardedService, hold::Holds, http, metrics, read::listing::Listings,
        service::Service,
    },
    config::{
        Config,
        offer::{self, FileStatus},
    },
    keys::Keys,
    leader::{
        event::Event,
        mail::Mailer,
        retention,
        shell::{EVENTS_MAX, Shell},
        volatile::{About, Volatile},
    },
    log::{app::App, propose::Proposer},
    network::{join::Admission, listeners::LeaderServices, nodes::Link, relay::RelayService},
    users::Users,
};

/// How long an end waits for calls under way.
const STOP_WAIT: Duration = Duration::from_secs(5);
/// How long the log may refuse the configuration.
const CONFIGURE_WAIT: Duration = Duration::from_secs(30);
/// How long the other members may take to say their versions.
const VERSIONS_WAIT: Duration = Duration::from_secs(2);
/// Between two tries.
const PAUSE: Duration = Duration::from_millis(20);
/// Calls of one client at a time. `scancel` and `scontrol` have up to a hundred under way.
const CLIENT_CALLS_MAX: u32 = 128;
/// Calls of one node at a time: it has one.
const NODE_CALLS_MAX: u32 = 4;
/// Largest headers of a request, in bytes.
const HEADERS_MAX_BYTES: u32 = 16 << 10;

/// Everything that is needed to serve as leader.
pub struct Leadership {
    /// The log and the state.
    pub store: Store<App>,
    /// `gpunion.toml`.
    pub config: Config,
    /// The cluster's own key.
    pub keys: Arc<Keys>,
    /// This controller, as the others know it.
    pub member: Member,
    /// This controller, as it is shown.
    pub about: About,
    /// Of connections.
    pub limits: gpun_proto::admission::Limits,
    /// Tells the listeners where to send connections while this member leads.
    pub services: watch::Sender<Option<LeaderServices>>,
}

impl Leadership {
    /// Serves as leader whenever this member is elected, until `stopping` is set.
    ///
    /// # Errors
    /// This process can't go on, and has to be started again.
    pub async fn run(&self, mut stopping: watch::Receiver<bool>) -> anyhow::Result<()> {
        let mut role = self.store.watch_role();
        loop {
            tokio::select! {
                // A store that has failed says so elsewhere.
                led = role.wait_for(|role| role.is_leader) => if led.is_err() { return std::future::pending().await },
                () = is_true(&mut stopping) => return Ok(()),
            }
            let Some(mut tasks) = self.start(&mut role).await? else { continue };
            tokio::select! {
                _ = role.wait_for(|role| !role.is_leader) => {
                    tracing::warn!("this controller leads no more");
                    self.services.send_replace(None);
                    // Its calls may take some time to end, and the next term may come sooner.
                    tokio::spawn(tasks.end());
                }
                () = is_true(&mut stopping) => {
                    tasks.end().await;
                    return Ok(());
                }
                ended = &mut tasks.leader => {
                    let why = ended.err().map(|error| error.to_string()).unwrap_or_default();
                    anyhow::bail!("the controller's loop ended, and with it the controller: start it again: {why}")
                }
            }
        }
    }

    /// Starts all that a leader does; `None` if another leads already.
    async fn start(&self, role: &mut watch::Receiver<Role>) -> anyhow::Result<Option<LeaderTasks>> {
        let Self { store, config, keys, about, .. } = self;
        let proposer = Proposer::start(store.clone(), config.log_batch_max);
        tokio::select! {
            configured = configure(store, &proposer, config, Path::new(&about.cluster_dir)) => configured?,
            _ = role.wait_for(|role| !role.is_leader) => return Ok(None),
        }
        let is_known = store.status().members.iter().any(|one| one.member == self.member);
        if !is_known && let Err(error) = store.move_member(&self.member).await {
            tracing::warn!(%error, "the cluster does not know this controller's address yet");
        }
        let volatile = Arc::new(Volatile::default());
        let (events, inbox) = mpsc::channel(EVENTS_MAX);
        let shell = Shell::new(
            store.clone(),
            proposer.clone(),
            volatile.clone(),
            events.clone(),
            about.cluster_dir.clone(),
            config.mailer.clone().map(Mailer::start),
        );
        let leader = tokio::spawn(shell.run(inbox));
        let mut tasks = JoinSet::new();
        tasks.spawn(tick(store.clone(), events.clone()));
        volatile.stats.reset(&store.view().view);
        if let Some(address) = config.metrics_address {
            tasks.spawn(metrics::serve(address, store.clone(), volatile.clone()));
        }
        tasks.spawn(retention::keep(store.clone(), proposer.clone()));

        let (stop, stopping) = watch::channel(false);
        let link = Link {
            events: events.clone(),
            store: store.clone(),
            proposer: proposer.clone(),
            cluster_name: config.settings.cluster_name.clone(),
            beat: config.beat,
            keys: keys.clone(),
            sessions: Arc::new(AtomicU64::new(0)),
        };
        let admission = Arc::new(Admission {
            store: store.clone(),
            proposer: proposer.clone(),
            keys: keys.clone(),
            cluster_name: config.settings.cluster_name.clone(),
            settings: config.shared.clone(),
        });
        let service = Service {
            store: store.clone(),
            keys: keys.clone(),
            proposer,
            volatile: volatile.clone(),
            users: Arc::new(Users::default()),
            listings: Listings::default(),
            about: about.clone(),
            access: Access::new(config.rest.clone()),
            holds: Holds::new(events.clone(), stopping.clone()),
            events: events.clone(),
        };
        let service = Grpc(GuardedService::new(service));
        let (http, visitors) = mpsc::channel(1);
        tasks.spawn(http::serve(service.0.clone(), visitors, self.limits));
        let web = WebServer::new(service.clone());
        let (members, queue) = (MembersServer::new(service.clone()), QueueServer::new(service.clone()));
        let lists = ListsServer::new(service.clone()).max_decoding_message_size(MESSAGE_MAX_BYTES);
        let rpc = ControllerServer::new(service)
            .max_decoding_message_size(MESSAGE_MAX_BYTES)
            .max_encoding_message_size(MESSAGE_MAX_BYTES);
        let link = NodeLinkServer::new(link)
            .max_decoding_message_size(MESSAGE_MAX_BYTES)
            .max_encoding_message_size(MESSAGE_MAX_BYTES);
        let ((users, callers), (nodes, dialling)) = (mpsc::channel(1), mpsc::channel(1));
        let mut servers = JoinSet::new();
        let shutdown = stopped(stopping.clone());
        let rpc = Metered::new(rpc, volatile);
        let serving = server(CLIENT_CALLS_MAX)
            .add_service(rpc.beside(lists))
            .add_service(rpc.beside(members))
            .add_service(rpc.beside(web))
            .add_service(rpc.beside(queue))
            .add_service(rpc);
        servers.spawn(serving.serve_with_incoming_shutdown(ReceiverStream::new(callers), shutdown));
        let serving = server(NODE_CALLS_MAX).add_service(link);
        servers.spawn(serving.serve_with_incoming_shutdown(ReceiverStream::new(dialling), stopped(stopping)));
        let relays = Arc::new(RelayService { store: store.clone(), events });
        self.services.send_replace(Some(LeaderServices { users, nodes, http, relays, admission }));
        tracing::info!(jobs = store.view().view.job_count(), "this controller leads");
        Ok(Some(LeaderTasks { stop, leader, tasks, servers }))
    }
}

/// What runs during one term as leader.
struct LeaderTasks {
    stop: watch::Sender<bool>,
    leader: JoinHandle<()>,
    tasks: JoinSet<()>,
    servers: JoinSet<Result<(), tonic::transport::Error>>,
}

impl LeaderTasks {
    async fn end(mut self) {
        self.stop.send_replace(true);
        // Streams of nodes never end by themselves: the loop drops them, and with it the last sender of documents.
        self.leader.abort();
        self.tasks.shutdown().await;
        let ended = async {
            while let Some(server) = self.servers.join_next().await {
                if let Ok(Err(error)) = server {
                    tracing::warn!(%error, "a listener ended badly");
                }
            }
        };
        // What is left then is cut off.
        let _ = tokio::time::timeout(STOP_WAIT, ended).await;
    }
}

/// A server on which one connection cannot ask for more than it needs.
fn server(calls_max: u32) -> Server {
    Server::builder().max_concurrent_streams(calls_max).http2_max_header_list_size(HEADERS_MAX_BYTES)
}

/// Proposes the file if it counts, and otherwise keeps the cluster's settings.
async fn configure(store: &Store<App>, proposer: &Proposer, config: &Config, dir: &Path) -> anyhow::Result<()> {
    let begun = tokio::time::Instant::now();
    loop {
        let present = store.view().view.settings().clone();
        let (settings, partitions, base) = match config.status(dir, &present) {
            FileStatus::Changed | FileStatus::Touched => {
                let source = Some(config.source_after(&present));
                (Settings { source: source.clone(), ..config.settings.clone() }, config.partitions.clone(), source)
            }
            _ if present.mail == config.settings.mail => return Ok(()),
            // Whether mail can be sent depends on the leader's machine.
            _ => {
                let mut settings = Settings { mail: config.settings.mail, ..present };
                if let Some(source) = &mut settings.source {
                    source.revision = source.revision.saturating_add(1);
                }
                (settings, Vec::new(), None)
            }
        };
        match proposer.propose(Command::Configure { settings: Box::new(settings), partitions }).await {
            // The state had a later revision than was read.
            Ok(Outcome::Refused(Refusal::RecordExists { .. })) => tokio::time::sleep(PAUSE).await,
            // The others may not have said their versions yet.
            Ok(Outcome::Refused(Refusal::Upgrading)) if begun.elapsed() < VERSIONS_WAIT => {
                tokio::time::sleep(PAUSE).await
            }
            Ok(Outcome::Refused(refusal @ Refusal::Upgrading)) => {
                tracing::warn!(%refusal, "gpunion.toml takes effect after the upgrade");
                return Ok(());
            }
            Ok(Outcome::Refused(refusal)) => anyhow::bail!("the configuration is refused: {refusal}"),
            Ok(_) => {
                if let Some(base) = &base {
                    offer::set_base(dir, base);
                }
                return Ok(());
            }
            // A controller that can't write still answers questions; the settings follow when the disk has room.
            Err(error @ ProposeError::DiskFull { .. }) => {
                tracing::warn!(%error, "the configuration is not recorded");
                return Ok(());
            }
            Err(error) if begun.elapsed() > CONFIGURE_WAIT => {
                return Err(error).context("cannot record the configuration");
            }
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Turns applied entries and seconds into events.
async fn tick(store: Store<App>, events: mpsc::Sender<Event>) {
    let mut applied = store.watch_applied();
    let mut seconds = tokio::time::interval(Duration::from_secs(1));
    loop {
        let event = tokio::select! {
            changed = applied.changed() => match changed {
                Ok(()) => Event::Leader(gpun_control::Event::Applied),
                Err(_) => return,
            },
            _ = seconds.tick() => Event::Leader(gpun_control::Event::Second),
        };
        if events.send(event).await.is_err() {
            return;
        }
    }
}

async fn is_true(flag: &mut watch::Receiver<bool>) {
    let _ = flag.wait_for(|flag| *flag).await;
}

async fn stopped(mut stopping: watch::Receiver<bool>) {
    is_true(&mut stopping).await;
}
