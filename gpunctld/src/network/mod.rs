//! Accepts connections and finds out who is behind them: users, nodes, other controllers and machines that join.
//!
//! [`listeners`] owns the sockets, and is the place to start reading.

pub(crate) mod callers;
pub(crate) mod checkpoint_relay;
mod gpu_use;
pub(crate) mod http;
pub(crate) mod join;
pub(crate) mod listeners;
pub(crate) mod login_socket;
pub(crate) mod nodes;
pub(crate) mod peers;
pub(crate) mod ports;
pub(crate) mod relay;
mod user_names;
