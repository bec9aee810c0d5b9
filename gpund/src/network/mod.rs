//! The daemon's connections: to controllers, and from users, `srun` and the machine's owner.
//!
//! | module | duty |
//! | --- | --- |
//! | [`controller`], `leaders`, `save_limit` | the node's stream to the leading controller |
//! | [`dashboard`] | requests that the controller passes on from the dashboard |
//! | [`steps`], [`relay`] | connections from `srun`, direct or through a controller |
//! | [`owner`] | the socket of the machine's owner |
//! | [`users`], `stand_in` | the controller's sockets, on a machine where no controller runs |

pub mod controller;
pub(crate) mod dashboard;
mod leaders;
pub mod owner;
pub mod relay;
mod save_limit;
mod stand_in;
pub mod steps;
pub mod users;
