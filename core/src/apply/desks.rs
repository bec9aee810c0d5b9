//! Makes and ends the bindings of [`crate::desks`].

use std::collections::BTreeMap;

use super::Applier;
use crate::{
    JobId, Refusal,
    command::Identity,
    desks::{BINDINGS_MAX, Binding, DeskAccount, OWN_USER_IDS, SignIn},
    job::Job,
    machine::is_name,
};

impl Applier<'_> {
    pub(super) fn sign_in(&mut self, change: SignIn) -> Result<u32, Refusal> {
        let binding = match change {
            SignIn::AsNewPerson(account, name) => {
                self.check_account(&account)?;
                Binding::new(account, self.create_person(&name)?, &name, None)
            }
            SignIn::Bind(binding) => {
                self.check_account(&binding.account)?;
                if self.state.bound_person(&binding).is_none() || self.state.is_barred(binding.uid) {
                    return Err(Refusal::UnknownRecord { what: format!("user {:.80}", binding.name) });
                }
                binding
            }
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

    /// Returns the new person's user id. An id's record outlasts its person, so no id is used twice.
    fn create_person(&mut self, name: &str) -> Result<u32, Refusal> {
        // Commands take a number for a user id.
        if !is_name(name) || name.parse::<u32>().is_ok() {
            return Err(Refusal::Invalid { what: format!("the user name \"{name:.80}\"") });
        }
        if self.state.is_name_taken(name) {
            return Err(Refusal::RecordExists { what: format!("user {name}") });
        }
        let last = self.state.machines.user_ids.range(OWN_USER_IDS).next_back();
        let uid = last.map_or(*OWN_USER_IDS.start(), |(uid, _)| uid + 1);
        if !OWN_USER_IDS.contains(&uid) {
            return Err(Refusal::TooLong { what: "the list of people".to_owned() });
        }
        self.identify(uid, name);
        Ok(uid)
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
