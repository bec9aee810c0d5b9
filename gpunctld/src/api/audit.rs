//! Answers questions about the audit trail, the guests of a machine and the events of nodes.

use std::{ops::Bound, sync::Arc};

use gpun_compat::audit::describe;
use gpun_core::{
    State, TimeMs,
    audit::{Action, Actor, AuditEntry, AuditPerson, AuditedCall, NodeEvent, Outage, TRANSACTIONS},
    authz::{Call, Caller, Subject, Viewer, authorize},
    history::AttemptRecord,
    mirror::Table,
    settings::PrivateData,
};
use gpun_proto::{decode, encode, pb};

use super::{
    Error, blocking,
    guard::require,
    read::{
        listing::{CHUNK_BYTES, Chunk, Listing, Slot},
        records::Visibility,
        trail,
    },
    service::Service,
};
use crate::{audit, log::propose::clock_now};

const PEOPLE_MAX: usize = 100;

/// The entries that a caller may read.
enum Scope {
    All,
    Transactions,
    Own { uid: u32, names: Vec<String>, are_jobs_private: bool },
}

impl Scope {
    fn of(state: &State, caller: &Caller, request: &pb::ListAuditRequest) -> Self {
        let viewer = Viewer::new(state, caller);
        if request.only_transactions && !viewer.is_barred_from(PrivateData::Accounts) {
            Self::Transactions
        } else if authorize(state, caller, Call::ReadAudit, Subject::Any).is_ok() {
            Self::All
        } else {
            let names = state.names_of_person(&AuditPerson::of_uid(state, caller.uid()).name);
            Self::Own { uid: caller.uid(), names, are_jobs_private: viewer.is_barred_from(PrivateData::Jobs) }
        }
    }

    /// A name or an id may have been somebody else's at the time of an entry.
    fn covers(&self, state: &State, person: &AuditPerson, time: TimeMs) -> bool {
        let Self::Own { uid, names, .. } = self else { return true };
        names.iter().any(|name| name.eq_ignore_ascii_case(&person.name))
            && person.uid.is_none_or(|id| id == *uid && state.is_of_present_person(id, Some(&person.name), time))
    }

    fn includes(&self, state: &State, entry: &AuditEntry) -> bool {
        !matches!(self, Self::Own { .. }) || entry.people().any(|person| self.covers(state, person, entry.time))
    }

    fn redact(&self, state: &State, mut entry: AuditEntry) -> AuditEntry {
        match self {
            Self::Transactions => entry.call.actor.machine.clear(),
            // Her refused attempt must not tell her whose job it is.
            Self::Own { are_jobs_private: true, .. } => {
                entry.action.person.take_if(|person| !self.covers(state, person, entry.time));
            }
            Self::All | Self::Own { .. } => {}
        }
        entry
    }
}

impl Service {
    pub(super) async fn audit_trail(
        &self,
        caller: &Caller,
        request: pb::ListAuditRequest,
    ) -> Result<Listing<pb::AuditChunk>, Error> {
        if request.user.split(',').count() > PEOPLE_MAX {
            return Err(Error::Invalid(format!("name at most {PEOPLE_MAX} people at a time")));
        }
        let state = self.fresh_view().await?;
        let scope = Scope::of(&state, caller, &request);
        let wanted = names_in(&state, &request.user);
        let names = match &scope {
            Scope::Transactions => vec![TRANSACTIONS.to_owned()],
            Scope::Own { names, .. } => names.clone(),
            Scope::All => {
                audit::name("read audit trail");
                require(&state, caller, Call::ReadAudit, Subject::Any)?;
                wanted.clone()
            }
        };
        let slot = self.listings.slot(caller.uid()).await?;
        let is_own = matches!(scope, Scope::Own { .. });
        let mirror = self.store.mirror();
        let encoded = blocking(move || {
            // What is hidden from her must not decide what matches.
            let numbers = trail::select(&*mirror, &request, &names, |entry| {
                scope.includes(&state, entry) && is_about_any(&scope.redact(&state, entry.clone()), &wanted)
            })?;
            let entries = numbers.into_iter().filter_map(move |number| trail::entry(&*mirror, number).transpose());
            Ok::<_, Error>(entries.map(move |entry| Ok(encode(&scope.redact(&state, entry?)))))
        });
        Ok(in_chunks(slot, is_own, encoded.await??))
    }

