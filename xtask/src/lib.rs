//! The project's tasks, run as `cargo xtask COMMAND`. Each command has a module in `commands/`.
//!
//! This crate is internal, and links none of the product's crates. It therefore builds in seconds, and a broken crate never
//! stops the checks that would report it.

mod axe;
mod borders;
pub mod clients;
pub mod commands;
mod conda;
pub mod context;
mod deny;
mod lint;
mod metadata;
pub mod parts;
pub mod rocksdb;
mod runner;
mod tidy;
mod tool;
mod vm;
