//! Nodes, machines and the cluster's configuration.

pub(crate) mod access;
pub mod cpus;
pub mod cuda;
pub(crate) mod depot_store;
pub mod desired;
pub mod desks;
pub mod gpu;
pub mod lending;
pub mod logins;
pub mod machine;
pub mod node;
pub mod partition;
pub mod people;
pub(crate) mod primary;
pub mod processor;
pub mod reboot;
pub mod reservation;
pub mod settings;
pub mod topology;
