//! Checkpoints, and the moves of jobs between nodes.

pub mod arrival;
pub mod checkpoint;
pub mod grace;
pub mod interval;
pub mod moves;
pub mod own_files;
pub mod quota;
pub mod savable;
pub mod spare;
pub mod transfer;
