//! All records of accounting, with the indexes that find them.
//!
//! The maps are persistent, so a copy costs a few pointers and changes can be tried on one.

use imbl::{OrdMap, OrdSet};
use minicbor::{Decode, Encode};

use super::{
    Account, AdminLevel, Association, Limits, NORMAL, Qos, ROOT, UsageGroup, User, budget::UsageReport,
    change::AssociationKey,
};
use crate::{
    Shared,
    check::first_broken,
    id::{AssocId, QosId},
};

/// The next ids to assign. No id is used twice, so a job never points to somebody else's association.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Counters {
    #[cbor(n(0), default)]
    pub next_association: AssocId,
    #[cbor(n(1), default)]
    pub next_qos: QosId,
}

/// The accounts, users, associations and qualities of service of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Book {
    pub(crate) counters: Counters,
    pub(crate) accounts: OrdMap<String, Shared<Account>>,
    pub(crate) users: OrdMap<String, Shared<User>>,
    pub(crate) associations: OrdMap<AssocId, Shared<Association>>,
    pub(crate) qos: OrdMap<QosId, Shared<Qos>>,
    // The remaining fields are indexes, which `Book::index` rebuilds from the records.
    places: OrdMap<AssociationKey, AssocId>,
    qos_names: OrdMap<String, QosId>,
    /// Pairs of a parent account and a child.
    children: OrdSet<(String, String)>,
    /// Pairs of a user's name and one of the user's associations.
    of_user: OrdSet<(String, AssocId)>,
    /// Pairs of a user id and a name. A renamed user has two names until the old one is corrected or removed.
    pub(crate) uids: OrdSet<(u32, String)>,
}

/// All records of accounting as they are sent to a client, with what else `sacctmgr` needs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct BookView {
    #[cbor(n(0), default)]
    pub cluster: String,
    #[cbor(n(1), default)]
    pub counters: Counters,
    #[cbor(n(2), default)]
    pub accounts: Vec<Shared<Account>>,
    #[cbor(n(3), default)]
    pub users: Vec<Shared<User>>,
    #[cbor(n(4), default)]
    pub associations: Vec<Shared<Association>>,
    #[cbor(n(5), default)]
    pub qos: Vec<Shared<Qos>>,
    /// The caller may change everything.
    #[cbor(n(6), default)]
    pub is_operator: bool,
    /// The name of the calling user.
    #[cbor(n(7), default)]
    pub caller: String,
    /// The names of the generic resources that nodes have, sorted.
    #[cbor(n(8), default)]
    pub gres: Vec<String>,
    /// The number of jobs that have not ended, by association.
    #[cbor(n(9), default)]
    pub active: Vec<(AssocId, u64)>,
    /// The usage of each group of jobs, in the order of the groups.
    #[cbor(n(20), default, skip_if = "Vec::is_empty")]
    pub usage: Vec<UsageReport>,
    /// The listed associations and qualities of service whose usage the caller may not see, sorted.
    #[cbor(n(21), default, skip_if = "Vec::is_empty")]
    pub hidden_usage: Vec<UsageGroup>,
}

impl Book {
    /// Returns whether any account exists. Until then, nothing is checked and nobody is charged.
    pub fn is_founded(&self) -> bool {
        !self.accounts.is_empty()
    }

    pub fn account(&self, name: &str) -> Option<&Shared<Account>> {
        self.accounts.get(name)
    }

    /// Returns all accounts in the order of their names.
    pub fn accounts(&self) -> impl Iterator<Item = &Shared<Account>> {
        self.accounts.values()
    }

    pub fn user(&self, name: &str) -> Option<&Shared<User>> {
        self.users.get(name)
    }

    /// Returns the user with this user id. Of several, it is the one with the last name in the alphabet.
    pub fn user_of(&self, uid: u32) -> Option<&Shared<User>> {
        self.users_of(uid).last()
    }

    pub(crate) fn users_of(&self, uid: u32) -> impl Iterator<Item = &Shared<User>> {
        let names = self.uids.range((uid, String::new())..).take_while(move |(other, _)| *other == uid);
        names.filter_map(|(_, name)| self.users.get(name))
    }

    /// Returns all users in the order of their names.
    pub fn users(&self) -> impl Iterator<Item = &Shared<User>> {
        self.users.values()
    }

