//! Names that released versions had, so that programs written against them still compile. New code does not use them.

pub mod depot;
