//! Runs three controllers, their nodes and their users in one seeded process, on turmoil's virtual time (ADR 0045).
//!
//! The store with openraft and RocksDB, the state machine, a leader's whole term and the nodes' sessions are the real
//! code. Sockets, TLS and the jobs' processes are not.

mod allocation;
mod clients;
mod controller;
mod entropy;
mod faults;
mod network;
mod nodes;
mod replica;
mod scenario;
mod tests;
mod world;

pub(crate) use self::{replica::Replica, world::wall_clock};

/// A fault of release 69059f5 that is put back, to show that a run finds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    OneNameForEachUid,
    LeaderNeverHandsOver,
}
