//! Looks up users and groups in this machine's directory (NSS), and the people who have only signed in at desks.
//!
//! A lookup may ask a directory server. Only [`UserDirectory::cached_owner`] is sure not to block.

use std::{
    collections::HashMap,
    ffi::CString,
    mem::MaybeUninit,
    sync::Mutex,
    time::{Duration, Instant},
};

use gpun_core::{State, TimeMs, command::Identity, desks::OWN_USER_IDS, job::Owner};
use gpun_raft_store::Store;
use nix::unistd::{Gid, Group, Uid, User, getgrouplist};

use crate::log::app::StateMachine;

/// How long a cached owner is used. The time is short, because a job keeps the name and the groups that it gets.
const CACHE_LIFETIME: Duration = Duration::from_secs(1);
/// The home of users whom the directory does not know.
const FALLBACK_HOME: &str = "/";

/// The directory of users, with a cache for [`UserDirectory::owner`].
#[derive(Default)]
pub(crate) struct UserDirectory {
    /// The key is a uid and a gid.
    cache: Mutex<HashMap<(u32, u32), CachedOwner>>,
    /// Returns the state, which has the people without an account on this machine.
    state: Option<Box<dyn Fn() -> State + Send + Sync>>,
}

struct CachedOwner {
    owner: Owner,
    looked_up_at: Instant,
}

impl CachedOwner {
    fn is_fresh(&self) -> bool {
        self.looked_up_at.elapsed() < CACHE_LIFETIME
    }
}

impl UserDirectory {
    pub(crate) fn with_people_in(store: Store<StateMachine>) -> Self {
        Self { state: Some(Box::new(move || store.view().view.clone())), ..Self::default() }
    }

    pub(crate) fn with_people_of(state: State) -> Self {
        Self { state: Some(Box::new(move || state.clone())), ..Self::default() }
    }

    /// Returns the name of a person who has no account on this machine.
    fn own_name(&self, uid: u32) -> Option<String> {
        let state = self.state.as_ref().filter(|_| OWN_USER_IDS.contains(&uid))?();
        state.present_person(uid).map(|person| person.name.clone())
    }

    /// Returns the owner if it is in the cache.
    pub(crate) fn cached_owner(&self, uid: u32, gid: u32) -> Option<Owner> {
        let cache = self.cache.lock().ok()?;
        let cached = cache.get(&(uid, gid))?;
        cached.is_fresh().then(|| cached.owner.clone())
    }

    /// Returns the names, groups and home that belong to a uid and gid. An unknown id has its number as its name.
    pub(crate) fn owner(&self, uid: u32, gid: u32) -> Owner {
        if let Some(owner) = self.cached_owner(uid, gid) {
            return owner;
        }
        let owner = match self.own_name(uid) {
            Some(user) => {
                Owner { uid, gid: uid, groups: vec![uid], home: FALLBACK_HOME.to_owned(), group: user.clone(), user }
            }
            None if (Identity { uid, gid }).is_at_desk() => look_up_owner(uid, self.primary_gid(uid).unwrap_or(uid)),
            None => look_up_owner(uid, gid),
        };
        if let Ok(mut cache) = self.cache.lock() {
            cache.retain(|_, cached| cached.is_fresh());
            cache.insert((uid, gid), CachedOwner { owner: owner.clone(), looked_up_at: Instant::now() });
        }
        owner
    }

    /// Drops a user from the cache, whose account may just have been created.
    pub(crate) fn forget(&self, uid: u32) {
        if let Ok(mut cache) = self.cache.lock() {
            cache.retain(|_, cached| cached.owner.uid != uid);
        }
    }

    pub(crate) fn name_of(&self, uid: u32) -> Option<String> {
        self.own_name(uid).or_else(|| User::from_uid(Uid::from_raw(uid)).ok().flatten().map(|user| user.name))
    }

