//! Records who has had each user id, so that data belongs to an id and a name (ADR 0051).
//!
//! A job states its owner's name, and belongs to the person of that name. A depot's folder, a table of recurring jobs
//! and a job without a name are stored under the id alone. They belong to its *holder*: the first person who has had
//! the id and has not been removed.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};

use crate::{
    State, TimeMs,
    job::{Job, Owner},
};

/// A change of one person's record.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum PersonChange {
    /// The directory of users now has her name for the id.
    #[n(0)]
    Identify,
    /// She and the id's user with this name are one person.
    #[n(1)]
    RenameTo(#[n(0)] String),
    /// Begins or continues her removal. The outcome counts her jobs that are still in the state.
    #[n(2)]
    EndJobs,
    /// Completes her removal, after the depot has deleted her files.
    #[n(3)]
    Forget,
    /// Adds a key, or replaces the one with its fingerprint. A key that has expired only removes that one.
    #[n(4)]
    SetSshKey(#[n(0)] SshKey),
}

/// A key with which a person without a shell logs in (ADR 0056). sshd presents the key itself, so it is not stored.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct SshKey {
    /// As `ssh-keygen -l` prints it.
    #[n(0)]
    pub fingerprint: String,
    #[n(1)]
    pub comment: String,
    #[n(2)]
    pub expires: TimeMs,
}

impl SshKey {
    /// The most keys of one person.
    pub const COUNT_MAX: usize = 5;
    /// The limit for the fingerprint, and for the comment.
    pub const TEXT_MAX_BYTES: usize = 64;
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Person {
    #[n(0)]
    pub name: String,
    #[cbor(n(1), default, skip_if = "BTreeSet::is_empty")]
    pub(crate) earlier_names: BTreeSet<String>,
    /// Her removal has begun.
    #[n(2)]
    pub is_leaving: bool,
    /// Callers with her id are taken to be her.
    #[n(3)]
    pub(crate) is_present: bool,
    #[cbor(n(4), default, skip_if = "Vec::is_empty")]
    pub(crate) ssh_keys: Vec<SshKey>,
    /// See [`crate::desks::LabJoin::origin`].
    #[n(5)]
    pub(crate) origin: Option<crate::Digest>,
}

impl Person {
    /// Returns whether she has this name, or had it before she was renamed.
    pub fn is_called(&self, name: &str) -> bool {
        self.name == name || self.earlier_names.contains(name)
    }
}

/// The people of one user id. The record outlasts them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub(crate) struct UserIdRecord {
    /// The first is the holder.
    #[n(0)]
    pub(crate) people: Vec<Person>,
    #[n(1)]
    pub(crate) holder_removed: Option<TimeMs>,
}

impl Owner {
    /// Returns the user's name, unless the directory had none.
    pub fn name(&self) -> Option<&str> {
        let is_nameless = self.user.is_empty() || self.user.parse() == Ok(self.uid);
        if is_nameless { None } else { Some(&self.user) }
    }
}

impl State {
    /// Returns the user ids that have a record, also those whose people have all been removed.
    pub fn recorded_user_ids(&self) -> impl Iterator<Item = u32> {
        self.machines.user_ids.keys().copied()
    }

    pub fn is_user_id_recorded(&self, uid: u32) -> bool {
        self.machines.user_ids.contains_key(&uid)
    }

    /// Returns the people who have had a user id, beginning with its holder.
    pub fn people_of(&self, uid: u32) -> &[Person] {
        self.machines.user_ids.get(&uid).map_or(&[], |record| &record.people)
    }

    pub fn present_person(&self, uid: u32) -> Option<&Person> {
        self.people_of(uid).iter().find(|person| person.is_present)
    }

    /// Returns the keys of the person who has this id, without those that have expired.
    pub fn ssh_keys(&self, uid: u32, now: TimeMs) -> impl Iterator<Item = &SshKey> {
        let person = self.present_person(uid).filter(|person| !person.is_leaving);
        person.into_iter().flat_map(|person| &person.ssh_keys).filter(move |key| key.expires > now)
    }

    /// Returns when a holder of this id was last removed.
    pub fn holder_removed(&self, uid: u32) -> Option<TimeMs> {
        self.machines.user_ids.get(&uid)?.holder_removed
    }

    /// Returns the time up to which all of a user's tokens and logins are revoked.
    pub fn tokens_revoked_until(&self, name: &str) -> Option<TimeMs> {
        self.machines.tokens_revoked_until.get(name).copied()
    }

    /// Returns the owner of each job of this id that is not in the history yet.
    pub fn owners_in_queue(&self, uid: u32) -> impl Iterator<Item = &Owner> {
        let undelivered = self.undelivered().filter(move |job| job.owner.uid == uid);
        self.open_jobs_of_user(uid).map(|job| &**job).chain(undelivered).map(|job| &*job.owner)
    }

    /// Returns whether a job, which may be from the history, belongs to a caller with this id.
    pub fn owns(&self, uid: u32, job: &Job) -> bool {
        job.owner.uid == uid && self.is_of_present_person(uid, job.owner.name(), job.submitted)
    }

    /// Returns whether a job belongs to the person with this id and name.
    pub fn is_job_of(&self, uid: u32, name: &str, job: &Job) -> bool {
        job.owner.uid == uid && self.is_of_person(uid, name, job.owner.name(), job.submitted)
    }

    /// Returns whether something that was made under an id, and perhaps a name, belongs to a caller with that id.
    pub fn is_of_present_person(&self, uid: u32, stored_name: Option<&str>, made: TimeMs) -> bool {
        let name = self.present_person(uid).map_or("", |person| &person.name);
        !self.is_user_id_recorded(uid) || self.is_of_person(uid, name, stored_name, made)
    }

    fn is_of_person(&self, uid: u32, name: &str, stored_name: Option<&str>, made: TimeMs) -> bool {
        let people = self.people_of(uid);
        match stored_name {
            Some(stored) => stored == name || people.iter().any(|one| one.is_called(name) && one.is_called(stored)),
            None => Some(made) > self.holder_removed(uid) && people.first().is_none_or(|holder| holder.is_called(name)),
        }
    }
}
