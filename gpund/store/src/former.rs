//! The paths and names that released versions had, so that programs written against them still compile. New code must
//! not use them.

pub mod vault {
    pub use crate::vault::{StoredCheckpoint as Stored, VaultLocation as Place, VaultRateLimit as Pace};

    pub mod direct {
        pub use crate::vault::direct::VaultServer as Desk;
    }
}
