//! Logins of the dashboard that were ended before they expired.
//!
//! A login is a signed cookie, which every leader accepts. A logout is therefore recorded in the state until that
//! cookie has expired.

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};

use crate::TimeMs;

/// The most logouts of one owner that are kept one by one. Beyond that, all of the owner's earlier logins end too.
///
/// This bounds the room that one owner takes in the replicated state.
const LOGOUTS_MAX: usize = 16;

/// The party whose allowance of links and logouts a login uses.
///
/// A lent machine can name any user, so it has one allowance for all of them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum LoginOwner {
    /// A user's id.
    #[n(0)]
    User(#[n(0)] u32),
    /// A machine's name.
    #[n(1)]
    LentMachine(#[n(0)] String),
}

/// Identifies one login of an owner. Logins are ordered by their expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct LoginId {
    /// When the login's cookie expires.
    #[n(0)]
    pub expires: TimeMs,
    /// A random number that distinguishes logins with the same expiry.
    #[n(1)]
    pub number: u64,
}

/// The logouts of one owner.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
struct OwnerLogouts {
    /// This login and all before it have ended.
    #[n(0)]
    through: Option<LoginId>,
    /// The ended logins after `through`.
    #[n(1)]
    later: BTreeSet<LoginId>,
}

/// The logouts of all owners.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(transparent)]
pub(crate) struct Logouts(#[n(0)] BTreeMap<LoginOwner, OwnerLogouts>);

impl Logouts {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, owner: &LoginOwner, login: LoginId) -> bool {
        self.0.get(owner).is_some_and(|own| Some(login) <= own.through || own.later.contains(&login))
    }

    /// Records a logout, and forgets the owners whose ended logins have all expired.
    pub(crate) fn add(&mut self, owner: LoginOwner, login: LoginId, now: TimeMs) {
        self.0.retain(|_, own| own.later.last().is_some_and(|last| last.expires >= now));
        if self.contains(&owner, login) {
            return;
        }
        let own = self.0.entry(owner).or_default();
        own.later.insert(login);
        if own.later.len() > LOGOUTS_MAX {
            own.through = own.later.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login(expires_s: u64) -> LoginId {
        LoginId { expires: TimeMs(expires_s * 1000), number: 7 }
    }

    #[test]
    fn a_logout_lasts_until_its_login_expires_however_many_follow() {
        let lab = LoginOwner::LentMachine("lab".to_owned());
        let alice = LoginOwner::User(1000);
        let mut logouts = Logouts::default();
        logouts.add(alice.clone(), login(50), TimeMs(0));
        for expires_s in 100..200 {
            logouts.add(lab.clone(), login(expires_s), TimeMs(0));
        }
        assert!((100..200).all(|expires_s| logouts.contains(&lab, login(expires_s))));
        assert_eq!(logouts.0[&lab].later.len(), LOGOUTS_MAX);
        assert!(!logouts.contains(&lab, login(200)));
        assert_eq!([49, 50, 100].map(|expires_s| logouts.contains(&alice, login(expires_s))), [false, true, false]);

        logouts.add(lab.clone(), login(300), TimeMs(51_000));
        assert_eq!(Vec::from_iter(logouts.0.keys()), [&lab]);
    }
}
