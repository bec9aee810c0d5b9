//! Applies a [`Change`] to the records. Who may make which change is decided in [`crate::authz`].

use super::{
    Account, AdminLevel, Association, Book, Change, NORMAL, ROOT, User,
    change::{AssociationChange, AssociationKey, Edit, QosChange, QosListChange},
};
use crate::{
    Refusal,
    change::{set, set_some},
    id::{AssocId, QosId},
};

impl Book {
    /// Applies one change.
    ///
    /// A refused change may have been applied in part, so make changes on a copy and discard it after a refusal.
    pub fn change(&mut self, change: &Change) -> Result<(), Refusal> {
        match change {
            Change::Found => self.bootstrap(),
            Change::AddAccount { name, description, organization, parent } => {
                self.add_account(name, description, organization, parent.as_deref())
            }
            Change::AddUser { name, uid } => self.add_user(name, *uid),
            Change::AddAssociation { place } => self.add_user_association(place),
            Change::AddQos { name } => {
                self.bootstrap()?;
                if name.is_empty() || self.qos_named(name).is_some() {
                    return Err(exists("quality of service", name));
                }
                self.add_qos(name);
                Ok(())
            }
            Change::AddCoordinator { account, user } => self.add_coordinator(account, user),
            Change::RemoveCoordinator { account, user } => self.remove_coordinator(account, user),
            Change::ChangeAssociation { place, change } => self.change_association(place, change),
            Change::ChangeAccount { name, description, organization, parent } => {
                let mut account = self.require_account(name)?.clone();
                set(&mut account.description, description);
                set(&mut account.organization, organization);
                if let Some(parent) = parent {
                    self.check_parent(name, parent)?;
                    account.parent = Some(parent.clone());
                }
                self.put_account(account);
                Ok(())
            }
            Change::ChangeUser { name, uid, default_account, admin, default_wckey } => {
                let mut user = self.require_user(name)?.clone();
                set_some(&mut user.uid, uid);
                set(&mut user.admin, admin);
                set_some(&mut user.default_wckey, default_wckey);
                if let Some(account) = default_account {
                    if !self.is_member(name, account) {
                        return Err(unknown("association of the user with account", account));
                    }
                    user.default_account = Some(account.clone());
                }
                self.put_user(user);
                Ok(())
            }
            Change::ChangeQos { name, change } => self.change_qos(name, change),
            Change::RemoveAssociation { place } => self.remove_user_association(place),
            Change::RemoveUser { name } => self.remove_user(name),
            Change::RemoveAccount { name } => self.remove_account(name),
            Change::RemoveQos { name } => self.remove_qos(name),
            // Usage is not part of the book, so these only need their record to exist.
            Change::ResetAssociationUsage { place } => {
                self.at(place).map(|_| ()).ok_or_else(|| unknown("association of account", &place.account))
            }
            Change::ResetQosUsage { name } => {
                self.qos_named(name).map(|_| ()).ok_or_else(|| unknown("quality of service", name))
            }
        }
    }

    fn require_account(&self, name: &str) -> Result<&Account, Refusal> {
        Ok(self.account(name).ok_or_else(|| unknown("account", name))?)
    }

    fn require_user(&self, name: &str) -> Result<&User, Refusal> {
        Ok(self.user(name).ok_or_else(|| unknown("user", name))?)
    }

    /// Creates the root account, its user and the first quality of service, unless they exist.
    fn bootstrap(&mut self) -> Result<(), Refusal> {
        if self.is_founded() {
            return Ok(());
        }
        let normal = self.add_qos(NORMAL);
        self.put_account(Account {
            name: ROOT.to_owned(),
            description: "default root account".to_owned(),
            organization: ROOT.to_owned(),
            parent: None,
        });
        let id = self.add_association(&AssociationKey::of_account(ROOT));
        if let Some(association) = self.associations.get_mut(&id) {
            association.make_mut().qos.exactly = Some(vec![normal]);
        }
        self.add_user(ROOT, Some(0))?;
        self.add_user_association(&AssociationKey {
            account: ROOT.to_owned(),
            user: Some(ROOT.to_owned()),
            partition: None,
        })?;
        let root = self.users.get_mut(ROOT).ok_or_else(|| unknown("user", ROOT))?;
        root.make_mut().admin = AdminLevel::Administrator;
        Ok(())
    }

    fn add_account(
        &mut self,
        name: &str,
        description: &str,
        organization: &str,
        parent: Option<&str>,
    ) -> Result<(), Refusal> {
        self.bootstrap()?;
        if name.is_empty() || self.account(name).is_some() {
            return Err(exists("account", name));
        }
        let parent = parent.unwrap_or(ROOT);
        self.require_account(parent)?;
        self.put_account(Account {
            name: name.to_owned(),
            description: description.to_owned(),
            organization: organization.to_owned(),
            parent: Some(parent.to_owned()),
        });
        self.add_association(&AssociationKey::of_account(name));
        Ok(())
    }

