//! Tracks which records an entry has changed, so that each is written to the mirror once.

use std::collections::BTreeSet;

use imbl::{OrdMap, ordmap::DiffItem};
use minicbor::Encode;

use crate::{
    JobId, NodeId, RequestId, State,
    accounting::{Book, UsageGroup},
    mirror::{MirrorSink, SINGLE, Table, encode, request_key},
    share::Payer,
    step,
};

/// The keys of the records that an entry has added, changed or removed.
#[derive(Default)]
pub(super) struct DirtyRecords {
    pub(super) jobs: BTreeSet<JobId>,
    pub(super) nodes: BTreeSet<NodeId>,
    pub(super) partitions: BTreeSet<String>,
    pub(super) requests: BTreeSet<RequestId>,
    pub(super) settings: bool,
    pub(super) machines: bool,
    pub(super) reservations: BTreeSet<String>,
    /// The accounting records before the entry, if it has changed any. The changes are found by comparison.
    pub(super) old_book: Option<Book>,
    pub(super) steps: BTreeSet<(JobId, u32)>,
    pub(super) step_counts: BTreeSet<JobId>,
    pub(super) array_tallies: BTreeSet<JobId>,
    pub(super) spent: BTreeSet<Payer>,
    pub(super) ledgers: BTreeSet<UsageGroup>,
    pub(super) crontabs: BTreeSet<u32>,
    pub(super) depot_catalogs: BTreeSet<crate::depot::CatalogOwner>,
}

impl DirtyRecords {
    /// Writes the changed records to the mirror, and deletes those that `state` no longer has.
    pub(super) fn flush(self, state: &State, mirror: &mut dyn MirrorSink) {
        mirror.put(Table::Meta, SINGLE, encode(&state.meta));
        if self.settings {
            mirror.put(Table::Settings, SINGLE, encode(&*state.settings));
        }
        if self.machines {
            mirror.put(Table::Machines, SINGLE, encode(&*state.machines));
        }
        if let Some(old_book) = self.old_book {
            mirror_book(mirror, &old_book, &state.book);
        }
        for (job, number) in self.steps {
            put_or_delete(mirror, Table::Step, &step::key(job, number), state.steps.get(&(job, number)));
        }
        for id in self.step_counts {
            put_or_delete(mirror, Table::StepCount, &id.key(), state.step_counts.get(&id));
        }
        for array in self.array_tallies {
            put_or_delete(mirror, Table::ArrayTally, &array.key(), state.array_tallies.get(&array));
        }
        for payer in self.spent {
            put_or_delete(mirror, Table::Spent, &encode(&payer), state.spent.get(&payer));
        }
        for group in self.ledgers {
            put_or_delete(mirror, Table::Ledger, &encode(&group), state.ledgers.get(&group));
        }
        for uid in self.crontabs {
            put_or_delete(mirror, Table::Crontab, &uid.to_be_bytes(), state.crontabs.get(&uid));
        }
        for owner in self.depot_catalogs {
            put_or_delete(mirror, Table::DepotCatalog, &encode(&owner), state.depot_catalogs.get(&owner));
        }
        for id in self.jobs {
            put_or_delete(mirror, Table::Job, &id.key(), state.jobs.get(&id));
        }
        for id in self.nodes {
            put_or_delete(mirror, Table::Node, &id.key(), state.nodes.get(&id));
        }
        for name in self.partitions {
            put_or_delete(mirror, Table::Partition, name.as_bytes(), state.partitions.get(&name));
        }
        for name in self.reservations {
            put_or_delete(mirror, Table::Reservation, name.as_bytes(), state.reservations.get(&name));
        }
        for request in self.requests {
            put_or_delete(mirror, Table::Request, &request_key(request), state.requests.get(&request));
        }
    }
}

fn put_or_delete(mirror: &mut dyn MirrorSink, table: Table, key: &[u8], value: Option<&impl Encode<()>>) {
    match value {
        Some(value) => mirror.put(table, key, encode(value)),
        None => mirror.delete(table, key),
    }
}

/// Mirrors the accounting records in which `new` differs from `old`.
fn mirror_book(mirror: &mut dyn MirrorSink, old: &Book, new: &Book) {
    if old.counters != new.counters {
        mirror.put(Table::AccountingCounters, SINGLE, encode(&new.counters));
    }
    mirror_diff(mirror, Table::Account, &old.accounts, &new.accounts, String::clone);
    mirror_diff(mirror, Table::User, &old.users, &new.users, String::clone);
    mirror_diff(mirror, Table::Association, &old.associations, &new.associations, |id| id.key());
    mirror_diff(mirror, Table::Qos, &old.qos, &new.qos, |id| id.key());
}

fn mirror_diff<K: Ord, V: PartialEq + Encode<()>, B: AsRef<[u8]>>(
    mirror: &mut dyn MirrorSink,
    table: Table,
    old: &OrdMap<K, V>,
    new: &OrdMap<K, V>,
    key_bytes: impl Fn(&K) -> B,
) {
    for item in old.diff(new) {
        match item {
            DiffItem::Add(key, value) | DiffItem::Update { new: (key, value), .. } => {
                mirror.put(table, key_bytes(key).as_ref(), encode(value));
            }
            DiffItem::Remove(key, _) => mirror.delete(table, key_bytes(key).as_ref()),
        }
    }
}
