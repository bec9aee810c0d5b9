//! The options of `srun`, `sattach` and `sbcast`.

pub mod bind;
pub mod multi_prog;
pub mod sattach;
pub mod sbcast;
pub mod srun;
