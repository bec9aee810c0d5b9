//! The truth: ids, units, jobs, nodes, partitions; `State`, `Command`, `apply`, `authz` and `check`. Pure.
//!
//! Nothing here reads a clock, a file, the network, the environment or chance: time comes stamped in the entry and ids come
//! from counters in [`State`]. Maps are ordered, numbers are whole, and a second replica that is fed the same log is equal to
//! the byte. Slurm's texts never enter: names of states, messages and patterns live in `gpun-compat`.
//!
//! | module | noun |
//! | --- | --- |
//! | [`id`], [`unit`], [`index_set`] | ids, units, sets of numbers |
//! | [`spec`], [`layout`], [`dependency`] | what a user asked for, of the cluster and of other jobs |
//! | [`job`], [`run`], [`node`], [`partition`], [`settings`] | what the cluster holds |
//! | [`depot`] | images and workspaces of jobs |
//! | [`client`] | allocations without a script |
//! | [`accounting`] | accounts, users, associations, qualities of service |
//! | [`priority`], [`share`], [`preempt`] | the site's weights, what users have used, and who gives way to whom |
//! | [`queue`] | the index of waiting jobs |
//! | [`savable`], [`interval`] | whether and how often a job is saved |
//! | [`command`], [`outcome`] | what may change it, and the answers |
//! | [`state`], [`apply`] | the whole, and how an entry changes it |
//! | [`authz`] | who may do what |
//! | [`bounds`], [`footprint`] | how large a submission may be, and all jobs of a user together |
//! | [`long`] | what of a request is kept on disk only |
//! | [`check`] | every invariant |
//! | [`machine`], [`logins`] | who belongs to the cluster, and who has logged out of the dashboard |
//! | [`history`] | what is kept of ended jobs |
//! | [`desired`] | what each node shall run |
//! | [`stats`] | what was done so far |
//! | [`mirror`] | how records are kept on disk |

#![warn(missing_docs)]

pub mod accounting;
pub mod apply;
pub mod authz;
pub mod bounds;
mod change;
pub mod check;
pub mod checkpoint;
pub mod client;
pub mod command;
pub mod dependency;
pub mod depot;
pub mod desired;
pub mod footprint;
mod former;
pub mod gpu;
pub mod history;
pub mod id;
pub mod index_set;
pub mod interval;
pub mod job;
pub mod job_ref;
pub mod layout;
pub mod lending;
pub mod logins;
pub mod long;
mod lower;
pub mod machine;
pub mod mail;
pub mod mirror;
pub mod moves;
pub mod need;
pub mod node;
pub mod outcome;
pub mod partition;
pub mod preempt;
pub mod priority;
pub mod queue;
pub mod quota;
pub mod reservation;
pub mod run;
pub mod savable;
pub mod session;
pub mod settings;
pub mod share;
pub mod shared;
pub mod spec;
pub mod state;
pub mod stats;
pub mod step;
#[doc(hidden)]
pub mod testing;
pub mod unit;
pub mod version;
pub mod view;

pub use command::{Command, Entry};
pub use id::{AssocId, Attempt, Digest, JobId, NodeId, QosId, RequestId};
pub use index_set::IndexSet;
pub use outcome::{Outcome, Refusal};
pub use shared::Shared;
pub use state::State;
pub use unit::{MemoryMib, TimeLimit, TimeMs};
