//! One binary, `gpun`, with Slurm's command names as links: one file for each command below [`command`]. What they share
//! is in [`job`], `step` and [`machine`].
//!
//! `sbatch` is called in loops, so its start counts. There is no thread, no log set-up and no user directory on the way of
//! a command; the controller is asked through [`gpun_proto::quick`].

mod catalog;
pub mod cluster;
pub mod command;
pub mod controller;
pub mod display;
mod former;
mod getent;
mod gpus;
mod history;
pub mod job;
pub mod machine;
mod man;
mod out;
pub mod people;
mod random;
pub mod slurm;
mod step;
mod steps;
mod zone;

pub use command::run;

#[doc(hidden)]
pub use former::*;
