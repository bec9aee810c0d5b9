//! Transfers checkpoints from node to node, where the vault is a folder that the nodes do not share.
//!
//! The node that continues a job asks the node that saved it, with one connection for each object. Anybody who knows an
//! object's public name may fetch it, because it can be read only with its secret name.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use blake3::Hash;
use gpun_proto::pb::{StepObject, ToStep, to_step};
use gpun_proto::step::{frame, read_frame_body};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::error::Unreachable;
use super::place::VaultBackend;
use super::secret::SecretName;
use super::{CHUNKS, LISTS, ObjectParts, object_limit};
use crate::launch::spec::VaultLocation;

#[doc(hidden)]
pub use crate::former::checkpoint::vault::direct::*;

/// How long the other node may take for one object.
const OBJECT_TIMEOUT: Duration = Duration::from_secs(60);

/// The size of the longest challenge, which is the first frame that a node sends.
const CHALLENGE_MAX: usize = 1024;

/// The first byte of an answer when the object follows.
const OBJECT_FOLLOWS: u8 = 1;

/// The whole answer when no object follows.
const NO_OBJECT: u8 = 0;

/// Serves the objects in a node's vault to other nodes.
#[derive(Clone, Debug)]
pub struct VaultServer(Arc<VaultBackend>);

impl VaultServer {
    /// Opens the vault for serving. Returns `None` if it is not a folder, because then every node reaches it.
    pub fn open(place: &VaultLocation) -> io::Result<Option<Self>> {
        let backend = VaultBackend::open(place)?;
        Ok(backend.is_folder().then(|| Self(Arc::new(backend))))
    }

    /// Answers one request, and closes the connection.
    pub async fn answer(&self, request: &StepObject, to: impl AsyncWrite + Unpin) -> io::Result<()> {
        timeout(OBJECT_TIMEOUT, self.write_answer(request, to)).await?
    }

    async fn write_answer(&self, request: &StepObject, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
        let name: [u8; 32] = request.name.as_slice().try_into().map_err(io::Error::other)?;
        let name = Hash::from_bytes(name);
        let kind = if request.list { LISTS } else { CHUNKS };
        match self.0.get(kind, &name, object_limit(kind)).await {
            Ok(object) if request.forget.is_empty() => {
                to.write_all(&[OBJECT_FOLLOWS]).await?;
                to.write_all(&object).await?;
            }
            Ok(mut object) => {
                // A list refers to the hash of its own removal token.
                let has_token = ObjectParts::split(&mut object)?.references.contains(&blake3::hash(&request.forget));
                if request.list && has_token {
                    self.0.delete(kind, &name).await?;
                }
                to.write_all(&[NO_OBJECT]).await?;
            }
            Err(_) => to.write_all(&[NO_OBJECT]).await?,
        }
        to.shutdown().await
    }
}

/// Fetches an object from the node at `at`.
///
/// # Errors
/// `NotFound` means that the node does not have it. `TimedOut` means that it does not answer, but may later.
pub async fn ask(at: SocketAddr, kind: &str, name: &Hash) -> io::Result<Vec<u8>> {
    let request = StepObject { name: name.as_bytes().to_vec(), list: kind == LISTS, forget: Vec::new() };
    let mut answer = match timeout(OBJECT_TIMEOUT, exchange(at, request, object_limit(kind))).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(error)) => return Err(node_unreachable(at, error)),
        Err(_) => return Err(node_unreachable(at, "timed out")),
    };
    match answer.first() {
        Some(&OBJECT_FOLLOWS) => Ok(answer.split_off(1)),
        Some(_) => {
            Err(io::Error::new(io::ErrorKind::NotFound, format!("the node that saved it, at {at}, no longer has it")))
        }
        None => Err(node_unreachable(at, "it is busy")),
    }
}

fn node_unreachable(at: SocketAddr, why: impl Display) -> io::Error {
    Unreachable(format!("the node that saved it, at {at}: {why}")).into()
}

/// Tells the node at `at` to remove a list that nobody needs any more.
pub async fn forget(at: SocketAddr, list: &SecretName) -> io::Result<()> {
    let request =
        StepObject { name: list.public_name().as_bytes().to_vec(), list: true, forget: list.removal_token().to_vec() };
    timeout(OBJECT_TIMEOUT, exchange(at, request, 1)).await?.map(drop)
}

