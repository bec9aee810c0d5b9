//! The sockets on which srun asks for its step: a local one, and a TCP port for other machines.
//!
//! This module reads the first frame of each connection, and passes the connection to the daemon's loop. The proof in
//! that frame is checked by [`crate::step::manager`].

use std::net::{IpAddr, SocketAddr, TcpListener as StdListener, ToSocketAddrs};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use gpun_host::log::Discard as _;
use gpun_proto::admission::{ConnectionLimiter, ConnectionPermit};
use gpun_proto::pb::{FromStep, StepChallenge, StepHello, ToStep, from_step, to_step};
use gpun_proto::step::{first_frame, frame, from_tcp, with_short_path};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::timeout;

use crate::checkpoint::vault::direct::VaultServer;
use crate::event::{Event, StepRequest};
use crate::sys::ignore_not_found;

/// How long a client may take to send its first frame.
const HELLO_WAIT: Duration = Duration::from_secs(10);

/// The wait after an error of `accept`, such as a lack of memory.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// The size of the longest first frame.
const HELLO_MAX_BYTES: usize = 1024;

/// Listens on a socket to which every user of the machine may connect. An existing socket is replaced.
pub fn open(path: &Path) -> io::Result<UnixListener> {
    ignore_not_found(fs::remove_file(path))?;
    let listener = with_short_path(path, UnixListener::bind)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o666))?;
    Ok(listener)
}

