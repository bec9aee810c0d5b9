//! Accounts, to which jobs are charged.

use minicbor::{Decode, Encode};

/// An account. Its limits and shares are in its association.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Account {
    /// The name is always in lower case.
    #[n(0)]
    pub name: String,
    #[cbor(n(1), default)]
    pub description: String,
    #[cbor(n(2), default)]
    pub organization: String,
    /// Only the root account has no parent.
    #[n(3)]
    pub parent: Option<String>,
}
