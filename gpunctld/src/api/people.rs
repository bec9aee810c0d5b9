//! Records which person has a user id before she is served, and lists the people for operators (ADR 0051).

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    Command, Outcome, State,
    command::{Act, Identity},
    job::{Job, Owner},
    people::PersonChange,
};
use gpun_proto::pb;
use gpun_raft_store::MirrorRead;

use super::{Error, blocking, service::Service};
use crate::{holder, users::UserDirectory};

impl Service {
    /// Has the state know who has a user id now. This fails only if she would otherwise be taken for somebody else.
    ///
    /// A lent machine can name any user, so without `records_first_use` only a change of the person is recorded.
    pub(super) async fn record_person(&self, user: &Owner, records_first_use: bool) -> Result<(), Error> {
        let uid = user.uid;
        let Some(name) = user.name() else { return Ok(()) };
        let state = self.view();
        if uid == 0 || state.present_person(uid).is_some_and(|person| person.is_called(name)) {
            return Ok(());
        }
        // A name from the cache must not bring the former person back.
        let Some(name) = self.ask_users(move |users| users.name_of(uid)).await? else { return Ok(()) };
        // Accounts, limits and bars go by the name.
        if records_first_use && state.own_user_id(&name).is_some() {
            return Err(Error::Invalid(format!(
                "the name {name} belongs to somebody who has signed in at a desk: root can free it with `gpun people \
                 rename {name} NEW`"
            )));
        }
        let holder = self.find_holder(uid, Some(name.clone())).await?;
        if state.people_of(uid).is_empty() && holder.as_ref().is_none_or(|holder| *holder == name) {
            if records_first_use && let Err(error) = self.propose_person(uid, &name).await {
                tracing::debug!(uid, %error, "cannot record a user's name; retrying at her next call");
            }
            return Ok(());
        }
        let refuse = |error| {
            Error::Unavailable(format!("user id {uid} had another name, and {name} cannot be recorded now: {error}"))
        };
        self.record_holder(uid, &name).await.map_err(refuse)?;
        self.propose_person(uid, &name).await.map_err(refuse)?;
        tracing::warn!(uid, user = name, holder, "a user id has changed its name; see `gpun people`");
        Ok(())
    }

    /// Records the holder of an id that has none in the state. `fallback` is her name if nothing else tells it.
    pub(super) async fn record_holder(&self, uid: u32, fallback: &str) -> Result<(), Error> {
        if uid == 0 || !self.view().people_of(uid).is_empty() {
            return Ok(());
        }
        let present = self.ask_users(move |users| users.name_of(uid)).await?;
        let holder = self.find_holder(uid, present.clone()).await?.or(present);
        self.propose_person(uid, holder.as_deref().unwrap_or(fallback)).await
    }

    async fn find_holder(&self, uid: u32, preferred: Option<String>) -> Result<Option<String>, Error> {
        let state = self.view();
        let mirror = self.store.mirror();
        blocking(move || holder::find(&state, &*mirror, uid, preferred.as_deref())).await?
    }

    async fn propose_person(&self, uid: u32, name: &str) -> Result<(), Error> {
        let act = Act::ChangePerson { uid, name: name.to_owned(), change: PersonChange::Identify };
        match self.proposer.propose(Command::Act { who: Identity::ROOT, act }).await? {
            Outcome::Refused(refusal) => Err(refusal.into()),
            _ => Ok(()),
        }
    }

    /// See [`holder::require`].
    pub(super) async fn require_holder(&self, uid: u32) -> Result<(), Error> {
        let state = self.view();
        let mirror = self.store.mirror();
        self.ask_users(move |users| holder::require(&state, &*mirror, &users.owner(uid, uid))).await?
    }

    pub(crate) async fn people(&self, name: String) -> Result<pb::ListPeopleReply, Error> {
        let state = self.fresh_view().await?;
        let mirror = self.store.mirror();
        self.ask_users(move |users| list(&state, &*mirror, users, &name)).await?
    }
}

/// Lists the people with the name `wanted`, or all if that is empty.
fn list(
    state: &State,
    mirror: &dyn MirrorRead,
    users: &UserDirectory,
    wanted: &str,
) -> Result<pb::ListPeopleReply, Error> {
    let mut jobs: BTreeMap<u32, Vec<&Job>> = BTreeMap::new();
    for job in state.jobs() {
        jobs.entry(job.owner.uid).or_default().push(job);
    }
    let mut uids: BTreeSet<u32> = state.recorded_user_ids().chain(jobs.keys().copied()).collect();
    uids.extend(holder::ids_in_history(mirror)?);

    let mut people: BTreeSet<(String, u32)> = BTreeSet::new();
    for &uid in &uids {
        let recorded = state.people_of(uid);
        let mut names: BTreeSet<&str> =
            jobs.get(&uid).into_iter().flatten().filter_map(|job| job.owner.name()).collect();
        names.retain(|name| !recorded.iter().any(|person| person.is_called(name)));
        names.extend(recorded.iter().map(|person| person.name.as_str()));
        people.extend(names.into_iter().map(|name| (name.to_owned(), uid)));
        people.extend(holder::find(state, mirror, uid, None)?.map(|name| (name, uid)));
    }
    if !wanted.is_empty() {
        people.retain(|(name, _)| name == wanted);
        let uid = users.uid_of_user(wanted).or_else(|| state.book().user(wanted)?.uid);
        // The former name of a renamed person, or her number, must not stand for her.
        let is_alias = |uid: &u32| {
            state.people_of(*uid).iter().any(|person| person.is_called(wanted) || wanted.parse() == Ok(*uid))
        };
        people.extend(uid.filter(|uid| !is_alias(uid)).map(|uid| (wanted.to_owned(), uid)));
    }

    let mut reply = pb::ListPeopleReply { people: Vec::new(), used_uids: uids.into_iter().collect() };
    for (name, uid) in people.into_iter().filter(|(_, uid)| *uid != 0) {
        let name_of_uid = users.name_of(uid);
        let holder = holder::find(state, mirror, uid, name_of_uid.as_deref())?.or_else(|| name_of_uid.clone());
        let own = jobs.get(&uid).into_iter().flatten().filter(|job| !job.is_over() && state.is_job_of(uid, &name, job));
        let accounts: BTreeSet<_> = state.book().associations_of(&name).map(|place| place.account.clone()).collect();
        reply.people.push(pb::ListedPerson {
            uid,
            uid_of_name: users.uid_of_name(&name),
            name_of_uid,
            is_holder: holder.is_none_or(|holder| holder == name),
            is_leaving: state.people_of(uid).iter().any(|person| person.is_leaving && person.name == name),
            jobs: own.clone().filter(|job| !job.recurs()).count() as u32,
            recurring_jobs: own.filter(|job| job.recurs()).count() as u32,
            accounts: accounts.into_iter().collect(),
            name,
        });
    }
    Ok(reply)
}
