//! Names that released versions had, so that programs written against them still compile. New code does not use them.

pub use crate::sync_agent as porter;

pub mod walk {
    pub use crate::walk::ListingPurpose as Way;
}

pub mod sync_agent {
    pub use crate::sync_agent::SyncAgent as Porter;
}

pub mod attempt {
    pub use crate::attempt::{ContentPin as ContentHold, PINS as HOLDS};
}
