//! `scontrol`: its options, the blocks of `show`, and `update` as data.

pub mod config;
pub mod job;
pub mod json;
pub mod license;
pub mod node;
pub mod options;
pub mod partition;
pub mod reservation;
pub mod reservation_keys;
pub mod step;
pub mod update;
