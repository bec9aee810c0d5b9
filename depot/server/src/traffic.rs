//! Counts the bytes that pass through the depot's connections since this process started, for the metrics.

use std::{
    cell::Cell,
    io::{self, Read, Write},
    os::unix::net::UnixStream,
    sync::atomic::{AtomicU64, Ordering},
};

use gpun_proto::pb::depot_ask::Ask;

/// The traffic with nodes: images, files, output and checkpoints.
pub static WITH_NODES: Traffic = Traffic::new();

/// The traffic with `sbatch`, sync agents and pulls.
pub static WITH_USERS: Traffic = Traffic::new();

/// The bytes that the depot has let nodes write into its store, or read from it.
pub static WITH_STORE: Traffic = Traffic::new();

/// The bytes that the depot has exchanged with one kind of client.
pub struct Traffic {
    sent: AtomicU64,
    received: AtomicU64,
}

impl Traffic {
    const fn new() -> Self {
        Self { sent: AtomicU64::new(0), received: AtomicU64::new(0) }
    }

    pub(crate) fn count_sent(&self, bytes: u64) {
        self.sent.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn count_received(&self, bytes: u64) {
        self.received.fetch_add(bytes, Ordering::Relaxed);
    }

    pub fn sent_bytes(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    pub fn received_bytes(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }
}

/// A connection whose bytes are counted. It counts as a user's until a request shows that it is a node's.
pub struct MeteredStream<'a> {
    stream: &'a UnixStream,
    traffic: Cell<&'static Traffic>,
}

impl<'a> MeteredStream<'a> {
    pub fn new(stream: &'a UnixStream) -> Self {
        Self { stream, traffic: Cell::new(&WITH_USERS) }
    }

    /// Counts the rest of the connection as a node's if `ask` is one of the requests with which a node begins.
    pub(crate) fn note_request(&self, ask: &Ask) {
        let is_of_node = match ask {
            Ask::Job(job) => job.attempt != 0,
            Ask::Attempt(_) | Ask::Turn(_) => true,
            _ => false,
        };
        if is_of_node {
            self.traffic.set(&WITH_NODES);
        }
    }
}

impl Read for &MeteredStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut stream = self.stream;
        let count = stream.read(buffer)?;
        self.traffic.get().count_received(count as u64);
        Ok(count)
    }
}

impl Write for &MeteredStream<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut stream = self.stream;
        let count = stream.write(bytes)?;
        self.traffic.get().count_sent(count as u64);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
