//! Builds the answers to queries. Nothing here changes the state.

pub(crate) mod causes;
mod closed_nodes;
pub(crate) mod cluster;
pub(crate) mod estimate;
pub(crate) mod filter;
pub(super) mod hints;
pub(crate) mod jobs;
pub(crate) mod lines;
pub(crate) mod listing;
pub(crate) mod records;
mod selection;
pub(crate) mod trail;
pub(crate) mod views;
