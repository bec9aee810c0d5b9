//! Sealed jobs and their files.

mod apart;
mod data;
mod depot_disk;
mod depot_traffic;
pub(crate) mod lost_depot;
mod lost_machine;
mod project_hints;
mod registry;
mod running_files;
mod sealed;
mod workspace;
