//! What gpunion's programs share on one machine: the cluster's folder, its sockets, and the daemons' log.
//!
//! This crate is internal. Programs of different versions use one folder during an upgrade, so the names and formats of
//! its files do not change.

#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod awaited_copies;
pub mod distribution;
pub mod file;
pub mod folders;
pub mod gres;
pub mod log;
pub mod mountinfo;
pub mod outage;
pub mod sockets;

/// The version that the programs show. Only packages and `cargo xtask build --release` name the commit, since each new
/// value rebuilds everything.
pub const VERSION: &str = match option_env!("GPUN_PACKAGE_VERSION") {
    Some(version) => version,
    None => concat!(env!("CARGO_PKG_VERSION"), "-dev"),
};
