//! Sends long answers in chunks, within limits that keep one user from starving the others.
//!
//! A [`Listing`] makes its next chunk only when the client has room for it. It uses a thread only while it makes a
//! chunk, never while the client takes its time to read. Each listing holds a [`Slot`]; a user has only a few, and
//! further requests wait, so unread answers cannot fill the memory either.

use std::{collections::BTreeMap, pin::Pin, sync::Arc, time::Duration};

use gpun_core::{history::AttemptRecord, view::JobView};
use gpun_host::log::Discard as _;
use gpun_proto::{admission::ConnectionHandle, decode, pb};
use minicbor::Decode;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::timeout,
};
use tokio_stream::{Stream, StreamExt, wrappers::ReceiverStream};

use crate::api::Error;

/// Chunks are closed at about this size, in bytes.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;

/// Most listings that one user may have in progress.
const SLOTS_PER_USER: usize = 16;
/// Most listings that all users except root may have in progress. Each may hold a few chunks in memory.
const SLOTS_TOTAL: usize = 128;
/// Most chunks that are made at the same time. The runtime's 512 threads for blocking work have other users too.
const THREADS_MAX: usize = 32;
/// How long a listing may wait for a slot. This is less than clients wait for an answer.
const SLOT_TIMEOUT: Duration = Duration::from_secs(25);
/// How long a client may take to read one chunk.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// A part of an answer.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Chunk<T> {
    Part(T),
    Last(T),
}

impl<T> Chunk<T> {
    fn into_inner(self) -> T {
        match self {
            Self::Part(content) | Self::Last(content) => content,
        }
    }
}

/// Limits the listings in progress, and sends them.
pub(crate) struct Listings {
    users: Mutex<BTreeMap<u32, Arc<Semaphore>>>,
    slots_per_user: usize,
    all: Arc<Semaphore>,
    threads: Arc<Semaphore>,
}

/// The right to have one listing in progress.
#[derive(Debug)]
pub(crate) struct Slot {
    _user: OwnedSemaphorePermit,
    /// Root needs no share of the total, so other users cannot lock it out.
    _all: Option<OwnedSemaphorePermit>,
}

/// An answer that is made while it is read.
pub(crate) struct Listing<T> {
    slot: Slot,
    next: ChunkMaker<T>,
}

type ChunkMaker<T> = Box<dyn FnMut() -> Result<Chunk<T>, Error> + Send>;

impl<T> Listing<T> {
    /// Creates a listing. `next` is called for each chunk on a thread for blocking work.
    pub(crate) fn new(slot: Slot, next: impl FnMut() -> Result<Chunk<T>, Error> + Send + 'static) -> Self {
        Self { slot, next: Box::new(next) }
    }
}

impl<T: 'static> Listing<T> {
    /// Returns the decoded entries, for use inside the controller. `split` takes the entries out of a chunk.
    ///
    /// The iterator blocks. Keep the slot for as long as it is used.
    pub(crate) fn entries<E: for<'a> Decode<'a, ()>>(
        self,
        split: fn(T) -> Result<Vec<Vec<u8>>, Error>,
    ) -> (Slot, impl Iterator<Item = Result<E, Error>> + Send + use<T, E>) {
        let Self { slot, mut next } = self;
        let mut is_over = false;
        let chunks = std::iter::from_fn(move || {
            if is_over {
                return None;
            }
            let chunk = next();
            is_over = !matches!(chunk, Ok(Chunk::Part(_)));
            Some(chunk.map(Chunk::into_inner).and_then(split))
        });
        let encoded = chunks.flat_map(|chunk| match chunk {
            Ok(entries) => entries.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        });
        (slot, encoded.map(|bytes| decode(&bytes?).map_err(Error::internal)))
    }
}

fn require_known(unknown: &[String]) -> Result<(), Error> {
    match unknown.first() {
        Some(name) => Err(Error::Invalid(format!("Unable to resolve user or group: {name}"))),
        None => Ok(()),
    }
}

