//! Long answers in chunks. A thread is used only while a chunk is made, never while a client takes its time to read it. Each
//! user has a few listings at a time and the others wait, so that unread answers cannot fill the memory either.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use gpun_core::{history::Record, view::JobView};
use gpun_proto::{admission::Handle, decode, pb};
use minicbor::Decode;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::timeout,
};
use tokio_stream::{Stream, StreamExt, wrappers::ReceiverStream};

use crate::api::Error;

/// Chunks are closed at about this size, in bytes.
pub const CHUNK_BYTES: usize = 256 << 10;

/// Listings of one user in progress.
const PER_USER: usize = 16;
/// Listings of all users but root in progress: each may hold some chunks in memory.
const TOTAL: usize = 128;
/// Chunks that are made at the same time. The runtime has 512 threads for blocking work, which others need too.
const THREADS: usize = 32;
/// How long a listing may wait until others have ended. Less than clients wait for an answer.
const START_WAIT: Duration = Duration::from_secs(25);
/// How long a client may take to read one chunk.
const READ_WAIT: Duration = Duration::from_secs(20);

/// A part of an answer.
#[derive(Debug, PartialEq, Eq)]
pub enum Chunk<T> {
    /// More follows.
    Part(T),
    /// The end.
    Last(T),
}

/// The listings in progress.
pub struct Listings {
    users: Mutex<BTreeMap<u32, Arc<Semaphore>>>,
    all: Arc<Semaphore>,
    threads: Arc<Semaphore>,
}

/// The right to have one listing in progress.
#[derive(Debug)]
pub struct Slot {
    _user: OwnedSemaphorePermit,
    /// Root needs none: no others can keep it from looking.
    _all: Option<OwnedSemaphorePermit>,
}

/// An answer that is made while it is read.
pub struct Listing<T> {
    slot: Slot,
    next: Next<T>,
}

type Next<T> = Box<dyn FnMut() -> Result<Chunk<T>, Error> + Send>;

impl<T> Listing<T> {
    /// `next` makes one chunk after the other, on a thread for work that blocks.
    pub fn new(slot: Slot, next: impl FnMut() -> Result<Chunk<T>, Error> + Send + 'static) -> Self {
        Self { slot, next: Box::new(next) }
    }
}

impl<T: 'static> Listing<T> {
    /// Its entries, for use in the controller itself; `split` takes them out of a chunk. The iterator blocks.
    pub fn entries<E: for<'a> Decode<'a, ()>>(
        self,
        split: fn(T) -> Result<Vec<Vec<u8>>, Error>,
    ) -> (Slot, impl Iterator<Item = Result<E, Error>> + Send + use<T, E>) {
        let (Self { slot, mut next }, mut is_over) = (self, false);
        let chunks = std::iter::from_fn(move || {
            let chunk = (!is_over).then(&mut next)?;
            is_over = !matches!(chunk, Ok(Chunk::Part(_)));
            Some(chunk.and_then(|(Chunk::Part(chunk) | Chunk::Last(chunk))| split(chunk)))
        });
        let all = chunks
            .flat_map(|chunk| chunk.map_or_else(|error| vec![Err(error)], |all| all.into_iter().map(Ok).collect()));
        (slot, all.map(|bytes| decode(&bytes?).map_err(Error::internal)))
    }
}

fn all_known(unknown: &[String]) -> Result<(), Error> {
    unknown.first().map_or(Ok(()), |name| Err(Error::Invalid(format!("Unable to resolve user or group: {name}"))))
}

impl Listing<pb::ListJobsReply> {
    /// As [`Listing::entries`].
    pub fn views(self) -> (Slot, impl Iterator<Item = Result<JobView, Error>> + Send) {
        self.entries(|chunk| all_known(&chunk.unknown_users).map(|()| chunk.jobs))
    }
}

impl Listing<pb::ListRecordsReply> {
    /// As [`Listing::entries`].
    pub fn records(self) -> (Slot, impl Iterator<Item = Result<Record, Error>> + Send) {
        self.entries(|chunk| all_known(&[chunk.unknown_users, chunk.unknown_groups].concat()).map(|()| chunk.records))
    }
}

/// An answer as it is sent.
pub type Answer<T> = Pin<Box<dyn Stream<Item = Result<T, Error>> + Send>>;

impl Default for Listings {
    fn default() -> Self {
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        Self { users: Mutex::default(), all: semaphore(TOTAL), threads: semaphore(THREADS) }
    }
}

impl Listings {
    /// Waits until the user may begin one more listing.
    pub async fn slot(&self, uid: u32) -> Result<Slot, Error> {
        self.slot_within(uid, START_WAIT).await
    }

