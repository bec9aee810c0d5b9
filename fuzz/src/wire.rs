//! Targets for the wire formats that the commands' client and `srun` read.

use std::{
    io::{Read as _, Write as _},
    net::Shutdown,
    os::unix::net::UnixStream,
};

use gpun_proto::{
    pb,
    quick::BlockingClient,
    step::{BadFrame, FrameReader, frame},
};

/// The most bytes that the fake server sends. More might not fit into the socket's buffer once the client stops
/// reading.
const SENT_MAX: usize = 32 << 10;

/// Feeds the input to the blocking client as a server's reply. The first byte chooses the call.
pub(crate) fn quick(data: &[u8]) {
    let Some((call, frames)) = data.split_first() else { return };
    let Ok((ours, mut peer)) = UnixStream::pair() else { return };
    let frames = &frames[..frames.len().min(SENT_MAX)];
    std::thread::scope(|scope| {
        // Wait for the first byte after the 24-byte preface, which comes with the request. The client would refuse an
        // earlier reply without reading it.
        scope.spawn(|| {
            let _ = peer.read_exact(&mut [0; 25]).and_then(|()| peer.write_all(frames));
            let _ = peer.shutdown(Shutdown::Write);
        });
        let mut quick = BlockingClient::over(ours);
        match call % 3 {
            0 => drop(quick.submit(&pb::SubmitRequest::default())),
            1 => drop(quick.list_jobs(&pb::ListJobsRequest::default(), drop)),
            _ => drop(quick.acts(&[pb::ActRequest::default(), pb::ActRequest::default()], |_, reply| drop(reply))),
        }
    });
}

/// Decodes the messages from `srun` to a step's node, in pieces whose size the first byte chooses.
///
/// The messages must not depend on the size of the pieces, and each must survive being encoded again.
pub(crate) fn step(data: &[u8]) {
    let Some((size, bytes)) = data.split_first() else { return };
    let whole = decode_stream(bytes, bytes.len().max(1));
    assert_eq!(decode_stream(bytes, usize::from(*size) + 1), whole, "in pieces of {size} + 1 bytes");
    for message in whole.messages {
        assert_eq!(
            decode_stream(&frame(&message), usize::MAX),
            DecodedStream { messages: vec![message], has_bad_frame: false }
        );
    }
}

#[derive(Debug, PartialEq)]
struct DecodedStream {
    messages: Vec<pb::ToStep>,
    has_bad_frame: bool,
}

/// Decodes messages from pieces of `size` bytes, up to the first invalid frame.
fn decode_stream(bytes: &[u8], size: usize) -> DecodedStream {
    let mut frames = FrameReader::default();
    let mut messages = Vec::new();
    for piece in bytes.chunks(size) {
        frames.push(piece);
        loop {
            match frames.next_message() {
                Ok(Some(message)) => messages.push(message),
                Ok(None) => break,
                Err(BadFrame) => return DecodedStream { messages, has_bad_frame: true },
            }
        }
    }
    DecodedStream { messages, has_bad_frame: false }
}
