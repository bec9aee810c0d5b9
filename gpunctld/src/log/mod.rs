//! Connects the cluster's state to the Raft log: [`propose`] writes commands into it, and [`app`] applies its entries.

pub(crate) mod app;
mod debug;
pub(crate) mod freeing;
pub(crate) mod long_parts;
pub(crate) mod propose;
