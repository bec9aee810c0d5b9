//! Binds the accounts of *desks*, which are the machines that are apart, to the cluster's people (ADR 0079).
//!
//! The machine's certificate and its kernel say which account calls, and a [`Binding`] says as whom that account may
//! act. A person who has signed in at a desk needs no account on a controller's machine.
//!
//! The people whom a lab brings from its own cluster are called `NAME@LAB`, and use only that lab's machines (ADR 0080).

use std::ops::RangeInclusive;

use minicbor::{Decode, Encode};

use crate::{
    Digest, JobId, RequestId, State, TimeMs,
    command::Identity,
    job::{Job, Owner},
    people::Person,
};

/// The user ids of the people who have no account on the controllers. They are above those that SSSD maps, and below
/// those of sealed jobs.
pub const OWN_USER_IDS: RangeInclusive<u32> = 2_001_000_000..=2_012_999_999;

/// The most accounts of one machine that have a binding.
pub(crate) const BINDINGS_MAX: usize = 1000;

/// The most accounts that one machine brings from its lab's own cluster.
pub const BROUGHT_ACCOUNTS_MAX: usize = 200;

/// An account on a desk. Its id and its name mean nothing on any other machine.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
pub struct DeskAccount {
    #[n(0)]
    pub machine: String,
    #[n(1)]
    pub uid: u32,
    #[n(2)]
    pub name: String,
}

impl DeskAccount {
    pub fn new(machine: &str, uid: u32, name: &str) -> Self {
        Self { machine: machine.to_owned(), uid, name: name.to_owned() }
    }
}

impl std::fmt::Display for DeskAccount {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(to, "{} on {}", self.name, self.machine)
    }
}

/// Lets an account act as a person. It lapses when the account's id, or the person's, gets another name.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Binding {
    #[n(0)]
    pub account: DeskAccount,
    /// The person's user id in the cluster.
    #[n(1)]
    pub uid: u32,
    /// The person's name at the sign-in.
    #[n(2)]
    pub name: String,
    /// An expired binding is kept, so that its account is not taken for a newcomer's.
    #[n(3)]
    pub expires: Option<TimeMs>,
}

impl Binding {
    pub fn new(account: DeskAccount, uid: u32, name: &str, expires: Option<TimeMs>) -> Self {
        Self { account, uid, name: name.to_owned(), expires }
    }
}

