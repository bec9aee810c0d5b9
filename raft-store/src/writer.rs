//! The thread that writes the log. All requests that arrive during one synced write go into the next one.
//!
//! openraft's core sends the heartbeats, so it must not wait for a disk. `append` therefore returns as soon as the
//! entries can be read from memory, and its callback is called when they are synced.
//!
//! All writes of the log and the vote pass through this one queue, in order, into one write-ahead log. So a vote can
//! never overtake an entry, nor an entry a vote.

use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use openraft::storage::IOFlushed;
use rocksdb::WriteBatch;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::codec::{self, Kind};
use crate::db::{Db, Durability, OnFullDisk, PURGED, VOTE};
use crate::log::LogTail;
use crate::marks;
use crate::simulated::SimulatedDisk;
use crate::types::{Entry, LogId, TypeConfig, Vote};

/// No further request is added to a write once it has this size.
const WRITE_BYTES_MAX: usize = 8 << 20;

/// A request to the writer thread.
pub(crate) enum WriteRequest {
    Append {
        entries: Vec<Entry>,
        bytes: usize,
        done: IOFlushed<TypeConfig>,
    },
    Vote {
        vote: Vote,
        done: oneshot::Sender<io::Result<()>>,
    },
    /// Removes the entries from `from` up to and including `last`.
    Truncate {
        from: u64,
        last: u64,
        done: oneshot::Sender<io::Result<()>>,
    },
    /// Removes the entries from `first` up to and including `upto`.
    Purge {
        first: u64,
        upto: LogId,
        done: oneshot::Sender<io::Result<()>>,
    },
}

/// The party that waits for a write: openraft's callback for appended entries, or a caller's channel.
enum Waiter {
    Append { last_index: u64, bytes: usize, callback: IOFlushed<TypeConfig> },
    Channel(oneshot::Sender<io::Result<()>>),
}

/// Starts the thread, which ends when the last sender is dropped. Setting `stop` ends a wait for disk space.
pub(crate) fn start(
    db: Arc<Db>,
    tail: &Arc<LogTail>,
    stop: Arc<AtomicBool>,
) -> io::Result<mpsc::UnboundedSender<WriteRequest>> {
    let (sender, queue) = mpsc::unbounded_channel();
    let writer = Writer { db, tail: Arc::downgrade(tail), stop, queue, bytes_since_mark: 0 };
    match writer.db.space.simulated.clone() {
        Some(disk) => drop(tokio::spawn(writer.run_simulated(disk))),
        None => drop(std::thread::Builder::new().name("gpun-log".into()).spawn(|| writer.run())?),
    }
    Ok(sender)
}

struct Writer {
    db: Arc<Db>,
    tail: Weak<LogTail>,
    stop: Arc<AtomicBool>,
    queue: mpsc::UnboundedReceiver<WriteRequest>,
    bytes_since_mark: usize,
}

impl Writer {
    fn run(mut self) {
        while let Some(first) = self.queue.blocking_recv() {
            *self.db.syncing_since.lock() = Some(Instant::now());
            self.write(first);
        }
    }

    async fn run_simulated(mut self, disk: Arc<dyn SimulatedDisk>) {
        while let Some(first) = self.queue.recv().await {
            *self.db.syncing_since.lock() = Some(Instant::now());
            disk.wait().await;
            self.write(first);
        }
    }

    /// Writes a request together with those that wait behind it.
    fn write(&mut self, first: WriteRequest) {
        let Self { db, tail, stop, queue, bytes_since_mark } = self;
        let mut batch = WriteBatch::default();
        let mut waiters = Vec::new();
        let mut result = add_request(db, &mut batch, first, &mut waiters);
        while result.is_ok() && batch.size_in_bytes() < WRITE_BYTES_MAX {
            let Ok(request) = queue.try_recv() else { break };
            result = add_request(db, &mut batch, request, &mut waiters);
        }
        *bytes_since_mark += batch.size_in_bytes();
        if *bytes_since_mark >= marks::INTERVAL_BYTES {
            *bytes_since_mark = 0;
            result = result.and_then(|()| db.add_mark(&mut batch));
        }
        let result = result.and_then(|()| db.write(batch, Durability::Synced, OnFullDisk::WaitUntil(stop)));
        *db.syncing_since.lock() = None;
        if let Err(error) = &result {
            tracing::error!(%error, "cannot write the log");
        }
        let tail = tail.upgrade();
        for waiter in waiters {
            notify(waiter, &result, tail.as_deref());
        }
    }
}

/// Adds the changes of a request to `batch`, and its waiter to `waiters`.
fn add_request(db: &Db, batch: &mut WriteBatch, request: WriteRequest, waiters: &mut Vec<Waiter>) -> io::Result<()> {
    let log = db.log()?;
    let meta = db.meta()?;
    match request {
        WriteRequest::Append { entries, bytes, done } => {
            for entry in &entries {
                let value = codec::encode(Kind::Entry, &codec::Entry::from(entry));
                batch.put_cf(log, entry.log_id.index.to_be_bytes(), value);
            }
            let last_index = entries.last().map_or(0, |entry| entry.log_id.index);
            waiters.push(Waiter::Append { last_index, bytes, callback: done });
        }
        WriteRequest::Vote { vote, done } => {
            batch.put_cf(meta, VOTE, codec::encode(Kind::Vote, &codec::Vote::from(&vote)));
            waiters.push(Waiter::Channel(done));
        }
        WriteRequest::Truncate { from, last, done } => {
            if from <= last {
                batch.delete_range_cf(log, from.to_be_bytes().as_slice(), key_after(last).as_slice());
            }
            waiters.push(Waiter::Channel(done));
        }
        WriteRequest::Purge { first, upto, done } => {
            if first <= upto.index {
                batch.delete_range_cf(log, first.to_be_bytes().as_slice(), key_after(upto.index).as_slice());
            }
            batch.put_cf(meta, PURGED, codec::encode(Kind::LogId, &codec::LogId::from(&upto)));
            waiters.push(Waiter::Channel(done));
        }
    }
    Ok(())
}

/// Returns the exclusive end of a range of keys whose last index is `index`.
///
/// The key gets a further byte instead of adding 1, which would overflow at `u64::MAX`.
fn key_after(index: u64) -> Vec<u8> {
    let mut key = index.to_be_bytes().to_vec();
    key.push(0);
    key
}

/// Passes the result of a write to one of its waiters.
fn notify(waiter: Waiter, result: &io::Result<()>, tail: Option<&LogTail>) {
    // `io::Error` cannot be cloned.
    let result = match result {
        Ok(()) => Ok(()),
        Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
    };
    match waiter {
        Waiter::Append { last_index, bytes, callback } => {
            if let Some(tail) = tail {
                tail.finish_append(bytes, result.is_ok().then_some(last_index));
            }
            callback.io_completed(result);
        }
        Waiter::Channel(sender) => {
            #[expect(clippy::let_underscore_must_use, reason = "the receiver is dropped when Raft is shut down")]
            let _ = sender.send(result);
        }
    }
}
