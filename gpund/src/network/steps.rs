//! The socket on which srun asks for its step.

use std::net::{IpAddr, SocketAddr, TcpListener as StdListener, ToSocketAddrs};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use gpun_proto::admission::{Gate, Pass};
use gpun_proto::pb::{FromStep, StepChallenge, StepHello, ToStep, from_step, to_step};
use gpun_proto::step::{across, by_folder, first_frame, frame};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::timeout;

use crate::checkpoint::vault::direct::Desk;
use crate::event::{Event, StepRequest};

/// How long whoever connects may take to say what it wants.
const HELLO_WAIT: Duration = Duration::from_secs(10);

/// After an error of `accept`, such as a lack of memory, the next try waits for this long.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Longest first frame, in bytes.
const HELLO_MAX_BYTES: usize = 1024;

/// Listens at that path; everybody on the machine may ask.
///
/// # Errors
/// The socket can't be made.
pub fn open(path: &Path) -> io::Result<UnixListener> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = by_folder(path, UnixListener::bind)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o666))?;
    Ok(listener)
}

/// Listens on the address from which this machine speaks with a controller, and on no other: a lent machine may stand in several
/// networks. The port stays the same as long as it is free: who lost a connection looks for the node where it was.
///
/// # Errors
/// No controller's address is known, or none can be listened on.
pub fn open_network(controllers: &[String], port_file: &Path) -> io::Result<StdListener> {
    let before = fs::read_to_string(port_file).ok().and_then(|port| port.trim().parse().ok()).unwrap_or(0);
    let mut problem = io::Error::other("no controller's address is known");
    for address in controllers.iter().filter_map(|controller| controller.to_socket_addrs().ok()).flatten() {
        match near(address, before) {
            Ok(listener) => {
                fs::write(port_file, format!("{}\n", listener.local_addr()?.port()))?;
                return Ok(listener);
            }
            Err(error) => problem = error,
        }
    }
    Err(problem)
}

fn near(controller: SocketAddr, port: u16) -> io::Result<StdListener> {
    let here = gpun_proto::client::own_address(controller)?;
    let listener = StdListener::bind((here, port)).or_else(|_| StdListener::bind((here, 0)))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Tells the daemon of everybody who asks, for as long as it lives.
pub async fn serve(listener: UnixListener, gate: Gate, news: UnboundedSender<Event>) {
    let refusal = |why: &str| {
        if gate.should_tell() {
            tracing::warn!(why, "connection for a step refused");
        }
        frame(&FromStep { message: Some(from_step::Message::Busy(why.to_owned())) })
    };
    loop {
        let (stream, pass) = gate.accept(&listener, refusal).await;
        tokio::spawn(hand_on(local(stream, pass), news.clone()));
    }
}

/// Tells the daemon of everybody who asks from another machine and proves that a step is theirs.
/// Another node, which goes on with a job, gets its checkpoint from that desk.
pub async fn serve_network(listener: TcpListener, gate: Gate, news: UnboundedSender<Event>, desk: Option<Desk>) {
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY).await;
            continue;
        };
        // The kernel does not say who is at the other end: a machine has the places of one user.
        let Ok(pass) = gate.enter(places_of(from.ip())) else { continue };
        tokio::spawn(hand_on(challenge(stream, pass, desk.clone()), news.clone()));
    }
}

async fn hand_on(asked: impl Future<Output = io::Result<Option<StepRequest>>>, news: UnboundedSender<Event>) {
    match timeout(HELLO_WAIT, asked).await {
        Ok(Ok(Some(asked))) => drop(news.send(Event::Step(asked))),
        Ok(Ok(None)) => {}
        Ok(Err(error)) => tracing::debug!(%error, "cannot read a step request"),
        Err(_) => tracing::debug!("a connection for a step sent no request"),
    }
}

/// A number for a machine, beyond those of users.
fn places_of(machine: IpAddr) -> u32 {
    let folded = match machine.to_canonical() {
        IpAddr::V4(address) => address.to_bits(),
        // A machine may take any address within its network's half.
        IpAddr::V6(address) => ((address.to_bits() >> 64) ^ (address.to_bits() >> 96)) as u32,
    };
    folded | 1 << 31
}

async fn local(mut stream: UnixStream, pass: Pass) -> io::Result<Option<StepRequest>> {
    match first_frame::<ToStep>(&mut stream, HELLO_MAX_BYTES).await?.message {
        Some(to_step::Message::Hello(hello)) => asked(hello, stream, pass, None).map(Some),
        _ => Err(io::Error::other("its first frame is not a hello")),
    }
}

async fn challenge(stream: TcpStream, pass: Pass, desk: Option<Desk>) -> io::Result<Option<StepRequest>> {
    let mut stream = UnixStream::from_std(across(stream.into_std()?)?)?;
    let nonce: [u8; 32] = rand::random();
    let challenge = from_step::Message::Challenge(StepChallenge { nonce: nonce.to_vec() });
    stream.write_all(&frame(&FromStep { message: Some(challenge) })).await?;
    match (first_frame::<ToStep>(&mut stream, HELLO_MAX_BYTES).await?.message, desk) {
        (Some(to_step::Message::Hello(hello)), _) => asked(hello, stream, pass, Some(nonce)).map(Some),
        (Some(to_step::Message::Object(object)), Some(desk)) => {
            // It may take longer than a hello.
            tokio::spawn(async move {
                let answered = desk.answer(&object, &mut stream).await;
                drop(pass);
                answered.inspect_err(|error| tracing::debug!(%error, "a node that asked for a checkpoint is gone"))
            });
            Ok(None)
        }
        _ => Err(io::Error::other("its first frame is not a hello")),
    }
}

fn asked(hello: StepHello, stream: UnixStream, pass: Pass, nonce: Option<[u8; 32]>) -> io::Result<StepRequest> {
    let stream = stream.into_std()?;
    stream.set_nonblocking(false)?;
    Ok(StepRequest { hello, stream, nonce, pass })
}