impl Listing<pb::ListJobsReply> {
    /// Returns the jobs, as [`Listing::entries`] does. An unknown user is an error.
    pub(crate) fn views(self) -> (Slot, impl Iterator<Item = Result<JobView, Error>> + Send) {
        self.entries(|chunk| require_known(&chunk.unknown_users).map(|()| chunk.jobs))
    }
}

impl Listing<pb::ListRecordsReply> {
    /// Returns the records, as [`Listing::entries`] does. An unknown user or group is an error.
    pub(crate) fn records(self) -> (Slot, impl Iterator<Item = Result<AttemptRecord, Error>> + Send) {
        self.entries(|chunk| {
            require_known(&[chunk.unknown_users, chunk.unknown_groups].concat()).map(|()| chunk.records)
        })
    }
}

/// The chunks of a listing as they are sent.
pub(crate) type ChunkStream<T> = Pin<Box<dyn Stream<Item = Result<T, Error>> + Send>>;

impl Default for Listings {
    fn default() -> Self {
        Self::with_slots_per_user(SLOTS_PER_USER)
    }
}

impl Listings {
    pub(crate) fn with_slots_per_user(slots_per_user: usize) -> Self {
        Self {
            users: Mutex::default(),
            slots_per_user,
            all: Arc::new(Semaphore::new(SLOTS_TOTAL)),
            threads: Arc::new(Semaphore::new(THREADS_MAX)),
        }
    }

    /// Waits until the user may begin one more listing.
    pub(crate) async fn slot(&self, uid: u32) -> Result<Slot, Error> {
        self.slot_within(uid, SLOT_TIMEOUT).await
    }

    async fn slot_within(&self, uid: u32, max_wait: Duration) -> Result<Slot, Error> {
        let own = {
            let mut users = self.users.lock();
            // Forget the users who neither hold nor await a slot.
            users.retain(|_, slots| Arc::strong_count(slots) > 1);
            users.entry(uid).or_insert_with(|| Arc::new(Semaphore::new(self.slots_per_user))).clone()
        };
        let slot = async {
            // The user's own slot comes first, so that requests which wait for one hold nothing of the total.
            let user = own.acquire_owned().await.ok()?;
            let all = if uid == 0 { None } else { Some(self.all.clone().acquire_owned().await.ok()?) };
            Some(Slot { _user: user, _all: all })
        };
        timeout(max_wait, slot).await.ok().flatten().ok_or_else(|| {
            Error::Full(format!(
                "too many listings at the same time: user {uid} may have {}, all users {SLOTS_TOTAL}; try again later",
                self.slots_per_user
            ))
        })
    }

    /// Sends a listing up to its last chunk or error. A client that does not read loses its connection.
    pub(crate) fn send<T: Send + 'static>(&self, listing: Listing<T>, connection: ConnectionHandle) -> ChunkStream<T> {
        let Listing { slot, next } = listing;
        let (chunks, answer) = mpsc::channel(1);
        tokio::spawn(send_chunks(self.threads.clone(), chunks, next, connection, READ_TIMEOUT));
        // The stream owns the slot. It is freed when the answer has been read to its end, or the connection closes.
        Box::pin(ReceiverStream::new(answer).map(move |chunk| {
            let _held = &slot;
            chunk
        }))
    }
}

