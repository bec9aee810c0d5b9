//! `squeue`: its options, the fields that `-o` and `-O` name, and its output.

pub mod fields;
pub mod json;
pub mod options;
pub mod report;
pub mod steps;
