//! The options of `srun`, `sattach` and `sbcast`.

pub mod bind;
mod gpus;
pub mod multi_prog;
pub mod parts;
pub mod sattach;
pub mod sbcast;
mod size;
pub mod srun;
mod variables;
