//! The `gpun` program. It also acts as Slurm's commands when it is called through links with their names.
//!
//! Each command has a file below [`command`]. The code that commands share is in [`job`], `step` and [`machine`].
//!
//! Scripts call `sbatch` in loops, so start-up time matters. A command starts no thread, sets up no logging and
//! consults no user directory unless it needs to. It calls the controller through the blocking client in
//! [`gpun_proto::quick`].

#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

mod catalog;
pub mod cluster;
pub mod command;
mod confined;
pub mod controller;
mod desk;
pub mod display;
mod getent;
mod gpus;
mod history;
pub mod job;
pub mod machine;
mod man;
mod out;
pub(crate) mod people;
mod random;
pub mod slurm;
mod step;
mod steps;
mod zone;

pub use command::run;
