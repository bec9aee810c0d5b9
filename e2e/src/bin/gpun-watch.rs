//! A test helper that asks a controller for its queue repeatedly until its standard input ends. It then prints the
//! duration of the slowest answer in microseconds.
//!
//! This is a separate process that starts no others, because forking would distort the measurement. A fork waits for
//! the kernel's locks on files that other processes map too, and all threads of the forking process wait with it.

#![allow(clippy::expect_used, clippy::panic)] // Panicking is how a test fails.

use std::{
    io::Read,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use gpun_proto::{pb, quick::BlockingClient};

static INPUT_ENDED: AtomicBool = AtomicBool::new(false);

fn main() {
    let socket = std::env::args().nth(1).expect("usage: gpun-watch SOCKET");
    std::thread::spawn(|| {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        INPUT_ENDED.store(true, Ordering::Relaxed);
    });
    let mut longest = Duration::ZERO;
    while !INPUT_ENDED.load(Ordering::Relaxed) {
        let asked = Instant::now();
        let mut client = BlockingClient::connect(Path::new(&socket)).expect("connected");
        client.list_jobs(&pb::ListJobsRequest::default(), |_| {}).expect("answered");
        longest = longest.max(asked.elapsed());
        std::thread::sleep(Duration::from_millis(5));
    }
    println!("{}", longest.as_micros());
}
