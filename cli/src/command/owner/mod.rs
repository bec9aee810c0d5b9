//! gpun's commands for those who lend a machine.

pub mod doctor;
pub mod drain;
pub mod join;
pub(super) mod leave;
pub(super) mod policy;
pub(super) mod resume;
pub(super) mod slurm_hooks;
pub(super) mod take;
