//! Makes and ends the bindings of [`crate::desks`].

use std::collections::BTreeMap;

use super::Applier;
use crate::{
    JobId, Refusal,
    accounting::{Change, change::AssociationKey},
    command::Identity,
    desks::{BINDINGS_MAX, BROUGHT_ACCOUNTS_MAX, Binding, DeskAccount, LabJoin, OWN_USER_IDS, SignIn, confining_lab},
    job::Job,
    machine::{Role, is_name},
};

/// The most job ids that a machine which joins can make the cluster skip.
const SKIPPED_JOBS_MAX: u32 = 1_000_000;

impl Applier<'_> {
    pub(super) fn sign_in(&mut self, change: SignIn) -> Result<u32, Refusal> {
        let binding = match change {
            SignIn::AsNewPerson(account, name) => {
                self.check_account(&account)?;
                // Commands take a number for a user id.
                if !is_name(&name) || name.parse::<u32>().is_ok() {
                    return Err(Refusal::Invalid { what: format!("the user name \"{name:.80}\"") });
                }
                self.check_name_is_free(&name)?;
                let uid = self.next_user_ids(1)?;
                self.identify(uid, &name);
                Binding::new(account, uid, &name, None)
            }
            SignIn::Bind(binding) => {
                self.check_account(&binding.account)?;
                if self.state.bound_person(&binding).is_none() || self.state.is_barred(binding.uid) {
                    return Err(Refusal::UnknownRecord { what: format!("user {:.80}", binding.name) });
                }
                if let Some(lab) = self.lab_that_brought(&binding.account) {
                    self.add_member(&lab, binding.uid, &binding.name)?;
                }
                binding
            }
            SignIn::WithLab(join) => return self.join_with_lab(join),
            SignIn::End(account) => match self.state.binding(&account, self.now) {
                Some(binding) => Binding { expires: Some(self.now), ..binding.clone() },
                None => return Ok(0),
            },
        };
        self.store_binding(binding);
        Ok(1)
    }

    fn check_account(&self, account: &DeskAccount) -> Result<(), Refusal> {
        let DeskAccount { machine, uid, name } = account;
        if !self.state.machines.is_apart(machine) || *uid == 0 || name.len() > crate::bounds::NAME_MAX {
            return Err(Refusal::Invalid { what: format!("a sign-in of {name:.80} on {machine:.80}") });
        }
        let bound = self.state.machines.bindings.get(machine);
        if bound.is_some_and(|accounts| accounts.len() >= BINDINGS_MAX && !accounts.contains_key(uid)) {
            return Err(Refusal::TooLong { what: format!("{BINDINGS_MAX} accounts have signed in on {machine}") });
        }
        Ok(())
    }

    fn check_name_is_free(&self, name: &str) -> Result<(), Refusal> {
        if self.state.is_name_taken(name) {
            return Err(Refusal::RecordExists { what: format!("user {name}") });
        }
        Ok(())
    }

    /// Returns the first of `count` unused ids. An id's record outlasts its person, so no id is used twice.
    fn next_user_ids(&self, count: u32) -> Result<u32, Refusal> {
        let last = self.state.machines.user_ids.range(OWN_USER_IDS).next_back();
        let first = last.map_or(*OWN_USER_IDS.start(), |(uid, _)| uid + 1);
        if first + count > OWN_USER_IDS.end() + 1 {
            return Err(Refusal::TooLong { what: "the list of people".to_owned() });
        }
        Ok(first)
    }

    /// Returns the number of accounts that were bound.
    fn join_with_lab(&mut self, join: LabJoin) -> Result<u32, Refusal> {
        self.check_lab_join(&join)?;
        let LabJoin { secret, machine, key, lab, origin, accounts, next_job } = join;
        self.join(secret, &machine, key)?;
        self.skip_job_numbers(next_job.saturating_sub(self.state.next_job_id()).min(SKIPPED_JOBS_MAX));
        for (local_uid, local_name, person) in &accounts {
            let name = format!("{person}@{lab}");
            let uid = match self.state.own_user_id(&name) {
                Some(uid) => uid,
                None => {
                    let uid = self.next_user_ids(1)?;
                    self.identify(uid, &name);
                    self.user_id_record(uid).people[0].origin = Some(origin);
                    self.add_member(&lab, uid, &name)?;
                    uid
                }
            };
            self.store_binding(Binding::new(DeskAccount::new(&machine, *local_uid, local_name), uid, &name, None));
        }
        Ok(accounts.len() as u32)
    }

    /// Finds every reason for a refusal before the invitation is used.
    fn check_lab_join(&self, join: &LabJoin) -> Result<(), Refusal> {
        let LabJoin { secret, machine, lab, origin, accounts, .. } = join;
        if self.state.machines.invited.get(secret).is_none_or(|invitation| invitation.role != Role::Apart) {
            return Err(Refusal::Invitation);
        }
        // A member may repeat its request without using an invitation, and its key is no secret.
        if self.state.machines.members.contains_key(machine) {
            return Err(Refusal::RecordExists { what: format!("a machine named {machine}") });
        }
        if !is_name(lab) || self.state.book.account(lab).is_none() {
            return Err(Refusal::UnknownRecord { what: format!("account {lab:.80}") });
        }
        if accounts.len() > BROUGHT_ACCOUNTS_MAX {
            return Err(Refusal::TooLong { what: format!("a machine brings at most {BROUGHT_ACCOUNTS_MAX} accounts") });
        }
        for (local_uid, local_name, person) in accounts {
            if *local_uid == 0 || local_name.len() > crate::bounds::NAME_MAX || !is_name(person) {
                return Err(Refusal::Invalid { what: format!("the account {local_name:.80} of {person:.80}") });
            }
            let name = format!("{person}@{lab}");
            let known = self.state.own_user_id(&name).and_then(|uid| self.state.present_person(uid));
            if known.is_none_or(|known| known.origin != Some(*origin)) {
                self.check_name_is_free(&name)?;
            }
        }
        self.next_user_ids(accounts.len() as u32).map(drop)
    }

    /// Returns the lab that has brought the account's last person, if she is still a member of it.
    fn lab_that_brought(&self, account: &DeskAccount) -> Option<String> {
        let binding = self.state.last_binding(account)?;
        let name = &self.state.bound_person(binding)?.name;
        let lab = confining_lab(binding.uid, name)?;
        self.state.book.is_member(&name.to_lowercase(), lab).then(|| lab.to_owned())
    }

    fn add_member(&mut self, lab: &str, uid: u32, name: &str) -> Result<(), Refusal> {
        let name = name.to_lowercase();
        if self.state.book.is_member(&name, lab) {
            return Ok(());
        }
        let place = AssociationKey { account: lab.to_owned(), user: Some(name.clone()), partition: None };
        let new_user = self.state.book.user(&name).is_none().then_some(Change::AddUser { name, uid: Some(uid) });
        let changes: Vec<Change> = new_user.into_iter().chain([Change::AddAssociation { place }]).collect();
        self.change_accounting(&Identity::ROOT, &changes).map(drop)
    }

    /// Ends the bindings of the person with this name. They are kept, so that her accounts cannot evade a bar.
    pub(super) fn expire_bindings_of(&mut self, name: &str) {
        for binding in self.bindings_of(name) {
            let expires = Some(binding.expires.map_or(self.now, |expires| expires.min(self.now)));
            self.store_binding(Binding { expires, ..binding });
        }
    }

    /// Removes the bindings of the person with this name. She has to confirm each of her accounts again.
    pub(super) fn remove_bindings_of(&mut self, name: &str) {
        for Binding { account, .. } in self.bindings_of(name) {
            self.accounts_of(&account.machine).remove(&account.uid);
        }
    }

    fn bindings_of(&self, name: &str) -> Vec<Binding> {
        let is_hers = |binding: &&Binding| {
            self.state.people_of(binding.uid).iter().any(|one| one.name == name && one.is_called(&binding.name))
        };
        self.state.machines.bindings.values().flat_map(BTreeMap::values).filter(is_hers).cloned().collect()
    }

    fn store_binding(&mut self, binding: Binding) {
        self.accounts_of(&binding.account.machine).insert(binding.account.uid, binding);
    }

    /// Removes the bindings of a machine that leaves, and cancels the plain jobs that could run only there.
    pub(super) fn close_desk(&mut self, machine: &str) -> Result<(), Refusal> {
        self.state.machines.make_mut().bindings.remove(machine);
        let is_stuck = |job: &Job| {
            !job.state.is_final() && job.is_in_place() && job.desk().is_some_and(|account| account.machine == machine)
        };
        let stuck: Vec<JobId> = self.state.jobs().filter(|job| is_stuck(job)).map(|job| job.id).collect();
        stuck.into_iter().try_for_each(|id| self.cancel(&Identity::ROOT, id).map(drop))
    }

    /// Returns a machine's bindings for a change. Its node counts as changed too, because the desired document names them.
    fn accounts_of(&mut self, machine: &str) -> &mut BTreeMap<u32, Binding> {
        self.dirty.machines = true;
        if let Some(&id) = self.state.derived.node_names.get(machine) {
            self.change_node(id, |_| {});
        }
        self.state.machines.make_mut().bindings.entry(machine.to_owned()).or_default()
    }
}
