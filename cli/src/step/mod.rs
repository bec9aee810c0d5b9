//! A step as srun sees it: its tasks at the other end of a socket, their streams, and how they end.

pub mod around;
pub mod components;
pub(crate) mod connection;
pub mod ends;
pub mod follow;
pub mod link;
pub mod mpi;
pub mod program;
pub mod session;
pub mod streams;
pub mod terminal;
pub mod variables;
pub mod wire;
