//! Cuts values that grow with the cluster into messages of a fixed size, and joins them again.

use bytes::Bytes;
use prost::Message;
use thiserror::Error;
use tonic::{Request, metadata::MetadataValue};

use crate::pb;

const PIECE_BYTES: usize = 1 << 20;

/// The most memory that a controller can make a node spend on one [`pb::PacedSync`]: enough for four million steps.
const SYNC_MAX_BYTES: usize = 256 << 20;

const PACED_HEADER: &str = "gpunion-paced-sync";

/// Returns the request for `Attach`. Without its header, a controller of 0.6 sends no [`pb::SyncPiece`].
pub fn paced_request<T>(messages: T) -> Request<T> {
    let mut request = Request::new(messages);
    request.metadata_mut().insert(PACED_HEADER, MetadataValue::from_static("1"));
    request
}

/// Returns the pieces of a reply. The pieces of several replies in a row decode as one reply with the entries of all.
pub fn cut_reply<M: Message>(reply: M) -> impl Iterator<Item = pb::ReplyPiece> + use<M> {
    let mut rest = Bytes::from(reply.encode_to_vec());
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        Some(pb::ReplyPiece { bytes: rest.split_to(rest.len().min(PIECE_BYTES)).to_vec() })
    })
}

/// Returns the pieces that a [`SyncReader`] joins.
pub fn cut_sync(sync: &pb::PacedSync) -> Vec<pb::SyncPiece> {
    let bytes = sync.encode_to_vec();
    let mut chunks = bytes.chunks(PIECE_BYTES);
    let mut pieces = Vec::new();
    while let Some(chunk) = chunks.next() {
        pieces.push(pb::SyncPiece { bytes: chunk.to_vec(), is_last: chunks.len() == 0 });
    }
    pieces
}

/// The reason why pieces do not form a [`pb::PacedSync`].
#[derive(Debug, Error)]
pub enum SyncError {
    #[error("it has more than {} MiB", SYNC_MAX_BYTES >> 20)]
    TooLarge,
    #[error(transparent)]
    Malformed(#[from] prost::DecodeError),
}

/// Joins the pieces that arrive on one stream.
#[derive(Debug, Default)]
pub struct SyncReader {
    bytes: Vec<u8>,
}

impl SyncReader {
    /// Adds a piece. Returns the whole message if this piece was the last.
    pub fn push(&mut self, piece: &pb::SyncPiece) -> Result<Option<pb::PacedSync>, SyncError> {
        if self.bytes.len() + piece.bytes.len() > SYNC_MAX_BYTES {
            return Err(SyncError::TooLarge);
        }
        self.bytes.extend_from_slice(&piece.bytes);
        if !piece.is_last {
            return Ok(None);
        }
        let bytes = std::mem::take(&mut self.bytes);
        Ok(Some(pb::PacedSync::decode(bytes.as_slice())?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MESSAGE_MAX_BYTES;

    #[test]
    fn documents_of_every_size_arrive_whole() {
        let mut reader = SyncReader::default();
        for size in (PIECE_BYTES - 16..=PIECE_BYTES).chain([0, MESSAGE_MAX_BYTES + 1]) {
            let sync = pb::Sync { desired: vec![7; size], launches: Vec::new() };
            let sent = pb::PacedSync { sync: Some(sync), deferred: vec![3] };
            let mut received = Vec::new();
            for piece in cut_sync(&sent) {
                assert!(piece.bytes.len() <= PIECE_BYTES);
                received.extend(reader.push(&piece).unwrap());
            }
            assert!(received == [sent], "{size} bytes");
        }
    }

    #[test]
    fn pieces_without_an_end_are_refused() {
        let mut reader = SyncReader::default();
        let piece = pb::SyncPiece { bytes: vec![0; PIECE_BYTES], is_last: false };
        for _ in 0..SYNC_MAX_BYTES / PIECE_BYTES {
            assert!(matches!(reader.push(&piece), Ok(None)));
        }
        assert!(matches!(reader.push(&piece), Err(SyncError::TooLarge)));
    }
}
