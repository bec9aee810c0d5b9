//! The JSON of lists of jobs, beside [`super::super::types::Jobs`].

use serde::Serialize;

/// The tasks of an array that one row of a table represents. Only those that match the filters count.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(crate) struct ArrayTasks {
    /// The id of the job in that row.
    pub job: u32,
    pub array: u32,
    /// The tasks have several records, which `?array=ID` lists one by one.
    pub is_folded: bool,
    pub running: u64,
    pub waiting: u64,
    pub ended: u64,
    /// The part of `ended` that has failed.
    pub failed: u64,
}
