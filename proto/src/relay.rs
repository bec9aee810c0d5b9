//! Copies bytes between a socket and a relay's gRPC call, one function for each direction.
//!
//! The controller has one end of the call and a node the other.

use std::io;

use gpun_host::log::Discard as _;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::mpsc::Sender,
};
use tonic::Streaming;

use crate::{pb::Relayed, step::PIECE_BYTES};

/// Sends what the socket delivers, followed by a piece that marks the end. An error of the socket counts as its end.
pub async fn send<T>(mut socket: impl AsyncRead + Unpin, call: Sender<T>, wrap: fn(Relayed) -> T) -> io::Result<()> {
    let mut buffer = vec![0; PIECE_BYTES];
    loop {
        let read = socket.read(&mut buffer).await.unwrap_or(0);
        let piece = Relayed { bytes: buffer[..read].to_vec(), end: read == 0, ..Relayed::default() };
        call.send(wrap(piece)).await.map_err(|_| call_ended())?;
        if read == 0 {
            return Ok(());
        }
    }
}

/// Writes the pieces of the call to the socket, up to the one that marks the end. The call stays open.
pub async fn receive(call: &mut Streaming<Relayed>, mut socket: impl AsyncWrite + Unpin) -> io::Result<()> {
    while let Some(piece) = call.message().await.map_err(io::Error::other)? {
        // If the socket's peer has left, `send` notices it.
        socket.write_all(&piece.bytes).await.log_err();
        if piece.end {
            socket.shutdown().await.log_err();
            return Ok(());
        }
    }
    Err(call_ended())
}

fn call_ended() -> io::Error {
    io::Error::other("the relay's call ended")
}
