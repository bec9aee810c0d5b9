//! The depot's end of a [bulk connection](gpun_depot::bulk). Anybody on the network can read and change its bytes.

use std::{
    collections::HashMap,
    io::{self, BufReader, ErrorKind, Write},
    net::TcpStream,
    sync::{Arc, OnceLock, Weak},
};

use gpun_core::authz::Caller;
use gpun_depot::{bulk, client::BUFFER, error::DepotError};
use gpun_proto::{
    admission::ConnectionPermit,
    background::TrafficClass,
    pb::{DepotAnswer, DepotBulkOffer, DepotChunk, DepotObject, depot_object::Act},
    vault::CHUNKS,
};
use parking_lot::Mutex;

use super::{Session, Upload};
use crate::{Depot, traffic::WITH_NODES};

/// The place of a session's bulk connection, which is closed with the session.
pub(crate) struct BulkSlot {
    class: TrafficClass,
    connection: OnceLock<(TcpStream, ConnectionPermit)>,
}

/// The slots that wait for their connections, by their tokens.
pub(crate) type BulkOffers = Mutex<HashMap<[u8; 32], Weak<BulkSlot>>>;

impl Depot {
    /// Gives a bulk connection to the session that was offered `token`.
    pub(crate) fn accept_bulk(&self, token: &[u8; 32], stream: TcpStream, pass: ConnectionPermit) -> io::Result<()> {
        let slot = self.bulk_offers.lock().remove(token).and_then(|slot| slot.upgrade());
        let slot = slot.ok_or(ErrorKind::PermissionDenied)?;
        bulk::configure(&stream, slot.class)?;
        let mut stream = &slot.connection.get_or_init(|| (stream, pass)).0;
        stream.write_all(&[bulk::FIRST_BYTE])
    }
}

fn chunk_request(act: Act, name: Vec<u8>) -> DepotObject {
    DepotObject { act: act.into(), kind: CHUNKS.to_owned(), name, size: 0 }
}

impl Session<'_> {
    pub(super) fn offer_bulk(&mut self, is_background: bool) -> Result<DepotBulkOffer, DepotError> {
        let address = self.depot.cluster.own_address().filter(|_| !matches!(self.caller, Caller::User(_)));
        let address = address.ok_or_else(|| DepotError::Invalid("this connection crosses no network".to_owned()))?;
        let class = if is_background { TrafficClass::Background } else { TrafficClass::Normal };
        let slot = self.bulk.insert(Arc::new(BulkSlot { class, connection: OnceLock::new() }));
        let token: [u8; 32] = rand::random();
        let mut offers = self.depot.bulk_offers.lock();
        offers.retain(|_, slot| slot.strong_count() > 0);
        offers.insert(token, Arc::downgrade(slot));
        Ok(DepotBulkOffer { address, token: token.to_vec() })
    }

    fn bulk_stream(&self) -> io::Result<&TcpStream> {
        Ok(&self.bulk.as_ref().and_then(|slot| slot.connection.get()).ok_or(ErrorKind::NotConnected)?.0)
    }

    /// Reads a chunk, and stores it if `permit` allows that and it has arrived unchanged.
    pub(super) fn put_chunk(&mut self, chunk: DepotChunk, permit: Result<(), DepotError>) -> Result<(), DepotError> {
        let bytes = self.bulk_stream().and_then(|stream| bulk::read_chunk(stream, chunk.size));
        permit?;
        let bytes = bytes?;
        WITH_NODES.count_received(chunk.size);
        if blake3::hash(&bytes) != *chunk.hash {
            return Err(io::Error::other("a chunk was changed on its way through the network").into());
        }
        let upload = Upload::Object(self.object_path(&chunk_request(Act::Put, chunk.name))?);
        self.admit_upload(chunk.size, upload)?.store(&mut bytes.as_slice()).map(drop)
    }

    /// Answers with a chunk's size, and sends it. An error is the connection's.
    pub(super) fn get_chunk(&mut self, name: Vec<u8>) -> io::Result<()> {
        let mut file = match self.open_object(&chunk_request(Act::Get, name)) {
            Ok(file) => file,
            Err(refusal) => return self.reply(Err(refusal)),
        };
        let size = file.size()?;
        self.reply(Ok(DepotAnswer { size, ..DepotAnswer::default() }.into()))?;
        self.writer.flush()?;
        let mut stream = self.bulk_stream()?;
        match file.as_file() {
            Some(file) => bulk::send_file(stream, file)?,
            None => drop(io::copy(&mut BufReader::with_capacity(BUFFER, &mut file), &mut stream)?),
        }
        WITH_NODES.count_sent(size);
        Ok(())
    }
}
