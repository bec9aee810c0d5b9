//! Accepts connections and finds out who is behind them: users, nodes, other controllers and machines that join.
//!
//! [`listeners`] owns the sockets, and is the place to start reading.

pub mod callers;
pub mod checkpoint_relay;
mod gpu_use;
pub mod http;
pub mod join;
pub mod listeners;
pub mod login_socket;
pub mod nodes;
pub mod peers;
pub mod ports;
pub mod relay;
mod user_names;
