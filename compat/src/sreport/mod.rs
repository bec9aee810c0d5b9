//! `sreport`: usage over a period, added up from the records of jobs.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`options`] | parses the options |
//! | [`query`] | parses the operands: the report, its filters and its period |
//! | [`usage`] | sums the records of jobs and the capacity of nodes |
//! | [`report`] | prints the sums as tables |

pub mod options;
pub mod query;
pub mod report;
pub mod usage;
