//! Public items of released versions that nothing here uses any more. They stay so that programs written against them
//! still compile.

pub mod hpack;
