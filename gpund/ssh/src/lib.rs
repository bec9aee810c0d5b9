//! The code that both ends of an SSH connection into a job share. The server itself is this crate's program.

#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod flow;
mod former;
