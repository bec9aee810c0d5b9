//! The users of accounting. They are identified by name, because an account may be set up before any machine knows the
//! person's user id.

use minicbor::{Decode, Encode};

/// A user's rights beyond their own jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Encode, Decode)]
#[cbor(index_only)]
pub enum AdminLevel {
    #[n(0)]
    #[default]
    None,
    /// May act on other users' jobs and change accounting.
    #[n(1)]
    Operator,
    /// An operator who may also make other users administrators.
    #[n(2)]
    Administrator,
}

/// A user as `sacctmgr` knows them.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct User {
    /// The name is always in lower case.
    #[n(0)]
    pub name: String,
    /// The user id, if the controller's machine knows the user.
    #[n(1)]
    pub uid: Option<u32>,
    /// The account that is charged for jobs that name none.
    #[n(2)]
    pub default_account: Option<String>,
    #[cbor(n(3), default)]
    pub admin: AdminLevel,
    /// The accounts that the user coordinates, sorted. The right extends to the accounts below them.
    #[cbor(n(4), default, skip_if = "Vec::is_empty")]
    pub coordinates: Vec<String>,
    /// The workload key of jobs that name none.
    #[n(5)]
    pub default_wckey: Option<String>,
}
