//! Mounts a sealed job's data folders and environment from the node's cache, [`gpund_store::data`].

mod conda_variables;
mod dropped;
pub(super) mod environment;
pub(super) mod mounts;
pub(crate) mod substitutes;

pub(crate) use self::dropped::{describe_dropped_files, named_caches};
