//! What both ends of an SSH connection into a job need. The server itself is this crate's program.

pub mod flow;
