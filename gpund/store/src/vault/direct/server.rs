//! Answers other nodes' requests for the objects in this node's vault.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use blake3::Hash;
use gpun_host::awaited_copies::AwaitedCopies;
use gpun_proto::background::TrafficClass;
use gpun_proto::pb::{StepObject, ToStep, to_step};
use gpun_proto::step::first_frame;
use gpund_launch::spec::VaultLocation;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::{FRAME_MAX_BYTES, NO_OBJECT, OBJECT_FOLLOWS, OBJECT_TIMEOUT};
use crate::vault::place::VaultBackend;
use crate::vault::{CHUNKS, LISTS, ObjectParts, object_limit, run_blocking};

/// Most objects of a series that are read from the disk while one is being sent. This bounds the memory that a peer
/// can occupy by not reading.
const READ_AHEAD_MAX: usize = 3;

/// How long a series may go without a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A request that is being carried out. It yields the object to send, if there is one.
type Lookup = JoinHandle<io::Result<Option<Vec<u8>>>>;

/// Serves the objects in a node's vault to other nodes.
#[derive(Clone, Debug)]
pub struct VaultServer {
    backend: Arc<VaultBackend>,
    awaited: Option<AwaitedCopies>,
}

impl VaultServer {
    /// Opens the vault for serving. Returns `None` if it is not a folder, because then every node reaches it.
    pub fn open(place: &VaultLocation) -> io::Result<Option<Self>> {
        let backend = VaultBackend::open(place)?;
        Ok(backend.is_folder().then(|| Self { backend: Arc::new(backend), awaited: None }))
    }

    /// Lets other nodes restore a job before they have their own copy, for which `gpun leave` then waits.
    #[must_use]
    pub fn awaiting_copies_in(self, node_dir: &Path) -> Self {
        Self { awaited: Some(AwaitedCopies::of(node_dir)), ..self }
    }

    /// Answers the requests of a connection, of which the first has been read.
    pub async fn serve(&self, first: StepObject, mut stream: UnixStream) -> io::Result<()> {
        TrafficClass::Background.apply_to(&stream);
        let (from, to) = stream.split();
        let (started, lookups) = mpsc::channel(READ_AHEAD_MAX);
        let ((), sent) = tokio::join!(self.start_lookups(first, from, started), send_answers(lookups, to));
        sent
    }

    /// Starts a lookup for each request of a series, until the requests end or their answers cannot be sent.
    async fn start_lookups(&self, first: StepObject, mut from: impl AsyncRead + Unpin, started: mpsc::Sender<Lookup>) {
        let mut next = Some(first);
        while let Some(request) = next {
            let Ok(slot) = started.reserve().await else { return };
            let server = self.clone();
            slot.send(tokio::spawn(async move { server.carry_out(&request).await }));
            next = tokio::select! {
                request = next_request(&mut from) => request,
                () = started.closed() => None,
            };
        }
    }

    /// Returns the requested object if the vault has it, or removes it if the request has its removal token.
    async fn carry_out(&self, request: &StepObject) -> io::Result<Option<Vec<u8>>> {
        let name: [u8; 32] = request.name.as_slice().try_into().map_err(io::Error::other)?;
        let name = Hash::from_bytes(name);
        let kind = if request.list { LISTS } else { CHUNKS };
        if request.list && request.is_copied {
            self.stop_awaiting(&name);
            return Ok(None);
        }
        if request.list && request.copied_later_for != 0 {
            return Ok(self.await_copy(&name, request.copied_later_for).await.then(Vec::new));
        }
        let Ok(mut object) = self.backend.get(kind, &name, object_limit(kind)).await else { return Ok(None) };
        if request.forget.is_empty() {
            return Ok(Some(object));
        }
        // A list refers to the hash of its own removal token.
        let has_token = ObjectParts::split(&mut object)?.references.contains(&blake3::hash(&request.forget));
        if request.list && has_token {
            self.backend.delete(kind, &name).await?;
            self.stop_awaiting(&name);
        }
        Ok(None)
    }

    /// Records that another node has yet to copy one of this vault's lists. Returns false if that is not possible.
    async fn await_copy(&self, list: &Hash, job: u32) -> bool {
        let Some(awaited) = self.awaited.clone() else { return false };
        let name = list.to_hex();
        let is_stored = matches!(self.backend.written_at(LISTS, list).await, Ok(Some(_)));
        is_stored && run_blocking(move || awaited.add(&name, job)).await.is_ok()
    }

    fn stop_awaiting(&self, list: &Hash) {
        if let Some(awaited) = &self.awaited {
            awaited.remove(&list.to_hex());
        }
    }
}

/// Returns the next request of a series, or `None` if the peer has left, stays silent or sends something else.
async fn next_request(from: &mut (impl AsyncRead + Unpin)) -> Option<StepObject> {
    let frame = timeout(REQUEST_TIMEOUT, first_frame::<ToStep>(from, FRAME_MAX_BYTES)).await.ok()?.ok()?;
    match frame.message? {
        to_step::Message::Object(request) => Some(request),
        _ => None,
    }
}

async fn send_answers(mut lookups: mpsc::Receiver<Lookup>, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    while let Some(lookup) = lookups.recv().await {
        timeout(OBJECT_TIMEOUT, send_answer(lookup, &mut to)).await??;
    }
    Ok(())
}

async fn send_answer(lookup: Lookup, to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    let Some(object) = lookup.await?? else { return to.write_all(&[NO_OBJECT]).await };
    let mut header = vec![OBJECT_FOLLOWS];
    header.extend_from_slice(&(object.len() as u64).to_le_bytes());
    to.write_all(&header).await?;
    to.write_all(&object).await
}
