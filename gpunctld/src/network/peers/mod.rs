//! How controllers speak with each other.
//!
//! They come in where nodes dial too: a controller has one address.

mod raft;

pub use raft::{Wire, read_message, serve_messages, serve_snapshot, write_message};