    /// Returns the gid of a user's primary group.
    pub(crate) fn primary_gid(&self, uid: u32) -> Option<u32> {
        let own = self.own_name(uid).map(|_| uid);
        own.or_else(|| User::from_uid(Uid::from_raw(uid)).ok().flatten().map(|user| user.gid.as_raw()))
    }

    /// Returns the gid of a group that is given by name or number.
    pub(crate) fn gid_of_group(&self, name: &str) -> Option<u32> {
        let found = Group::from_name(name).ok().flatten().map(|group| group.gid.as_raw());
        found.or_else(|| name.parse().ok())
    }

    /// Returns the uid of the user with this name. A number is not accepted.
    pub(crate) fn uid_of_name(&self, name: &str) -> Option<u32> {
        let own = self.state.as_ref().and_then(|state| state().own_user_id(name));
        own.or_else(|| User::from_name(name).ok().flatten().map(|user| user.uid.as_raw()))
    }

    /// Returns the uid of a user who is given by name or number.
    pub(crate) fn uid_of_user(&self, name: &str) -> Option<u32> {
        self.uid_of_name(name).or_else(|| name.parse().ok())
    }
}

/// Returns whether an account has reached the date of `usermod --expiredate`.
///
/// A locked password says nothing, because an account that only uses keys or the campus login has one too.
#[allow(unsafe_code, reason = "nix has no interface to the shadow database")]
pub(crate) fn has_expired(name: &str, now: TimeMs) -> bool {
    let Ok(name) = CString::new(name) else { return false };
    let mut entry = MaybeUninit::uninit();
    let mut texts = [0; 4096];
    let mut found = std::ptr::null_mut();
    // SAFETY: all pointers are valid for the call, which leaves `found` null or points it to the filled `entry`.
    let expiry_day = unsafe {
        nix::libc::getspnam_r(name.as_ptr(), entry.as_mut_ptr(), texts.as_mut_ptr(), texts.len(), &raw mut found);
        found.as_ref().map(|entry| entry.sp_expire)
    };
    expiry_day.and_then(|day| u64::try_from(day).ok()).is_some_and(|day| day <= now.as_s() / 86_400)
}

fn look_up_owner(uid: u32, gid: u32) -> Owner {
    let user = User::from_uid(Uid::from_raw(uid)).ok().flatten();
    let group = match Group::from_gid(Gid::from_raw(gid)) {
        Ok(Some(group)) => group.name,
        _ => gid.to_string(),
    };
    let Some(user) = user else {
        return Owner { uid, gid, groups: Vec::new(), home: FALLBACK_HOME.to_owned(), user: uid.to_string(), group };
    };
    let groups = group_ids(&user.name, gid);
    Owner { uid, gid, groups, home: user.dir.to_string_lossy().into_owned(), user: user.name, group }
}

/// Returns the sorted ids of a user's groups, including `gid`. The list is empty if the lookup fails.
fn group_ids(user_name: &str, gid: u32) -> Vec<u32> {
    let Ok(user_name) = CString::new(user_name) else { return Vec::new() };
    let groups = getgrouplist(&user_name, Gid::from_raw(gid)).unwrap_or_default();
    let mut ids: Vec<u32> = groups.into_iter().map(Gid::as_raw).collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_has_a_name_and_a_stranger_has_a_number() {
        let users = UserDirectory::default();
        let root = users.owner(0, 0);
        assert_eq!((root.user.as_str(), root.group.as_str()), ("root", "root"));
        let stranger = users.owner(3_999_999_999, 3_999_999_998);
        assert_eq!((stranger.user.as_str(), stranger.group.as_str()), ("3999999999", "3999999998"));
        assert_eq!((users.uid_of_user("root"), users.primary_gid(0)), (Some(0), Some(0)));
        assert_eq!(users.uid_of_user("4242"), Some(4242));
        assert_eq!(users.uid_of_user("no-such-user"), None);
    }
}
