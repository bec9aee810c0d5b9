//! The protocol between `srun` and the node that runs its step: frames, proofs of the step's secret, and socket names.
//!
//! A frame is a length in four little-endian bytes, followed by a protobuf message. Between machines the message is
//! encrypted, as [`crate::encryption`] describes.

use std::{
    io,
    net::TcpStream,
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::net::UnixStream,
    },
};

use gpun_core::Digest;
pub use gpun_host::sockets::{RELAY_SOCKET, with_short_path};
use nix::sys::socket::{UnixAddr, getsockname, setsockopt, sockopt};
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::{
    encryption::{RANDOM_BYTES, Seal},
    pb::StepHello,
};

/// Largest frame, in bytes: a launch with all its environment.
pub const FRAME_MAX_BYTES: usize = 16 << 20;

/// Most bytes of output or input in one message.
pub const PIECE_BYTES: usize = 64 << 10;

/// Most pieces of input that `srun` sends to a task before the node acknowledges one.
pub const INPUT_WINDOW: u32 = 4;

/// The folder of the nodes' step sockets, below the cluster's folder.
pub const SOCKET_FOLDER: &str = "run";

/// While this file exists in a container, its job is being saved. Programs in it must then open no connection to the
/// outside, and close those that they have.
pub const SAVING_MARKER_FILE: &str = "/.gpun/away";

/// The reason with which a node postpones a new step while its job is being saved. Clients compare this text.
pub const BEING_SAVED: &str = "its job is being saved";

/// The file with the node's name, in the container of a job that was restored on that node.
pub const NODE_NAME_FILE: &str = "/.gpun/node";

/// The socket in the cluster's folder on which the web proxy accepts [`crate::pb::Publish`].
pub const GATE_SOCKET: &str = "gate.sock";

/// The exit status of `gpun ssh --stdio` for a job that has ended, or is not the caller's.
pub const NO_SUCH_JOB: u8 = 3;

/// With this variable, `gpun ssh --stdio` does not wake a session that gives way. It exits with [`GAVE_WAY`] if it is not
/// connected yet, and otherwise writes [`AWAY_LINE`] and later [`BACK_LINE`] to its standard error.
pub const PASSIVE_VARIABLE: &str = "GPUN_SSH_PASSIVE";
pub const GAVE_WAY: u8 = 4;
pub const AWAY_LINE: &str = "gpun: away";
pub const BACK_LINE: &str = "gpun: back";

/// Most pieces that wait in a relay, in each direction.
pub const RELAYED_MAX: usize = 4;

/// Returns the name of a node's step socket.
pub fn socket_name(node: &str) -> String {
    format!("step-{node}.sock")
}

/// Returns the name of the socket, in the same folder, on which a node takes requests from its machine's owner.
pub fn owner_socket_name(node: &str) -> String {
    format!("owner-{node}.sock")
}

/// Returns whether a stream leads to another machine, as one from [`from_tcp`] does. Such a connection can break by
/// itself, whereas a local one ends only when its peer closes it.
pub fn is_remote(stream: &impl AsRawFd) -> bool {
    getsockname::<UnixAddr>(stream.as_raw_fd()).is_err()
}

/// Returns the digest of a step's token. Only the digest is stored.
pub fn token_digest(token: &[u8]) -> Digest {
    Digest(*blake3::hash(token).as_bytes())
}

/// Returns the proof that a client knows a step's secret. The node checks it against its own `digest`, and the `nonce`
/// makes it valid for one connection only.
pub fn proof(digest: &Digest, nonce: &[u8], node: &str, job: u32, step: u32) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_keyed(&digest.0);
    hasher.update(&(nonce.len() as u64).to_be_bytes()).update(nonce);
    hasher.update(&job.to_be_bytes()).update(&step.to_be_bytes()).update(node.as_bytes());
    *hasher.finalize().as_bytes()
}

/// Returns whether a client knows the step's secret. On the same machine it shows the token. Over a network, where
/// there is a `nonce`, it shows a [`proof`].
pub fn knows_secret(digest: &Digest, hello: &StepHello, nonce: Option<&[u8]>, node: &str) -> bool {
    match nonce {
        // A client that attaches shows the digest, which only the step's user is given.
        None if hello.attach => is_same_hash(digest.0, &hello.token),
        None => is_same_hash(token_digest(&hello.token).0, &digest.0),
        Some(_) if hello.random.len() != RANDOM_BYTES => false,
        Some(nonce) => is_same_hash(proof(digest, nonce, node, hello.job_id, hello.step), &hello.proof),
    }
}

/// Compares two hashes in constant time.
fn is_same_hash(expected: [u8; 32], given: &[u8]) -> bool {
    given.try_into().is_ok_and(|given| blake3::Hash::from_bytes(expected) == blake3::Hash::from_bytes(given))
}

/// Makes an idle TCP connection break within a minute after the other machine has vanished.
pub(crate) fn enable_keepalive(socket: &impl AsFd) -> io::Result<()> {
    setsockopt(socket, sockopt::KeepAlive, &true)?;
    setsockopt(socket, sockopt::TcpKeepIdle, &30)?;
    setsockopt(socket, sockopt::TcpKeepInterval, &10)?;
    setsockopt(socket, sockopt::TcpKeepCount, &3)?;
    Ok(())
}

/// Turns a TCP connection into the type of stream that is used within a machine. If the peer vanishes while nothing is
/// being sent to it, the connection breaks within a minute.
pub fn from_tcp(stream: TcpStream) -> io::Result<UnixStream> {
    stream.set_nodelay(true)?;
    enable_keepalive(&stream)?;
    // Both are byte streams, and no later code uses anything specific to Unix sockets.
    Ok(UnixStream::from(OwnedFd::from(stream)))
}

