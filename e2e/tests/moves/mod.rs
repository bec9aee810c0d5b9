//! Jobs that leave a node and continue on another.

mod drain;
pub(crate) mod gpu_moves;
mod node_disk;
mod notices;
mod own_saves;
mod policy;
mod private_files;
mod servers;
mod survive;
mod waiting;
