//! The node daemon.
//!
//! [`gpun_node`] decides what happens to each job; [`daemon`] is the loop around it. Imports go down this table only.
//!
//! | module | duty |
//! | --- | --- |
//! | [`daemon`], [`doctor`], [`launcher`], [`config`], [`watch`], [`measure`], [`scratch`], [`porters`], [`outbox`] | the daemon itself |
//! | [`network`] | connections to controllers, users, `srun` and the owner |
//! | [`shim`] | the supervisor of one job |
//! | [`checkpoint`] | saving and restoring a job |
//! | [`step`] | the tasks of `srun` |
//! | [`container`] | from a launch to a bundle, and its start |
//! | [`gpu`] | finding and watching GPUs |
//! | [`launch`], [`event`], [`eviction`], [`notice`] | data that those share |
//! | [`sys`] | the machine |

pub mod checkpoint;
pub mod config;
pub mod container;
pub mod daemon;
mod disk_use;
pub mod doctor;
pub mod event;
pub mod eviction;
mod former;
pub mod gpu;
pub mod launch;
pub mod launcher;
pub mod measure;
pub mod network;
pub mod notice;
pub mod outbox;
pub mod output;
pub mod policy;
pub mod porters;
#[cfg(test)]
mod released;
pub mod scratch;
pub mod shim;
pub mod step;
pub mod sys;
pub mod watch;

#[doc(hidden)]
pub use former::*;