/// Listens on the address from which this machine reaches a controller. It listens on no other, because a lent machine
/// may be in several networks.
///
/// The port is stored in `port_file`, and is used again if it is free, because an srun that has lost its connection
/// looks for the node where it was.
pub fn open_network(controllers: &[String], port_file: &Path) -> io::Result<StdListener> {
    let last_port = fs::read_to_string(port_file).ok().and_then(|port| port.trim().parse().ok()).unwrap_or(0);
    let mut last_error = io::Error::other("no controller's address is known");
    for address in controllers.iter().filter_map(|controller| controller.to_socket_addrs().ok()).flatten() {
        match listen_towards(address, last_port) {
            Ok(listener) => {
                fs::write(port_file, format!("{}\n", listener.local_addr()?.port()))?;
                return Ok(listener);
            }
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

fn listen_towards(controller: SocketAddr, preferred_port: u16) -> io::Result<StdListener> {
    let address = gpun_proto::client::own_address(controller)?;
    let listener = StdListener::bind((address, preferred_port)).or_else(|_| StdListener::bind((address, 0)))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Encodes the answer that tells srun to try again later.
pub(super) fn busy_frame(why: &str) -> Vec<u8> {
    frame(&FromStep { message: Some(from_step::Message::Busy(why.to_owned())) })
}

/// Passes the requests from this machine to the daemon's loop. Never returns.
pub async fn serve(listener: UnixListener, gate: ConnectionLimiter, events: UnboundedSender<Event>) {
    loop {
        let (stream, pass) = gate.accept(&listener, |why| refuse(&gate, why)).await;
        tokio::spawn(submit(read_local_request(stream, pass), events.clone()));
    }
}

fn refuse(gate: &ConnectionLimiter, why: &str) -> Vec<u8> {
    if gate.should_tell() {
        tracing::warn!(why, "connection for a step refused");
    }
    busy_frame(why)
}

/// Passes the requests from other machines to the daemon's loop. Never returns.
///
/// A node that continues a job fetches the job's checkpoint through the same port, from `desk`.
pub async fn serve_network(
    listener: TcpListener,
    gate: ConnectionLimiter,
    events: UnboundedSender<Event>,
    desk: Option<VaultServer>,
) {
    loop {
        let Ok((stream, peer)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY).await;
            continue;
        };
        // The user at the other end is unknown, so a whole machine gets the connection limit of one user.
        let Ok(pass) = gate.enter(pseudo_uid(peer.ip())) else { continue };
        tokio::spawn(submit(read_remote_request(stream, pass, desk.clone()), events.clone()));
    }
}

/// Waits for a request to be read, and sends it to the daemon's loop.
async fn submit(reading: impl Future<Output = io::Result<Option<StepRequest>>>, events: UnboundedSender<Event>) {
    match timeout(HELLO_WAIT, reading).await {
        Ok(Ok(Some(request))) => {
            events.send(Event::Step(request)).ignore_closed();
        }
        Ok(Ok(None)) => {}
        Ok(Err(error)) => tracing::debug!(%error, "cannot read a step request"),
        Err(_) => tracing::debug!("a connection for a step sent no request"),
    }
}

/// Maps a machine to a number above those of users, under which its connections are counted.
fn pseudo_uid(machine: IpAddr) -> u32 {
    let folded = match machine.to_canonical() {
        IpAddr::V4(address) => address.to_bits(),
        // Only the network's prefix counts, because a machine can choose the lower 64 bits freely.
        IpAddr::V6(address) => ((address.to_bits() >> 64) ^ (address.to_bits() >> 96)) as u32,
    };
    folded | 1 << 31
}

async fn read_local_request(mut stream: UnixStream, pass: ConnectionPermit) -> io::Result<Option<StepRequest>> {
    match first_frame::<ToStep>(&mut stream, HELLO_MAX_BYTES).await?.message {
        Some(to_step::Message::Hello(hello)) => to_request(hello, stream, pass, None).map(Some),
        _ => Err(io::Error::other("its first frame is not a hello")),
    }
}

/// Sends a challenge, and reads the answer. Returns `None` if that asks for a checkpoint, which is then served in the
/// background.
async fn read_remote_request(
    stream: TcpStream,
    pass: ConnectionPermit,
    desk: Option<VaultServer>,
) -> io::Result<Option<StepRequest>> {
    // The TCP socket only takes the type of a Unix stream, so that steps need one kind of connection.
    let mut stream = UnixStream::from_std(from_tcp(stream.into_std()?)?)?;
    let nonce: [u8; 32] = rand::random();
    let challenge = from_step::Message::Challenge(StepChallenge { nonce: nonce.to_vec(), answers_series: true });
    stream.write_all(&frame(&FromStep { message: Some(challenge) })).await?;
    match (first_frame::<ToStep>(&mut stream, HELLO_MAX_BYTES).await?.message, desk) {
        (Some(to_step::Message::Hello(hello)), _) => to_request(hello, stream, pass, Some(nonce)).map(Some),
        (Some(to_step::Message::Object(object)), Some(desk)) => {
            // The transfer may take longer than `HELLO_WAIT`.
            tokio::spawn(async move {
                if let Err(error) = desk.serve(object, stream).await {
                    tracing::debug!(%error, "cannot send a checkpoint to another node");
                }
                drop(pass);
            });
            Ok(None)
        }
        _ => Err(io::Error::other("its first frame is not a hello")),
    }
}

fn to_request(
    hello: StepHello,
    stream: UnixStream,
    pass: ConnectionPermit,
    nonce: Option<[u8; 32]>,
) -> io::Result<StepRequest> {
    let stream = stream.into_std()?;
    stream.set_nonblocking(false)?;
    Ok(StepRequest { hello, stream, nonce, pass })
}

#[cfg(test)]
mod tests {
    use gpun_proto::admission::ConnectionLimits;
    use tokio::sync::mpsc::unbounded_channel;

    use super::*;
    use crate::checkpoint::vault::{Vault, VaultLocation};

    #[test]
    fn the_port_of_steps_also_serves_checkpoints() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let [here, there] = ["here", "there"].map(|name| VaultLocation::folder(at(name)));
        fs::create_dir_all(at("from/tmp")).unwrap();
        fs::create_dir(at("to")).unwrap();
        let data: Vec<u8> = (0..3_000_000_u32).map(|i| (i / 7) as u8).collect();
        fs::write(at("from/tmp/data"), &data).unwrap();
        let saved = Vault::open(&there).unwrap().store(&at("from"), &["tmp"], None).unwrap().manifest;

        let runtime = tokio::runtime::Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let node = listener.local_addr().unwrap();
        let (news, _events) = unbounded_channel();
        let gate = ConnectionLimiter::new(ConnectionLimits::for_files(1024));
        runtime.spawn(serve_network(listener, gate, news, VaultServer::open(&there).unwrap()));

        let ours = Vault::open(&here).unwrap();
        ours.fetch(&saved, &at("to"), Some(node)).unwrap();
        assert_eq!(fs::read(at("to/tmp/data")).unwrap(), data);
        ours.forget(&saved, Some(node)).unwrap();
        assert_eq!(ours.fetch(&saved, &at("to"), Some(node)).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
