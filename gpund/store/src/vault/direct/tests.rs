use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::UNIX_EPOCH;

use futures_util::future::join_all;
use gpun_host::awaited_copies::AwaitedCopies;
use gpun_proto::pb::{FromStep, RelayTo, StepChallenge, StepObject, ToStep, from_step, to_step};
use gpun_proto::step::{first_frame, frame, from_tcp};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, UnixListener, UnixStream};

use super::*;
use crate::vault::place::VaultBackend;
use crate::vault::spool::Spool;
use crate::vault::{CHUNKS, FetchRequest, Vault, VaultLocation, is_unreachable, object_limit};

/// The number of chunks in a test's vault. It exceeds all queues of a series.
const CHUNK_COUNT: u8 = 200;

/// The behaviour of a node in a test.
#[derive(Clone)]
enum MockNode {
    Present(VaultServer),
    /// A node whose first connection ends without an answer.
    Flaky(VaultServer),
    /// A node that answers with these bytes, and closes the connection.
    Sending(Vec<u8>),
}

impl MockNode {
    /// Serves the connection with this number.
    async fn serve(self, mut stream: UnixStream, number: usize) -> io::Result<()> {
        let challenge = StepChallenge { nonce: vec![0; 32], answers_series: true };
        stream.write_all(&frame(&FromStep { message: Some(from_step::Message::Challenge(challenge)) })).await?;
        let request = first_frame::<ToStep>(&mut stream, FRAME_MAX_BYTES).await?;
        let Some(to_step::Message::Object(request)) = request.message else { panic!("no request for an object") };
        match self {
            Self::Flaky(_) if number == 0 => Ok(()),
            Self::Present(server) | Self::Flaky(server) => server.serve(request, stream).await,
            Self::Sending(bytes) => stream.write_all(&bytes).await,
        }
    }

    /// Starts the node, and returns its address and the count of its connections.
    async fn listen(self) -> (SocketAddr, Arc<AtomicUsize>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let count = Arc::new(AtomicUsize::new(0));
        let counter = count.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let stream = UnixStream::from_std(from_tcp(stream.into_std().unwrap()).unwrap()).unwrap();
                tokio::spawn(self.clone().serve(stream, counter.fetch_add(1, Ordering::SeqCst)));
            }
        });
        (address, count)
    }
}

fn chunk_name(number: u8) -> Hash {
    Hash::from_bytes([number; 32])
}

/// Returns the object with this number. Every tenth is missing from the vault.
fn chunk(number: u8) -> Option<Vec<u8>> {
    (!number.is_multiple_of(10)).then(|| vec![number; usize::from(number) * 100])
}

async fn filled_server(folder: &Path) -> VaultServer {
    let place = VaultLocation::folder(folder);
    let backend = VaultBackend::open(&place).unwrap();
    for number in 0..CHUNK_COUNT {
        if let Some(object) = chunk(number) {
            backend.put(CHUNKS, &chunk_name(number), object).await.unwrap();
        }
    }
    VaultServer::open(&place).unwrap().unwrap()
}

/// Asks for all chunks at once, and checks each answer.
async fn assert_fetches_all(peer: &VaultPeer) {
    let names: Vec<Hash> = (0..CHUNK_COUNT).map(chunk_name).collect();
    let answers = join_all(names.iter().map(|name| peer.get(CHUNKS, name))).await;
    for (number, answer) in (0..CHUNK_COUNT).zip(answers) {
        assert_eq!(answer.map_err(|error| error.kind()), chunk(number).ok_or(ErrorKind::NotFound), "chunk {number}");
    }
}

#[tokio::test]
async fn a_fetch_uses_one_connection_unless_it_breaks() {
    let dir = tempfile::tempdir().unwrap();
    let server = filled_server(dir.path()).await;
    let rows = [(MockNode::Present(server.clone()), 1), (MockNode::Flaky(server), 2)];
    for (node, expected) in rows {
        let (address, connections) = node.listen().await;
        assert_fetches_all(&VaultPeer::new(address, None)).await;
        assert_eq!(connections.load(Ordering::SeqCst), expected);
    }
}

/// Returns an answer that announces an object of `size` bytes, and holds three.
fn announcing(size: u64) -> Vec<u8> {
    [&[OBJECT_FOLLOWS][..], &size.to_le_bytes()[..], &b"abc"[..]].concat()
}

#[tokio::test]
async fn a_wrong_answer_is_neither_an_object_nor_a_missing_one() {
    let rows = [
        (Vec::new(), "the connection broke"),
        (vec![9], "not valid"),
        (announcing(4), "the connection broke"),
        (announcing(object_limit(CHUNKS) + 1), "larger than allowed"),
        (announcing(u64::MAX), "larger than allowed"),
    ];
    for (bytes, expected) in rows {
        let (address, _) = MockNode::Sending(bytes).listen().await;
        let error = VaultPeer::new(address, None).get(CHUNKS, &chunk_name(1)).await.unwrap_err();
        assert!(is_unreachable(&error) && error.to_string().contains(expected), "{expected}: {error}");
    }
}

