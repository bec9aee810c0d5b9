//! Applies changes of accounts, users, associations and qualities of service, and keeps the jobs' usage in step.

use super::Applier;
use crate::{
    AssocId, Refusal,
    accounting::{Book, Change, QosFlag, UsageGroup},
    authz,
    command::Identity,
    share::Payer,
    version,
};

impl Applier<'_> {
    /// Applies all changes or none, by making them on a copy of the book. Returns their number.
    pub(super) fn change_accounting(&mut self, who: &Identity, changes: &[Change]) -> Result<u32, Refusal> {
        let is_bound = self.is_bound_by_rules(who);
        let mut book = self.state.book.clone();
        for change in changes {
            authz::decide_accounting(self.state, &book, who, change)?;
            self.check_removed_have_no_jobs(&book, change)?;
            if is_bound {
                book.change_as_coordinator(who.uid, change)?;
            } else {
                book.change(change)?;
            }
        }
        if self.version >= version::CHECKED_CHANGES {
            book.refuse_new_preemption_loop(&self.state.book)?;
        }
        let needs_recount = changes.iter().any(|change| self.affects_counted_usage(change));
        if is_bound && needs_recount {
            self.keep_usage_of_removed(&book)?;
        }
        self.close_decay_of_changed_qos(&book);
        let before = std::mem::replace(&mut self.state.book, book);
        self.dirty.old_book.get_or_insert(before);
        if needs_recount {
            self.state.recount();
            self.remove_ledgers(|state, group| !state.keeps_ledger(group));
        }
        for change in changes {
            self.reset_usage(change);
        }
        Ok(changes.len() as u32)
    }

    /// Applies the old rule of decay until now to each quality of service whose [`QosFlag::NoDecay`] changes.
    fn close_decay_of_changed_qos(&mut self, after: &Book) {
        for qos in after.all_qos() {
            let group = UsageGroup::Qos(qos.id);
            if self.state.ledgers.contains_key(&group) && self.state.never_decays(&group) != qos.has(QosFlag::NoDecay) {
                self.change_ledger(group, |_| {});
            }
        }
    }

    /// Carries out a change if it resets usage.
    fn reset_usage(&mut self, change: &Change) {
        match change {
            Change::ResetAssociationUsage { place } => {
                if let Some(id) = self.state.book.at(place).map(|association| association.id) {
                    self.reset_association_usage(id);
                }
            }
            Change::ResetQosUsage { name } => {
                if let Some(id) = self.state.book.qos_named(name).map(|qos| qos.id) {
                    self.reset_qos_usage(&UsageGroup::Qos(id));
                }
            }
            _ => {}
        }
    }

    /// Adds the usage of removed associations to the nearest account that remains. Otherwise a coordinator could clear
    /// the account's usage by removing its users and adding them again.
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

    /// Returns whether a change alters the holders against which existing jobs are counted.
    fn affects_counted_usage(&self, change: &Change) -> bool {
        match change {
            Change::ChangeAccount { parent, .. } => parent.is_some(),
            Change::RemoveAssociation { .. }
            | Change::RemoveUser { .. }
            | Change::RemoveAccount { .. }
            | Change::RemoveQos { .. } => true,
            // A partition may already name the new quality of service.
            Change::AddQos { .. } | Change::Found => self.state.has_partition_qos(),
            _ => false,
        }
    }

    /// Refuses to remove associations whose jobs have not ended.
    fn check_removed_have_no_jobs(&self, book: &Book, change: &Change) -> Result<(), Refusal> {
        let removed: Vec<AssocId> = match change {
            Change::RemoveAssociation { place } => book.at(place).iter().map(|association| association.id).collect(),
            Change::RemoveUser { name } => book.associations_of(name).map(|association| association.id).collect(),
            // An account's own association counts the jobs of all associations below it.
            Change::RemoveAccount { name } => book.of_account(name).iter().map(|association| association.id).collect(),
            _ => Vec::new(),
        };
        if removed.into_iter().any(|id| self.state.submitted_by(id) > 0) {
            return Err(Refusal::RecordInUse { what: "an association with jobs".to_owned() });
        }
        Ok(())
    }
}
