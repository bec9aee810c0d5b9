//! `sreport`: usage over a period, added up from the records of jobs.
//!
//! | module | what it is |
//! | --- | --- |
//! | [`options`] | the options |
//! | [`query`] | the words behind them: which report, of whom, and of which period |
//! | [`usage`] | records and nodes added up |
//! | [`report`] | the sums as tables |

pub mod options;
pub mod query;
pub mod report;
pub mod usage;