    fn add_user(&mut self, name: &str, uid: Option<u32>) -> Result<(), Refusal> {
        if name.is_empty() || self.user(name).is_some() {
            return Err(exists("user", name));
        }
        self.put_user(User {
            name: name.to_owned(),
            uid,
            default_account: None,
            admin: AdminLevel::None,
            coordinates: Vec::new(),
            default_wckey: None,
        });
        Ok(())
    }

    fn add_user_association(&mut self, place: &AssociationKey) -> Result<(), Refusal> {
        let name = place.user.as_deref().unwrap_or_default();
        let mut user = self.require_user(name)?.clone();
        self.require_account(&place.account)?;
        if self.at(place).is_some() {
            return Err(exists("association of user", name));
        }
        self.add_association(place);
        if user.default_account.is_none() {
            user.default_account = Some(place.account.clone());
            self.put_user(user);
        }
        Ok(())
    }

    fn add_coordinator(&mut self, account: &str, user: &str) -> Result<(), Refusal> {
        self.require_account(account)?;
        let mut user = self.require_user(user)?.clone();
        extend_sorted(&mut user.coordinates, [account.to_owned()]);
        self.put_user(user);
        Ok(())
    }

    fn remove_coordinator(&mut self, account: &str, user: &str) -> Result<(), Refusal> {
        self.require_account(account)?;
        let mut user = self.require_user(user)?.clone();
        user.coordinates.retain(|coordinated| coordinated != account);
        self.put_user(user);
        Ok(())
    }

    /// Refuses a parent for the root account, and a parent that would make an account its own ancestor.
    fn check_parent(&self, name: &str, parent: &str) -> Result<(), Refusal> {
        self.require_account(parent)?;
        if name == ROOT || self.line(parent).any(|above| above.name == name) {
            return Err(Refusal::Invalid { what: format!("account {parent} above {name}") });
        }
        Ok(())
    }

    fn qos_id(&self, name: &str) -> Result<QosId, Refusal> {
        Ok(self.qos_named(name).ok_or(Refusal::Qos)?.id)
    }

    /// Resolves the names of qualities of service to sorted, unique ids.
    fn qos_ids(&self, names: &[String]) -> Result<Vec<QosId>, Refusal> {
        let mut ids = names.iter().map(|name| self.qos_id(name)).collect::<Result<Vec<_>, _>>()?;
        ids.sort_unstable();
        ids.dedup();
        Ok(ids)
    }

    fn change_association(&mut self, place: &AssociationKey, change: &AssociationChange) -> Result<(), Refusal> {
        let mut record = self.at(place).ok_or_else(|| unknown("association of account", &place.account))?.clone();
        let association = record.make_mut();
        set(&mut association.fairshare, &change.fairshare);
        change.priority.apply(&mut association.priority);
        association.limits.edit(&change.limits);
        self.change_allowed_qos(association, &change.qos)?;
        match &change.default_qos {
            Edit::Keep => {}
            Edit::Clear => association.default_qos = None,
            Edit::To(name) => association.default_qos = Some(self.qos_id(name)?),
        }
        self.associations.insert(record.id, record);
        Ok(())
    }

    fn change_allowed_qos(&self, association: &mut Association, change: &QosListChange) -> Result<(), Refusal> {
        let list = &mut association.qos;
        match change {
            QosListChange::Keep => {}
            QosListChange::Exactly(names) => {
                let ids = self.qos_ids(names)?;
                // An empty list means inheritance, except for the root account, which has nothing to inherit from.
                let is_root = association.user.is_none() && association.account == ROOT;
                list.exactly = (!ids.is_empty() || is_root).then_some(ids);
                list.added.clear();
                list.removed.clear();
            }
            QosListChange::Differ { add, remove } => {
                let add = self.qos_ids(add)?;
                let remove = self.qos_ids(remove)?;
                if let Some(exactly) = &mut list.exactly {
                    extend_sorted(exactly, add);
                    exactly.retain(|qos| !remove.contains(qos));
                } else {
                    list.removed.retain(|qos| !add.contains(qos));
                    list.added.retain(|qos| !remove.contains(qos));
                    extend_sorted(&mut list.added, add);
                    extend_sorted(&mut list.removed, remove);
                }
            }
        }
        Ok(())
    }

