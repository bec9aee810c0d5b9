//! Associations, which tie a user to an account and carry shares and limits.

use minicbor::{Decode, Encode};

use super::limit::Limits;
use crate::id::{AssocId, QosId};

/// The share of an association among its siblings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum Fairshare {
    /// A number of shares, relative to those of the siblings.
    #[n(0)]
    Shares(#[n(0)] u32),
    /// The association has no share of its own and uses that of its parent account.
    #[n(1)]
    Parent,
}

impl Default for Fairshare {
    fn default() -> Self {
        Self::Shares(1)
    }
}

/// The qualities of service that an association may use, as a difference from those of the account above it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct QosList {
    /// A list that replaces the inherited one.
    #[n(0)]
    pub exactly: Option<Vec<QosId>>,
    /// These are allowed in addition.
    #[cbor(n(1), default, skip_if = "Vec::is_empty")]
    pub added: Vec<QosId>,
    /// These are not allowed, even if they are inherited.
    #[cbor(n(2), default, skip_if = "Vec::is_empty")]
    pub removed: Vec<QosId>,
}

impl QosList {
    /// Returns the resulting list, sorted, given the list of the account `above`.
    pub fn over(&self, above: &[QosId]) -> Vec<QosId> {
        let mut list = self.exactly.clone().unwrap_or_else(|| above.to_vec());
        list.extend(&self.added);
        list.retain(|qos| !self.removed.contains(qos));
        list.sort_unstable();
        list.dedup();
        list
    }

    /// Removes every mention of a quality of service that is being deleted.
    pub fn forget(&mut self, gone: QosId) {
        for list in [self.exactly.as_mut(), Some(&mut self.added), Some(&mut self.removed)].into_iter().flatten() {
            list.retain(|qos| *qos != gone);
        }
    }
}

/// The membership of a user in an account, or the account's own shares and limits.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Association {
    #[n(0)]
    pub id: AssocId,
    #[n(1)]
    pub account: String,
    /// `None` in the account's own association.
    #[n(2)]
    pub user: Option<String>,
    /// `None` means all partitions for which the user has no association of its own.
    #[n(3)]
    pub partition: Option<String>,
    #[cbor(n(4), default)]
    pub fairshare: Fairshare,
    /// The association's weight in the priority of its jobs.
    #[n(5)]
    pub priority: Option<u32>,
    /// The limits that are set here. [`super::Book::limits_of`] adds the inherited ones.
    #[cbor(n(6), default, skip_if = "Limits::is_empty")]
    pub limits: Limits,
    #[cbor(n(7), default)]
    pub qos: QosList,
    /// The quality of service of jobs that name none.
    #[n(8)]
    pub default_qos: Option<QosId>,
}

impl Association {
    /// Returns every quality of service that the association names, in its lists or as its default.
    pub(super) fn mentioned_qos(&self) -> impl Iterator<Item = &QosId> {
        let QosList { exactly, added, removed } = &self.qos;
        exactly.iter().flatten().chain(added).chain(removed).chain(&self.default_qos)
    }
}
