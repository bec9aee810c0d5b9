//! The code of `gpund-shim`, which supervises one job, and the clean-up after a supervisor that was killed.

mod control_files;
pub mod hooks;
pub mod recover;
mod round_pause;
pub mod socket;
mod spool_sender;
mod spool_target;
pub mod supervisor;
mod transfers;
pub mod workspace;