    pub fn association(&self, id: AssocId) -> Option<&Shared<Association>> {
        self.associations.get(&id)
    }

    /// Returns all associations in the order of their ids.
    pub fn associations_all(&self) -> impl Iterator<Item = &Shared<Association>> {
        self.associations.values()
    }

    /// Returns the association of exactly this account, user and partition.
    pub fn at(&self, place: &AssociationKey) -> Option<&Shared<Association>> {
        self.associations.get(self.places.get(place)?)
    }

    /// Returns the association that a user's job is charged to: the one for its partition, or else the general one.
    pub fn charged(&self, account: &str, user: &str, partition: Option<&str>) -> Option<&Shared<Association>> {
        let mut place = AssociationKey {
            account: account.to_owned(),
            user: Some(user.to_owned()),
            partition: partition.map(str::to_owned),
        };
        if let Some(association) = self.at(&place) {
            return Some(association);
        }
        place.partition = None;
        self.at(&place)
    }

    /// Returns the associations of an account: its own, then those of its users.
    pub fn associations_in<'a>(&'a self, account: &'a str) -> impl Iterator<Item = &'a Shared<Association>> {
        let from = AssociationKey::of_account(account);
        let all = self.places.range(from..).take_while(move |(place, _)| place.account == account);
        all.filter_map(|(_, id)| self.associations.get(id))
    }

    /// Returns the associations of a user, in the order of their ids.
    pub fn associations_of<'a>(&'a self, user: &'a str) -> impl Iterator<Item = &'a Shared<Association>> {
        let all = self.of_user.range((user.to_owned(), AssocId(0))..).take_while(move |(name, _)| name == user);
        all.filter_map(|(_, id)| self.associations.get(id))
    }

    /// Returns the names of the accounts directly below an account.
    pub fn children<'a>(&'a self, account: &'a str) -> impl Iterator<Item = &'a str> {
        let from = (account.to_owned(), String::new());
        self.children.range(from..).take_while(move |(parent, _)| parent == account).map(|(_, child)| child.as_str())
    }

    /// Returns all associations with their depths, in the order of a printed tree: an account, its users, and then the
    /// accounts below it.
    pub fn tree(&self) -> Vec<(usize, &Shared<Association>)> {
        let mut rows = Vec::with_capacity(self.associations.len());
        let mut stack = vec![(0, ROOT)];
        while let Some((depth, account)) = stack.pop() {
            for association in self.associations_in(account) {
                let depth = if association.user.is_some() { depth + 1 } else { depth };
                rows.push((depth, association));
            }
            let children: Vec<_> = self.children(account).map(|child| (depth + 1, child)).collect();
            stack.extend(children.into_iter().rev());
        }
        rows
    }

    pub fn qos(&self, id: QosId) -> Option<&Shared<Qos>> {
        self.qos.get(&id)
    }

    pub fn qos_named(&self, name: &str) -> Option<&Shared<Qos>> {
        self.qos.get(self.qos_names.get(name)?)
    }

    /// Returns all qualities of service in the order of their ids.
    pub fn all_qos(&self) -> impl Iterator<Item = &Shared<Qos>> {
        self.qos.values()
    }

    /// Returns an account and its ancestors, ending with the root account.
    pub fn line<'a>(&'a self, account: &'a str) -> impl Iterator<Item = &'a Shared<Account>> {
        // The bound ends the walk even if the parents form a loop, which `broken_invariant` has to be able to report.
        std::iter::successors(self.accounts.get(account), |child| self.accounts.get(child.parent.as_ref()?))
            .take(self.accounts.len())
    }

    /// Returns an association and those above it, ending with that of the root account.
    pub fn chain<'a>(&'a self, association: &'a Association) -> impl Iterator<Item = &'a Association> {
        let of_user = association.user.is_some().then_some(association);
        let of_accounts = self.line(&association.account).filter_map(|account| self.of_account(&account.name));
        of_user.into_iter().chain(of_accounts)
    }

    /// Returns an account's own association.
    pub(crate) fn of_account(&self, account: &str) -> Option<&Association> {
        self.at(&AssociationKey::of_account(account)).map(|association| &**association)
    }

