//! How the machines of a cluster know each other. Whoever holds the cluster's own key ([`Authority`]) gives each machine a [`Badge`]:
//! a key of its own and a certificate that says what it is. With it machines speak TLS 1.3, and each proves who it is.
//!
//! Certificates do not end with time: the clocks of lent machines are wrong too often. The cluster's list of machines
//! ([`gpun_core::machine`]) decides whose still counts.

mod authority;
mod badge;
mod file;
mod wire;

pub use authority::{Authority, PublicKey};
pub use badge::{Badge, Key};
pub use gpun_core::machine::Role;
pub use wire::{Far, Peer, Purpose, Tls, carry, carry_until, reach};

pub(crate) use wire::reach_by;

/// Whom a certificate speaks of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Who {
    /// What it may do.
    pub role: Role,
    /// The name under which it was taken in. A node's own.
    pub name: String,
    /// Its key.
    pub key: PublicKey,
}
