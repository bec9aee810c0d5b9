//! Keeps a sealed job's checkpoints in the depot, because labs have firewalls and switch their machines off.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blake3::Hash;
use gpun_depot::client::{Depot, patiently};
use gpun_depot::error::DepotError;
use gpun_proto::background::TrafficClass;
use gpun_proto::pb::depot_object::Act;
use gpun_proto::pb::{DepotAnswer, DepotObject, depot_ask::Ask};
use parking_lot::Mutex;

use super::error::depot_cause;

/// How long a request is repeated while the depot is unreachable. It is short, because a machine's owner is waiting.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(15);

/// A client for the objects of one job in the depot. Its clones share a pool of connections.
#[derive(Clone, Debug)]
pub struct DepotObjects {
    socket: PathBuf,
    job: u32,
    attempt: u32,
    class: TrafficClass,
    idle_connections: Arc<Mutex<Vec<Depot>>>,
}

/// The depot's answer, and the bytes that followed it.
pub struct DepotReply {
    pub answer: DepotAnswer,
    pub body: Vec<u8>,
}

impl DepotObjects {
    /// Creates a client without connecting yet.
    pub fn new(socket: PathBuf, job: u32, attempt: u32, class: TrafficClass) -> Self {
        Self { socket, job, attempt, class, idle_connections: Arc::default() }
    }

    /// Sends a request followed by `bytes`, and returns a reply whose body has at most `limit` bytes.
    pub fn call_blocking(
        &self,
        action: Act,
        kind: &str,
        name: Option<&Hash>,
        bytes: &[u8],
        limit: u64,
    ) -> io::Result<DepotReply> {
        let name = name.map(|name| name.as_bytes().to_vec()).unwrap_or_default();
        let request = DepotObject { act: action.into(), kind: kind.to_owned(), name, size: bytes.len() as u64 };
        patiently(RETRY_TIMEOUT, || {
            let mut connection = self.take_connection()?;
            let reply = exchange(&mut connection, &request, bytes, limit);
            // A missing object is a complete answer. After any other error, the state of the stream is unknown.
            let is_reusable = match &reply {
                Ok(_) => true,
                Err(error) => matches!(depot_cause(error), Some(DepotError::Missing(_))),
            };
            if is_reusable {
                self.idle_connections.lock().push(connection);
            }
            reply
        })
    }

    /// Runs [`DepotObjects::call_blocking`] on a thread of its own.
    pub async fn call(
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

    fn take_connection(&self) -> io::Result<Depot> {
        // The pool must not stay locked while a connection is made.
        let idle = self.idle_connections.lock().pop();
        match idle {
            Some(connection) => Ok(connection),
            None => Depot::for_checkpoint(&self.socket, self.job, self.attempt, self.class),
        }
    }
}

fn exchange(connection: &mut Depot, request: &DepotObject, bytes: &[u8], limit: u64) -> io::Result<DepotReply> {
    let answer = connection.ask_with(Ask::Object(request.clone()), bytes)?;
    let body = connection.body(&answer, limit)?;
    Ok(DepotReply { answer, body })
}
