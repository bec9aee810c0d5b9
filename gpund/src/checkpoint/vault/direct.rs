//! Checkpoints go from node to node where the vault is a folder that the nodes don't share: whoever goes on with a job asks the node
//! that saved it. Who knows an object's name may have it; what is in it can be read only with the checkpoint's own name.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use blake3::Hash;
use gpun_proto::pb::{StepObject, ToStep, to_step};
use gpun_proto::step::frame;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::place::Shelf;
use super::secret::Secret;
use super::{CHUNKS, LISTS, OVERHEAD, longest, split};
use crate::launch::spec::Place;

/// How long the other node may take for one object.
const ANSWER: Duration = Duration::from_secs(60);

/// The longest first frame of a node.
const CHALLENGE_MAX: usize = 1024;

/// Begins an answer: the object follows.
const HERE: u8 = 1;

/// All of an answer: there is no such object.
const NOT_HERE: u8 = 0;

/// The part of a node's vault that other nodes may ask for.
#[derive(Clone, Debug)]
pub struct Desk(Arc<Shelf>);

impl Desk {
    /// None: everybody reaches that vault.
    ///
    /// # Errors
    /// The folder can't be made.
    pub fn open(place: &Place) -> io::Result<Option<Self>> {
        let shelf = Shelf::open(place)?;
        Ok(shelf.is_folder().then(|| Self(Arc::new(shelf))))
    }

    /// Answers somebody.
    ///
    /// # Errors
    /// They are gone, or take too long.
    pub async fn answer(&self, asked: &StepObject, to: impl AsyncWrite + Unpin) -> io::Result<()> {
        timeout(ANSWER, self.tell(asked, to)).await?
    }

    async fn tell(&self, asked: &StepObject, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
        let name: [u8; 32] = asked.name.as_slice().try_into().map_err(io::Error::other)?;
        let (kind, name) = (if asked.list { LISTS } else { CHUNKS }, Hash::from_bytes(name));
        let found = self.0.get(kind, &name, longest(kind) + OVERHEAD).await;
        match found {
            Ok(object) if asked.forget.is_empty() => {
                to.write_all(&[HERE]).await?;
                to.write_all(&object).await?;
            }
            Ok(mut object) => {
                let may = split(&mut object)?.0.contains(&blake3::hash(&asked.forget));
                if asked.list && may {
                    self.0.delete(kind, &name).await?;
                }
                to.write_all(&[NOT_HERE]).await?;
            }
            Err(_) => to.write_all(&[NOT_HERE]).await?,
        }
        to.shutdown().await
    }
}

/// Asks a node for an object.
///
/// # Errors
/// `NotFound`: it has none. `TimedOut`: it doesn't answer, and may later.
pub async fn ask(at: SocketAddr, kind: &str, name: &Hash) -> io::Result<Vec<u8>> {
    let asked = StepObject { name: name.as_bytes().to_vec(), list: kind == LISTS, forget: Vec::new() };
    let away = |why: String| io::Error::new(io::ErrorKind::TimedOut, format!("the node that saved it, at {at}: {why}"));
    let mut answer = match timeout(ANSWER, talk(at, asked, longest(kind) + OVERHEAD)).await {
        Ok(answer) => answer.map_err(|error| away(error.to_string()))?,
        Err(_) => return Err(away("it takes too long".to_owned())),
    };
    match answer.first() {
        Some(&HERE) => Ok(answer.split_off(1)),
        Some(_) => {
            Err(io::Error::new(io::ErrorKind::NotFound, format!("the node that saved it, at {at}, has it no more")))
        }
        None => Err(away("it is busy".to_owned())),
    }
}

/// Tells a node that nobody needs a checkpoint any more.
///
/// # Errors
/// It doesn't answer.
pub async fn forget(at: SocketAddr, list: &Secret) -> io::Result<()> {
    let asked = StepObject { name: list.place().as_bytes().to_vec(), list: true, forget: list.end().to_vec() };
    timeout(ANSWER, talk(at, asked, 1)).await?.map(drop)
}

async fn talk(at: SocketAddr, asked: StepObject, longest: u64) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(at).await?;
    let length = stream.read_u32_le().await? as usize;
    if length > CHALLENGE_MAX {
        return Err(io::Error::other("it is not a node of this version"));
    }
    // Nothing has to be proved.
    stream.read_exact(&mut vec![0; length]).await?;
    stream.write_all(&frame(&ToStep { message: Some(to_step::Message::Object(asked)) })).await?;
    let mut answer = Vec::new();
    stream.take(longest + 1).read_to_end(&mut answer).await?;
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::ErrorKind;

    use gpun_proto::admission::{Gate, Limits};
    use tokio::sync::mpsc::unbounded_channel;

    use super::*;
    use crate::checkpoint::vault::Vault;
    use crate::network::steps::serve_network;

    #[test]
    fn a_checkpoint_comes_from_the_node_that_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let [here, there] = ["here", "there"].map(|name| Place::folder(at(name)));
        fs::create_dir_all(at("from/tmp")).unwrap();
        let data: Vec<u8> = (0..3_000_000_u32).map(|i| (i / 7) as u8).collect();
        fs::write(at("from/tmp/data"), &data).unwrap();
        let theirs = Vault::open(&there).unwrap();
        let saved = theirs.store(&at("from"), &["tmp"], None).unwrap().manifest;

        let runtime = tokio::runtime::Runtime::new().unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let node = listener.local_addr().unwrap();
        let (news, _events) = unbounded_channel();
        let gate = Gate::new(Limits::for_files(1024));
        runtime.spawn(serve_network(listener, gate, news, Desk::open(&there).unwrap()));

        let ours = Vault::open(&here).unwrap();
        let fetch = |vault: &Vault, to: &str, from| {
            fs::create_dir(at(to)).unwrap();
            vault.fetch(&saved, &at(to), from).map(|()| fs::read(at(to).join("tmp/data")).unwrap())
        };
        assert_eq!(fetch(&ours, "nobody", None).unwrap_err().kind(), ErrorKind::NotFound);
        assert_eq!(fetch(&ours, "first", Some(node)).unwrap(), data);
        assert_eq!(fetch(&ours, "second", None).unwrap(), data, "it is here now");

        let list = Secret::parse(&saved).unwrap();
        let name = list.place().as_bytes().to_vec();
        for forget in [name.clone(), vec![0; 32], vec![0]] {
            runtime.block_on(talk(node, StepObject { name: name.clone(), list: true, forget }, 1)).unwrap();
        }
        assert_eq!(fetch(&theirs, "third", None).unwrap(), data, "only who can read it gives it back");
        ours.forget(&saved, Some(node)).unwrap();
        for (vault, to) in [(&ours, "fourth"), (&theirs, "fifth")] {
            assert_eq!(fetch(vault, to, Some(node)).unwrap_err().kind(), ErrorKind::NotFound);
        }
        drop(runtime);
        let gone = fetch(&ours, "sixth", Some(node)).unwrap_err();
        assert_eq!(gone.kind(), ErrorKind::TimedOut, "it may come back: {gone}");
    }
}