/// Sends one request, and returns the first byte of the answer and at most `limit` more.
async fn exchange(at: SocketAddr, request: StepObject, limit: u64) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(at).await?;
    // The challenge is skipped, because a request for an object needs no authentication.
    if read_frame_body(&mut stream, CHALLENGE_MAX).await?.is_none() {
        return Err(io::Error::other("it is not a node, or runs another version"));
    }
    stream.write_all(&frame(&ToStep { message: Some(to_step::Message::Object(request)) })).await?;
    let mut answer = Vec::new();
    stream.take(limit + 1).read_to_end(&mut answer).await?;
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::ErrorKind;
    use std::time::UNIX_EPOCH;

    use gpun_proto::admission::{ConnectionLimiter, ConnectionLimits};
    use tokio::sync::mpsc::unbounded_channel;

    use super::*;
    use crate::checkpoint::vault::{Vault, is_unreachable};
    use crate::network::steps::serve_network;

    #[test]
    fn a_checkpoint_comes_from_the_node_that_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let [here, there] = ["here", "there"].map(|name| VaultLocation::folder(at(name)));
        fs::create_dir_all(at("from/tmp")).unwrap();
        let data: Vec<u8> = (0..3_000_000_u32).map(|i| (i / 7) as u8).collect();
        fs::write(at("from/tmp/data"), &data).unwrap();
        let theirs = Vault::open(&there).unwrap();
        let saved = theirs.store(&at("from"), &["tmp"], None).unwrap().manifest;

        let runtime = tokio::runtime::Runtime::new().unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let node = listener.local_addr().unwrap();
        let (news, _events) = unbounded_channel();
        let gate = ConnectionLimiter::new(ConnectionLimits::for_files(1024));
        runtime.spawn(serve_network(listener, gate, news, VaultServer::open(&there).unwrap()));

        let ours = Vault::open(&here).unwrap();
        let fetch = |vault: &Vault, to: &str, from| {
            fs::create_dir(at(to)).unwrap();
            vault.fetch(&saved, &at(to), from).map(|()| fs::read(at(to).join("tmp/data")).unwrap())
        };
        assert_eq!(fetch(&ours, "nobody", None).unwrap_err().kind(), ErrorKind::NotFound);
        assert_eq!(fetch(&ours, "first", Some(node)).unwrap(), data);
        assert_eq!(fetch(&ours, "second", None).unwrap(), data, "it is here now");

        // Chunks that are here without a list, and old enough to be swept, are written anew.
        ours.forget(&saved, None).unwrap();
        let chunks: Vec<_> = glob::glob(&format!("{}/chunks/*/*", here.at)).unwrap().flatten().collect();
        for chunk in &chunks {
            fs::File::open(chunk).unwrap().set_modified(UNIX_EPOCH).unwrap();
        }
        assert_eq!(fetch(&ours, "renewed", Some(node)).unwrap(), data);
        assert_eq!(
            chunks.iter().filter(|chunk| fs::metadata(chunk).unwrap().modified().unwrap() > UNIX_EPOCH).count(),
            3
        );

        let list = SecretName::parse(&saved).unwrap();
        let name = list.public_name().as_bytes().to_vec();
        for forget in [name.clone(), vec![0; 32], vec![0]] {
            runtime.block_on(exchange(node, StepObject { name: name.clone(), list: true, forget }, 1)).unwrap();
        }
        assert_eq!(fetch(&theirs, "third", None).unwrap(), data, "only who can read it gives it back");
        ours.forget(&saved, Some(node)).unwrap();
        for (vault, to) in [(&ours, "fourth"), (&theirs, "fifth")] {
            assert_eq!(fetch(vault, to, Some(node)).unwrap_err().kind(), ErrorKind::NotFound);
        }
        drop(runtime);
        let gone = fetch(&ours, "sixth", Some(node)).unwrap_err();
        assert_eq!(gone.kind(), ErrorKind::TimedOut, "it may come back: {gone}");
        assert!(is_unreachable(&gone), "{gone}");
    }
}