    async fn slot_within(&self, uid: u32, longest: Duration) -> Result<Slot, Error> {
        let own = {
            let mut users = self.users.lock().unwrap_or_else(PoisonError::into_inner);
            // Nobody has or awaits a slot of theirs.
            users.retain(|_, slots| Arc::strong_count(slots) > 1);
            users.entry(uid).or_insert_with(|| Arc::new(Semaphore::new(PER_USER))).clone()
        };
        let slot = async {
            let user = own.acquire_owned().await.ok()?;
            let all = if uid == 0 { None } else { Some(self.all.clone().acquire_owned().await.ok()?) };
            Some(Slot { _user: user, _all: all })
        };
        timeout(longest, slot).await.ok().flatten().ok_or_else(|| {
            Error::Full(format!(
                "too many listings at the same time: user {uid} may have {PER_USER}, all users {TOTAL}; try again later"
            ))
        })
    }

    /// Sends a listing up to its last chunk or error. A client that does not read loses its connection.
    pub fn send<T: Send + 'static>(&self, listing: Listing<T>, connection: Handle) -> Answer<T> {
        let Listing { slot, next } = listing;
        let (chunks, answer) = mpsc::channel(1);
        tokio::spawn(send(self.threads.clone(), chunks, next, connection, READ_WAIT));
        // The slot is free when the answer is dropped: when it was taken whole, or its connection is gone.
        Box::pin(ReceiverStream::new(answer).map(move |chunk| {
            let _held = &slot;
            chunk
        }))
    }
}

async fn send<T: Send + 'static>(
    threads: Arc<Semaphore>,
    chunks: mpsc::Sender<Result<T, Error>>,
    mut next: Next<T>,
    connection: Handle,
    read_wait: Duration,
) {
    loop {
        let Ok(thread) = threads.clone().acquire_owned().await else { return };
        let made = tokio::task::spawn_blocking(move || {
            let made = next();
            drop(thread);
            (made, next)
        });
        let (chunk, is_last) = match made.await {
            Ok((made, again)) => {
                next = again;
                match made {
                    Ok(Chunk::Part(chunk)) => (Ok(chunk), false),
                    Ok(Chunk::Last(chunk)) => (Ok(chunk), true),
                    Err(status) => (Err(status), true),
                }
            }
            Err(error) => {
                let _ = chunks.send(Err(Error::internal(error))).await;
                return;
            }
        };
        match timeout(read_wait, chunks.send(chunk)).await {
            Ok(Ok(())) if !is_last => {}
            // It is complete, or the client left.
            Ok(_) => return,
            Err(_) => {
                tracing::info!(waited_s = read_wait.as_secs(), "client does not read its listing; disconnecting it");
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

    const NOW: Duration = Duration::from_millis(20);
    /// Only ends a hang.
    const HANG: Duration = Duration::from_secs(120);

    #[tokio::test]
    async fn a_user_at_the_limit_waits_and_others_do_not() {
        let listings = Listings::default();
        let mut held = Vec::new();
        for _ in 0..PER_USER {
            held.push(listings.slot_within(7, HANG).await.unwrap());
        }
        let refused = listings.slot_within(7, NOW).await.unwrap_err();
        assert!(matches!(refused, Error::Full(_)));
        listings.slot_within(8, HANG).await.unwrap();
        held.pop();
        held.push(listings.slot_within(7, HANG).await.unwrap());
        for uid in 100.. {
            if held.len() == TOTAL {
                break;
            }
            held.push(listings.slot_within(uid, HANG).await.unwrap());
        }
        listings.slot_within(8, NOW).await.unwrap_err();
        listings.slot_within(0, HANG).await.unwrap();
        held.clear();
        listings.slot_within(8, HANG).await.unwrap();
        assert_eq!(listings.users.lock().unwrap().len(), 1, "who has no listing is not remembered");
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
        let answer: Vec<_> = listings.send(Listing::new(slot, count_to(5)), Handle::default()).collect().await;
        assert_eq!(answer.into_iter().map(Result::unwrap).collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
        let mut counted = count_to(9);
        let breaks = move || match counted()? {
            Chunk::Part(3) => Err(Error::internal("broken")),
            chunk => Ok(chunk),
        };
        let slot = listings.slot(7).await.unwrap();
        let answer: Vec<_> = listings.send(Listing::new(slot, breaks), Handle::default()).collect().await;
        assert_eq!(answer.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, true, false]);
    }

    #[tokio::test]
    async fn an_unread_answer_holds_no_thread_and_never_looks_complete() {
        let threads = Arc::new(Semaphore::new(1));
        let mut unread = Vec::new();
        for _ in 0..20 {
            let (chunks, answer) = mpsc::channel(1);
            unread.push(answer);
            tokio::spawn(send(threads.clone(), chunks, Box::new(count_to(1000)), Handle::default(), NOW));
        }
        // With the only thread that there is.
        let (chunks, mut answer) = mpsc::channel(1);
        tokio::spawn(send(threads, chunks, Box::new(count_to(50)), Handle::default(), HANG));
        let mut got = 0;
        while let Some(chunk) = answer.recv().await {
            got = chunk.unwrap();
        }
        assert_eq!(got, 50);
        for mut answer in unread {
            assert_eq!(answer.recv().await.unwrap().unwrap(), 1);
            // Either the next chunk or, once its time is over, nothing: but no end.
            if let Ok(next) = timeout(NOW, answer.recv()).await {
                assert_eq!(next.unwrap().unwrap(), 2);
            }
        }
    }
}
