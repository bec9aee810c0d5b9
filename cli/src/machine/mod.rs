//! Manages this machine's part of a cluster: its folder, its daemons and its systemd service.

pub(crate) mod backup;
pub mod checks;
pub(crate) mod controllers;
pub mod daemon;
pub(crate) mod depot_copy;
pub mod eviction;
pub(crate) mod first_policy;
pub mod folder;
pub(crate) mod handover;
pub(crate) mod hostnames;
pub(crate) mod imported_keys;
pub(crate) mod lab;
pub(crate) mod lab_cluster;
pub mod links;
pub mod membership;
pub mod nodefile;
pub(crate) mod outbox;
pub(crate) mod own_cluster;
pub(crate) mod policy_names;
pub mod progress;
pub(crate) mod reach;
pub(crate) mod service;
pub(crate) mod settings;
pub mod slurmconf;
pub mod start;
pub mod stop;
