//! Lets a node read and write large files in the depot's object store by itself, with URLs that the depot presigns.
//! See ADR 0086.
//!
//! A file travels in parts, and each part is one object. Whatever the store does not take or give passes through the
//! depot's connection instead, so a lab that reaches only the controllers needs no setting.

#[cfg(feature = "bucket")]
pub mod http;

use std::{
    borrow::BorrowMut,
    fmt::Debug,
    io::{self, Cursor, Read, Take},
    panic::AssertUnwindSafe,
    time::{Duration, Instant},
};

use gpun_core::Digest;
use gpun_proto::{
    background::TrafficClass,
    pb::{DepotAnswer, DepotGrant, DepotLink, DepotLinks, DepotObject, DepotPosition, DepotStored, depot_ask::Ask},
    vault::CHUNKS,
};
use md5::{Digest as _, Md5};
use parking_lot::Mutex;

use crate::client::{Depot, Each};

/// The size of the largest object with a file's bytes.
pub const PART_BYTES: u64 = 8 << 20;

/// A smaller file passes through the depot, which stores it together with others.
pub const OWN_OBJECT_BYTES_MIN: u64 = 1 << 20;

/// Likewise for the chunks and packs of a state, which have that size before they are compressed.
const STATE_PART_BYTES_MIN: u64 = 16 << 10;

/// The most names in one [`Ask::LinkFiles`]. Those after a link are sent again.
const NAMES_PER_REQUEST: usize = 256;

/// For this long after a failure, the process leaves the store alone. A firewall makes each try wait.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(60);

static LAST_FAILURE: Mutex<Option<Instant>> = Mutex::new(None);

/// Makes presigned requests. Programs that never create one are linked without an HTTP client.
pub trait StoreClient: Debug + Send + Sync {
    fn put(&self, link: &DepotLink, bytes: &[u8]) -> io::Result<()>;

    /// Returns the whole object.
    fn get(&self, link: &DepotLink) -> io::Result<Vec<u8>>;
}

/// A connection's means to use the store.
#[derive(Debug, Default)]
pub(crate) struct StoreAccess {
    client: AssertUnwindSafe<Option<Box<dyn StoreClient>>>,
    /// The depot's last answer has said that it has a store.
    pub(crate) is_offered: bool,
}

impl StoreAccess {
    /// Returns `None` if the bytes have to pass through the depot.
    fn request<T>(&self, request: impl FnOnce(&dyn StoreClient) -> io::Result<T>) -> Option<T> {
        let failed = |error: &io::Error| {
            tracing::warn!(%error, "cannot use the depot's store directly; going through a controller");
            *LAST_FAILURE.lock() = Some(Instant::now());
        };
        request(self.client.as_deref()?).inspect_err(failed).ok()
    }
}

impl Depot {
    /// Lets the connection use the store, with traffic of this class.
    #[must_use]
    pub fn with_store_access(self, class: TrafficClass) -> Self {
        cfg_select! {
            feature = "bucket" => self.with_store_client(Box::new(http::HttpClient::new(class))),
            _ => {
                tracing::debug!(?class, "this program has no client for the depot's store");
                self
            }
        }
    }

    #[must_use]
    pub fn with_store_client(mut self, client: Box<dyn StoreClient>) -> Self {
        *self.store.client = Some(client);
        self
    }

    /// Returns true if large files are expected to pass beside this connection.
    pub fn uses_store(&self) -> bool {
        self.store.is_offered
            && self.store.client.is_some()
            && LAST_FAILURE.lock().is_none_or(|failed| failed.elapsed() >= PAUSE_AFTER_FAILURE)
    }

    /// Writes as much of the file that `ask` puts into the store as that takes. Returns the bytes that were read from
    /// `contents` and not stored.
    pub(crate) fn store_parts(&mut self, ask: &Ask, contents: &mut Take<impl Read>) -> io::Result<Vec<u8>> {
        let smallest = match ask {
            Ask::Put(_) => OWN_OBJECT_BYTES_MIN,
            Ask::PutPack(_) => STATE_PART_BYTES_MIN,
            Ask::Object(object) if object.kind == CHUNKS => STATE_PART_BYTES_MIN,
            _ => u64::MAX,
        };
        let mut part = Vec::new();
        if contents.limit() < smallest || !self.uses_store() {
            return Ok(part);
        }
        part.reserve(contents.limit().min(PART_BYTES) as usize);
        let mut stored = blake3::Hasher::new();
        while contents.by_ref().take(PART_BYTES).read_to_end(&mut part)? > 0 {
            let grant =
                DepotGrant { offset: stored.count(), size: part.len() as u64, md5: Md5::digest(&part).to_vec() };
            // The depot gives the reason for a refusal when the file is put.
            let Some(link) = self.ask_between_files(Ask::Grant(grant))?.link else { break };
            if self.store.request(|client| client.put(&link, &part)).is_none() {
                break;
            }
            stored.update(&part);
            part.clear();
        }
        if stored.count() > 0 {
            let name = stored.finalize().as_bytes().to_vec();
            self.write_request(Ask::Stored(DepotStored { size: stored.count(), name }), &[])?;
        }
        Ok(part)
    }

