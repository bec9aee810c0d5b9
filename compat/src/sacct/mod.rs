//! `sacct`: its options, the fields that `--format` names, and its output.

pub mod fields;
pub mod json;
pub mod options;
pub mod report;
pub(crate) mod usage;
