//! The cluster's replicated state and the commands that change it.
//!
//! A [`State`] holds the jobs, nodes, partitions and accounts. The only way to change it is [`State::apply`], which
//! takes an [`Entry`] of the Raft log and returns an [`Outcome`] for each [`Command`] in it. To learn the crate, read
//! [`spec`], [`job`], [`run`], [`node`] and [`command`], and then [`apply`].
//!
//! # Invariants
//!
//! - The crate is deterministic: it uses no clock, file, network, environment, randomness, hash order or floating
//!   point. The time is stamped into each entry, and ids come from counters in the state. So replicas that apply the
//!   same log are equal to the byte.
//! - Stored logs and records must stay readable and must replay to the same state. The number in `#[n(…)]` is the
//!   stored name of a field or variant, and is never changed or reused (ADR 0002). A rule that changes gets a new
//!   [`version`].
//! - Slurm's notation stays out. The names of states, its messages and its patterns are in `gpun-compat`.
//!
//! # Modules
//!
//! | modules | subject |
//! | --- | --- |
//! | [`id`], [`mod@unit`], [`index_set`], [`shared`] | ids, units, sets of numbers and shared values |
//! | [`spec`], [`layout`], [`dependency`], [`need`] | a job's request, and the nodes that satisfy it |
//! | [`demand`], [`capacity`], [`node_search`], [`name_order`] | what a request takes of one node and of several, and the order of nodes |
//! | [`desks`] | the accounts on lent machines that act as the cluster's people |
//! | [`local_folder`] | the nodes that have the folder of a plain job |
//! | [`job`], [`run`], [`step`], [`job_ref`] | jobs, their attempts and their steps |
//! | [`client`], [`session`] | allocations without a script, and interactive sessions |
//! | [`node`], [`gpu`], [`cuda`], [`lending`] | nodes, their GPUs and drivers, and their owners' terms |
//! | [`processor`] | the processors between which a checkpoint can move |
//! | [`cpus`], [`topology`] | the cores and sockets of a node, and the switches between nodes |
//! | [`partition`], [`reservation`], [`settings`] | the configuration of the cluster |
//! | [`depot`], [`prefetch`] | images and workspaces of jobs, and the images that nodes fetch ahead |
//! | [`arrival`] | the moves that nodes expect, and the nodes that fetch their checkpoints ahead |
//! | [`advice`] | the way to get a refused request accepted |
//! | [`project`] | the data folders and the environment of a sealed job, and the nodes that have them |
//! | [`checkpoint`], [`savable`], [`interval`], [`quota`] | checkpoints, and whether and how often a job is saved |
//! | [`own_files`], [`spare`] | what a job that starts again keeps of its work |
//! | [`training`] | jobs whose programs save their training, and resume on other GPUs |
//! | [`reboot`] | reboots of nodes at an operator's request |
//! | [`moves`], [`shortage`] | why a job left its node or could not start there, and how much work it lost |
//! | [`accounting`] | accounts, users, associations and qualities of service |
//! | [`priority`], [`share`], [`preempt`] | priority weights, past usage and the rules of preemption |
//! | [`queue`] | the index of pending jobs |
//! | [`command`], [`outcome`], [`version`] | log entries, their results and their versions |
//! | [`state`], [`apply`], [`check`] | the state, how an entry changes it, and its invariants |
//! | [`authz`] | who may do what |
//! | [`bounds`], [`footprint`] | size limits for one submission and for all jobs of a user |
//! | [`long_parts`] | the parts of a request that are kept on disk only |
//! | [`machine`], [`logins`] | the cluster's trusted machines, and logouts of the dashboard |
//! | [`mail`], [`notice`], [`message`] | notifications about jobs, and messages to them |
//! | [`cron`] | recurring jobs and their tables |
//! | [`desired`] | the list of jobs that a node must run |
//! | [`view`], [`stats`] | the records and counters that clients receive |
//! | [`history`], [`audit`] | the records of ended jobs, and the audit trail |
//! | [`mirror`] | how records are kept on disk |
pub mod accounting;
pub mod apply;
pub mod authz;
pub mod check;
mod cluster;
pub mod cron;
mod jobs;
mod log;
mod placement;
mod reporting;
mod requests;
mod saving;
pub mod state;
pub mod step;
pub mod testing;
pub mod training;
mod values;

// The folders group the files by subject. A module's path does not name its folder: it is `gpun_core::job`.
use cluster::{access, depot_store, primary};
pub use cluster::{
    cpus, cuda, desired, desks, gpu, lending, logins, machine, node, partition, people, processor, reboot, reservation,
    settings, topology,
};
pub use jobs::{client, delivery, job, job_ref, mail, message, notice, rehearsal, run, session};
use log::change;
pub use log::{command, mirror, outcome, version};
use placement::lots;
pub use placement::{
    capacity, demand, local_folder, need, node_search, preempt, prefetch, priority, queue, share, shortage, slice,
    tenant,
};
pub use reporting::{audit, gpu_history, gpu_use, history, stats, task_usage, view};
pub use requests::{advice, bounds, dependency, depot, footprint, handover, layout, long_parts, project, spec};
pub use saving::{arrival, checkpoint, grace, interval, moves, own_files, quota, savable, spare, transfer};
use values::calendar;
pub use values::{id, index_set, name_order, shared, unit};

pub use command::{Command, Entry};
pub use id::{AssocId, Attempt, Digest, JobId, NodeId, QosId, RequestId};
pub use index_set::IndexSet;
pub use outcome::{Outcome, Refusal};
pub use shared::Shared;
pub use state::State;
pub use unit::{MemoryMib, TimeLimit, TimeMs};
