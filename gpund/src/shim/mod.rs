//! What runs in `gpund-shim`, the supervisor of one job, and the clean-up after one that was killed.

pub mod hooks;
pub mod recover;
pub mod socket;
pub mod supervisor;
pub mod workspace;
