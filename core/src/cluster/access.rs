//! Rights that are given to a name, or taken from it: bars, revoked tokens, and the user ids that stand for names.
//!
//! `apply` cannot read the directory of users, so it decides by user id. The leader compares a caller's records with
//! the directory before it serves her, and corrects them with [`crate::Command::SetUserId`] (ADR 0044).

use minicbor::{Decode, Encode};

use crate::{JobId, State, logins::LoginId};

/// The id in a reservation of a user whose account has been deleted.
pub(crate) const NO_UID: u32 = u32::MAX;

/// The record of a person who may not use the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub(crate) struct Bar {
    /// `None` while the name has no account.
    #[n(0)]
    pub(crate) uid: Option<u32>,
    /// The jobs that resume when the bar is lifted.
    #[n(1)]
    pub(crate) suspended: Vec<JobId>,
}

impl State {
    pub fn is_barred(&self, uid: u32) -> bool {
        uid != 0 && self.machines.bars.values().any(|bar| bar.uid == Some(uid))
    }

    /// Returns the names of the barred users, sorted.
    pub fn barred_users(&self) -> impl Iterator<Item = &str> {
        self.machines.bars.keys().map(String::as_str)
    }

    pub fn is_token_revoked(&self, user: &str, token: LoginId) -> bool {
        self.machines.revoked_tokens.get(user).is_some_and(|tokens| tokens.contains(&token))
    }

    /// Returns the name and the user id of each record that has `name` or `uid`, but not both.
    pub fn records_at_odds_with<'a>(&'a self, name: &str, uid: u32) -> Vec<(&'a str, Option<u32>)> {
        let users = self.book.users_of(uid).chain(self.book.user(name)).map(|user| (&user.name, user.uid));
        let bars = self.machines.bars.iter().map(|(name, bar)| (name, bar.uid));
        let reserved = self.reservations.values().flat_map(|reserved| reserved.users.iter().zip(&reserved.uids));
        let reserved = reserved.map(|(name, uid)| (name, Some(*uid).filter(|uid| *uid != NO_UID)));
        let records = users.chain(bars).chain(reserved).map(|(name, uid)| (name.as_str(), uid));
        records.filter(|record| (record.0 == name) != (record.1 == Some(uid))).collect()
    }
}
