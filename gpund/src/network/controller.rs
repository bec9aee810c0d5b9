//! The one stream to a controller: this node dials, proves itself, and starts again whenever the stream ends.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use gpun_core::checkpoint::EvictionNotice;
use gpun_core::command::ENTRY_VERSION;
use gpun_core::node::Inventory;
use gpun_core::{JobId, version};
use gpun_proto::folders::{self, BADGE_FILE, CLUSTER_KEY_FILE, CLUSTER_PUBLIC_FILE};
use gpun_proto::log::with_causes;
use gpun_proto::pb::{self, FromNode, ToNode, from_node, to_node};
use gpun_proto::pieces::{SyncReader, paced_request};
use gpun_proto::trust::{Badge, PublicKey, Tls};
use gpun_proto::{WIRE_VERSION, client};
use thiserror::Error;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

use super::{leaders, relay};
use crate::event::{Event, LinkEvent};
use crate::gpu::Gpus;
use crate::launch::attempts::write_dialled;
use crate::sys::clock::boot_ms;
use crate::sys::probe;

/// Longest wait for each word of the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// First wait after a round of controllers that did not answer; it doubles from round to round.
const BACKOFF_MIN: Duration = Duration::from_millis(50);

/// Longest wait between two rounds.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// A stream that lasted this long was a good one: the next wait is short again.
const GOOD: Duration = Duration::from_secs(5);