    /// Returns the runs on the request's machine. The caller's right to see them must have been checked.
    pub(super) async fn guests(
        &self,
        caller: &Caller,
        request: pb::ListAuditRequest,
    ) -> Result<Vec<AuditEntry>, Error> {
        let state = self.view();
        if state.node_named(&request.machine).is_none() {
            return Err(Error::NotFound(format!("there is no node {:.80}", request.machine)));
        }
        // An earlier machine of the same name may have been another owner's.
        let joined = caller.confined_to().and_then(|name| state.machines().members.get(name));
        let joined = joined.map(|member| member.since).unwrap_or_default();
        let wanted = names_in(&state, &request.user);
        let of_node = pb::ListRecordsRequest {
            nodes: vec![request.machine.clone()],
            from_ms: request.from_ms.max(joined.0),
            until_ms: request.until_ms.unwrap_or(clock_now().0),
            duplicates: true,
            ..Default::default()
        };
        let (slot, mut records) = self.open_records(caller, of_node, Visibility::All).await?;
        let (_slot, records) = Listing::new(slot, move || records.next_chunk()).records();
        blocking(move || {
            let mut runs = Vec::new();
            for record in records {
                let Some(run) = run_entry(&record?, &request.machine) else { continue };
                runs.extend((is_about_any(&run, &wanted) && trail::matches(&request, &run)).then_some(run));
            }
            runs.sort_by_key(|run| run.time);
            Ok(runs.split_off(request.last.map_or(0, |last| runs.len().saturating_sub(last as usize))))
        })
        .await?
    }

    /// Without a machine in the request, it is the caller's.
    pub(super) async fn guests_in_chunks(
        &self,
        caller: &Caller,
        mut request: pb::ListAuditRequest,
    ) -> Result<Listing<pb::AuditChunk>, Error> {
        if request.machine.is_empty() {
            caller.machine().unwrap_or(&self.about.host).clone_into(&mut request.machine);
        }
        require(&self.view(), caller, Call::ListGuests, Subject::Machine(&request.machine))?;
        let runs = self.guests(caller, request).await?;
        Ok(in_chunks(self.listings.slot(caller.uid()).await?, false, runs.into_iter().map(|run| Ok(encode(&run)))))
    }

    pub(super) async fn node_events(
        &self,
        caller: &Caller,
        request: pb::ListAuditRequest,
    ) -> Result<Listing<pb::AuditChunk>, Error> {
        let slot = self.listings.slot(caller.uid()).await?;
        let state: Arc<State> = self.fresh_view().await?;
        let mirror = self.store.mirror();
        let caller = caller.clone();
        let events = blocking(move || {
            let mut events: Vec<NodeEvent> = state.nodes().flat_map(|node| state.open_events(node)).collect();
            let mut read = Ok(());
            let first_key = TimeMs(request.from_ms).key();
            mirror.scan(Table::NodeEvent as u8, Bound::Included(&first_key), Bound::Unbounded, &mut |_, value| {
                read = decode(value).map(|event| events.push(event));
                read.is_ok()
            })?;
            read.map_err(Error::internal)?;
            let viewer = Viewer::new(&state, &caller);
            // When an owner has taken her machine back in the past tells when she works.
            let is_operator = authorize(&state, &caller, Call::ReadAudit, Subject::Any).is_ok();
            events.retain(|event| is_operator || event.outage != Outage::TakenBack || event.end.is_none());
            events
                .retain(|event| viewer.sees_node(&event.node) && event.start.0 <= request.until_ms.unwrap_or(u64::MAX));
            Ok::<_, Error>(events)
        });
        Ok(in_chunks(slot, false, events.await??.into_iter().map(|event| Ok(encode(&event)))))
    }
}

