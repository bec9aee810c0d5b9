//! `sshare`: its options and its output. The other texts about shares and budgets are here too: those of `scontrol show
//! assoc_mgr` and of `gpun why`.

pub mod assoc_mgr;
pub mod budget;
pub mod options;
pub mod report;
mod usage;
