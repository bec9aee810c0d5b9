//! What only the leader does: its loop, launches, mail, and the state that is not replicated.

pub mod event;
pub mod launch;
pub mod mail;
mod pending;
mod planner;
mod reports;
pub mod retention;
pub mod shell;
pub mod stats;
pub mod volatile;
