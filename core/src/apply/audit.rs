//! Stores and deletes the entries of the audit trail and the events of nodes. See [`crate::audit`].

use imbl::OrdMap;

use super::Applier;
use crate::{
    NodeId, Outcome, Shared,
    audit::{AuditDeletion, AuditEntry, AuditKeys, AuditRecord, index_key},
    mirror::{Table, encode},
    node::Node,
};

impl Applier<'_> {
    /// Stores a record's entries, and returns their number. `previous` is the outcome of the command before it.
    pub(super) fn record_audit(&mut self, record: AuditRecord, previous: Option<&Outcome>) -> u32 {
        let created = match previous.filter(|_| record.is_of_previous_command) {
            Some(Outcome::Refused(_) | Outcome::EntryRefused { .. }) => return 0,
            Some(Outcome::Submitted { job }) => Some(format!("job {job}")),
            Some(Outcome::Reserved { name }) => Some(format!("reservation {name}")),
            _ => None,
        };
        let count = u32::try_from(record.actions.len()).unwrap_or(u32::MAX);
        for mut action in record.actions {
            if let Some(created) = &created {
                action.subject.clone_from(created);
            }
            let number = self.state.last_audit_number() + 1;
            self.state.meta.last_audit_number = Some(number);
            let entry = AuditEntry { number, time: self.now, call: record.call.clone(), action };
            self.mirror.put(Table::Audit, &number.to_be_bytes(), encode(&entry));
            for (table, key) in index_keys(&entry.keys()) {
                self.mirror.put(table, &key, Vec::new());
            }
        }
        count
    }

    pub(super) fn forget_audit(&mut self, old: &AuditDeletion) -> u32 {
        for keys in &old.entries {
            self.mirror.delete(Table::Audit, &keys.number.to_be_bytes());
            for (table, key) in index_keys(keys) {
                self.mirror.delete(table, &key);
            }
        }
        for key in &old.node_events {
            self.mirror.delete(Table::NodeEvent, &key.0);
        }
        u32::try_from(old.entries.len() + old.node_events.len()).unwrap_or(u32::MAX)
    }

    /// Stores the events that this entry has ended. `before` has the nodes as they were at its start.
    pub(super) fn record_ended_events(&mut self, before: &OrdMap<NodeId, Shared<Node>>) {
        for id in &self.dirty.nodes {
            let (Some(old), Some(new)) = (before.get(id), self.state.node(*id)) else { continue };
            for mut event in self.state.open_events(old) {
                if self.state.open_events(new).iter().all(|open| !open.is_same_period(&event)) {
                    // An owner's time is by her machine's clock.
                    event.start = event.start.min(self.now);
                    event.end = Some(self.now);
                    self.mirror.put(Table::NodeEvent, &event.key().0, encode(&event));
                }
            }
        }
    }
}

fn index_keys(keys: &AuditKeys) -> impl Iterator<Item = (Table, Vec<u8>)> {
    let by_person = keys.names.iter().map(|name| (Table::AuditByPerson, index_key(Some(name), keys.time, keys.number)));
    by_person.chain([(Table::AuditByTime, index_key(None, keys.time, keys.number))])
}
