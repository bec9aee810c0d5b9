//! A crowd for tests: one user who holds many connections to a Unix socket, or to `HOST:PORT`. It says `ready` and stays until
//! its input ends.
//!
//! `gpun-crowd idle SOCKET COUNT` keeps so many open and is silent on them; those that are closed are opened again.
//! `gpun-crowd unread SOCKET COUNT` asks for all jobs on each and never reads the answer.

#![allow(clippy::expect_used, clippy::panic)] // A test's way to fail.

use std::{
    io::{ErrorKind, Read, Write},
    net::TcpStream,
    os::{fd::OwnedFd, unix::net::UnixStream},
    sync::mpsc::{RecvTimeoutError, channel},
    time::Duration,
};

use gpun_proto::{admission::raise_file_limit, pb, quick::Quick};

/// Between two looks for closed connections.
const REOPEN_EVERY: Duration = Duration::from_millis(500);

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [kind, socket, count] = args.as_slice() else { panic!("usage: gpun-crowd idle|unread SOCKET COUNT") };
    let count = count.parse().expect("a number of connections");
    raise_file_limit().expect("more open files");
    let greeting = if kind == "unread" { listing_request() } else { Vec::new() };
    let connect = || {
        let mut stream = match socket.starts_with('/') {
            true => UnixStream::connect(socket).ok()?,
            // Both are read, written and closed alike.
            false => OwnedFd::from(TcpStream::connect(socket).ok()?).into(),
        };
        stream.set_nonblocking(true).expect("a socket has options");
        // Who is refused may find it closed.
        let _ = stream.write_all(&greeting);
        Some(stream)
    };
    let mut open: Vec<UnixStream> = (0..count).filter_map(|_| connect()).collect();
    println!("ready");
    let (ended, end) = channel();
    std::thread::spawn(move || {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        let _ = ended.send(());
    });
    while end.recv_timeout(REOPEN_EVERY) == Err(RecvTimeoutError::Timeout) {
        if kind == "idle" {
            open.retain_mut(is_open);
            open.extend((open.len()..count).filter_map(|_| connect()));
        }
    }
}

fn is_open(stream: &mut UnixStream) -> bool {
    loop {
        match stream.read(&mut [0; 256]) {
            Ok(1..) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => return true,
            _ => return false,
        }
    }
}

/// What `squeue -t all` sends.
fn listing_request() -> Vec<u8> {
    let (ours, mut peer) = UnixStream::pair().expect("a pair of sockets");
    ours.set_read_timeout(Some(Duration::from_millis(100))).expect("a socket has options");
    // It sends all, and finds that no answer comes.
    let request = pb::ListJobsRequest { all_states: true, ..Default::default() };
    Quick::over(ours).list_jobs(&request, |_| {}).expect_err("nobody answers");
    let mut sent = Vec::new();
    peer.read_to_end(&mut sent).expect("what was sent");
    assert!(sent.ends_with(&gpun_proto::step::frame(&request)[4..]), "the request was not sent");
    sent
}
