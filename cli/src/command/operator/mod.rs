//! gpun's commands for those who run a cluster.

pub(super) mod announce;
pub(super) mod audit;
pub(super) mod bar;
pub mod controller;
pub mod down;
pub mod import;
pub(super) mod install_links;
pub(super) mod invite;
pub(super) mod logs;
pub mod machines;
pub(super) mod people;
pub(crate) mod reload;
pub(super) mod report;
pub(super) mod sim;
pub mod status;
pub mod up;
