//! Log entries, their results and versions, and the records on disk.

pub(crate) mod change;
pub mod command;
mod identity;
pub mod mirror;
pub mod outcome;
pub mod version;