/// A change of the bindings, which the leader has authorised.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum SignIn {
    /// Creates a person with this name and the next of [`OWN_USER_IDS`], and binds the account to her for good.
    #[n(0)]
    AsNewPerson(#[n(0)] DeskAccount, #[n(1)] String),
    /// Replaces the binding of its account.
    #[n(1)]
    Bind(#[n(0)] Binding),
    /// Lets the account's binding expire now.
    #[n(2)]
    End(#[n(0)] DeskAccount),
    /// Admits a machine as [`crate::Command::Join`] does, and binds its accounts to the people of its lab.
    #[n(3)]
    WithLab(#[n(0)] LabJoin),
}

/// A machine that comes from its lab's own cluster.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct LabJoin {
    /// Names the invitation, which the leader has found to be for `lab`.
    #[n(0)]
    pub secret: Digest,
    #[n(1)]
    pub machine: String,
    #[n(2)]
    pub key: Digest,
    #[n(3)]
    pub lab: String,
    /// The key of the lab's own cluster. Only within that cluster do equal names mean one person.
    #[n(4)]
    pub origin: Digest,
    /// The id and the name of each account, and the name of its person in that cluster.
    #[n(5)]
    pub accounts: Vec<(u32, String, String)>,
    /// The next job id of that cluster. Lower ones are skipped, so that no job overwrites an earlier one's output.
    #[n(6)]
    pub next_job: u32,
}

impl LabJoin {
    /// Returns a request without accounts.
    pub fn new(secret: Digest, machine: &str, key: Digest, lab: &str, origin: Digest) -> Self {
        Self {
            secret,
            machine: machine.to_owned(),
            key,
            lab: lab.to_owned(),
            origin,
            accounts: Vec::new(),
            next_job: 0,
        }
    }
}

/// Where a job was submitted, if that was at a desk.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct DeskOrigin {
    #[n(0)]
    pub account: DeskAccount,
    /// The account's home, which takes the place of the person's.
    #[n(1)]
    pub home: String,
    /// Names the desk's own record of a plain job, without which it starts nothing.
    #[n(2)]
    pub permit: Option<RequestId>,
}

/// Returns the lab to whose machines a user is confined, because only that lab knows her.
pub fn confining_lab(uid: u32, name: &str) -> Option<&str> {
    OWN_USER_IDS.contains(&uid).then(|| Some(name.split_once('@')?.1))?
}

impl Job {
    /// See [`confining_lab`].
    pub fn confining_lab(&self) -> Option<&str> {
        confining_lab(self.owner.uid, &self.owner.user)
    }

    pub fn desk(&self) -> Option<&DeskAccount> {
        self.spec.desk.as_ref().map(|origin| &origin.account)
    }

    /// Returns whether this is a plain job of a desk, which runs on no other machine.
    pub fn is_in_place(&self) -> bool {
        self.spec.desk.is_some() && !self.spec.is_sealed()
    }

    /// Returns the name that the job's user has where she submitted it, which her scripts and paths use.
    pub fn login_name(&self) -> &str {
        self.desk().map_or(&self.owner.user, |account| &account.name)
    }
}

impl State {
    /// Returns the last binding of an account, even if that is no longer valid.
    pub fn last_binding(&self, account: &DeskAccount) -> Option<&Binding> {
        let binding = self.machines.bindings.get(&account.machine)?.get(&account.uid)?;
        (binding.account == *account).then_some(binding)
    }

    /// Returns the binding by which an account may act at the time `now`.
    pub fn binding(&self, account: &DeskAccount, now: TimeMs) -> Option<&Binding> {
        self.last_binding(account).filter(|binding| self.is_valid(binding, now))
    }

    /// Returns all valid bindings, ordered by machine and account.
    pub fn bindings(&self, now: TimeMs) -> impl Iterator<Item = &Binding> {
        let all = self.machines.bindings.values().flat_map(|accounts| accounts.values());
        all.filter(move |binding| self.is_valid(binding, now))
    }

    fn is_valid(&self, binding: &Binding, now: TimeMs) -> bool {
        binding.expires.is_none_or(|expires| expires > now.max(self.now())) && self.bound_person(binding).is_some()
    }

    /// Returns the person of a binding, unless she has left or somebody else has her id.
    pub fn bound_person(&self, binding: &Binding) -> Option<&Person> {
        self.present_person(binding.uid).filter(|person| person.is_called(&binding.name) && !person.is_leaving)
    }

    /// Returns the user id of the person with this name who has no account on the controllers.
    pub fn own_user_id(&self, name: &str) -> Option<u32> {
        let mut records = self.machines.user_ids.range(OWN_USER_IDS);
        records.find(|(_, record)| record.people.iter().any(|person| person.name == name)).map(|(uid, _)| *uid)
    }

    /// Returns whether the state has a person or a bar with this name.
    pub fn is_name_taken(&self, name: &str) -> bool {
        let mut people = self.machines.user_ids.values().flat_map(|record| &record.people);
        self.machines.bars.contains_key(name) || people.any(|person| person.name == name)
    }

    /// Returns whether a job goes on while its node is silent. No other node could take it, so it needs no lease.
    pub(crate) fn outlasts_silence(&self, job: JobId) -> bool {
        self.job(job).is_some_and(|job| job.is_in_place() && job.end_order.is_none() && !job.state.is_final())
    }

    /// Returns the lab that owns the desk of a request.
    pub(crate) fn lab_of_desk(&self, spec: &crate::spec::JobSpec) -> Option<&str> {
        self.node_named(&spec.desk.as_ref()?.account.machine)?.inventory.lab.as_deref()
    }

    /// Returns the accounts of a desk that have files to send or to receive, ordered by their ids there.
    pub(crate) fn sync_agents_at_desk(&self, machine: &str) -> Vec<Owner> {
        let bindings = self.machines.bindings.get(machine).into_iter().flat_map(|accounts| accounts.values());
        let has_work = |binding: &&Binding| {
            self.is_valid(binding, self.now())
                && self.ported(machine, binding.uid).any(|job| job.desk() == Some(&binding.account))
        };
        let as_owner = |Binding { account, .. }: &Binding| Owner {
            uid: account.uid,
            user: account.name.clone(),
            // The desk looks these up itself.
            gid: Identity::NOBODY.gid,
            groups: Vec::new(),
            group: String::new(),
            home: String::new(),
        };
        bindings.filter(has_work).map(as_owner).collect()
    }
}
