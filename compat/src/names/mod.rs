//! Slurm's names for job states, node states, reasons and errors.

pub mod error;
pub mod job_state;
pub mod node_state;
pub mod reason;
