//! What the demo, the end-to-end tests, the benches and the long suites share to run real clusters on one machine.
//!
//! This crate is internal. It drives the built programs and links none of our crates, so it compiles in seconds.

mod cluster;
pub mod disk;
pub mod garage;
mod namespaces;
pub mod processes;
pub mod shell;
pub mod wait;

pub use self::{cluster::Cluster, namespaces::Namespaces};
