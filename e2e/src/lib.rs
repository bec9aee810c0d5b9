//! The harness of the end-to-end tests, which run real daemons, commands and containers, and kill them at any moment.
//!
//! [`Controller`] runs a controller alone, for tests of the log. [`Cluster`] is a whole cluster as `gpun up` creates
//! it, and [`Campus`] spreads one over four simulated machines. Each lives in a folder of its own, and stops the
//! processes that it started by pid. The daemons come from the target folder, so they must be built first, by `cargo
//! xtask test` or `cargo build --workspace`.
//!
//! Helpers panic when something fails or a wait times out, which fails the test.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used)] // Panicking is how a test fails.

mod account;
pub mod browser;
mod bucket;
mod campus;
mod clock;
mod cluster;
mod controller;
pub mod dashboard;
mod disk;
pub mod gpus;
pub mod guide;
mod history;
pub mod http;
mod image;
pub mod lab;
mod laptop;
mod leftovers;
pub(crate) mod linear;
mod machines;
mod registry;
mod terminal;
mod traffic;

use std::{
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

pub use account::{Account, add_account};
pub use bucket::Bucket;
pub use campus::{Campus, LinkDirection, Site};
pub use clock::Clock;
pub use cluster::{Cluster, Ran, User, processes};
pub use controller::{Controller, submit};
pub use disk::Disk;
pub use gpun_testkit::wait::poll;
pub use history::History;
pub use image::small_image;
pub use laptop::Laptop;
pub use leftovers::Leftovers;
pub use machines::{CONTROLLER, Machine, Network};
pub use registry::Registry;
pub use terminal::Terminal;
pub use traffic::pause_traffic;

/// Returns the path of one of our programs in this test's target folder. Panics if it has not been built.
pub fn program(name: &str) -> PathBuf {
    let own = std::env::current_exe().expect("this test has a path");
    // Cargo puts test programs into `build/PACKAGE/HASH/out`, below the others.
    let levels = if own.with_file_name("").ends_with("out") { 5 } else { 1 };
    let dir = own.ancestors().nth(levels).expect("the target folder");
    let path = dir.join(name);
    assert!(
        path.exists(),
        "{} is not built: run `cargo xtask test`, or `cargo build --workspace` first",
        path.display()
    );
    path
}

/// The default limit of every wait. It is generous, because it only has to end a hang and does not test speed.
pub const DEADLINE: Duration = Duration::from_secs(120);

/// Calls `done` until it returns a value. After [`DEADLINE`] it panics, with `what` in the message.
#[track_caller]
pub fn wait_until<T>(what: &str, done: impl FnMut() -> Option<T>) -> T {
    wait_for(what, DEADLINE, done)
}

/// Waits like [`wait_until`], but with `longest` as the limit.
#[track_caller]
pub fn wait_for<T>(what: &str, longest: Duration, done: impl FnMut() -> Option<T>) -> T {
    let Some(value) = poll(longest, done) else { panic!("{what}: not after {} s", longest.as_secs()) };
    value
}

/// A shell line that prints 1, 2, 3 and so on until the file `stop` exists, then `last` and the last number.
pub const COUNT: &str = "i=0; until [ -e stop ]; do i=$((i+1)); echo $i; sleep 0.05; done; echo last $i";

/// Checks that the output of [`COUNT`] has no gap and no repeat.
#[track_caller]
pub fn assert_counted(output: &str) {
    let last = output.lines().count().saturating_sub(1);
    let numbers: String = (1..=last).map(|number| format!("{number}\n")).collect();
    assert_eq!(output, format!("{numbers}last {last}\n"));
    assert!(last > 0, "it started again after it was told to stop");
}

/// A guard that sets a flag on drop, so that a test's threads stop even if the test panics.
pub struct Stop<'a>(pub &'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns the number of rounds for a soak test. That is `short` in an ordinary run. With `GPUN_SOAK` set it is
/// `GPUN_SOAK_ROUNDS`, or `long` by default.
pub fn rounds(short: usize, long: usize) -> usize {
    if std::env::var_os("GPUN_SOAK").is_none() {
        return short;
    }
    std::env::var("GPUN_SOAK_ROUNDS").ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(long)
}

/// Returns the `gpun` of each release whose folder `cargo xtask soak` has put into this variable.
pub fn released_gpuns(variable: &str) -> Vec<PathBuf> {
    let folders = std::env::var_os(variable).expect("`cargo xtask soak` has built the release");
    std::env::split_paths(&folders).map(|folder| folder.join("gpun")).collect()
}

/// Like [`released_gpuns`], for a variable that names one release.
pub fn released_gpun(variable: &str) -> PathBuf {
    released_gpuns(variable).remove(0)
}
