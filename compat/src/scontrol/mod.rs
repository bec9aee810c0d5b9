//! The text side of `scontrol`: its options, the blocks that `show` prints, and the parsers of `update` and `create`.

pub mod config;
pub mod job;
pub mod json;
pub mod license;
pub mod node;
pub mod options;
pub mod partition;
pub mod pids;
pub mod reservation;
pub mod reservation_keys;
pub mod step;
pub mod topology;
pub mod update;
