//! gpun's commands for those who run jobs.

pub mod checkpoint;
pub(super) mod checkpoints;
pub(super) mod devices;
pub(super) mod extend;
pub(super) mod login;
pub(super) mod notebook;
pub(super) mod publish;
pub(super) mod rehearse;
pub(super) mod restore;
pub(super) mod session;
pub(super) mod signin;
pub(super) mod ssh;
pub(super) mod ssh_config;
pub(super) mod token;
pub(super) mod top;
pub(super) mod web;
pub mod why;
pub(super) mod workspace;
