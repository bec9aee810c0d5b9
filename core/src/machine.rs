//! Which machines belong to the cluster, besides those of its controllers, and who may bring another.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};

use crate::{
    Digest, NodeId, TimeMs,
    logins::{LoginId, LoginOwner, Logouts},
};

/// Longest name of a machine, in bytes.
const NAME_MAX: usize = 64;

/// What a machine may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum Role {
    /// Keep the state and give orders.
    #[n(0)]
    Controller,
    /// Run jobs, and say who its users are.
    #[n(1)]
    Submit,
    /// Run jobs. It belongs to somebody else.
    #[n(2)]
    Provider,
    /// Run sealed jobs only. It belongs to somebody else, and has neither the cluster's users nor their files.
    #[n(3)]
    Apart,
}

impl Role {
    /// Those of machines that have the cluster's users.
    pub const ALL: [Self; 3] = [Self::Controller, Self::Submit, Self::Provider];

    /// True if the machine belongs to somebody else.
    pub fn is_lent(self) -> bool {
        matches!(self, Self::Provider | Self::Apart)
    }

    /// As people and certificates name it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Controller => "controller",
            Self::Submit => "submit",
            Self::Provider => "provider",
            Self::Apart => "apart",
        }
    }

    /// The role of that name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().chain([Self::Apart]).find(|role| role.name() == name)
    }
}

/// A machine that was taken in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Machine {
    /// What it may do.
    #[n(0)]
    pub role: Role,
    /// Its public key. Another machine under its name has another.
    #[n(1)]
    pub key: Digest,
    /// Since when.
    #[n(2)]
    pub since: TimeMs,
}

/// What one machine may show to be taken in, once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Invitation {
    /// What that machine may do.
    #[n(0)]
    pub role: Role,
    /// How long it holds.
    #[n(1)]
    pub until: TimeMs,
}

/// The machines of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Machines {
    /// By name. A node has its own.
    #[cbor(n(0), default)]
    pub members: BTreeMap<String, Machine>,
    /// By the digest of what has to be shown.
    #[cbor(n(1), default)]
    pub invited: BTreeMap<Digest, Invitation>,
    /// By user id: the nodes on which that number is another person's, ascending. A node says so when it refuses a job, and is
    /// tried again once it has registered anew.
    #[cbor(n(2), default, skip_if = "BTreeMap::is_empty")]
    pub(crate) other_users: BTreeMap<u32, Vec<NodeId>>,
    #[cbor(n(3), default, skip_if = "Logouts::is_empty")]
    pub(crate) logouts: Logouts,
}

impl Machines {
    /// The nodes that take no job of this user, since the number is another person's there; ascending.
    pub fn closed_to(&self, uid: u32) -> &[NodeId] {
        self.other_users.get(&uid).map_or(&[], Vec::as_slice)
    }

    /// True if this login of the dashboard was ended before its time.
    pub fn is_logged_out(&self, owner: &LoginOwner, login: LoginId) -> bool {
        self.logouts.contains(owner, login)
    }

    /// True if the machine of this name belongs to somebody else.
    pub fn is_lent(&self, name: &str) -> bool {
        self.members.get(name).is_some_and(|one| one.role.is_lent())
    }

    /// True if the machine of this name takes only sealed jobs.
    pub fn is_apart(&self, name: &str) -> bool {
        self.members.get(name).is_some_and(|one| one.role == Role::Apart)
    }

    /// True if the machine that has this key was taken in under this name, and was not dismissed since.
    pub fn has(&self, name: &str, role: Role, key: Digest) -> bool {
        self.members.get(name).is_some_and(|one| one.role == role && one.key == key)
    }
}

/// True for what a machine may be called.
pub fn is_name(name: &str) -> bool {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    (1..=NAME_MAX).contains(&name.len()) && name.bytes().all(fits) && !name.starts_with(['.', '-'])
}
