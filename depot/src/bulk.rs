//! A *bulk connection* carries the chunks of checkpoints between a node and the depot without TLS, because they are
//! encrypted already. See ADR 0060.
//!
//! It belongs to one ordinary connection, which has all requests and answers, and the hash of each chunk that is put.
//! The node dials the controller's usual port, and sends [`FIRST_BYTE`] and a token that it has got for this one use. The
//! depot answers with the same byte.

use std::{
    fs::File,
    io::{self, ErrorKind, Read, Write},
    net::{TcpStream, ToSocketAddrs},
    time::Duration,
};

use gpun_proto::{
    background::TrafficClass,
    pb::{DepotBulkOffer, DepotChunk, depot_ask::Ask},
};

use crate::client::{Depot, read_whole};

/// No record of TLS begins with this.
pub const FIRST_BYTE: u8 = b'b';

/// The size of the longest chunk, with room for its encryption.
const CHUNK_BYTES_MAX: u64 = 2 << 20;

/// A paused job loses this time if a firewall drops the connection.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a chunk may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Prepares the socket at either end.
pub fn configure(stream: &TcpStream, class: TrafficClass) -> io::Result<()> {
    class.apply_to(stream);
    stream.set_nonblocking(false)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(STALL_TIMEOUT))?;
    stream.set_write_timeout(Some(STALL_TIMEOUT))
}

/// Reads the `size` bytes of a chunk.
pub fn read_chunk(mut stream: &TcpStream, size: u64) -> io::Result<Vec<u8>> {
    let chunk = read_whole(&mut stream, size, CHUNK_BYTES_MAX)?;
    if (chunk.len() as u64) < size { Err(ErrorKind::UnexpectedEof.into()) } else { Ok(chunk) }
}

/// Sends the rest of a file without copying it.
pub fn send_file(stream: &TcpStream, file: &File) -> io::Result<()> {
    while rustix::fs::sendfile(stream, file, None, CHUNK_BYTES_MAX as usize)? > 0 {}
    Ok(())
}

/// A node's end. After any error but a missing chunk, neither it nor its ordinary connection can be used again.
#[derive(Debug)]
pub struct BulkConnection(TcpStream);

impl BulkConnection {
    /// Fails if the depot offers none: it is on this machine.
    pub fn open(depot: &mut Depot, class: TrafficClass) -> io::Result<Self> {
        let offer: DepotBulkOffer = depot.call(Ask::OpenBulk(class == TrafficClass::Background))?;
        let mut tries = offer.address.to_socket_addrs()?.map(|at| TcpStream::connect_timeout(&at, OPEN_TIMEOUT));
        let mut stream = tries.find_map(Result::ok).ok_or(ErrorKind::HostUnreachable)?;
        stream.set_read_timeout(Some(OPEN_TIMEOUT))?;
        stream.write_all(&[&[FIRST_BYTE], offer.token.as_slice()].concat())?;
        stream.read_exact(&mut [0])?;
        configure(&stream, class)?;
        Ok(Self(stream))
    }

    pub fn put(&mut self, depot: &mut Depot, name: &[u8], chunk: &[u8]) -> io::Result<()> {
        let hash = blake3::hash(chunk).as_bytes().to_vec();
        depot.send_request(Ask::PutChunk(DepotChunk { name: name.to_vec(), size: chunk.len() as u64, hash }), &[])?;
        self.0.write_all(chunk)?;
        depot.read_answer().map(drop)
    }

    /// The chunk may have been changed on the way, so damage says nothing about the depot's copy.
    pub fn get(&mut self, depot: &mut Depot, name: &[u8]) -> io::Result<Vec<u8>> {
        read_chunk(&self.0, depot.ask(Ask::GetChunk(name.to_vec()))?.size)
    }
}
