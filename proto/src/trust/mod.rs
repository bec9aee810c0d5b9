//! Authenticates the machines of a cluster to each other.
//!
//! The holder of the cluster's key ([`Authority`]) issues each machine a [`Credential`]: a key of its own, and a
//! certificate that states its name and role. Machines then use TLS 1.3, and both sides prove who they are.
//!
//! Certificates do not expire, because the clocks of lent machines are too often wrong. Instead, the cluster's list of
//! machines ([`gpun_core::machine`]) decides which are still valid.

mod authority;
mod credential;
mod file;
mod wire;

pub use authority::{Authority, PublicKey};
pub use credential::{Credential, MachineKey};
pub use gpun_core::machine::Role;
pub use wire::{Peer, Purpose, RemoteStream, Tls, agreed_class, bridge, carry_buffered, carry_until, dial_to_join};

pub(crate) use wire::dial_blocking;

/// The machine that a certificate identifies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineIdentity {
    pub role: Role,
    /// The name under which the machine was admitted. For a node, this is the node's name.
    pub name: String,
    pub key: PublicKey,
}
