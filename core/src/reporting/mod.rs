//! The records and counters that clients read.

pub mod audit;
pub mod gpu_history;
pub mod gpu_use;
pub mod history;
pub mod stats;
pub mod task_usage;
pub mod view;