/// Encodes a message as a frame.
pub fn frame(message: &impl Message) -> Vec<u8> {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(4 + length);
    bytes.extend_from_slice(&(length as u32).to_le_bytes());
    bytes.extend_from_slice(&message.encode_to_vec());
    bytes
}

/// A frame that is too long or does not decode. Close the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode a message from the other side: do both run the same version?")]
pub struct BadFrame;

/// Splits incoming bytes into frames.
#[derive(Debug, Default)]
pub struct FrameReader {
    bytes: Vec<u8>,
    consumed: usize,
    seal: Option<Seal>,
}

impl FrameReader {
    /// Decrypts all further frames with `encryption`, or none if it is `None`.
    pub fn open_with(&mut self, seal: Option<Seal>) {
        self.seal = seal;
    }

    /// Appends bytes that have arrived.
    pub fn push(&mut self, bytes: &[u8]) {
        if self.consumed > 0 {
            self.bytes.drain(..self.consumed);
            self.consumed = 0;
        }
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns how many bytes have been pushed but not read yet.
    pub fn waiting(&self) -> usize {
        self.bytes.len() - self.consumed
    }

    /// Returns the next message, or `None` if its frame has not arrived completely.
    pub fn next_message<M: Message + Default>(&mut self) -> Result<Option<M>, BadFrame> {
        let rest = self.bytes.get_mut(self.consumed..).unwrap_or_default();
        let Some((length, rest)) = rest.split_first_chunk_mut::<4>() else { return Ok(None) };
        let length = u32::from_le_bytes(*length) as usize;
        if length > FRAME_MAX_BYTES {
            return Err(BadFrame);
        }
        let Some(mut body) = rest.get_mut(..length) else { return Ok(None) };
        if let Some(seal) = &mut self.seal {
            body = seal.open(body).ok_or(BadFrame)?;
        }
        let message = M::decode(&*body).map_err(|_| BadFrame)?;
        self.consumed += 4 + length;
        Ok(Some(message))
    }
}

/// Reads the first frame of a conversation, of at most `longest` bytes. Reads not a byte more, because what follows may
/// be meant for another process.
pub async fn first_frame<M: Message + Default>(stream: &mut (impl AsyncRead + Unpin), longest: usize) -> io::Result<M> {
    let Some(body) = read_frame_body(stream, longest).await? else {
        return Err(io::Error::other("the first frame is too long"));
    };
    M::decode(&*body).map_err(|_| io::Error::other(BadFrame))
}

/// Reads exactly one frame, and returns its body undecoded. Returns `None`, with the body unread, if that has more than
/// `longest` bytes.
pub(crate) async fn read_frame_body(
    stream: &mut (impl AsyncRead + Unpin),
    longest: usize,
) -> io::Result<Option<Vec<u8>>> {
    let length = stream.read_u32_le().await? as usize;
    if length > longest {
        return Ok(None);
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    Ok(Some(body))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb::{FromStep, TaskBytes, from_step::Message as Said};

    fn output(task: u32, bytes: &[u8]) -> FromStep {
        FromStep { message: Some(Said::Output(TaskBytes { task, bytes: bytes.to_vec() })) }
    }

    #[test]
    fn frames_arrive_however_they_are_cut() {
        let sent = [output(0, b"a"), output(7, b""), output(1, &[0xff; 3000])];
        let bytes: Vec<u8> = sent.iter().flat_map(frame).collect();
        for piece in [1, 3, 5, 1000, bytes.len()] {
            let mut frames = FrameReader::default();
            let mut got = Vec::new();
            for part in bytes.chunks(piece) {
                frames.push(part);
                while let Some(message) = frames.next_message::<FromStep>().unwrap() {
                    got.push(message);
                }
            }
            assert_eq!(got, sent, "in pieces of {piece}");
        }
    }

    #[test]
    fn only_the_secret_opens_a_step_and_only_once() {
        let token = [5; 32];
        let digest = token_digest(&token);
        let hello = |token: &[u8], proof: &[u8]| StepHello {
            job_id: 7,
            step: 1,
            token: token.into(),
            proof: proof.into(),
            random: vec![1; RANDOM_BYTES],
            ..StepHello::default()
        };
        let right = proof(&digest, b"once", "n1", 7, 1);
        let rows = [
            (hello(&token, b""), None, true),
            (hello(&[6; 32], b""), None, false),
            (hello(b"", &right), None, false),
            (hello(b"", &right), Some(&b"once"[..]), true),
            (hello(b"", &right), Some(b"again"), false),
            (hello(&token, b""), Some(b"once"), false),
            // Without the client's random bytes, the connection could not be encrypted.
            (StepHello { random: Vec::new(), ..hello(b"", &right) }, Some(b"once"), false),
            (StepHello { step: 2, ..hello(b"", &right) }, Some(b"once"), false),
            // The digest, which is in the state, is not accepted as the token.
            (hello(&digest.0, b""), None, false),
        ];
        for (hello, nonce, expected) in rows {
            assert_eq!(knows_secret(&digest, &hello, nonce, "n1"), expected, "{hello:?} {nonce:?}");
        }
        assert!(!knows_secret(&digest, &hello(b"", &right), Some(b"once"), "n2"));
    }

    #[test]
    fn what_is_no_frame_is_refused() {
        for bad in [&[0xff, 0xff, 0xff, 0xff, 0][..], &[2, 0, 0, 0, 0xff, 0xff]] {
            let mut frames = FrameReader::default();
            frames.push(bad);
            assert_eq!(frames.next_message::<FromStep>(), Err(BadFrame), "{bad:?}");
        }
    }
}
