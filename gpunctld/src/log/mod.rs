//! Connects the cluster's state to the Raft log: [`propose`] writes commands into it, and [`app`] applies its entries.

pub mod app;
mod debug;
pub mod freeing;
pub mod long_parts;
pub mod propose;