#[tokio::test]
async fn a_silent_node_is_reached_through_the_controller() {
    let dir = tempfile::tempdir().unwrap();
    let server = filled_server(&dir.path().join("vault")).await;
    // Nobody accepts the connections to this port, so no challenge ever comes.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap();
    let socket = dir.path().join("relay");
    let relay = UnixListener::bind(&socket).unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = relay.accept().await {
            let request: RelayTo = first_frame(&mut stream, FRAME_MAX_BYTES).await.unwrap();
            assert_eq!(request.vault_at, address.to_string());
            tokio::spawn(MockNode::Present(server.clone()).serve(stream, 0));
        }
    });
    assert_fetches_all(&VaultPeer::new(address, Some(&socket))).await;
}

/// Stores a checkpoint of one chunk in the vault `there` below `dir`, and returns its manifest.
fn store_there(dir: &Path) -> (VaultLocation, String) {
    let there = VaultLocation::folder(dir.join("there"));
    fs::create_dir_all(dir.join("from/tmp")).unwrap();
    fs::write(dir.join("from/tmp/data"), "data").unwrap();
    let saved = Vault::open(&there).unwrap().store(&dir.join("from"), &["tmp"], None).unwrap();
    (there, saved.manifest)
}

#[test]
fn a_copy_is_postponed_only_if_the_source_waits_for_its_confirmation() {
    let dir = tempfile::tempdir().unwrap();
    let (there, saved) = store_there(dir.path());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listen = |node: MockNode| Some(runtime.block_on(node.listen()).0);
    let server = VaultServer::open(&there).unwrap().unwrap();
    let ours = Vault::open(&VaultLocation::folder(dir.path().join("here"))).unwrap();
    let awaited = AwaitedCopies::of(dir.path());

    let sends_the_list = MockNode::Sending([&[OBJECT_FOLLOWS][..], &4_u64.to_le_bytes()[..], &b"list"[..]].concat());
    for node in [sends_the_list, MockNode::Sending(Vec::new()), MockNode::Present(server.clone())] {
        assert!(!ours.postpone_replica(&saved, listen(node), 7).unwrap());
    }
    let source = listen(MockNode::Present(server.awaiting_copies_in(dir.path())));
    assert!(!ours.postpone_replica(&"0".repeat(64), source, 7).unwrap(), "the source has no such list");
    assert!(!awaited.has_job(7));

    let postpone = || assert!(ours.postpone_replica(&saved, source, 7).unwrap() && awaited.has_job(7));
    postpone();
    ours.replicate(&saved, source).unwrap();
    awaited.remove_job(8);
    assert!(awaited.has_job(7) && !awaited.has_job(8));
    ours.confirm_replica(&saved, source).unwrap();
    assert!(!awaited.has_job(7));
    postpone();
    awaited.remove_job(7);
    assert!(!awaited.has_job(7));
    postpone();
    ours.forget(&saved, source).unwrap();
    assert!(!awaited.has_job(7));
}

#[test]
fn a_chunk_from_another_node_is_kept() {
    for came_ahead in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (there, saved) = store_there(dir.path());
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let (source, _) = runtime.block_on(MockNode::Present(VaultServer::open(&there).unwrap().unwrap()).listen());
        let (name, _) = runtime.block_on(VaultBackend::open(&there).unwrap().list(CHUNKS)).unwrap()[0];
        let spool = Spool::of(dir.path(), 7);
        spool.create().unwrap();
        if came_ahead {
            spool.put(&name, &runtime.block_on(ask(source, CHUNKS, &name)).unwrap()).unwrap();
        }

        let ours = Vault::open(&VaultLocation::folder(dir.path().join("here"))).unwrap();
        let into = tempfile::tempdir().unwrap();
        ours.unpack(&FetchRequest::new(&saved, into.path(), Some(source)).with_spool(spool), |_| Ok(())).unwrap();
        assert_eq!(fs::read(into.path().join("tmp/data")).unwrap(), b"data");
        assert!(runtime.block_on(ours.backend.written_at(CHUNKS, &name)).unwrap().is_some());
    }
}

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
    let (node, _) = runtime.block_on(MockNode::Present(VaultServer::open(&there).unwrap().unwrap()).listen());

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
    assert_eq!(chunks.iter().filter(|chunk| fs::metadata(chunk).unwrap().modified().unwrap() > UNIX_EPOCH).count(), 3);

    let list = SecretName::parse(&saved).unwrap();
    let name = list.public_name().as_bytes().to_vec();
    for forget in [name.clone(), vec![0; 32], vec![0]] {
        let request = StepObject { name: name.clone(), list: true, forget, ..StepObject::default() };
        assert_eq!(runtime.block_on(VaultPeer::new(node, None).exchange(request)).unwrap(), None);
    }
    assert_eq!(fetch(&theirs, "third", None).unwrap(), data, "only who can read it gives it back");
    ours.forget(&saved, Some(node)).unwrap();
    for (vault, to) in [(&ours, "fourth"), (&theirs, "fifth")] {
        assert_eq!(fetch(vault, to, Some(node)).unwrap_err().kind(), ErrorKind::NotFound);
    }
    drop(runtime);
    let gone = fetch(&ours, "sixth", Some(node)).unwrap_err();
    assert_eq!(gone.kind(), ErrorKind::TimedOut, "it may come back: {gone}");
    assert!(is_unreachable(&gone) && crate::vault::is_source_silent(&gone), "{gone}");
}
