//! Frames between srun and the node that runs its step.

use std::{
    fs::File,
    io,
    net::TcpStream,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::net::UnixStream,
    },
    path::{Path, PathBuf},
};

use gpun_core::Digest;
use nix::sys::socket::{UnixAddr, getsockname, setsockopt, sockopt};
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::{
    pb::StepHello,
    seal::{RANDOM_BYTES, Seal},
};

/// Largest frame, in bytes: a launch with all its environment.
pub const FRAME_MAX_BYTES: usize = 16 << 20;

/// Output and input go in pieces of at most so many bytes.
pub const PIECE_BYTES: usize = 64 << 10;

/// So many pieces of input may be under way to a task.
pub const INPUT_WINDOW: u32 = 4;

/// The folder of the nodes' step sockets, below the cluster's folder.
pub const SOCKET_FOLDER: &str = "run";

/// While this file is in a container, its job is being saved: what runs in it opens no way out, and closes those that it has.
pub const AWAY: &str = "/.gpun/away";

/// Why a node puts a new step off for as long as that takes.
pub const BEING_SAVED: &str = "its job is being saved";

/// The node's name, in the container of a job that was restored there.
pub const HERE: &str = "/.gpun/node";

/// In the cluster's folder: where the web proxy takes [`crate::pb::Publish`].
pub const GATE_SOCKET: &str = "gate.sock";

/// The exit status of `gpun ssh --stdio` for a job that has ended, or is not the caller's.
pub const NO_SUCH_JOB: u8 = 3;

/// The controller's socket for steps on nodes that can't be reached, in the cluster's folder.
pub const RELAY_SOCKET: &str = "relay.sock";

/// Pieces that wait in a relay at most, each way.
pub const RELAYED_MAX: usize = 4;

/// The name of a node's step socket.
pub fn socket_name(node: &str) -> String {
    format!("step-{node}.sock")
}

/// The name of the socket, in the same folder, where a node hears its machine's owner.
pub fn owner_socket_name(node: &str) -> String {
    format!("owner-{node}.sock")
}

/// Reaches a socket by way of its folder, as a socket's address takes no long path.
///
/// # Errors
/// The folder can't be opened, or what `act` says.
pub fn by_folder<T>(path: &Path, act: impl FnOnce(PathBuf) -> io::Result<T>) -> io::Result<T> {
    let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::other("it has no folder"));
    };
    let folder = File::open(folder)?;
    act(Path::new(&format!("/proc/self/fd/{}", folder.as_raw_fd())).join(name))
}

/// Whether a connection made by [`across`] leads to another machine. Between machines connections break; within one, only who holds
/// the other end can end them.
pub fn is_afar(stream: &impl AsRawFd) -> bool {
    getsockname::<UnixAddr>(stream.as_raw_fd()).is_err()
}

/// What is kept of a step's secret.
pub fn token_digest(token: &[u8]) -> Digest {
    Digest(*blake3::hash(token).as_bytes())
}

/// What shows a node that somebody knows the secret of a step, of which it has the digest; for this connection only.
pub fn proof(digest: &Digest, nonce: &[u8], node: &str, job: u32, step: u32) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_keyed(&digest.0);
    hasher.update(&(nonce.len() as u64).to_be_bytes()).update(nonce);
    hasher.update(&job.to_be_bytes()).update(&step.to_be_bytes()).update(node.as_bytes());
    *hasher.finalize().as_bytes()
}

/// True if somebody knows the secret of a step: by its token on this machine, by a proof over a network.
pub fn opens(digest: &Digest, hello: &StepHello, nonce: Option<&[u8]>, node: &str) -> bool {
    // Hashes are compared in constant time.
    let same =
        |a: [u8; 32], b: &[u8]| b.try_into().is_ok_and(|b| blake3::Hash::from_bytes(a) == blake3::Hash::from_bytes(b));
    match nonce {
        // The digest is given to nobody but the step's user.
        None if hello.attach => same(digest.0, &hello.token),
        None => same(token_digest(&hello.token).0, &digest.0),
        Some(_) if hello.random.len() != RANDOM_BYTES => false,
        Some(nonce) => same(proof(digest, nonce, node, hello.job_id, hello.step), &hello.proof),
    }
}

