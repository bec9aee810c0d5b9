//! Accounts, users, associations and qualities of service: who is charged for a job, and which limits apply to it.
//!
//! Accounts form a tree under [`ROOT`]. An association is a user's membership in an account, possibly for one partition
//! only. Each account also has an association of its own, without a user. An association inherits the limits that it
//! does not set from its account, then from that account's parent, and so on.
//!
//! | module | contents |
//! | --- | --- |
//! | [`account`], [`user`], [`association`], [`qos`] | the records |
//! | [`limit`] | the resources and rules that limits consist of |
//! | [`book`] | all records together, with their indexes |
//! | [`change`], `apply` | the changes of records, and how they are applied |
//! | `delegation` | how much a coordinator may grant |
//! | [`usage`] | the counters of what jobs use |
//! | [`meter`], [`budget`] | what jobs use over time, and the limits on that |
//! | [`policy`] | the checks of jobs against limits, at submission and at start |

pub mod account;
mod apply;
pub mod association;
pub mod book;
pub mod budget;
pub mod change;
mod delegation;
pub(crate) mod gpu_parts;
pub mod limit;
pub mod meter;
pub mod policy;
pub mod qos;
pub mod usage;
pub mod user;

pub use account::Account;
pub use association::{Association, Fairshare, QosList};
pub use book::Book;
pub use change::{AssociationChange, Change, Edit, QosChange, QosListChange};
pub use gpu_parts::GpuPart;
pub use limit::{Limit, Limits, Rule, Tres, TresClass};
pub use policy::ExceededLimit;
pub use qos::{PreemptMode, Qos, QosFlag};
pub use usage::{Charge, GroupUsage, UsageGroup};
pub use user::{AdminLevel, User};

/// The name of the top account and of its user. Both exist as soon as accounting is used.
pub const ROOT: &str = "root";
/// The name of the quality of service that exists as soon as accounting is used.
pub const NORMAL: &str = "normal";
