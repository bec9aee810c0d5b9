//! The commands of `cargo xtask`. A module's `Options` is its command line, and its `run` is the entry point.

pub mod book;
pub mod build;
pub mod check;
pub mod ci;
pub mod demo;
pub mod env;
pub mod fuzz;
pub mod gpu;
pub mod load;
pub mod man;
pub mod package;
pub mod plan_time;
pub mod setup;
pub mod soak;
pub mod suite;
pub mod test;
pub mod vm;
