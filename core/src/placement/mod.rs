//! The rules that admission, the planner and `apply` share on where and when a job may run.

pub mod capacity;
pub mod demand;
pub(crate) mod feature;
pub mod local_folder;
pub(crate) mod lots;
pub mod need;
pub mod node_search;
pub mod preempt;
pub mod prefetch;
pub mod priority;
pub mod queue;
pub mod share;
pub mod shortage;
pub mod slice;
pub mod tenant;