    /// Returns the limits of an association, including those that it inherits.
    pub fn limits_of(&self, association: &Association) -> Limits {
        let mut limits = association.limits.clone();
        for above in self.chain(association) {
            limits.inherit(&above.limits);
        }
        limits
    }

    /// Returns the qualities of service that an association may use, in the order of their ids.
    pub fn qos_of(&self, association: &Association) -> Vec<QosId> {
        let chain: Vec<&Association> = self.chain(association).collect();
        let mut allowed = Vec::new();
        for level in chain.into_iter().rev() {
            allowed = level.qos.over(&allowed);
        }
        allowed
    }

    /// Returns the default quality of service of an association, which it may inherit.
    pub fn default_qos_of(&self, association: &Association) -> Option<QosId> {
        self.chain(association).find_map(|level| level.default_qos)
    }

    /// Returns a user's rights in accounting. An unknown user has none.
    pub fn admin_level(&self, uid: u32) -> AdminLevel {
        self.user_of(uid).map_or(AdminLevel::None, |user| user.admin)
    }

    /// Returns whether the user coordinates the account or one above it.
    pub fn coordinates(&self, uid: u32, account: &str) -> bool {
        let Some(user) = self.user_of(uid) else { return false };
        !user.coordinates.is_empty() && self.line(account).any(|above| user.coordinates.contains(&above.name))
    }

    /// Returns the id of the quality of service [`NORMAL`], unless it was removed.
    pub(crate) fn normal_qos(&self) -> Option<QosId> {
        self.qos_named(NORMAL).map(|qos| qos.id)
    }

    /// Returns the records for sending to a client. The fields about the caller, the nodes and the jobs are left empty.
    pub fn view(&self, cluster: &str) -> BookView {
        BookView {
            cluster: cluster.to_owned(),
            counters: self.counters,
            accounts: self.accounts.values().cloned().collect(),
            users: self.users.values().cloned().collect(),
            associations: self.associations.values().cloned().collect(),
            qos: self.qos.values().cloned().collect(),
            ..BookView::default()
        }
    }

    /// Builds a book from the records that a client has received.
    pub fn from_view(view: &BookView) -> Self {
        let mut book = Self {
            counters: view.counters,
            accounts: view.accounts.iter().map(|account| (account.name.clone(), account.clone())).collect(),
            users: view.users.iter().map(|user| (user.name.clone(), user.clone())).collect(),
            associations: view.associations.iter().map(|association| (association.id, association.clone())).collect(),
            qos: view.qos.iter().map(|qos| (qos.id, qos.clone())).collect(),
            ..Self::default()
        };
        book.index();
        book
    }

    /// Rebuilds the indexes from the records.
    pub(crate) fn index(&mut self) {
        self.places.clear();
        self.of_user.clear();
        for association in self.associations.values() {
            self.places.insert(AssociationKey::of(association), association.id);
            if let Some(user) = &association.user {
                self.of_user.insert((user.clone(), association.id));
            }
        }
        self.qos_names = self.qos.values().map(|qos| (qos.name.clone(), qos.id)).collect();
        self.children = self
            .accounts
            .values()
            .filter_map(|account| Some((account.parent.clone()?, account.name.clone())))
            .collect();
        self.uids = self.users.values().filter_map(|user| Some((user.uid?, user.name.clone()))).collect();
    }

    pub(super) fn put_account(&mut self, account: Account) {
        if let Some(parent) = self.accounts.get(&account.name).and_then(|old| old.parent.clone()) {
            self.children.remove(&(parent, account.name.clone()));
        }
        if let Some(parent) = &account.parent {
            self.children.insert((parent.clone(), account.name.clone()));
        }
        self.accounts.insert(account.name.clone(), Shared::new(account));
    }

    pub(super) fn drop_account(&mut self, name: &str) {
        if let Some(account) = self.accounts.remove(name)
            && let Some(parent) = &account.parent
        {
            self.children.remove(&(parent.clone(), name.to_owned()));
        }
    }

    pub(crate) fn set_uid(&mut self, name: &str, uid: Option<u32>) {
        if let Some(user) = self.user(name) {
            self.put_user(User { uid, ..User::clone(user) });
        }
    }

    pub(super) fn put_user(&mut self, user: User) {
        self.drop_user(&user.name);
        if let Some(uid) = user.uid {
            self.uids.insert((uid, user.name.clone()));
        }
        self.users.insert(user.name.clone(), Shared::new(user));
    }

