//! The paths and names that released versions had, so that programs written against them still compile. New code must
//! not use them.

pub mod attempts {
    pub use crate::attempts::AttemptStore as Disk;
}

pub mod gpus {
    pub use crate::gpus::{GpuKind as Sort, GpuSet as Found, GpuUnit as Unit, JobGpus as Given, SavePermit as Permit};
}

pub mod spec {
    pub use crate::spec::{
        CheckpointTools as Means, DepotImage as InDepot, MoveFacts as Moves, VaultLocation as Place,
        VaultRateLimit as Pace,
    };
}
