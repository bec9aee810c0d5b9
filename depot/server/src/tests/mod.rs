//! Tests the path of a sealed job's files with the real code of the depot, the node and the sync agent.
//!
//! The three are connected by sockets, on a cluster whose log is a file ([`world`]). [`cases`] and [`access`] test
//! chosen situations. [`rules`] tests random ones, which it builds from [`operations`], [`kill`] and [`sent`].

mod access;
mod bulk;
mod cases;
mod checkpoints;
mod copy;
mod data;
mod handover;
mod in_store;
mod instants;
mod kill;
mod losses;
mod operations;
mod outliving;
mod packs;
mod pins;
mod rules;
mod sent;
mod successors;
pub(crate) mod training;
mod transfers;
pub(crate) mod unreadable;
mod world;
