//! Runs the steps that `srun` starts on this node.
//!
//! srun connects to gpund, and proves with a token that the step is its own. gpund passes the connection to a new
//! process, `gpund-shim step`, which runs the step to its end.
//!
//! | module | runs in | duty |
//! | --- | --- | --- |
//! | [`manager`] | gpund | admits connections, and reports the ends of steps |
//! | [`ahead`] | both | holds a step's process until it may begin |
//! | [`grant`] | both | the CPUs and memory of a step |
//! | [`record`] | both | a step's files, among them its end |
//! | [`handover`] | both | passes later connections to a step's process |
//! | [`away`] | dump, step | pauses steps while their job is saved, and continues them elsewhere |
//! | [`run`] | step | the entry points of the process |
//! | `prepared`, [`task`] | step | create the tasks' pipes and files |
//! | `running`, [`status`] | step | follow the tasks |
//! | `placed`, `lineage` | step | the container and cgroup of the tasks |
//! | `streams`, `terminal` | step | forward the tasks' input and output |
//! | `talk`, [`line`](mod@line) | step | the conversation with srun, which outlives its connections |
//! | [`watchers`] | step | `sattach` |
//! | [`own_container`] | step | `srun --container-image` |
//! | `enroot` | step | `enroot list` for named containers |
//! | `image_settings` | step | the environment and working folder of the job's image |
//! | [`pmi`] | step | the servers through which MPI tasks find each other |
//! | `ssh` | step | a step that is a connection to the job's SSH server |
//! | [`x11`] | dump, step | the display of `srun --x11` |

pub mod ahead;
pub mod away;
mod enroot;
pub mod grant;
pub(crate) mod handover;
mod image_settings;
pub mod line;
mod lineage;
pub(crate) mod manager;
pub(crate) mod own_container;
mod placed;
pub mod pmi;
mod prepared;
pub mod record;
pub mod run;
mod running;
mod ssh;
pub mod status;
mod streams;
mod talk;
pub mod task;
mod terminal;
pub(crate) mod watchers;
pub(crate) mod x11;
