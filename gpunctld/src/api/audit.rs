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

/// The entries that a caller may read.
enum Scope {
    All,
    Transactions,
    Own(u32),
}

impl Scope {
    fn of(state: &State, caller: &Caller, request: &pb::ListAuditRequest) -> Self {
        if request.only_transactions && !Viewer::new(state, caller).is_barred_from(PrivateData::Accounts) {
            Self::Transactions
        } else if authorize(state, caller, Call::ReadAudit, Subject::Any).is_ok() {
            Self::All
        } else {
            Self::Own(caller.uid())
        }
    }

    /// A name or an id may have been somebody else's at the time of the entry.
    fn includes(&self, state: &State, entry: &AuditEntry) -> bool {
        let Self::Own(uid) = *self else { return true };
        let is_hers = |person: &AuditPerson| match person.uid {
            Some(id) => id == uid && state.is_of_present_person(uid, Some(&person.name), entry.time),
            None => true,
        };
        let names = state.names_of_person(&AuditPerson::of_uid(state, uid).name);
        entry.people().any(|person| is_hers(person) && names.iter().any(|name| name.eq_ignore_ascii_case(&person.name)))
    }
}

impl Service {
    pub(super) async fn audit_trail(
        &self,
        caller: &Caller,
        request: pb::ListAuditRequest,
    ) -> Result<Listing<pb::AuditChunk>, Error> {
        let state = self.fresh_view().await?;
        let scope = Scope::of(&state, caller, &request);
        let own_name = AuditPerson::of_uid(&state, caller.uid()).name;
        let names = match scope {
            Scope::Transactions => vec![TRANSACTIONS.to_owned()],
            Scope::Own(_) if request.user.is_empty() || request.user == own_name => state.names_of_person(&own_name),
            Scope::All | Scope::Own(_) => {
                audit::name("read audit trail");
                require(&state, caller, Call::ReadAudit, Subject::Any)?;
                if request.user.is_empty() { Vec::new() } else { state.names_of_person(&request.user) }
            }
        };
        let slot = self.listings.slot(caller.uid()).await?;
        let is_own = matches!(scope, Scope::Own(_));
        let hides_origin = matches!(scope, Scope::Transactions);
        let mirror = self.store.mirror();
        let reader = mirror.clone();
        let numbers =
            blocking(move || trail::select(&*reader, &request, &names, |entry| scope.includes(&state, entry)));
        let entries = numbers.await??.into_iter().filter_map(move |number| trail::entry(&*mirror, number).transpose());
        let encoded = entries.map(move |entry| {
            let mut entry = entry?;
            if hides_origin {
                entry.call.actor.machine.clear();
            }
            Ok(encode(&entry))
        });
        Ok(in_chunks(slot, is_own, encoded))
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
        let of_node = pb::ListRecordsRequest {
            nodes: vec![request.machine.clone()],
            from_ms: request.from_ms.max(joined.0),
            until_ms: request.until_ms.unwrap_or(clock_now().0),
            duplicates: true,
            requeued: true,
            ..Default::default()
        };
        let (slot, mut records) = self.open_records(caller, of_node, Visibility::All).await?;
        let (_slot, records) = Listing::new(slot, move || records.next_chunk()).records();
        blocking(move || {
            let mut runs = Vec::new();
            for record in records {
                let Some(run) = run_entry(&record?, &request.machine) else { continue };
                let is_of_user = request.user.is_empty() || run.people().any(|person| person.name == request.user);
                runs.extend((is_of_user && trail::matches(&request, &run)).then_some(run));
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

/// Records a call that another controller has served.
pub(super) fn report_call(request: &pb::ReportCallRequest) -> Result<(), Error> {
    let row = Call::ALL.iter().find(|row| row.name() == request.row);
    let row = row.ok_or_else(|| Error::unreadable("the table of rights has no such row"))?;
    let action: Action = decode(&request.action).map_err(Error::unreadable)?;
    audit::stand_for(&decode(&request.caller).map_err(Error::unreadable)?, *row, action);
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
