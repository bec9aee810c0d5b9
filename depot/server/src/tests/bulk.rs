//! Tests bulk connections, on which anybody in the network can change bytes.

use std::{
    fs,
    io::{self, ErrorKind, Read, Write},
    net::{TcpListener, TcpStream},
    thread,
};

use gpun_core::spec::JobSpec;
use gpun_depot::{bulk::BulkConnection, client::Depot as Client};
use gpun_proto::{
    admission::{ConnectionLimiter, ConnectionLimits},
    background::TrafficClass,
    pb::{DepotBulkOffer, DepotChunk, DepotObject, depot_ask::Ask, depot_object::Act},
    vault::CHUNKS,
};

use super::world::World;
use crate::Depot;

const NAME: [u8; 32] = [1; 32];

/// The controller's port.
struct Port<'a> {
    listener: TcpListener,
    depot: &'a Depot,
}

impl Port<'_> {
    fn accept(&self) -> io::Result<()> {
        let (mut stream, _) = self.listener.accept()?;
        let mut opening = [0; 33];
        stream.read_exact(&mut opening)?;
        let [_, token @ ..] = opening;
        let pass = ConnectionLimiter::new(ConnectionLimits::for_files(1024)).enter(0).unwrap();
        self.depot.accept_bulk(&token, stream, pass)
    }

    fn dial(&self, token: &[u8]) -> io::Result<TcpStream> {
        let mut stream = TcpStream::connect(self.listener.local_addr()?)?;
        stream.write_all(&[&[0], token].concat())?;
        self.accept().map(|()| stream)
    }

    fn open(&self, client: &mut Client) -> BulkConnection {
        thread::scope(|scope| {
            scope.spawn(|| self.accept().unwrap());
            BulkConnection::open(client, TrafficClass::Normal).unwrap()
        })
    }
}

/// Calls `act` with the connection of a running job's node.
fn with_port(act: impl FnOnce(&World, &Port<'_>, &mut Client)) {
    let (_temp, world) = World::create();
    world.submit(JobSpec::default());
    let attempt = world.start();
    let depot = world.open_depot();
    let port = Port { listener: TcpListener::bind("127.0.0.1:0").unwrap(), depot: &depot };
    fs::write(world.path("address"), port.listener.local_addr().unwrap().to_string()).unwrap();
    world.while_serving(&depot, Some("lab"), || {
        act(&world, &port, &mut Client::for_job(&world.socket(), attempt.job_id, attempt.number).unwrap());
    });
}

fn token_for(client: &mut Client) -> Vec<u8> {
    client.call::<DepotBulkOffer>(Ask::OpenBulk(false)).unwrap().token
}

fn stored_chunk(client: &mut Client) -> Option<Vec<u8>> {
    let object = DepotObject { act: Act::Get.into(), kind: CHUNKS.to_owned(), name: NAME.to_vec(), size: 0 };
    let answer = client.ask(Ask::Object(object)).ok()?;
    client.body(&answer, u64::MAX).ok()
}

#[test]
fn a_bulk_connection_carries_only_the_chunks_of_its_sessions_job() {
    with_port(|world, port, client| {
        let mut bulk = port.open(client);
        assert_eq!(bulk.get(client, &NAME).unwrap_err().kind(), ErrorKind::NotFound);
        let chunk = vec![7; (1 << 20) + 99];
        bulk.put(client, &NAME, &chunk).unwrap();
        assert!(bulk.get(client, &NAME).unwrap() == chunk);

        let mut without_job = Client::connect(&world.socket()).unwrap();
        let mut bulk = port.open(&mut without_job);
        assert!(bulk.get(&mut without_job, &NAME).is_err());
        assert!(bulk.put(&mut without_job, &NAME, b"other").is_err());
        assert!(stored_chunk(client) == Some(chunk));
    });
}

#[test]
fn a_chunk_is_stored_only_if_it_arrives_unchanged() {
    with_port(|_, port, client| {
        for (arrived, size, is_stored) in
            [("memorx", 6, false), ("mem", 6, false), ("memory", u64::MAX, false), ("memory", 6, true)]
        {
            let mut stream = port.dial(&token_for(client)).unwrap();
            stream.write_all(arrived.as_bytes()).unwrap();
            stream.shutdown(std::net::Shutdown::Write).unwrap();
            let chunk = DepotChunk { name: NAME.to_vec(), size, hash: blake3::hash(b"memory").as_bytes().to_vec() };
            assert_eq!(client.ask(Ask::PutChunk(chunk)).is_ok(), is_stored, "{arrived} {size}");
            assert_eq!(stored_chunk(client).is_some(), is_stored, "{arrived} {size}");
        }
    });
}

#[test]
fn only_a_sessions_last_token_works_and_only_once() {
    with_port(|_, port, client| {
        let [replaced, last] = [token_for(client), token_for(client)];
        assert_eq!(
            [&vec![0; 32], &replaced, &last, &last].map(|token| port.dial(token).is_ok()),
            [false, false, true, false]
        );
    });
}
