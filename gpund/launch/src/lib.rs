//! Describes one attempt of a job as data on disk. The daemon and the job's supervisor share this crate and nothing
//! else.
//!
//! This crate is internal to gpund, which re-exports it as `launch`.

#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod attempts;
pub mod entry;
pub mod error;
pub mod folder;
pub mod gpus;
pub mod node_folders;
pub mod pending_upload;
pub mod project;
pub mod shim_client;
pub mod shim_mode;
pub mod spec;
pub mod testing;
pub mod training;
pub mod usage;
mod vault_rate;
