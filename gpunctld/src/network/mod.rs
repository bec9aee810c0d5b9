//! Who comes in, and as whom: users, nodes, other controllers and machines that join.

mod callers;
pub mod http;
pub mod join;
pub mod listeners;
pub mod nodes;
pub mod peers;
pub mod ports;
pub mod relay;
