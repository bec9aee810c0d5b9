//! All that others say to the daemon: controllers, users, `srun` and the machine's owner.

pub mod controller;
pub mod dashboard;
mod leaders;
pub mod owner;
pub mod relay;
mod stand_in;
pub mod steps;
pub mod users;
