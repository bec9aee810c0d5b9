//! Jobs, their attempts, and what their users are told.

pub mod client;
pub mod delivery;
pub mod job;
pub mod job_ref;
pub mod mail;
pub mod message;
pub mod notice;
pub mod rehearsal;
pub mod run;
pub mod session;
