//! The changes of accounting records that `sacctmgr` requests. They refer to records by name, and ids are assigned when
//! a change is applied.

use minicbor::{Decode, Encode};

use super::{
    association::{Association, Fairshare},
    limit::LimitEdit,
    qos::{PreemptMode, QosFlag},
    user::AdminLevel,
};

/// A change to an optional setting: keep it, clear it or replace it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
pub enum Edit<T> {
    #[n(0)]
    #[default]
    Keep,
    #[n(1)]
    Clear,
    #[n(2)]
    To(#[n(0)] T),
}

impl<T: Clone> Edit<T> {
    /// Applies the change to a setting.
    pub fn apply(&self, to: &mut Option<T>) {
        match self {
            Self::Keep => {}
            Self::Clear => *to = None,
            Self::To(value) => *to = Some(value.clone()),
        }
    }

    pub fn is_keep(&self) -> bool {
        matches!(self, Self::Keep)
    }
}

/// A change of a list of qualities of service, by their names.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
pub enum QosListChange {
    #[n(0)]
    #[default]
    Keep,
    /// Replaces the list. For an association, an empty list means that it inherits that of the account above.
    #[n(1)]
    Exactly(#[n(0)] Vec<String>),
    /// Adds and removes single entries.
    #[n(2)]
    Differ {
        #[n(0)]
        add: Vec<String>,
        #[n(1)]
        remove: Vec<String>,
    },
}

/// A change of an association. Fields mean what they mean in [`Association`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct AssociationChange {
    #[n(0)]
    pub fairshare: Option<Fairshare>,
    #[cbor(n(1), default)]
    pub priority: Edit<u32>,
    #[cbor(n(2), default, skip_if = "Vec::is_empty")]
    pub limits: Vec<LimitEdit>,
    #[cbor(n(3), default)]
    pub qos: QosListChange,
    #[cbor(n(4), default)]
    pub default_qos: Edit<String>,
}

/// A change of a quality of service. Fields mean what they mean in [`super::Qos`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct QosChange {
    #[n(0)]
    pub description: Option<String>,
    #[n(1)]
    pub priority: Option<u32>,
    #[n(2)]
    pub grace_s: Option<u32>,
    /// The qualities of service whose jobs may be preempted.
    #[cbor(n(3), default)]
    pub preempt: QosListChange,
    #[n(4)]
    pub preempt_mode: Option<PreemptMode>,
    #[cbor(n(5), default)]
    pub preempt_exempt_s: Edit<u32>,
    /// Replaces all flags, before `flags_add` and `flags_remove` are applied.
    #[n(6)]
    pub flags: Option<Vec<QosFlag>>,
    #[cbor(n(7), default, skip_if = "Vec::is_empty")]
    pub flags_add: Vec<QosFlag>,
    #[cbor(n(8), default, skip_if = "Vec::is_empty")]
    pub flags_remove: Vec<QosFlag>,
    #[n(9)]
    pub usage_factor_millionths: Option<u64>,
    #[cbor(n(10), default)]
    pub usage_threshold_millionths: Edit<u64>,
    #[cbor(n(11), default, skip_if = "Vec::is_empty")]
    pub limits: Vec<LimitEdit>,
}

/// Identifies an association by its account, user and partition.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Encode, Decode)]
pub struct AssociationKey {
    #[n(0)]
    pub account: String,
    /// `None` means the account's own association.
    #[n(1)]
    pub user: Option<String>,
    /// `None` means the association for all partitions.
    #[n(2)]
    pub partition: Option<String>,
}

impl AssociationKey {
    /// Returns the key of an account's own association.
    pub(super) fn of_account(account: &str) -> Self {
        Self { account: account.to_owned(), user: None, partition: None }
    }

    pub(super) fn of(association: &Association) -> Self {
        let Association { account, user, partition, .. } = association;
        Self { account: account.clone(), user: user.clone(), partition: partition.clone() }
    }
}

/// A change of the records. The changes of one request are applied together or not at all.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Change {
    /// Creates the root account, its user and the first quality of service, unless they exist.
    #[n(0)]
    Found,
    /// Adds an account with its own association.
    #[n(1)]
    AddAccount {
        #[n(0)]
        name: String,
        #[n(1)]
        description: String,
        #[n(2)]
        organization: String,
        /// `None` means the root account.
        #[n(3)]
        parent: Option<String>,
    },
    /// Adds a user without any association.
    #[n(2)]
    AddUser {
        #[n(0)]
        name: String,
        /// The user id, which the controller fills in.
        #[n(1)]
        uid: Option<u32>,
    },
    /// Adds an association of a user. The user's first account becomes the default.
    #[n(3)]
    AddAssociation {
        #[n(0)]
        place: AssociationKey,
    },
    #[n(4)]
    AddQos {
        #[n(0)]
        name: String,
    },
    /// Makes a user a coordinator of an account.
    #[n(5)]
    AddCoordinator {
        #[n(0)]
        account: String,
        #[n(1)]
        user: String,
    },
    /// Ends a user's role as a coordinator of an account.
    #[n(6)]
    RemoveCoordinator {
        #[n(0)]
        account: String,
        #[n(1)]
        user: String,
    },
    #[n(7)]
    ChangeAssociation {
        #[n(0)]
        place: AssociationKey,
        #[n(1)]
        change: Box<AssociationChange>,
    },
    #[n(8)]
    ChangeAccount {
        #[n(0)]
        name: String,
        #[n(1)]
        description: Option<String>,
        #[n(2)]
        organization: Option<String>,
        #[n(3)]
        parent: Option<String>,
    },
    #[n(9)]
    ChangeUser {
        #[n(0)]
        name: String,
        /// The user id, which the controller fills in.
        #[n(1)]
        uid: Option<u32>,
        #[n(2)]
        default_account: Option<String>,
        #[n(3)]
        admin: Option<AdminLevel>,
        #[n(4)]
        default_wckey: Option<String>,
    },
    #[n(10)]
    ChangeQos {
        #[n(0)]
        name: String,
        #[n(1)]
        change: Box<QosChange>,
    },
    /// Removes an association of a user.
    #[n(11)]
    RemoveAssociation {
        #[n(0)]
        place: AssociationKey,
    },
    /// Removes a user and all their associations.
    #[n(12)]
    RemoveUser {
        #[n(0)]
        name: String,
    },
    /// Removes an account, the accounts below it and all their associations.
    #[n(13)]
    RemoveAccount {
        #[n(0)]
        name: String,
    },
    /// Removes a quality of service, also from every list that names it.
    #[n(14)]
    RemoveQos {
        #[n(0)]
        name: String,
    },
    /// Sets the usage of an association and of all below it to zero, for budgets and for fair share.
    #[n(15)]
    ResetAssociationUsage {
        #[n(0)]
        place: AssociationKey,
    },
    /// Sets the usage of a quality of service to zero.
    #[n(16)]
    ResetQosUsage {
        #[n(0)]
        name: String,
    },
}

impl Change {
    /// Returns whether the change concerns usage, and leaves the records as they are.
    pub fn resets_usage(&self) -> bool {
        matches!(self, Self::ResetAssociationUsage { .. } | Self::ResetQosUsage { .. })
    }
}
