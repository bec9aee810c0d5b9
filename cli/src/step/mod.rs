//! The client's side of a job step, shared by `srun`, `sattach`, `sbcast` and `gpun ssh`.
//!
//! A step passes through these modules:
//!
//! 1. [`program`] parses the command line, allocates a job if necessary, and asks the controller for the step.
//!    [`variables`], [`mpi`], [`components`] and [`around`] build the tasks' environments and commands.
//! 2. [`wire`] connects to a node and authenticates. [`link`] keeps the conversation with that node alive when the
//!    connection breaks, and uses [`follow`] when the job moves to another node.
//! 3. [`session`] forwards input, output and signals until all tasks have ended. It writes the output through
//!    [`streams`] and collects exit statuses in [`ends`].

pub(crate) mod around;
pub(crate) mod components;
pub(crate) mod connection;
pub(crate) mod ends;
pub(crate) mod follow;
pub(crate) mod link;
pub(crate) mod mpi;
pub(crate) mod program;
pub(crate) mod session;
pub(crate) mod signals;
pub(crate) mod streams;
pub(crate) mod terminal;
pub(crate) mod variables;
pub(crate) mod wire;
pub(crate) mod x11;

/// A node's name and the ranks of the step's tasks on that node.
pub(crate) type NodeTasks = (String, Vec<u32>);
