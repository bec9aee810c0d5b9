//! Answers to queries.

pub mod causes;
pub mod estimate;
pub mod filter;
mod hints;
pub mod lines;
pub mod listing;
pub mod records;
mod selection;
pub mod views;
