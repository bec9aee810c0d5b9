//! End-to-end tests: real daemons, real commands, real containers, killed at every moment.
//!
//! [`Controller`] is a controller alone, for what concerns the log; [`Cluster`] is what `gpun up` makes. Both live in a folder
//! of their own and stop what they started, by pid. The daemons are the ones in the target folder: `cargo xtask test` builds
//! them first, and so does `cargo build --workspace`.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used)] // A test's way to fail.

mod account;
pub mod browser;
mod bucket;
mod campus;
mod clock;
mod cluster;
mod controller;
mod disk;
pub mod gpus;
mod history;
pub mod http;
mod image;
mod leftovers;
pub mod linear;
mod machines;
mod registry;
pub mod safety;
mod terminal;

use std::{
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

pub use account::Account;
pub use bucket::Bucket;
pub use campus::{Campus, Site};
pub use clock::Clock;
pub use cluster::{Cluster, Ran, User, processes};
pub use controller::{Controller, submit};
pub use disk::Disk;
pub use history::History;
pub use image::small_image;
pub use leftovers::Leftovers;
pub use machines::{CONTROLLER, Machine, Network};
pub use registry::Registry;
pub use terminal::Terminal;

/// A program of ours, in the target folder of this test.
pub fn program(name: &str) -> PathBuf {
    let mut dir = std::env::current_exe().expect("this test has a path");
    dir.pop();
    if dir.ends_with("deps") {
        dir.pop();
    }
    let path = dir.join(name);
    assert!(
        path.exists(),
        "{} is not built: run `cargo xtask test`, or `cargo build --workspace` first",
        path.display()
    );
    path
}

/// How long a test waits for anything. It only ends a hang, and says nothing about speed.
pub const DEADLINE: Duration = Duration::from_secs(120);

/// Waits until `done` gives a value.
///
/// # Panics
/// It did not by the [`DEADLINE`].
#[track_caller]
pub fn wait_until<T>(what: &str, done: impl FnMut() -> Option<T>) -> T {
    wait_for(what, DEADLINE, done)
}

/// [`wait_until`] for what may take longer.
///
/// # Panics
/// It did not for `longest`.
#[track_caller]
pub fn wait_for<T>(what: &str, longest: Duration, done: impl FnMut() -> Option<T>) -> T {
    let Some(value) = poll(longest, done) else { panic!("{what}: not after {} s", longest.as_secs()) };
    value
}

/// The first value that `done` gives within `longest`. The pauses grow, since most calls start a command.
pub fn poll<T>(longest: Duration, mut done: impl FnMut() -> Option<T>) -> Option<T> {
    let start = Instant::now();
    loop {
        let value = done();
        if value.is_some() || start.elapsed() >= longest {
            return value;
        }
        std::thread::sleep((start.elapsed() / 20).clamp(Duration::from_millis(20), Duration::from_millis(200)));
    }
}

/// A shell line that prints 1, 2, 3 and so on until the file `stop` exists, then `last` and the last number.
pub const COUNT: &str = "i=0; until [ -e stop ]; do i=$((i+1)); echo $i; sleep 0.02; done; echo last $i";

/// Checks that the output of [`COUNT`] has no gap and no repeat.
#[track_caller]
pub fn assert_counted(output: &str) {
    let last = output.lines().count().saturating_sub(1);
    let numbers: String = (1..=last).map(|number| format!("{number}\n")).collect();
    assert_safe_eq!(output, format!("{numbers}last {last}\n"));
    assert!(last > 0, "it started again after it was told to stop");
}

/// Sets a flag when it is dropped, so that the threads of a test end also when it fails.
pub struct Stop<'a>(pub &'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// How many rounds of a long proof: `short` in the tests, `GPUN_SOAK_ROUNDS` or `long` in the soak.
pub fn rounds(short: usize, long: usize) -> usize {
    if std::env::var_os("GPUN_SOAK").is_none() {
        return short;
    }
    std::env::var("GPUN_SOAK_ROUNDS").ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(long)
}