/// Why a stream ended.
#[derive(Debug, Error)]
pub enum LinkError {
    /// Nobody answers.
    #[error(transparent)]
    Connect(#[from] client::ConnectError),
    /// It answers, but not in time.
    #[error("the controller did not speak within {0:?}")]
    Silent(Duration),
    /// It refused, or the stream broke.
    #[error("{}", .0.message())]
    Refused(Box<tonic::Status>),
    /// It closed the stream.
    #[error("the controller closed the stream")]
    Closed,
    /// It says what it should not.
    #[error("the controller sent {0} where it should not; is it of the same version as this node?")]
    OutOfPlace(&'static str),
    /// Its document can't be read.
    #[error("the controller's document can't be read; is it of the same version as this node?")]
    Document(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// Something else is to be said at the beginning of a stream.
    #[error("the node has to introduce itself anew")]
    Changed,
    /// The daemon ended.
    #[error("the daemon stops")]
    Stop,
}

impl From<tonic::Status> for LinkError {
    fn from(status: tonic::Status) -> Self {
        Self::Refused(Box::new(status))
    }
}

/// How to find and convince a controller.
pub struct Link {
    /// Addresses of controllers, as `host:port`.
    pub controllers: watch::Sender<Vec<String>>,
    /// They are kept here for the next start: a file in the node's folder.
    pub controllers_file: PathBuf,
    /// This node's name.
    pub name: String,
    /// What this node shows.
    pub tls: Tls,
    /// What this node has.
    pub inventory: Inventory,
    /// Whether the machine's owner has it for himself. The controller hears of a change by a new stream.
    pub taken_back: watch::Receiver<Option<EvictionNotice>>,
    /// On which terms it is lent, likewise.
    pub offer: watch::Receiver<crate::policy::Offer>,
    /// Its GPUs. A change of what is said of them takes a new stream too.
    pub gpus: Arc<Gpus>,
    /// Where its steps are reached over the network.
    pub steps_at: Option<SocketAddr>,
    /// Where the daemon hears of it.
    pub news: UnboundedSender<Event>,
}

/// The owner's order and policy, as a controller has recorded them.
#[derive(Default, PartialEq, Eq)]
pub struct RegisteredTerms {
    pub(crate) taken_back: Option<EvictionNotice>,
    pub(crate) offer: crate::policy::Offer,
}

impl Link {
    /// Keeps one stream up until the daemon ends.
    pub async fn run(self) {
        let (_, unchanging) = watch::channel(self.inventory.seals);
        self.run_with(unchanging, watch::Sender::default()).await;
    }

    /// Keeps the stream up for a node whose [`Inventory::seals`] may change. The controller hears of a change by a new stream.
    /// `registered` gets what each stream has had recorded.
    pub async fn run_with(mut self, mut seals: watch::Receiver<bool>, registered: watch::Sender<RegisteredTerms>) {
        let mut backoff = BACKOFF_MIN;
        let mut leader = leaders::follow(self.controllers.subscribe(), self.tls.clone());
        write_dialled(self.node_dir(), &self.controllers.borrow());
        loop {
            let (mut good, mut changed) = (false, false);
            let controllers = leader.borrow_and_update().first(&self.controllers.borrow());
            // Users are passed on in this order.
            self.controllers.send_if_modified(|have| std::mem::replace(have, controllers.clone()) != controllers);
            for address in &controllers {
                let before = Instant::now();
                let ended = tokio::select! {
                    ended = self.stream(address, &mut seals, &registered) => ended,
                    () = leaders::other_than(&mut leader, address) => self.tell(LinkEvent::Down).and(Err(LinkError::Changed)),
                };
                let error = match ended {
                    Err(LinkError::Stop) => return,
                    Err(LinkError::Changed) => {
                        changed = true;
                        break;
                    }
                    Err(error) => error,
                    Ok(never) => match never {},
                };
                good |= before.elapsed() >= GOOD;
                tracing::warn!(address, error = %with_causes(&error), "no stream to the controller");
            }
            if changed {
                continue;
            }
            // Where no controller runs, none gives this node up; one that is started later waits for the whole time first.
            let now_ms = boot_ms();
            let is_vacant = self.controllers.borrow().iter().all(|address| client::is_vacant(address));
            if is_vacant && self.tell(LinkEvent::Answered(now_ms)).is_err() {
                return;
            }
            backoff = if good { BACKOFF_MIN } else { backoff };
            tokio::select! {
                () = sleep(jitter(backoff)) => {}
                Ok(()) = leader.changed() => {}
            }
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    fn node_dir(&self) -> &Path {
        self.controllers_file.parent().unwrap_or(Path::new("/"))
    }

    /// The cluster's folder, unless a controller keeps it.
    fn joined_dir(&self) -> Option<&Path> {
        self.node_dir().ancestors().nth(2).filter(|dir| !dir.join(CLUSTER_KEY_FILE).exists())
    }

    /// Trusts the cluster's new key from now on, and no other.
    fn take_key(&self, welcome: &pb::Welcome) -> io::Result<()> {
        let cluster = PublicKey(welcome.cluster.as_slice().try_into().map_err(io::Error::other)?);
        let file = self.node_dir().join(BADGE_FILE);
        let badge = Badge::read(&file)?.renewed(cluster, welcome.certificate.clone());
        let tls = badge.tls()?;
        badge.write(&file)?;
        self.tls.replace(&tls);
        self.joined_dir().map_or(Ok(()), |dir| cluster.write(&dir.join(CLUSTER_PUBLIC_FILE)))
    }

    /// Keeps where the controllers are. A single one names no address: it is where this stream has found it.
    fn take_addresses(&self, address: &str, mut addresses: Vec<String>) -> io::Result<()> {
        let peers = self.joined_dir().map_or(Ok(()), |dir| folders::set_peers(dir, &addresses));
        if addresses.is_empty() {
            addresses.push(address.to_owned());
        }
        let sorted = |addresses: &[String]| addresses.iter().cloned().collect::<BTreeSet<_>>();
        if sorted(&self.controllers.borrow()) == sorted(&addresses) {
            return peers;
        }
        addresses.sort_by_key(|one| one != address);
        write_dialled(self.node_dir(), &addresses);
        let kept = remember(&self.controllers_file, &addresses);
        self.controllers.send_replace(addresses);
        peers.and(kept)
    }

    /// One stream, from the dial to its end.
    async fn stream(
        &mut self,
        address: &str,
        seals: &mut watch::Receiver<bool>,
        registered: &watch::Sender<RegisteredTerms>,
    ) -> Result<std::convert::Infallible, LinkError> {
        let mut client = client::connect_link(address, &self.tls).await?;
        let (out, outbound) = unbounded_channel();
        let attached = in_time(client.attach(paced_request(UnboundedReceiverStream::new(outbound)))).await?;
        let mut inbound = Inbound(attached?.into_inner());
        let mut gpus = self.gpus.described.subscribe();
        let terms = RegisteredTerms {
            taken_back: self.taken_back.borrow_and_update().clone(),
            offer: self.offer.borrow_and_update().clone(),
        };
        let (policy, closes) = &terms.offer;
        let inventory = Inventory {
            gpus: gpus.borrow_and_update().clone(),
            seals: *seals.borrow_and_update(),
            taken_back: terms.taken_back.clone().map(Box::new),
            ..policy.offered(&self.inventory, *closes)
        };
        let hello = pb::Hello {
            inventory: gpun_proto::encode(&inventory),
            wire_version: WIRE_VERSION,
            step_port: self.steps_at.map_or(0, |at| at.port()).into(),
            version: ENTRY_VERSION.into(),
            cluster: Badge::read(&self.node_dir().join(BADGE_FILE)).map_or(Vec::new(), |own| own.cluster.0.to_vec()),
        };
        let said_ms = boot_ms();
        send(&out, from_node::Message::Hello(hello))?;
        let to_node::Message::Welcome(welcome) = in_time(inbound.next()).await?? else {
            return Err(LinkError::OutOfPlace("no welcome"));
        };
        tracing::info!(address, node_id = welcome.node_id, cluster = welcome.cluster_name, "attached");
        registered.send_replace(terms);
        if !welcome.cluster.is_empty() {
            match self.take_key(&welcome) {
                // The next stream shows the controller that it was taken.
                Ok(()) => return Err(LinkError::Changed),
                Err(error) => tracing::error!(%error, "the cluster's new key can't be kept; the former one is trusted"),
            }
        }
        self.tell(LinkEvent::Answered(said_ms))?;
        self.tell(LinkEvent::Reads(version::said(welcome.version)))?;
        self.tell(LinkEvent::Up(out.clone()))?;
        let end = tokio::select! {
            end = self.talk(address, inbound, &out, Duration::from_millis(u64::from(welcome.beat_ms.max(100)))) => end,
            _ = gpus.changed() => Err(LinkError::Changed),
            Ok(()) = seals.changed() => Err(LinkError::Changed),
        };
        self.tell(LinkEvent::Down)?;
        end
    }

    async fn talk(
        &mut self,
        address: &str,
        mut inbound: Inbound,
        out: &UnboundedSender<FromNode>,
        beat: Duration,
    ) -> Result<std::convert::Infallible, LinkError> {
        let mut pieces = SyncReader::default();
        let mut beats = interval(beat);
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                message = inbound.next() => self.hear(address, message?, &mut pieces)?,
                changed = self.taken_back.changed() => return Err(if changed.is_ok() { LinkError::Changed } else { LinkError::Stop }),
                Ok(()) = self.offer.changed() => return Err(LinkError::Changed),
                _ = beats.tick() => send(out, from_node::Message::Health(health(&self.gpus)))?,
            }
        }
    }

    fn hear(&mut self, address: &str, message: to_node::Message, pieces: &mut SyncReader) -> Result<(), LinkError> {
        match message {
            to_node::Message::Controllers(known) => {
                if let Err(error) = self.take_addresses(address, known.addresses) {
                    tracing::warn!(%error, "where the controllers are can't be kept for the next start");
                }
                Ok(())
            }
            to_node::Message::Sync(sync) => self.hear_sync(sync, &[]),
            to_node::Message::SyncPiece(piece) => match pieces.push(&piece) {
                Ok(Some(paced)) => self.hear_sync(paced.sync.unwrap_or_default(), &paced.deferred),
                Ok(None) => Ok(()),
                Err(error) => Err(LinkError::Document(error.into())),
            },
            to_node::Message::ReportsTaken(number) => self.tell(LinkEvent::Taken(number)),
            to_node::Message::Beat(beat) => self.tell(LinkEvent::Answered(beat.said)),
            to_node::Message::Measure(asked) => self.tell(LinkEvent::Measure(asked.number, JobId(asked.job_id))),
            to_node::Message::Ask(asked) => self.tell(LinkEvent::Asked(asked)),
            to_node::Message::Relay(asked) => {
                if let Some(steps_at) = self.steps_at {
                    tokio::spawn(relay::carry(address.to_owned(), self.tls.clone(), asked, steps_at));
                }
                Ok(())
            }
            to_node::Message::Welcome(_) => Err(LinkError::OutOfPlace("a welcome")),
        }
    }

    fn hear_sync(&self, sync: pb::Sync, deferred: &[u32]) -> Result<(), LinkError> {
        let desired = gpun_proto::decode(&sync.desired).map_err(|error| LinkError::Document(error.into()))?;
        self.tell(LinkEvent::Sync(desired, sync.launches))?;
        self.tell(LinkEvent::Deferred(deferred.iter().copied().map(JobId).collect()))
    }

    fn tell(&self, news: LinkEvent) -> Result<(), LinkError> {
        self.news.send(Event::Link(news)).map_err(|_| LinkError::Stop)
    }
}

/// The addresses that were kept; none: nothing was.
pub fn remembered(file: &Path) -> Vec<String> {
    fs::read_to_string(file).unwrap_or_default().lines().map(str::to_owned).collect()
}

fn remember(file: &Path, addresses: &[String]) -> io::Result<()> {
    gpun_proto::file::replace(file, addresses.join("\n").as_bytes(), 0o644)
}

async fn in_time<T>(wait: impl Future<Output = T>) -> Result<T, LinkError> {
    timeout(HANDSHAKE_TIMEOUT, wait).await.map_err(|_| LinkError::Silent(HANDSHAKE_TIMEOUT))
}

/// What the controller says.
struct Inbound(Streaming<ToNode>);

impl Inbound {
    /// The next message; one that this version does not know is passed over.
    async fn next(&mut self) -> Result<to_node::Message, LinkError> {
        loop {
            let message = self.0.message().await?.ok_or(LinkError::Closed)?;
            match message.message {
                Some(message) => return Ok(message),
                None => tracing::debug!("a message of a kind that this version does not know"),
            }
        }
    }
}

fn send(out: &UnboundedSender<FromNode>, message: from_node::Message) -> Result<(), LinkError> {
    out.send(FromNode { message: Some(message) }).map_err(|_| LinkError::Closed)
}

fn health(gpus: &Gpus) -> pb::Health {
    let health = probe::health();
    pb::Health {
        gpus: gpus.readings().iter().map(gpun_proto::encode).collect(),
        load_hundredths: health.load_hundredths,
        memory_unused_mib: health.memory_unused_mib,
        said: boot_ms(),
    }
}

/// Between half of it and the whole, so that the nodes of a restarted controller do not all come at once.
fn jitter(wait: Duration) -> Duration {
    let parts = RandomState::new().hash_one(0) % 512;
    wait * (512 + parts as u32) / 1024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_is_never_longer_than_asked_and_never_under_half() {
        for _ in 0..1000 {
            let wait = jitter(BACKOFF_MAX);
            assert!(wait <= BACKOFF_MAX && wait >= BACKOFF_MAX / 2, "{wait:?}");
        }
    }
}