/// Returns the present and earlier names of the people in a list of names and ids.
fn names_in(state: &State, list: &str) -> Vec<String> {
    let words = list.split(',').map(str::trim).filter(|word| !word.is_empty()).take(PEOPLE_MAX);
    let names =
        words.map(|word| word.parse().map_or_else(|_| word.to_owned(), |uid| AuditPerson::of_uid(state, uid).name));
    names.flat_map(|name| state.names_of_person(&name)).collect()
}

fn is_about_any(entry: &AuditEntry, names: &[String]) -> bool {
    names.is_empty()
        || entry.people().any(|person| names.iter().any(|name| name.to_lowercase() == person.name.to_lowercase()))
}

/// Records a call that another controller has served.
pub(super) fn report_call(request: &pb::ReportCallRequest) -> Result<(), Error> {
    let row = Call::ALL.iter().find(|row| row.name() == request.row);
    let row = row.ok_or_else(|| Error::unreadable("the table of rights has no such row"))?;
    let action: Action = decode(&request.action).map_err(Error::unreadable)?;
    audit::stand_for(&decode(&request.caller).map_err(Error::unreadable)?, *row, &request.origin, action);
    if !request.refusal.is_empty() {
        audit::refuse(&request.refusal);
    }
    Ok(())
}

/// Tells an owner who has run and when, but nothing of what the job was.
fn run_entry(record: &AttemptRecord, machine: &str) -> Option<AuditEntry> {
    let job = &*record.view.job;
    let run = job.run.as_ref()?;
    let mut actor = Actor::without_person("job", machine);
    actor.person = Some(AuditPerson::of_owner(&job.owner));
    let mut entry = AuditEntry::default();
    entry.time = run.launched.unwrap_or(run.placed);
    entry.call = AuditedCall::new(actor, None);
    entry.action = describe::run(job, entry.time);
    Some(entry)
}

fn in_chunks(
    slot: Slot,
    is_own: bool,
    mut items: impl Iterator<Item = Result<Vec<u8>, Error>> + Send + 'static,
) -> Listing<pb::AuditChunk> {
    Listing::new(slot, move || {
        let mut chunk = pb::AuditChunk { items: Vec::new(), is_own };
        let mut bytes = 0;
        while bytes < CHUNK_BYTES {
            let Some(item) = items.next().transpose()? else { return Ok(Chunk::Last(chunk)) };
            bytes += item.len();
            chunk.items.push(item);
        }
        Ok(Chunk::Part(chunk))
    })
}

#[cfg(test)]
mod tests {
    use gpun_core::command::Identity;

    use super::*;

    #[test]
    fn a_user_sees_her_own_entries_and_not_whose_private_job_she_has_tried() {
        let state = State::default();
        let scope = |are_jobs_private| Scope::Own { uid: 7, names: vec!["7".to_owned()], are_jobs_private };
        let entry = |actor: u32, owner: AuditPerson| {
            let mut entry = AuditEntry::default();
            entry.call.actor = Actor::of(&state, &Caller::User(Identity { uid: actor, gid: 0 }), "");
            entry.action.person = Some(owner);
            entry
        };
        let person = |uid| AuditPerson::of_uid(&state, uid);
        let rows = [
            (7, person(8), true),
            (8, person(7), true),
            (8, person(9), false),
            (8, AuditPerson::new("7", Some(9)), false),
        ];
        for (actor, owner, is_seen) in rows {
            assert_eq!(scope(false).includes(&state, &entry(actor, owner.clone())), is_seen, "{actor} {owner:?}");
        }
        for (is_private, owner, is_named) in [(false, 8, true), (true, 8, false), (true, 7, true)] {
            let shown = scope(is_private).redact(&state, entry(7, person(owner)));
            assert_eq!(shown.action.person.is_some(), is_named, "{is_private} {owner}");
        }
    }
}
