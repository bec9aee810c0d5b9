//! Answers to queries.

pub mod causes;
pub mod estimate;
pub mod filter;
pub mod listing;
pub mod records;
pub mod views;
