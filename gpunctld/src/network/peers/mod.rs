//! The traffic between controllers. It arrives at the address that nodes dial too, so that a controller has only one.

mod raft;

pub(crate) use raft::{RaftTransport, read_message, serve_messages, serve_snapshot, write_message};