    pub(super) fn drop_user(&mut self, name: &str) {
        if let Some(uid) = self.users.remove(name).and_then(|user| user.uid) {
            self.uids.remove(&(uid, name.to_owned()));
        }
    }

    pub(super) fn add_association(&mut self, place: &AssociationKey) -> AssocId {
        let id = AssocId(self.counters.next_association.0.max(1));
        self.counters.next_association = AssocId(id.0.saturating_add(1));
        let AssociationKey { account, user, partition } = place.clone();
        if let Some(user) = &user {
            self.of_user.insert((user.clone(), id));
        }
        let association = Association {
            id,
            account,
            user,
            partition,
            fairshare: Default::default(),
            priority: None,
            limits: Limits::default(),
            qos: Default::default(),
            default_qos: None,
        };
        self.places.insert(place.clone(), id);
        self.associations.insert(id, Shared::new(association));
        id
    }

    pub(super) fn drop_association(&mut self, id: AssocId) {
        let Some(old) = self.associations.remove(&id) else { return };
        self.places.remove(&AssociationKey::of(&old));
        if let Some(user) = &old.user {
            self.of_user.remove(&(user.clone(), id));
        }
    }

    pub(super) fn add_qos(&mut self, name: &str) -> QosId {
        let id = QosId(self.counters.next_qos.0.max(1));
        self.counters.next_qos = QosId(id.0.saturating_add(1));
        self.qos_names.insert(name.to_owned(), id);
        self.qos.insert(id, Shared::new(Qos::new(id, name)));
        id
    }

    pub(super) fn drop_qos(&mut self, id: QosId) {
        if let Some(old) = self.qos.remove(&id) {
            self.qos_names.remove(&old.name);
        }
    }

    /// Describes the first invariant of the records that does not hold.
    pub(crate) fn broken_invariant(&self) -> Option<&'static str> {
        let mut rebuilt = self.clone();
        rebuilt.index();
        first_broken([
            ("the derived indexes differ from the records", rebuilt == *self),
            ("accounts without root", self.accounts.is_empty() || self.accounts.contains_key(ROOT)),
            (
                "an account has no parent, or root has one",
                self.accounts().all(|account| self.has_valid_parent(account)),
            ),
            (
                "an account is its own ancestor",
                self.accounts.keys().all(|name| self.line(name).any(|above| above.name == ROOT)),
            ),
            (
                "an account has no association",
                self.accounts.keys().all(|name| self.places.contains_key(&AssociationKey::of_account(name))),
            ),
            (
                "an association's account or user is not known",
                self.associations_all().all(|association| self.has_valid_references(association)),
            ),
            (
                "a default account is not an association of its user",
                self.users().all(|user| self.has_valid_default_account(user)),
            ),
            (
                "a coordinated account is not known",
                self.users().flat_map(|user| &user.coordinates).all(|account| self.accounts.contains_key(account)),
            ),
            ("a quality of service is not known", self.all_qos_references_are_valid()),
        ])
    }

    fn has_valid_parent(&self, account: &Account) -> bool {
        match &account.parent {
            Some(parent) => account.name != ROOT && self.accounts.contains_key(parent),
            None => account.name == ROOT,
        }
    }

    fn has_valid_references(&self, association: &Association) -> bool {
        self.accounts.contains_key(&association.account)
            && association.user.as_ref().is_none_or(|user| self.users.contains_key(user))
            && association.id < self.counters.next_association
    }

    fn has_valid_default_account(&self, user: &User) -> bool {
        user.default_account.as_ref().is_none_or(|account| self.is_member(&user.name, account))
    }

    /// Returns whether a user has an association with an account, for any partition.
    pub(crate) fn is_member(&self, user: &str, account: &str) -> bool {
        self.associations_of(user).any(|association| association.account == account)
    }

    fn all_qos_references_are_valid(&self) -> bool {
        let in_associations = self.associations_all().flat_map(|association| association.mentioned_qos());
        let in_preemption = self.all_qos().flat_map(|qos| &qos.preempt);
        in_associations.chain(in_preemption).all(|id| self.qos.contains_key(id))
            && self.all_qos().all(|qos| qos.id < self.counters.next_qos)
    }
}
