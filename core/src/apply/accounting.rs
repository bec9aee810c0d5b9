//! Changes of accounts, users, associations and qualities of service.

use imbl::ordmap::DiffItem;

use super::Applying;
use crate::{
    Refusal,
    accounting::{Book, Change, change::Place},
    authz,
    command::Identity,
    mirror::{MirrorSink, SINGLE, Table, encode},
    share::Payer,
    version,
};

impl Applying<'_> {
    /// Does all changes, or none.
    pub(super) fn change_accounting(&mut self, who: &Identity, changes: &[Change]) -> Result<u32, Refusal> {
        let is_bound = self.is_bound_by_rules(who);
        let mut book = self.state.book.clone();
        for change in changes {
            authz::decide_accounting(self.state, &book, who, change)?;
            self.check_idle(&book, change)?;
            if is_bound {
                book.change_as_coordinator(who.uid, change)?;
            } else {
                book.change(change)?;
            }
        }
        if self.version >= version::CHECKED_CHANGES {
            book.refuse_new_preemption_loop(&self.state.book)?;
        }
        // What jobs use is counted along the tree: it is counted anew where that changes.
        let moved = changes.iter().any(|change| match change {
            Change::ChangeAccount { parent, .. } => parent.is_some(),
            Change::RemoveAssociation { .. } | Change::RemoveUser { .. } | Change::RemoveAccount { .. } => true,
            Change::RemoveQos { .. } => true,
            Change::AddQos { .. } | Change::Found => self.state.has_partition_qos(),
            _ => false,
        });
        if is_bound && moved {
            self.keep_usage_of_removed(&book)?;
        }
        let before = std::mem::replace(&mut self.state.book, book);
        self.dirty.book.get_or_insert(before);
        if moved {
            self.state.recount();
        }
        Ok(changes.len() as u32)
    }

    /// Adds the usage of removed associations to the nearest account that remains. Otherwise a coordinator could clear the account's
    /// usage by removing its users and adding them again.
    fn keep_usage_of_removed(&mut self, after: &Book) -> Result<(), Refusal> {
        let before = self.state.book.clone();
        let removed: Vec<_> = before.associations_all().filter(|old| after.association(old.id).is_none()).collect();
        // A cancelled job is billed only when it has left its nodes.
        if removed.iter().any(|old| self.state.derived.open.contains_key(&Payer::Association(old.id))) {
            return Err(Refusal::RecordInUse { what: "an association with jobs".to_owned() });
        }
        let spending = self.state.spending(self.now);
        for old in removed {
            if let Some(usage) = spending.get(&Payer::Association(old.id))
                && let Some(heir) = before.chain(old).find(|above| after.association(above.id).is_some())
            {
                self.add_usage(Payer::Association(heir.id), usage.used);
            }
        }
        Ok(())
    }

    /// Refuses to take away associations whose jobs have not ended.
    fn check_idle(&self, book: &Book, change: &Change) -> Result<(), Refusal> {
        let of_place = |place: &Place| book.at(place).map(|one| one.id).into_iter().collect::<Vec<_>>();
        let gone = match change {
            Change::RemoveAssociation { place } => of_place(place),
            Change::RemoveUser { name } => book.associations_of(name).map(|one| one.id).collect(),
            Change::RemoveAccount { name } => of_place(&Place { account: name.clone(), ..Place::default() }),
            _ => Vec::new(),
        };
        match gone.into_iter().find(|id| self.state.submitted_by(*id) > 0) {
            Some(_) => Err(Refusal::RecordInUse { what: "an association with jobs".to_owned() }),
            None => Ok(()),
        }
    }
}

/// Hands records that differ to the mirror.
pub(super) fn mirror_changes(before: &Book, after: &Book, mirror: &mut dyn MirrorSink) {
    if before.counters != after.counters {
        mirror.put(Table::AccountingCounters, SINGLE, encode(&after.counters));
    }
    macro_rules! differ {
        ($field:ident, $table:expr, $key:expr) => {
            for item in before.$field.diff(&after.$field) {
                match item {
                    DiffItem::Add(key, value) | DiffItem::Update { new: (key, value), .. } => {
                        mirror.put($table, $key(key).as_ref(), encode(value));
                    }
                    DiffItem::Remove(key, _) => mirror.delete($table, $key(key).as_ref()),
                }
            }
        };
    }
    differ!(accounts, Table::Account, |name: &String| name.clone().into_bytes());
    differ!(users, Table::User, |name: &String| name.clone().into_bytes());
    differ!(associations, Table::Association, |id: &crate::AssocId| id.key());
    differ!(qos, Table::Qos, |id: &crate::QosId| id.key());
}
