//! Builds the answers to queries. Nothing here changes the state.

pub mod causes;
mod closed_nodes;
pub mod cluster;
pub mod estimate;
pub mod filter;
pub(super) mod hints;
pub mod jobs;
pub mod lines;
pub mod listing;
pub mod records;
mod selection;
pub(crate) mod trail;
pub mod views;
