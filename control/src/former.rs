//! Names that released versions had, so that programs written against them still compile. New code does not use them.

pub mod depot {
    pub use crate::depot::{PrimaryFacts as KeeperFacts, primary_among as keeper_among};
}
