//! `sshare`: its options and its output.

pub mod options;
pub mod report;
