//! Describes one attempt of a job as data on disk. The daemon and the job's supervisor share this module and nothing
//! else.

pub mod attempts;
pub mod error;
pub mod folder;
pub mod gpus;
pub mod node_folders;
pub(crate) mod parcel;
pub mod project;
pub mod shim_client;
pub mod shim_mode;
pub mod spec;
#[doc(hidden)]
pub mod testing;
pub mod training;
pub(crate) mod usage;
