//! One binary, `gpun`, with Slurm's command names as links: one file for each command below [`command`].
//!
//! `sbatch` is called in loops, so its start counts. There is no thread, no log set-up and no user directory on the way of
//! a command; the controller is asked through [`gpun_proto::quick`].

pub mod allocation;
pub mod args;
pub mod cluster;
pub mod command;
pub mod controller;
pub mod daemon;
pub mod display;
pub mod environment;
mod handover;
mod hostnames;
pub mod login;
mod man;
pub mod nodefile;
mod out;
pub mod people;
mod service;
pub mod slurm;
mod step;
mod steps;

pub use command::run;
