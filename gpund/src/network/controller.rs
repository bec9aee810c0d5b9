//! The node's one stream to a controller.
//!
//! The node dials the controllers in turn, the leader first. It introduces itself with a hello that holds its inventory
//! and its owner's terms, and then passes the controller's messages to the daemon's loop. The inventory is sent only in
//! the hello, so the node ends the stream and dials again whenever it changes.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use gpun_core::checkpoint::EvictionNotice;
use gpun_core::command::ENTRY_VERSION;
use gpun_core::gpu::Gpu;
use gpun_core::node::Inventory;
use gpun_core::{JobId, version};
use gpun_host::folders::{self, CLUSTER_KEY_FILE, CLUSTER_PUBLIC_FILE, CREDENTIAL_FILE};
use gpun_host::log::with_causes;
use gpun_proto::pb::{self, FromNode, ToNode, from_node, to_node};
use gpun_proto::pieces::{SyncReader, paced_request};
use gpun_proto::trust::{Credential, PublicKey, Tls};
use gpun_proto::{WIRE_VERSION, client};
use thiserror::Error;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

use super::leaders::{self, Leader};
use super::relay;
use super::save_limit::SaveLimit;
use crate::event::{Event, LinkEvent};
use crate::gpu::{NodeGpus, meter};
use crate::launch::attempts::write_dialled;
use crate::sys::clock::boot_ms;
use crate::sys::probe;

/// How long each message of the handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The first wait after a round in which no controller answered. It doubles with each such round.
const BACKOFF_MIN: Duration = Duration::from_millis(50);

const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// A stream that lasts this long resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(5);

/// The shortest time between two heartbeats, whatever the controller asks for.
const BEAT_MIN_MS: u32 = 100;

/// The shortest time between two registrations that only change [`Gpu::held_by_others`].
const HELD_MEMORY_INTERVAL: Duration = Duration::from_secs(10);

/// The wait before a stream first carries the totals of the GPUs' use. It doubles each time.
const GPU_USE_WAIT_MIN: Duration = Duration::from_secs(2);

const GPU_USE_WAIT_MAX: Duration = Duration::from_secs(60);

