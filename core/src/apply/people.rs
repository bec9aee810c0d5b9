//! Records, renames and removes people. See [`crate::people`].

use super::Applier;
use crate::{
    JobId, Refusal, TimeMs,
    bounds::NAME_MAX,
    command::Identity,
    people::{Person, PersonChange, SshKey, UserIdRecord},
};

/// The most jobs that one command ends, so that no entry takes long.
const ENDED_AT_ONCE_MAX: usize = 5_000;

impl Applier<'_> {
    pub(super) fn change_person(
        &mut self,
        who: &Identity,
        uid: u32,
        name: &str,
        change: &PersonChange,
    ) -> Result<u32, Refusal> {
        check_name(name)?;
        if uid == 0 {
            return Err(Refusal::RecordInUse { what: "user root".to_owned() });
        }
        match change {
            PersonChange::Identify => {
                self.identify(uid, name);
                Ok(1)
            }
            _ if !self.state.is_user_id_recorded(uid) => Err(Refusal::UnknownRecord { what: format!("user id {uid}") }),
            PersonChange::RenameTo(new_name) => self.rename(uid, name, new_name),
            PersonChange::EndJobs => self.end_jobs_of(who, uid, name),
            PersonChange::Forget => self.forget_person(uid, name),
            PersonChange::SetSshKey(key) => self.set_ssh_key(uid, name, key),
        }
    }

    pub(super) fn revoke_all_tokens(&mut self, name: &str) -> Result<u32, Refusal> {
        check_name(name)?;
        let until = self.state.machines.make_mut().tokens_revoked_until.entry(name.to_owned()).or_default();
        // A token is dated after the last revocation, even if the clock has been set back since.
        *until = self.now.max(TimeMs(until.0.saturating_add(1)));
        let people = self.state.machines.make_mut().user_ids.values_mut().flat_map(|record| &mut record.people);
        for person in people.filter(|person| person.name == name) {
            person.ssh_keys.clear();
        }
        self.remove_bindings_of(name);
        self.dirty.machines = true;
        Ok(1)
    }

    fn set_ssh_key(&mut self, uid: u32, name: &str, key: &SshKey) -> Result<u32, Refusal> {
        if key.fingerprint.len().max(key.comment.len()) > SshKey::TEXT_MAX_BYTES {
            return Err(Refusal::TooLong { what: "the fingerprint or the comment of an SSH key".to_owned() });
        }
        let people = self.state.people_of(uid);
        let Some(position) = people.iter().position(|person| person.is_called(name)) else {
            return Err(Refusal::UnknownRecord { what: format!("user {name}") });
        };
        let others = people[position].ssh_keys.iter().filter(|other| other.fingerprint != key.fingerprint);
        let keys: Vec<SshKey> = others.chain([key]).filter(|key| key.expires > self.now).cloned().collect();
        if keys.len() > SshKey::COUNT_MAX {
            return Err(Refusal::TooLong { what: format!("you have {} keys: remove one first", SshKey::COUNT_MAX) });
        }
        self.user_id_record(uid).people[position].ssh_keys = keys;
        Ok(1)
    }

    pub(super) fn user_id_record(&mut self, uid: u32) -> &mut UserIdRecord {
        self.dirty.machines = true;
        self.state.machines.make_mut().user_ids.entry(uid).or_default()
    }

    /// Returns the people of an id, after adding one with this name if there is none.
    fn people_with(&mut self, uid: u32, name: &str) -> &mut Vec<Person> {
        let people = &mut self.user_id_record(uid).people;
        if !people.iter().any(|person| person.is_called(name)) {
            people.push(Person { name: name.to_owned(), ..Person::default() });
        }
        people
    }

    fn is_holder(&self, uid: u32, name: &str) -> bool {
        self.state.people_of(uid).first().is_some_and(|holder| holder.is_called(name))
    }

    fn jobs_of_person(&self, uid: u32, name: &str) -> Vec<JobId> {
        self.state.jobs().filter(|job| self.state.is_job_of(uid, name, job)).map(|job| job.id).collect()
    }

    pub(super) fn identify(&mut self, uid: u32, name: &str) {
        for person in self.people_with(uid, name) {
            person.is_present = person.is_called(name);
        }
    }

    /// Makes one person of two names. Her jobs in the state get the new name, which the nodes compare with their own.
    fn rename(&mut self, uid: u32, old_name: &str, new_name: &str) -> Result<u32, Refusal> {
        check_name(new_name)?;
        let is_she = |person: &Person| person.is_called(old_name) || person.is_called(new_name);
        let people = self.people_with(uid, old_name);
        let position = people.iter().position(is_she).unwrap_or(0);
        let mut merged = Person { name: new_name.to_owned(), ..Person::default() };
        for person in people.extract_if(.., |person| is_she(person)) {
            merged.earlier_names.extend(person.earlier_names);
            merged.earlier_names.insert(person.name);
            if merged.ssh_keys.is_empty() {
                merged.ssh_keys = person.ssh_keys;
            }
        }
        people.insert(position, merged);
        self.identify(uid, new_name);

        let jobs = self.jobs_of_person(uid, new_name);
        for &id in &jobs {
            self.change_job(id, |job| new_name.clone_into(&mut job.owner.make_mut().user));
        }
        if self.is_holder(uid, new_name)
            && let Some(table) = self.state.crontab(uid)
            && let Some(mut user) = table.user.clone()
        {
            new_name.clone_into(&mut user.owner.user);
            user.is_gone = false;
            self.refresh_crontab(user, table.zone.clone());
        }
        Ok(jobs.len() as u32)
    }

    fn end_jobs_of(&mut self, who: &Identity, uid: u32, name: &str) -> Result<u32, Refusal> {
        for person in self.people_with(uid, name) {
            person.is_leaving |= person.is_called(name);
        }
        if self.is_holder(uid, name)
            && let Some(table) = self.state.crontabs.remove(&uid)
        {
            self.dirty.crontabs.insert(uid);
            for entry in &table.entries {
                self.disable_cron_entry(entry.job);
            }
        }
        for id in self.jobs_of_person(uid, name).into_iter().take(ENDED_AT_ONCE_MAX) {
            self.disable_cron_entry(id);
            if self.state.job(id).is_some_and(|job| !job.state.is_final()) {
                self.cancel(who, id)?;
            }
            if self.state.job(id).is_some_and(|job| !job.holds_resources()) {
                self.change_job(id, |job| job.undelivered = None);
                // The jobs that depend on this one must see its end before it is removed.
                self.propagate_changes();
                self.remove_job(id);
            }
        }
        Ok(self.jobs_of_person(uid, name).len() as u32)
    }

    fn forget_person(&mut self, uid: u32, name: &str) -> Result<u32, Refusal> {
        let Some(person) = self.state.people_of(uid).iter().find(|person| person.is_called(name)) else { return Ok(0) };
        if !person.is_leaving || !self.jobs_of_person(uid, name).is_empty() {
            return Err(Refusal::RecordInUse { what: format!("user {name}") });
        }
        self.remove_bindings_of(name);
        if self.is_holder(uid, name) {
            self.user_id_record(uid).holder_removed = Some(self.now);
        }
        self.user_id_record(uid).people.retain(|person| !person.is_called(name));
        Ok(1)
    }

    /// Moves the times of removals out of the future, after the clock has been set back.
    pub(super) fn correct_removal_times(&mut self, correct: impl Fn(&mut Option<TimeMs>)) {
        for uid in self.state.recorded_user_ids().collect::<Vec<_>>() {
            correct(&mut self.user_id_record(uid).holder_removed);
        }
    }
}

fn check_name(name: &str) -> Result<(), Refusal> {
    if name.is_empty() || name.len() > NAME_MAX {
        return Err(Refusal::Invalid { what: format!("the user name \"{name:.80}\"") });
    }
    Ok(())
}
