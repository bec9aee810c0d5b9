//! The way to the Raft log, and what its entries mean.

pub mod app;
pub mod freeing;
pub mod long;
pub mod propose;
