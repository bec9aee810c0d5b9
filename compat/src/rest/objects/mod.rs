//! Converts the controller's views into the objects of Slurm's answers.
//!
//! Each object has the fields of all versions. A field whose type differs between versions has its type of v0.0.42.

mod cluster;
mod conf;
mod jobs;
mod statistics;

pub use cluster::{license, node, partition, reservation, reservation_description};
pub use conf::conf;
pub use jobs::{job, job_state, record, resources};
pub use statistics::{db_diag, diag, shares};