    /// Returns an object of a checkpoint, unless it has more than `longest` bytes.
    pub fn get_object(&mut self, request: &DepotObject, longest: u64) -> io::Result<Vec<u8>> {
        if self.uses_store() {
            let answer = self.ask(Ask::LinkObject(request.clone()))?;
            let Some(link) = &answer.link else { return self.body(&answer, longest) };
            if link.size == answer.size
                && link.size <= longest
                && let Some(object) = self.store.request(|client| client.get(link))
            {
                return Ok(object);
            }
        }
        let answer = self.ask(Ask::Object(request.clone()))?;
        self.body(&answer, longest)
    }

    pub(crate) fn get_with_links(&mut self, names: &[Digest], each: &mut Each<'_>) -> io::Result<()> {
        let mut answers_due = 0;
        for (index, name) in names.iter().enumerate() {
            if answers_due == 0 {
                let batch = &names[index..names.len().min(index + NAMES_PER_REQUEST)];
                let names = batch.iter().flat_map(|name| name.0).collect();
                self.send_request(Ask::LinkFiles(DepotLinks { names, offset: 0 }), &[])?;
                answers_due = batch.len();
            }
            let answer = self.read_answer()?;
            answers_due = if answer.link.is_some() { 0 } else { answers_due - 1 };
            let size = answer.size;
            let mut file = LinkedFile::new(&mut *self, *name, 0, answer);
            each(index, size, &mut file)?;
            let unread = file.in_connection;
            io::copy(&mut self.bodies().take(unread), &mut io::sink())?;
        }
        Ok(())
    }

    /// Returns a file's bytes from `offset` on. The depot must [have a store](Depot::uses_store).
    pub fn into_file(mut self, name: Digest, offset: u64) -> io::Result<Box<dyn Read>> {
        let answer = self.ask(Ask::LinkFiles(DepotLinks { names: name.0.to_vec(), offset }))?;
        Ok(Box::new(LinkedFile::new(self, name, offset, answer)))
    }
}

/// Reads a file part by part from the store, and else from the connection.
struct LinkedFile<D> {
    depot: D,
    name: Digest,
    position: u64,
    end: u64,
    /// The part at `position`, if the depot has just named it.
    link: Option<DepotLink>,
    part: Cursor<Vec<u8>>,
    /// How many bytes follow the depot's last answer, and have not been read.
    in_connection: u64,
}

impl<D: BorrowMut<Depot>> LinkedFile<D> {
    fn new(depot: D, name: Digest, position: u64, answer: DepotAnswer) -> Self {
        let end = position.saturating_add(answer.size);
        let in_connection = if answer.link.is_some() { 0 } else { answer.size };
        Self { depot, name, position, end, link: answer.link, part: Cursor::default(), in_connection }
    }

    fn fetch_more(&mut self) -> io::Result<()> {
        let depot = self.depot.borrow_mut();
        let (name, offset) = (self.name.0.to_vec(), self.position);
        let link = match self.link.take() {
            Some(link) => link,
            None => match depot.ask(Ask::LinkFiles(DepotLinks { names: name.clone(), offset }))? {
                DepotAnswer { link: Some(link), .. } => link,
                answer => {
                    self.in_connection = answer.size;
                    return Ok(());
                }
            },
        };
        if depot.uses_store()
            && let Some(part) = depot.store.request(|client| client.get(&link))
        {
            self.part = Cursor::new(part);
            self.part.set_position(link.offset);
        } else {
            self.in_connection = depot.ask(Ask::GetFrom(DepotPosition { name, offset }))?.size;
        }
        Ok(())
    }
}

impl<D: BorrowMut<Depot>> Read for LinkedFile<D> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let has_part = self.part.position() < self.part.get_ref().len() as u64;
        if !has_part && self.in_connection == 0 && self.position < self.end {
            self.fetch_more()?;
        }
        let mut count = self.part.read(buffer)?;
        if count == 0 {
            count = self.depot.borrow_mut().bodies().take(self.in_connection).read(buffer)?;
            self.in_connection -= count as u64;
        }
        self.position += count as u64;
        Ok(count)
    }
}
