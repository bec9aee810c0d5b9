//! The node daemon.
//!
//! What to do is decided by [`node`], pure: by the [`agent`] from what the controller asks and what the [`ledger`] has, with the
//! [`reports`] that are to be sent. [`daemon`] is the shell around it, [`disk`] keeps the ledger, [`link`] is the stream to the
//! controller, [`watch`] one task a job, [`launcher`] the way from a controller's launch to ours, [`probe`] what the machine has and
//! [`config`] what we are told.
//!
//! The container side: what a launch is ([`spec`]), the folder it lives in ([`jobdir`]), the per-job
//! supervisor and how to talk to it ([`shimlink`]), and what to do when it was killed ([`recover`]).
//!
//! For gpund a launch is: [`jobdir::JobDir::prepare`], [`jobdir::JobDir::shim_command`], then events from `shim.sock`
//! until [`gpun_node::phase::Phase::Ended`]. After a restart: [`recover::inspect`] each folder, reconnect where the shim lives,
//! [`recover::clean_orphan`] where it does not, and once [`recover::sweep`].

mod accounts;
pub mod bundle;
pub mod cgroup;
pub mod config;
pub mod container;
pub mod daemon;
pub mod device;
pub mod disk;
pub mod doctor;
pub mod embed;
mod former;
pub mod gpu;
pub mod hooks;
pub mod hostroot;
pub mod image;
pub mod jobdir;
pub mod launcher;
pub mod leave;
pub mod link;
pub mod measure;
mod names;
pub mod notice;
pub mod owner;
mod pin;
pub mod probe;
mod processor;
pub mod raw;
pub mod recover;
pub mod relay;
#[cfg(test)]
mod released;
mod runtime_error;
pub mod scratch;
pub mod shim_client;
pub mod spec;
pub mod step;
pub mod supervise;
pub mod sys;
pub mod target;
pub mod users;
pub mod vault;
pub mod watch;

#[doc(hidden)]
pub use former::*;
