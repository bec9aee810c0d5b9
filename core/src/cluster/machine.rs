//! The machines that belong to the cluster besides those of its controllers, and the open invitations to join it.

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};

use crate::{
    Digest, NodeId, TimeMs,
    logins::{LoginId, LoginOwner, Logouts},
};

/// The longest name of a machine, in bytes.
const NAME_MAX: usize = 64;

/// The words after its name with which a removed machine is refused.
pub const IS_REMOVED: &str =
    "no longer belongs to this cluster: to rejoin, run `gpun leave` on it, and then `gpun join` with a new invitation";

/// The role of a machine, which decides how far it is trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum Role {
    /// The machine keeps the state and directs the nodes.
    #[n(0)]
    Controller,
    /// The machine runs jobs, and may vouch for its users.
    #[n(1)]
    Submit,
    /// The machine is lent by another owner, and runs jobs.
    #[n(2)]
    Provider,
    /// The machine is lent by another owner, and has neither the cluster's users nor their files. It runs sealed jobs,
    /// and those that its own accounts submit. See [`crate::desks`].
    #[n(3)]
    Apart,
}

impl Role {
    /// The roles of machines that have the cluster's users. [`Role::Apart`] is not among them.
    pub const ALL: [Self; 3] = [Self::Controller, Self::Submit, Self::Provider];

    /// Returns true if the machine belongs to another owner.
    pub fn is_lent(self) -> bool {
        matches!(self, Self::Provider | Self::Apart)
    }

    /// Returns the role's name in commands and certificates.
    pub fn name(self) -> &'static str {
        match self {
            Self::Controller => "controller",
            Self::Submit => "submit",
            Self::Provider => "provider",
            Self::Apart => "apart",
        }
    }

    /// Returns the role with this [`Role::name`].
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().chain([Self::Apart]).find(|role| role.name() == name)
    }
}

/// A machine that has been admitted to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Machine {
    #[n(0)]
    pub role: Role,
    /// The machine's public key, which distinguishes it from another machine of the same name.
    #[n(1)]
    pub key: Digest,
    /// When the machine was admitted.
    #[n(2)]
    pub since: TimeMs,
}

/// An invitation, with which a machine can join the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Invitation {
    #[n(0)]
    pub role: Role,
    /// When the invitation expires.
    #[n(1)]
    pub until: TimeMs,
}

/// The cluster's machines and invitations, and the other records of whom it trusts.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Machines {
    /// The machines by name. A node's machine has the node's name.
    #[cbor(n(0), default)]
    pub members: BTreeMap<String, Machine>,
    /// The invitations by the digest of their secret.
    #[cbor(n(1), default)]
    pub invited: BTreeMap<Digest, Invitation>,
    /// For each uid, the nodes on which it belongs to another person, in ascending order.
    ///
    /// A node reports this when it refuses a job. It is tried again once it has registered anew.
    #[cbor(n(2), default, skip_if = "BTreeMap::is_empty")]
    pub(crate) other_users: BTreeMap<u32, Vec<NodeId>>,
    #[cbor(n(3), default, skip_if = "Logouts::is_empty")]
    pub(crate) logouts: Logouts,
    /// The bars, by their user's name.
    #[cbor(n(4), default, skip_if = "BTreeMap::is_empty")]
    pub(crate) bars: BTreeMap<String, crate::access::Bar>,
    /// The revoked tokens that have not expired, by their user's name.
    #[cbor(n(5), default, skip_if = "BTreeMap::is_empty")]
    pub(crate) revoked_tokens: BTreeMap<String, BTreeSet<LoginId>>,
    /// Replaces `other_users` from [`crate::version::SOUND_REPLICAS`] on. It also has the name that was refused, so
    /// that a former user's jobs close no node to the person who has the uid now.
    #[cbor(n(6), default, skip_if = "BTreeMap::is_empty")]
    pub(crate) refused_names: BTreeMap<u32, BTreeMap<String, Vec<NodeId>>>,
    /// How many machines may still use each invitation that is for more than one.
    #[cbor(n(10), default, skip_if = "BTreeMap::is_empty")]
    pub(crate) invitation_uses: BTreeMap<Digest, u32>,
    #[n(15)]
    pub(crate) announcement: Option<String>,
    #[cbor(n(20), default, skip_if = "BTreeMap::is_empty")]
    pub(crate) user_ids: BTreeMap<u32, crate::people::UserIdRecord>,
    /// The key is a user's name.
    #[cbor(n(21), default, skip_if = "BTreeMap::is_empty")]
    pub(crate) tokens_revoked_until: BTreeMap<String, TimeMs>,
    /// By the machine's name, and then by the account's id there.
    #[cbor(n(22), default, skip_if = "BTreeMap::is_empty")]
    pub(crate) bindings: BTreeMap<String, BTreeMap<u32, crate::desks::Binding>>,
}

impl Machines {
    /// Returns the operators' message to all users, which has no control characters.
    pub fn announcement(&self) -> Option<&str> {
        self.announcement.as_deref()
    }

    /// Sets how many machines may still use an invitation, and removes it if none may.
    pub(crate) fn set_invitation_uses(&mut self, secret: Digest, uses: u32) {
        if uses == 0 {
            self.invited.remove(&secret);
        }
        self.invitation_uses.insert(secret, uses);
        self.invitation_uses.retain(|secret, uses| *uses > 1 && self.invited.contains_key(secret));
    }

    /// Returns the nodes on which the owner's uid has another name, in ascending order.
    pub fn closed_to_owner(&self, owner: &crate::job::Owner) -> &[NodeId] {
        let by_name = self.refused_names.get(&owner.uid).and_then(|names| names.get(&owner.user));
        by_name.map_or(self.closed_to(owner.uid), Vec::as_slice)
    }

    /// Returns the nodes that take no job of `uid` because it belongs to another person there, in ascending order.
    pub fn closed_to(&self, uid: u32) -> &[NodeId] {
        self.other_users.get(&uid).map_or(&[], Vec::as_slice)
    }

    /// Returns true if this login of the dashboard was ended before its expiry.
    pub fn is_logged_out(&self, owner: &LoginOwner, login: LoginId) -> bool {
        self.logouts.contains(owner, login)
    }

    /// Returns true if the machine with this name belongs to another owner.
    pub fn is_lent(&self, name: &str) -> bool {
        self.members.get(name).is_some_and(|machine| machine.role.is_lent())
    }

    /// Returns true if the machine with this name takes only sealed jobs.
    pub fn is_apart(&self, name: &str) -> bool {
        self.members.get(name).is_some_and(|machine| machine.role == Role::Apart)
    }

    /// Returns true if a machine with this name, role and key was admitted and has not been dismissed.
    pub fn has(&self, name: &str, role: Role, key: Digest) -> bool {
        self.members.get(name).is_some_and(|machine| machine.role == role && machine.key == key)
    }
}

/// Returns true if `name` is a valid name for a machine.
pub fn is_name(name: &str) -> bool {
    (1..=NAME_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'))
        && !name.starts_with(['.', '-'])
}