/// Makes one chunk after the other and sends it, until the listing ends or the client stops reading.
async fn send_chunks<T: Send + 'static>(
    threads: Arc<Semaphore>,
    chunks: mpsc::Sender<Result<T, Error>>,
    mut next: ChunkMaker<T>,
    connection: ConnectionHandle,
    read_timeout: Duration,
) {
    loop {
        let Ok(thread) = threads.clone().acquire_owned().await else { return };
        let made = tokio::task::spawn_blocking(move || {
            let made = next();
            drop(thread);
            (made, next)
        });
        let made = match made.await {
            Ok((made, returned)) => {
                next = returned;
                made
            }
            Err(error) => {
                chunks.send(Err(Error::internal(error))).await.ignore_closed();
                return;
            }
        };
        let is_last = !matches!(made, Ok(Chunk::Part(_)));
        let chunk = made.map(Chunk::into_inner);
        match timeout(read_timeout, chunks.send(chunk)).await {
            Ok(Ok(())) if !is_last => {}
            // The answer is complete, or the client has left.
            Ok(_) => return,
            Err(_) => {
                tracing::info!(
                    waited_s = read_timeout.as_secs(),
                    "client is not reading its listing; disconnecting it"
                );
                connection.hang_up();
                // An answer that ended here would look complete.
                chunks.closed().await;
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BRIEFLY: Duration = Duration::from_millis(20);
    /// This timeout is reached only if a test hangs.
    const HANG: Duration = Duration::from_secs(120);

    #[tokio::test]
    async fn a_user_at_the_limit_waits_and_others_do_not() {
        let listings = Listings::default();
        let mut held = Vec::new();
        for _ in 0..SLOTS_PER_USER {
            held.push(listings.slot_within(7, HANG).await.unwrap());
        }
        let refused = listings.slot_within(7, BRIEFLY).await.unwrap_err();
        assert!(matches!(refused, Error::Full(_)));
        listings.slot_within(8, HANG).await.unwrap();
        held.pop();
        held.push(listings.slot_within(7, HANG).await.unwrap());
        for uid in 100.. {
            if held.len() == SLOTS_TOTAL {
                break;
            }
            held.push(listings.slot_within(uid, HANG).await.unwrap());
        }
        listings.slot_within(8, BRIEFLY).await.unwrap_err();
        listings.slot_within(0, HANG).await.unwrap();
        held.clear();
        listings.slot_within(8, HANG).await.unwrap();
        assert_eq!(listings.users.lock().len(), 1, "who has no listing is not remembered");
    }

    fn count_to(last: u32) -> impl FnMut() -> Result<Chunk<u32>, Error> + Send + 'static {
        let mut at = 0;
        move || {
            at += 1;
            Ok(if at == last { Chunk::Last(at) } else { Chunk::Part(at) })
        }
    }

    #[tokio::test]
    async fn an_answer_has_all_chunks_or_an_error() {
        let listings = Listings::default();
        let slot = listings.slot(7).await.unwrap();
        let answer: Vec<_> =
            listings.send(Listing::new(slot, count_to(5)), ConnectionHandle::default()).collect().await;
        assert_eq!(answer.into_iter().map(Result::unwrap).collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
        let mut counted = count_to(9);
        let breaks = move || match counted()? {
            Chunk::Part(3) => Err(Error::internal("broken")),
            chunk => Ok(chunk),
        };
        let slot = listings.slot(7).await.unwrap();
        let answer: Vec<_> = listings.send(Listing::new(slot, breaks), ConnectionHandle::default()).collect().await;
        assert_eq!(answer.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, true, false]);
    }

    #[tokio::test]
    async fn an_unread_answer_holds_no_thread_and_never_looks_complete() {
        let threads = Arc::new(Semaphore::new(1));
        let mut unread = Vec::new();
        for _ in 0..20 {
            let (chunks, answer) = mpsc::channel(1);
            unread.push(answer);
            tokio::spawn(send_chunks(
                threads.clone(),
                chunks,
                Box::new(count_to(1000)),
                ConnectionHandle::default(),
                BRIEFLY,
            ));
        }
        // This listing needs the only thread.
        let (chunks, mut answer) = mpsc::channel(1);
        tokio::spawn(send_chunks(threads, chunks, Box::new(count_to(50)), ConnectionHandle::default(), HANG));
        let mut got = 0;
        while let Some(chunk) = answer.recv().await {
            got = chunk.unwrap();
        }
        assert_eq!(got, 50);
        for mut answer in unread {
            assert_eq!(answer.recv().await.unwrap().unwrap(), 1);
            // The next chunk may arrive or not, depending on the timeout, but the stream must not end.
            if let Ok(next) = timeout(BRIEFLY, answer.recv()).await {
                assert_eq!(next.unwrap().unwrap(), 2);
            }
        }
    }
}