/// A connection between two machines, as the stream that one has within a machine. Who left without a word is noticed within a
/// minute, as long as nothing is under way to them.
///
/// # Errors
/// The socket can't be set up.
pub fn across(stream: TcpStream) -> io::Result<UnixStream> {
    stream.set_nodelay(true)?;
    setsockopt(&stream, sockopt::KeepAlive, &true)?;
    setsockopt(&stream, sockopt::TcpKeepIdle, &30)?;
    setsockopt(&stream, sockopt::TcpKeepInterval, &10)?;
    setsockopt(&stream, sockopt::TcpKeepCount, &3)?;
    // Both are streams of bytes, and from here on nobody asks the socket for more.
    Ok(UnixStream::from(OwnedFd::from(stream)))
}

/// A message as a frame.
pub fn frame(message: &impl Message) -> Vec<u8> {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(4 + length);
    bytes.extend_from_slice(&(length as u32).to_le_bytes());
    bytes.extend_from_slice(&message.encode_to_vec());
    bytes
}

/// A frame that can't be read: who sends such is no partner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode a message from the other side: do both run the same version?")]
pub struct BadFrame;

/// Bytes as they arrive, taken apart into frames.
#[derive(Debug, Default)]
pub struct Frames {
    bytes: Vec<u8>,
    at: usize,
    seal: Option<Seal>,
}

impl Frames {
    /// From the next frame on, they are closed with this, or not at all.
    pub fn open_with(&mut self, seal: Option<Seal>) {
        self.seal = seal;
    }

    /// Takes in what arrived.
    pub fn push(&mut self, bytes: &[u8]) {
        if self.at > 0 {
            self.bytes.drain(..self.at);
            self.at = 0;
        }
        self.bytes.extend_from_slice(bytes);
    }

    /// How many bytes were taken in and not yet read.
    pub fn waiting(&self) -> usize {
        self.bytes.len() - self.at
    }

    /// The next whole message; none: more has to arrive.
    ///
    /// # Errors
    /// [`BadFrame`].
    pub fn next_message<M: Message + Default>(&mut self) -> Result<Option<M>, BadFrame> {
        let rest = self.bytes.get_mut(self.at..).unwrap_or_default();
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
        self.at += 4 + length;
        Ok(Some(message))
    }
}

/// Reads the first frame of a conversation, and not a byte more: what follows may be for somebody else.
///
/// # Errors
/// It breaks, or the frame is longer than that, or is none.
pub async fn first_frame<M: Message + Default>(stream: &mut (impl AsyncRead + Unpin), longest: usize) -> io::Result<M> {
    let length = stream.read_u32_le().await? as usize;
    if length > longest {
        return Err(io::Error::other("the first frame is too long"));
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    M::decode(&*body).map_err(|_| io::Error::other(BadFrame))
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
            let (mut frames, mut got) = (Frames::default(), Vec::new());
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
            // What follows could not be closed.
            (StepHello { random: Vec::new(), ..hello(b"", &right) }, Some(b"once"), false),
            (StepHello { step: 2, ..hello(b"", &right) }, Some(b"once"), false),
            // Who knows the digest alone, as the state has it, has no token.
            (hello(&digest.0, b""), None, false),
        ];
        for (hello, nonce, right) in rows {
            assert_eq!(opens(&digest, &hello, nonce, "n1"), right, "{hello:?} {nonce:?}");
        }
        assert!(!opens(&digest, &hello(b"", &right), Some(b"once"), "n2"));
    }

    #[test]
    fn what_is_no_frame_is_refused() {
        for bad in [&[0xff, 0xff, 0xff, 0xff, 0][..], &[2, 0, 0, 0, 0xff, 0xff]] {
            let mut frames = Frames::default();
            frames.push(bad);
            assert_eq!(frames.next_message::<FromStep>(), Err(BadFrame), "{bad:?}");
        }
    }
}
