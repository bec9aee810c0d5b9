//! The node daemon.
//!
//! [`gpun_node`] decides what happens to each job, and [`daemon`] is the loop around it. Imports go only down this
//! table, or stay within a row.
//!
//! | module | duty |
//! | --- | --- |
//! | [`daemon`], [`doctor`], [`launcher`], [`config`] | the daemon itself |
//! | [`supervisor_link`], [`measure`], [`scratch`], [`outbox`] | the daemon's background work |
//! | [`network`] | connections to controllers, users, `srun` and the owner |
//! | [`output`], [`sync_agents`], `as_user` | children that work as a user |
//! | `desk` | what the accounts of a machine that is apart have submitted |
//! | [`shim`] | the supervisor of one job |
//! | [`checkpoint`] | saving and restoring a job |
//! | [`step`] | the tasks of `srun` |
//! | [`container`] | from a launch to a bundle, and its start |
//! | [`gpund_store`] | the vault, the caches, and room on the disks |
//! | [`policy`] | the owner's terms, and what they mean for the guests |
//! | `claims` | what the owner has taken back, by name |
//! | [`gpu`] | finding and watching GPUs |
//! | [`launch`], [`child_report`], [`event`], [`eviction`], [`notice`] | data that the modules above share |
//! | [`sys`] | system calls, cgroups and facts about the machine |

#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

mod as_user;
mod cgroup_names;
pub mod checkpoint;
pub mod child_report;
mod claims;
pub mod config;
pub mod container;
pub mod daemon;
mod desk;
mod disk_use;
pub mod doctor;
pub mod event;
pub(crate) mod eviction;
pub mod gpu;
pub mod launcher;
pub mod measure;
pub mod network;
pub mod notice;
pub mod offline;
pub mod outbox;
pub mod output;
pub(crate) mod policy;
#[cfg(test)]
mod released;
mod sampler;
pub mod scratch;
pub mod shim;
pub mod step;
pub(crate) mod supervisor_link;
pub mod sync_agents;

pub use {gpund_launch as launch, gpund_sys as sys};
