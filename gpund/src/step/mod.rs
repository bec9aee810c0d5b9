//! Steps on this node: srun proves with a token that a step is its own, and a process of its own, `gpund-shim step`, runs it.
//!
//! | module | noun |
//! | --- | --- |
//! | [`keeper`] | which steps may be started, run, or have ended |
//! | [`ahead`] | a step's process until it may begin |
//! | [`run`] | the process that runs one step: its tasks, their streams, srun at the other end |
//! | [`grant`] | what a step may use of the node |
//! | [`line`] | the conversation with srun, which outlives its connections |
//! | [`returns`] | how a new connection of a step that runs reaches its process |
//! | [`away`] | steps stand still while their job is saved, and go on elsewhere |
//! | [`own_container`] | a container of a step's own |
//! | [`pmi`] | what the tasks of an MPI program ask the node |
//! | `ssh` | a step that is a connection to the job's SSH server |
//! | [`talk`] | what goes between the tasks and srun |
//! | [`task`] | one task: its pipes or its terminal |
//! | `terminal` | a task's terminal, which is saved with its job |
//! | `placed` | the container and the control group in which a step runs |
//! | `lineage` | which processes a task has started |
//! | [`status`] | what process 1 and the tasks say of them |
//! | [`watchers`] | who looks on at a step |
//! | [`record`] | how a step ended, as a file |

pub mod ahead;
pub mod away;
pub mod grant;
pub mod keeper;
pub mod line;
mod lineage;
pub mod own_container;
mod placed;
pub mod pmi;
pub mod record;
pub mod returns;
pub mod run;
mod ssh;
pub mod status;
mod talk;
pub mod task;
mod terminal;
pub mod watchers;

#[doc(hidden)]
pub use crate::former::step::*;