/// The reason why a stream ended.
#[derive(Debug, Error)]
pub enum LinkError {
    #[error(transparent)]
    Connect(#[from] client::ConnectError),
    #[error("the controller did not answer within {0:?}")]
    Silent(Duration),
    /// The controller refused the node, or the stream broke.
    #[error("{}", describe(.0))]
    Refused(Box<tonic::Status>),
    #[error("{0}")]
    TooOld(String),
    #[error("the controller closed the stream")]
    Closed,
    #[error("unexpected message from the controller ({0}); does it run the same version as this node?")]
    OutOfPlace(&'static str),
    #[error("cannot read the controller's document; does it run the same version as this node?")]
    Document(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The leader, the cluster's key or the contents of the hello have changed. The node dials again at once.
    #[error("the node has to register again")]
    Changed,
    #[error("the daemon is stopping")]
    Stop,
}

/// The message of a broken stream is only "transport error". Its causes name, for example, a rejected certificate.
fn describe(status: &tonic::Status) -> String {
    std::error::Error::source(status).map_or_else(|| status.message().to_owned(), with_causes)
}

impl From<tonic::Status> for LinkError {
    fn from(status: tonic::Status) -> Self {
        Self::Refused(Box::new(status))
    }
}

/// Keeps the node connected to a controller.
pub struct ControllerLink {
    /// The addresses of the controllers, as `host:port`. The link updates them, and keeps the leader's first.
    pub controllers: watch::Sender<Vec<String>>,
    /// The file in the node's folder that stores the addresses for the next start.
    pub controllers_file: PathBuf,
    /// This node's name.
    pub name: String,
    /// This node's credentials.
    pub tls: Tls,
    /// This node's resources, before the owner's policy is applied.
    pub inventory: Inventory,
    /// The resources that the machine's owner has taken back. A change starts a new stream.
    pub taken_back: watch::Receiver<Option<EvictionNotice>>,
    /// The terms on which the machine is lent. A change starts a new stream.
    pub offer: watch::Receiver<crate::policy::Offer>,
    /// This node's GPUs. A change of their description starts a new stream.
    pub gpus: Arc<NodeGpus>,
    /// The address at which other machines reach this node's steps.
    pub steps_at: Option<SocketAddr>,
    /// The channel to the daemon's loop.
    pub news: UnboundedSender<Event>,
}

/// How a round of dialling all controllers has ended.
enum RoundEnd {
    /// Each controller was tried. `was_stable` is true if one of the streams lasted for [`STABLE_AFTER`].
    Exhausted {
        was_stable: bool,
    },
    /// See [`LinkError::Changed`].
    Changed,
    Stop,
}

/// The owner's order and policy, as a controller has recorded them.
#[derive(Default, PartialEq, Eq)]
pub struct RegisteredTerms {
    pub(crate) taken_back: Option<EvictionNotice>,
    pub(crate) offer: crate::policy::Offer,
}

impl ControllerLink {
    /// Keeps one stream up until the daemon ends.
    pub async fn run(self) {
        let (_, unchanging) = watch::channel(self.inventory.seals);
        self.run_with(unchanging, watch::Sender::default()).await;
    }

    /// Like [`ControllerLink::run`], for a node whose [`Inventory::seals`] may change, which starts a new stream.
    /// `registered` receives the terms that the controller has recorded from each hello.
    pub async fn run_with(mut self, mut seals: watch::Receiver<bool>, registered: watch::Sender<RegisteredTerms>) {
        let mut backoff = BACKOFF_MIN;
        let mut leader = leaders::follow(self.controllers.subscribe(), self.tls.clone());
        let mut held_memory_due = Instant::now();
        write_dialled(self.node_dir(), &self.controllers.borrow());
        loop {
            match self.dial_each_controller(&mut leader, &mut seals, &registered, &mut held_memory_due).await {
                RoundEnd::Stop => return,
                RoundEnd::Changed => continue,
                RoundEnd::Exhausted { was_stable: true } => backoff = BACKOFF_MIN,
                RoundEnd::Exhausted { was_stable: false } => {}
            }
            if self.renew_lease_if_no_controller_runs().is_err() {
                return;
            }
            tokio::select! {
                () = sleep(jitter(backoff)) => {}
                Ok(()) = leader.changed() => {}
            }
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Tries the controllers in turn, and stays with each until its stream ends.
    async fn dial_each_controller(
        &mut self,
        leader: &mut watch::Receiver<Leader>,
        seals: &mut watch::Receiver<bool>,
        registered: &watch::Sender<RegisteredTerms>,
        held_memory_due: &mut Instant,
    ) -> RoundEnd {
        let controllers = leader.borrow_and_update().put_first(&self.controllers.borrow());
        // Users' connections are forwarded in this order too.
        if *self.controllers.borrow() != controllers {
            self.controllers.send_replace(controllers.clone());
        }
        let mut was_stable = false;
        for address in &controllers {
            let begun = Instant::now();
            let Err(error) = tokio::select! {
                ended = self.run_stream(address, seals, registered, held_memory_due) => ended,
                () = leaders::wait_for_other_than(leader, address) => {
                    self.notify(LinkEvent::Down).and(Err(LinkError::Changed))
                }
            };
            match error {
                LinkError::Stop => return RoundEnd::Stop,
                LinkError::Changed => return RoundEnd::Changed,
                error => tracing::warn!(address, error = %with_causes(&error), "not connected to the controller"),
            }
            was_stable |= begun.elapsed() >= STABLE_AFTER;
        }
        RoundEnd::Exhausted { was_stable }
    }

    /// Counts the absence of all controllers as an answer. None can give up on this node then, and one that starts
    /// later first waits for the whole timeout.
    fn renew_lease_if_no_controller_runs(&self) -> Result<(), LinkError> {
        let now_ms = boot_ms();
        if self.controllers.borrow().iter().all(|address| client::is_vacant(address)) {
            self.notify(LinkEvent::Answered(now_ms))?;
        }
        Ok(())
    }

    fn node_dir(&self) -> &Path {
        self.controllers_file.parent().unwrap_or(Path::new("/"))
    }

    /// Returns the cluster's folder if this machine has only joined. On a controller's machine, the controller keeps
    /// that folder up to date.
    fn joined_dir(&self) -> Option<&Path> {
        self.node_dir().ancestors().nth(2).filter(|dir| !dir.join(CLUSTER_KEY_FILE).exists())
    }

    /// Trusts the cluster's new key from now on, and no other.
    fn adopt_cluster_key(&self, welcome: &pb::Welcome) -> io::Result<()> {
        let cluster = PublicKey(welcome.cluster.as_slice().try_into().map_err(io::Error::other)?);
        let file = self.node_dir().join(CREDENTIAL_FILE);
        let credential = Credential::read(&file)?.renewed(cluster, welcome.certificate.clone());
        let tls = credential.tls()?;
        credential.write(&file)?;
        self.tls.replace(&tls);
        if let Some(dir) = self.joined_dir() {
            cluster.write(&dir.join(CLUSTER_PUBLIC_FILE))?;
        }
        Ok(())
    }

    /// Uses and stores the controllers' addresses. A single controller sends none, and stays at the `current` address.
    /// The addresses are used even if they cannot be stored.
    fn adopt_addresses(&self, current: &str, mut addresses: Vec<String>) -> io::Result<()> {
        let peers_stored = self.joined_dir().map_or(Ok(()), |dir| folders::set_peers(dir, &addresses));
        if addresses.is_empty() {
            addresses.push(current.to_owned());
        }
        if BTreeSet::from_iter(self.controllers.borrow().iter()) == BTreeSet::from_iter(&addresses) {
            return peers_stored;
        }
        addresses.sort_by_key(|address| address != current);
        write_dialled(self.node_dir(), &addresses);
        let addresses_stored = store_addresses(&self.controllers_file, &addresses);
        self.controllers.send_replace(addresses);
        peers_stored.and(addresses_stored)
    }

    /// Runs one stream, from dialling to its end.
    async fn run_stream(
        &mut self,
        address: &str,
        seals: &mut watch::Receiver<bool>,
        registered: &watch::Sender<RegisteredTerms>,
        held_memory_due: &mut Instant,
    ) -> Result<Infallible, LinkError> {
        let mut client = client::connect_link(address, &self.tls).await?;
        let (out, outbound) = unbounded_channel();
        let attached =
            within_handshake_timeout(client.attach(paced_request(UnboundedReceiverStream::new(outbound)))).await?;
        let mut inbound = Inbound(attached?.into_inner());
        let mut gpus = self.gpus.described.subscribe();
        let terms = RegisteredTerms {
            taken_back: self.taken_back.borrow_and_update().clone(),
            offer: self.offer.borrow_and_update().clone(),
        };
        let (policy, closes) = &terms.offer;
        let save_limit = SaveLimit::read(self.node_dir(), policy, self.inventory.apart);
        let inventory = Inventory {
            gpus: gpus.borrow_and_update().clone(),
            seals: *seals.borrow_and_update(),
            saves_max: save_limit.registered,
            taken_back: terms.taken_back.clone().map(Box::new),
            ..policy.offered(&self.inventory, *closes)
        };
        let hello = self.hello(&inventory);
        // The lease counts from the question and not from the answer, which may have been delayed for any time.
        let sent_ms = boot_ms();
        send(&out, from_node::Message::Hello(hello))?;

        let to_node::Message::Welcome(welcome) = within_handshake_timeout(inbound.next()).await?? else {
            return Err(LinkError::OutOfPlace("not a welcome"));
        };
        version::check_peer("the controller", version::from_announced(welcome.version)).map_err(LinkError::TooOld)?;
        tracing::info!(address, node_id = welcome.node_id, cluster = welcome.cluster_name, "attached");
        registered.send_replace(terms);
        if !welcome.cluster.is_empty() {
            match self.adopt_cluster_key(&welcome) {
                // The next hello shows the controller that the node has the new key.
                Ok(()) => return Err(LinkError::Changed),
                Err(error) => tracing::error!(%error, "cannot store the cluster's new key; still trusting the old one"),
            }
        }

        self.notify(LinkEvent::Answered(sent_ms))?;
        self.notify(LinkEvent::Up(out.clone()))?;
        let beat = Duration::from_millis(welcome.beat_ms.max(BEAT_MIN_MS).into());
        let node_dir = self.node_dir().to_owned();
        let end = tokio::select! {
            end = self.exchange_messages(address, inbound, &out, beat) => end,
            end = send_gpu_use(&node_dir, &out) => end,
            () = wait_for_gpu_news(&mut gpus, &inventory.gpus, held_memory_due) => Err(LinkError::Changed),
            Ok(()) = seals.changed() => Err(LinkError::Changed),
            // A drained node registers again when it is resumed, and its stream may carry checkpoints until then.
            () = save_limit.outdated(), if inventory.taken_back.is_none() => Err(LinkError::Changed),
        };
        self.notify(LinkEvent::Down)?;
        end
    }

    fn hello(&self, inventory: &Inventory) -> pb::Hello {
        let credential = Credential::read(&self.node_dir().join(CREDENTIAL_FILE));
        pb::Hello {
            inventory: gpun_proto::encode(inventory),
            wire_version: WIRE_VERSION,
            step_port: self.steps_at.map_or(0, |address| address.port()).into(),
            version: ENTRY_VERSION.into(),
            cluster: credential.map_or(Vec::new(), |credential| credential.cluster.0.to_vec()),
            addresses: crate::container::ssh_client::own_addresses(),
        }
    }

    /// Handles the controller's messages, and sends a heartbeat every `beat`, until the stream has to end.
    async fn exchange_messages(
        &mut self,
        address: &str,
        mut inbound: Inbound,
        out: &UnboundedSender<FromNode>,
        beat: Duration,
    ) -> Result<Infallible, LinkError> {
        let mut pieces = SyncReader::default();
        let mut beats = interval(beat);
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                message = inbound.next() => self.on_message(address, message?, &mut pieces)?,
                changed = self.taken_back.changed() => {
                    return Err(if changed.is_ok() { LinkError::Changed } else { LinkError::Stop });
                }
                Ok(()) = self.offer.changed() => return Err(LinkError::Changed),
                _ = beats.tick() => send(out, from_node::Message::Health(health(&self.gpus, self.node_dir())))?,
            }
        }
    }

    fn on_message(&self, address: &str, message: to_node::Message, pieces: &mut SyncReader) -> Result<(), LinkError> {
        use to_node::Message;
        match message {
            Message::Controllers(known) => {
                if let Err(error) = self.adopt_addresses(address, known.addresses) {
                    tracing::warn!(%error, "cannot store the controllers' addresses for the next start");
                }
            }
            Message::SyncPiece(piece) => {
                if let Some(paced) = pieces.push(&piece).map_err(|error| LinkError::Document(error.into()))? {
                    self.on_sync(paced.sync.unwrap_or_default(), &paced.deferred)?;
                }
            }
            Message::ReportsTaken(number) => self.notify(LinkEvent::Taken(number))?,
            Message::Beat(beat) => self.notify(LinkEvent::Answered(beat.said))?,
            Message::Measure(request) => self.notify(LinkEvent::Measure(request.number, JobId(request.job_id)))?,
            Message::Ask(request) => self.notify(LinkEvent::Asked(request))?,
            Message::AskChunkNames(request) => self.notify(LinkEvent::AskChunkNames(request))?,
            Message::ChunkNames(answer) => self.notify(LinkEvent::ChunkNames(answer))?,
            Message::NeededLists(answer) => self.notify(LinkEvent::NeededLists(answer))?,
            Message::Relay(request) => {
                if let Some(steps_at) = self.steps_at {
                    tokio::spawn(relay::carry(address.to_owned(), self.tls.clone(), request, steps_at));
                }
            }
            Message::Welcome(_) => return Err(LinkError::OutOfPlace("a second welcome")),
        }
        Ok(())
    }

    fn on_sync(&self, sync: pb::Sync, deferred: &[u32]) -> Result<(), LinkError> {
        let desired = gpun_proto::decode(&sync.desired).map_err(|error| LinkError::Document(error.into()))?;
        self.notify(LinkEvent::Sync(desired, sync.launches))?;
        self.notify(LinkEvent::Deferred(deferred.iter().copied().map(JobId).collect()))
    }

    /// Sends an event to the daemon's loop.
    fn notify(&self, event: LinkEvent) -> Result<(), LinkError> {
        self.news.send(Event::Link(event)).map_err(|_| LinkError::Stop)
    }
}

/// Waits until the GPUs differ from the `registered` ones. A change of only the memory that others hold counts from the
/// time `held_memory_due` on, which it postpones: a busy desktop must not fill the log with registrations.
async fn wait_for_gpu_news(gpus: &mut watch::Receiver<Vec<Gpu>>, registered: &[Gpu], held_memory_due: &mut Instant) {
    loop {
        let current = gpus.borrow_and_update().clone();
        if without_held_memory(&current) != without_held_memory(registered) {
            return;
        }
        tokio::select! {
            changed = gpus.changed() => if changed.is_err() { return },
            () = sleep_until(*held_memory_due), if current != registered => {
                *held_memory_due = Instant::now() + HELD_MEMORY_INTERVAL;
                return;
            }
        }
    }
}

async fn send_gpu_use(node_dir: &Path, out: &UnboundedSender<FromNode>) -> Result<Infallible, LinkError> {
    let mut wait = GPU_USE_WAIT_MIN;
    loop {
        sleep(wait).await;
        if let Some(totals) = meter::read_encoded(node_dir) {
            send(out, from_node::Message::GpuUse(totals))?;
        }
        wait = (wait * 2).min(GPU_USE_WAIT_MAX);
    }
}

fn without_held_memory(gpus: &[Gpu]) -> Vec<Gpu> {
    gpus.iter().map(|gpu| Gpu { held_by_others: None, ..gpu.clone() }).collect()
}

/// Reads the controllers' addresses that an earlier run has stored. Returns none if the file cannot be read.
pub fn remembered(file: &Path) -> Vec<String> {
    fs::read_to_string(file).unwrap_or_default().lines().map(str::to_owned).collect()
}

fn store_addresses(file: &Path, addresses: &[String]) -> io::Result<()> {
    gpun_host::file::replace(file, addresses.join("\n").as_bytes(), 0o644)
}

async fn within_handshake_timeout<T>(wait: impl Future<Output = T>) -> Result<T, LinkError> {
    timeout(HANDSHAKE_TIMEOUT, wait).await.map_err(|_| LinkError::Silent(HANDSHAKE_TIMEOUT))
}

/// The messages from the controller.
struct Inbound(Streaming<ToNode>);

impl Inbound {
    /// Waits for the next message, and skips those that this version does not know.
    async fn next(&mut self) -> Result<to_node::Message, LinkError> {
        loop {
            let message = self.0.message().await?.ok_or(LinkError::Closed)?;
            match message.message {
                Some(message) => return Ok(message),
                None => tracing::debug!("skipping a message of an unknown kind"),
            }
        }
    }
}

fn send(out: &UnboundedSender<FromNode>, message: from_node::Message) -> Result<(), LinkError> {
    out.send(FromNode { message: Some(message) }).map_err(|_| LinkError::Closed)
}

fn health(gpus: &NodeGpus, node_dir: &Path) -> pb::Health {
    let health = probe::health();
    let disk = gpun_disk::account_of(node_dir).inspect_err(|error| tracing::debug!(%error, "cannot measure the disk"));
    pb::Health {
        disk: disk.ok().map(|disk| pb::NodeDisk { size: disk.size, room: disk.room(gpun_disk::Need::Leave) }),
        gpus: gpus.readings().iter().map(gpun_proto::encode).collect(),
        load_hundredths: health.load_hundredths,
        memory_unused_mib: health.memory_unused_mib,
        said: boot_ms(),
    }
}

/// Returns a random time between half of `wait` and all of it, so that the nodes of a restarted controller do not all
/// dial at once.
fn jitter(wait: Duration) -> Duration {
    let parts = RandomState::new().hash_one(0) % 512;
    wait * (512 + parts as u32) / 1024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_news_of_held_memory_waits_for_its_time() {
        let registered = [Gpu::default()];
        let held = Gpu { held_by_others: Some(gpun_core::MemoryMib(512)), ..Gpu::default() };
        let faulty = Gpu { fault: Some("XID 79".to_owned()), ..held.clone() };
        for (gpu, due_in_s, is_news) in
            [(Gpu::default(), 0, false), (held.clone(), 0, true), (held, 3600, false), (faulty, 3600, true)]
        {
            let (_sender, mut gpus) = watch::channel(vec![gpu.clone()]);
            let mut due = Instant::now() + Duration::from_secs(due_in_s);
            let patience = if is_news { Duration::from_secs(60) } else { Duration::from_millis(20) };
            let waited = timeout(patience, wait_for_gpu_news(&mut gpus, &registered, &mut due)).await;
            assert_eq!(waited.is_ok(), is_news, "{gpu:?} {due_in_s}");
        }
    }

    #[test]
    fn a_wait_is_never_longer_than_asked_and_never_under_half() {
        for _ in 0..1000 {
            let wait = jitter(BACKOFF_MAX);
            assert!(wait <= BACKOFF_MAX && wait >= BACKOFF_MAX / 2, "{wait:?}");
        }
    }
}
