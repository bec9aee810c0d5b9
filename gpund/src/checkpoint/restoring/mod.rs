//! Checks a checkpoint, fits it to this machine, and restores the job.

pub(super) mod cached_files;
pub(super) mod foreign;
pub(super) mod labels;
pub(super) mod lost_folders;
pub(super) mod masks;
pub(super) mod mounts;
pub(super) mod optional;
pub(super) mod restore;
pub(super) mod seccomp;
