//! The code that both ends of an SSH connection into a job share. The server itself is this crate's program.

#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod flow;

/// The user name with which the web proxy logs in. Its traffic is not taken for a person's input, because most of it is
/// polls. It reports input by opening a session channel.
pub const PROXY_USER: &str = "gpun:proxy";