    fn change_qos(&mut self, name: &str, change: &QosChange) -> Result<(), Refusal> {
        let mut record = self.qos_named(name).ok_or_else(|| unknown("quality of service", name))?.clone();
        let qos = record.make_mut();
        set(&mut qos.description, &change.description);
        set(&mut qos.priority, &change.priority);
        set(&mut qos.grace_s, &change.grace_s);
        set(&mut qos.preempt_mode, &change.preempt_mode);
        change.preempt_exempt_s.apply(&mut qos.preempt_exempt_s);
        set(&mut qos.usage_factor_millionths, &change.usage_factor_millionths);
        change.usage_threshold_millionths.apply(&mut qos.usage_threshold_millionths);
        set(&mut qos.flags, &change.flags);
        extend_sorted(&mut qos.flags, change.flags_add.iter().copied());
        qos.flags.retain(|flag| !change.flags_remove.contains(flag));
        match &change.preempt {
            QosListChange::Keep => {}
            QosListChange::Exactly(names) => qos.preempt = self.qos_ids(names)?,
            QosListChange::Differ { add, remove } => {
                let remove = self.qos_ids(remove)?;
                extend_sorted(&mut qos.preempt, self.qos_ids(add)?);
                qos.preempt.retain(|id| !remove.contains(id));
            }
        }
        qos.limits.edit(&change.limits);
        self.qos.insert(record.id, record);
        Ok(())
    }

    /// Removes an association of a user, unless it is the last one with the user's default account.
    fn remove_user_association(&mut self, place: &AssociationKey) -> Result<(), Refusal> {
        let name = place.user.as_deref().unwrap_or_default();
        let user = self.require_user(name)?;
        let id = self.at(place).ok_or_else(|| unknown("association of user", name))?.id;
        let stays_member = self.associations_of(name).any(|other| other.id != id && other.account == place.account);
        if user.default_account.as_ref() == Some(&place.account) && !stays_member {
            return Err(Refusal::RecordInUse { what: format!("the default account of user {name}") });
        }
        self.drop_association(id);
        Ok(())
    }

    fn remove_user(&mut self, name: &str) -> Result<(), Refusal> {
        self.require_user(name)?;
        if name == ROOT {
            return Err(Refusal::RecordInUse { what: "user root".to_owned() });
        }
        let ids: Vec<AssocId> = self.associations_of(name).map(|association| association.id).collect();
        for id in ids {
            self.drop_association(id);
        }
        self.drop_user(name);
        Ok(())
    }

    /// Returns an account and all accounts below it, parents before their children.
    pub fn below<'a>(&'a self, account: &'a str) -> Vec<&'a str> {
        let mut accounts = vec![account];
        let mut visited = 0;
        while let Some(next) = accounts.get(visited).copied() {
            accounts.extend(self.children(next));
            visited += 1;
        }
        accounts
    }

    /// Removes an account and all below it, unless one of them is a user's default account.
    fn remove_account(&mut self, name: &str) -> Result<(), Refusal> {
        self.require_account(name)?;
        if name == ROOT {
            return Err(Refusal::RecordInUse { what: "account root".to_owned() });
        }
        let removed: Vec<String> = self.below(name).into_iter().map(str::to_owned).collect();
        for user in self.users() {
            if user.default_account.as_ref().is_some_and(|account| removed.contains(account)) {
                return Err(Refusal::RecordInUse { what: format!("the default account of user {}", user.name) });
            }
        }
        for account in &removed {
            let ids: Vec<AssocId> = self.associations_in(account).map(|association| association.id).collect();
            for id in ids {
                self.drop_association(id);
            }
            self.drop_account(account);
        }
        for (_, user) in self.users.clone() {
            if user.coordinates.iter().any(|account| removed.contains(account)) {
                let mut user = (*user).clone();
                user.coordinates.retain(|account| !removed.contains(account));
                self.put_user(user);
            }
        }
        Ok(())
    }

    /// Removes a quality of service and every mention of it.
    fn remove_qos(&mut self, name: &str) -> Result<(), Refusal> {
        let removed = self.qos_named(name).ok_or_else(|| unknown("quality of service", name))?.id;
        for (id, mut record) in self.associations.clone() {
            if record.mentioned_qos().any(|qos| *qos == removed) {
                let association = record.make_mut();
                association.qos.forget(removed);
                association.default_qos.take_if(|qos| *qos == removed);
                self.associations.insert(id, record);
            }
        }
        for (id, mut record) in self.qos.clone() {
            if record.preempt.contains(&removed) {
                record.make_mut().preempt.retain(|qos| *qos != removed);
                self.qos.insert(id, record);
            }
        }
        self.drop_qos(removed);
        Ok(())
    }
}

/// Adds items to a list, and leaves it sorted and without duplicates.
fn extend_sorted<T: Ord>(list: &mut Vec<T>, items: impl IntoIterator<Item = T>) {
    list.extend(items);
    list.sort_unstable();
    list.dedup();
}

fn unknown(what: &str, name: &str) -> Refusal {
    Refusal::UnknownRecord { what: format!("{what} {name}") }
}

fn exists(what: &str, name: &str) -> Refusal {
    Refusal::RecordExists { what: format!("{what} {name}") }
}
