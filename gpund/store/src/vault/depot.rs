//! Keeps a sealed job's checkpoints in the depot, because labs have firewalls and switch their machines off.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blake3::Hash;
use gpun_depot::bulk::BulkConnection;
use gpun_depot::client::{Depot, patiently};
use gpun_depot::error::DepotError;
use gpun_proto::background::TrafficClass;
use gpun_proto::pb::depot_object::Act;
use gpun_proto::pb::{DepotAnswer, DepotObject, depot_ask::Ask};
use parking_lot::Mutex;

use super::CHUNKS;
use super::error::depot_cause;

/// How long a request is repeated while the depot is unreachable. It is short, because a machine's owner is waiting.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(15);

/// For this long after a bulk connection has failed, chunks take the ordinary connections. Each further try costs a
/// second where a firewall drops it.
const BULK_PAUSE: Duration = Duration::from_secs(60);

/// A client for the objects of one job in the depot. Its clones share a pool of connections.
#[derive(Clone, Debug)]
pub(super) struct DepotObjects {
    socket: PathBuf,
    job: u32,
    attempt: u32,
    class: TrafficClass,
    idle_connections: Arc<Mutex<Vec<Connection>>>,
    /// When a bulk connection has last failed.
    bulk_failure: Arc<Mutex<Option<Instant>>>,
    /// How long one request is repeated while the depot is unreachable.
    pub(super) patience: Duration,
    /// Whether chunks are fetched by bulk connections too. A reader that removes damaged objects must not set it.
    pub(super) gets_in_bulk: bool,
}

#[derive(Debug)]
struct Connection {
    depot: Depot,
    bulk: Option<BulkConnection>,
}

/// The depot's answer, and the bytes that followed it.
pub(super) struct DepotReply {
    pub answer: DepotAnswer,
    pub body: Vec<u8>,
}

impl DepotObjects {
    /// Creates a client without connecting yet.
    pub(super) fn new(socket: PathBuf, job: u32, attempt: u32, class: TrafficClass) -> Self {
        Self {
            socket,
            job,
            attempt,
            class,
            idle_connections: Arc::default(),
            bulk_failure: Arc::default(),
            patience: RETRY_TIMEOUT,
            gets_in_bulk: false,
        }
    }

    /// Sends a request followed by `bytes`, and returns a reply whose body has at most `limit` bytes.
    pub(crate) fn call_blocking(
        &self,
        action: Act,
        kind: &str,
        name: Option<&Hash>,
        bytes: &[u8],
        limit: u64,
    ) -> io::Result<DepotReply> {
        let name = name.map(|name| name.as_bytes().to_vec()).unwrap_or_default();
        let request = DepotObject { act: action.into(), kind: kind.to_owned(), name, size: bytes.len() as u64 };
        let suits_bulk = kind == CHUNKS && (action == Act::Put || (action == Act::Get && self.gets_in_bulk));
        if suits_bulk && self.bulk_failure.lock().is_none_or(|failed| failed.elapsed() >= BULK_PAUSE) {
            match self.with_connection(|connection| connection.exchange_in_bulk(self.class, &request, bytes, limit)) {
                Err(error) if !is_missing(&error) => {
                    tracing::debug!(%error, "cannot use a bulk connection to the depot; going on without");
                    *self.bulk_failure.lock() = Some(Instant::now());
                }
                reply => return reply,
            }
        }
        patiently(self.patience, || self.with_connection(|connection| connection.exchange(&request, bytes, limit)))
    }

    /// Runs [`DepotObjects::call_blocking`] on a thread of its own.
    pub(super) async fn call(
        &self,
        action: Act,
        kind: &str,
        name: Option<&Hash>,
        bytes: Vec<u8>,
        limit: u64,
    ) -> io::Result<DepotReply> {
        let client = self.clone();
        let kind = kind.to_owned();
        let name = name.copied();
        super::run_blocking(move || client.call_blocking(action, &kind, name.as_ref(), &bytes, limit)).await
    }

    fn with_connection(
        &self,
        exchange: impl FnOnce(&mut Connection) -> io::Result<DepotReply>,
    ) -> io::Result<DepotReply> {
        // The pool must not stay locked while a connection is made.
        let idle = self.idle_connections.lock().pop();
        let mut connection = match idle {
            Some(connection) => connection,
            None => Connection {
                depot: Depot::for_checkpoint(&self.socket, self.job, self.attempt, self.class)?,
                bulk: None,
            },
        };
        let reply = exchange(&mut connection);
        // A missing object is a complete answer. After any other error, the state of the stream is unknown.
        if reply.as_ref().err().is_none_or(is_missing) {
            self.idle_connections.lock().push(connection);
        }
        reply
    }
}

fn is_missing(error: &io::Error) -> bool {
    matches!(depot_cause(error), Some(DepotError::Missing(_)))
}

impl Connection {
    fn exchange(&mut self, request: &DepotObject, bytes: &[u8], limit: u64) -> io::Result<DepotReply> {
        if request.act() == Act::Get {
            return Ok(DepotReply { answer: DepotAnswer::default(), body: self.depot.get_object(request, limit)? });
        }
        let answer = self.depot.ask_with(Ask::Object(request.clone()), bytes)?;
        let body = self.depot.body(&answer, limit)?;
        Ok(DepotReply { answer, body })
    }

    fn exchange_in_bulk(
        &mut self,
        class: TrafficClass,
        request: &DepotObject,
        bytes: &[u8],
        limit: u64,
    ) -> io::Result<DepotReply> {
        if self.depot.uses_store() {
            return self.exchange(request, bytes, limit);
        }
        let bulk = match &mut self.bulk {
            Some(bulk) => bulk,
            unopened => unopened.insert(BulkConnection::open(&mut self.depot, class)?),
        };
        let body = match request.act() {
            Act::Put => bulk.put(&mut self.depot, &request.name, bytes).map(|()| Vec::new())?,
            _ => bulk.get(&mut self.depot, &request.name)?,
        };
        Ok(DepotReply { answer: DepotAnswer::default(), body })
    }
}
