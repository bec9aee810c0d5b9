//! Names that released versions had, so that programs written against them still compile. New code does not use them.

pub use crate::checkpoint::EvictionNotice as TakenBack;
