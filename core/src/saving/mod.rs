//! Checkpoints, and the moves of jobs between nodes.

pub mod arrival;
pub mod checkpoint;
pub mod grace;
pub mod interval;
pub mod moves;
pub mod quota;
pub mod savable;
