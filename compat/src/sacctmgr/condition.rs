//! The `where` clause of `modify` and `delete`, which selects the records that a command changes.
//!
//! A condition that cannot be applied is refused. Ignoring it would select more records than the user meant.

use gpun_core::accounting::{Book, change::AssociationKey};

use super::{
    AccountingContext, EarlyExit, passes_filter,
    words::{Entity, Sign, Word, unknown_condition},
};

/// A parsed `where` clause. A record must match every list that is not empty. All values are in lower case.
#[derive(Debug, Default)]
pub(super) struct Condition {
    /// The words without a key, and `name=`. They name records of the kind that the command is about.
    pub names: Vec<String>,
    pub accounts: Vec<String>,
    pub users: Vec<String>,
    pub partitions: Vec<String>,
    pub parents: Vec<String>,
    pub descriptions: Vec<String>,
    pub organizations: Vec<String>,
    pub default_accounts: Vec<String>,
    /// A `cluster=` does not include this cluster. The `select_` methods do not check this.
    pub other_cluster: bool,
}

impl Condition {
    /// Parses the clause of a command about `entity`. A key that does not select such records is an unknown condition.
    pub(super) fn parse(context: &AccountingContext, entity: Entity, words: &[Word]) -> Result<Self, EarlyExit> {
        let mut condition = Self::default();
        for word in words {
            let names = parse_values(word)?;
            if word.gives_names() {
                condition.names.extend(names);
            } else if word.is("clusters", 1) {
                condition.other_cluster |= !names.contains(&context.cluster.to_lowercase());
            } else if entity != Entity::Cluster && (word.is("accounts", 2) || word.is("acct", 4)) {
                condition.accounts.extend(names);
            } else if matches!(entity, Entity::User | Entity::Coordinator) && word.is("users", 1) {
                condition.users.extend(names);
            } else if entity == Entity::User && word.is("partitions", 4) {
                condition.partitions.extend(names);
            } else if entity == Entity::Account && word.is("parents", 1) {
                condition.parents.extend(names);
            } else if entity == Entity::Account && word.is("description", 3) {
                condition.descriptions.extend(names);
            } else if entity == Entity::Account && word.is("organization", 1) {
                condition.organizations.extend(names);
            } else if entity == Entity::User && word.is("defaultaccount", 8) {
                condition.default_accounts.extend(names);
            } else {
                return Err(unknown_condition(word));
            }
        }
        Ok(condition)
    }

    /// Returns whether the clause restricts [`Self::select_accounts`].
    ///
    /// `delete` needs this, because a clause that restricts nothing selects every account.
    pub(crate) fn restricts_accounts(&self) -> bool {
        let lists = [&self.names, &self.accounts, &self.parents, &self.descriptions, &self.organizations];
        !lists.into_iter().all(Vec::is_empty)
    }

    /// Returns whether the clause restricts users or their associations.
    pub(crate) fn restricts_users(&self) -> bool {
        let lists = [&self.names, &self.users, &self.default_accounts, &self.accounts, &self.partitions];
        !lists.into_iter().all(Vec::is_empty)
    }

    /// Returns whether the clause names accounts or partitions, in a command that is about users.
    pub(crate) fn restricts_associations(&self) -> bool {
        !self.accounts.is_empty() || !self.partitions.is_empty()
    }

    /// Returns the users that the clause names, in a command that is about users.
    pub(super) fn user_names(&self) -> Vec<String> {
        self.names.iter().chain(&self.users).cloned().collect()
    }

    /// Returns the names of the matching accounts.
    pub(crate) fn select_accounts<'a>(&self, book: &'a Book) -> Vec<&'a str> {
        let matching = book.accounts().filter(|account| {
            passes_filter(&self.names, &account.name)
                && passes_filter(&self.accounts, &account.name)
                && passes_filter(&self.parents, account.parent.as_deref().unwrap_or_default())
                && passes_filter(&self.descriptions, &account.description.to_lowercase())
                && passes_filter(&self.organizations, &account.organization.to_lowercase())
        });
        matching.map(|account| account.name.as_str()).collect()
    }

    /// Returns the names of the users that match by name and by default account.
    pub(crate) fn select_users<'a>(&self, book: &'a Book) -> Vec<&'a str> {
        let names = self.user_names();
        let matching = book.users().filter(|user| {
            passes_filter(&names, &user.name)
                && passes_filter(&self.default_accounts, user.default_account.as_deref().unwrap_or_default())
        });
        matching.map(|user| user.name.as_str()).collect()
    }

    /// Returns the associations of `users` that match by account and by partition, in the order of `show association`.
    pub(super) fn select_associations(&self, book: &Book, users: &[&str]) -> Vec<AssociationKey> {
        let mut places = Vec::new();
        for (_, association) in book.tree() {
            let matches_user = association.user.as_deref().is_some_and(|user| users.contains(&user));
            let matches_partition = self.partitions.is_empty()
                || association.partition.as_ref().is_some_and(|partition| self.partitions.contains(partition));
            if matches_user && matches_partition && passes_filter(&self.accounts, &association.account) {
                places.push(AssociationKey {
                    account: association.account.clone(),
                    user: association.user.clone(),
                    partition: association.partition.clone(),
                });
            }
        }
        places
    }
}

/// Returns the values of one condition. Refuses an empty list, which would match every record, and `+=` and `-=`.
fn parse_values(word: &Word) -> Result<Vec<String>, EarlyExit> {
    let values = word.names();
    if values.is_empty() || word.sign != Sign::Is {
        return Err(unknown_condition(word));
    }
    Ok(values)
}

/// Parses the `where` clause of a command about qualities of service, which can only list names.
pub(super) fn parse_qos_names(words: &[Word]) -> Result<Vec<String>, EarlyExit> {
    let mut names = Vec::new();
    for word in words {
        if !word.gives_names() && !word.is("qoslevel", 1) {
            return Err(unknown_condition(word));
        }
        names.extend(parse_values(word)?);
    }
    Ok(names)
}

/// Returns the existing qualities of service among `names`, or all of them if `names` is empty.
pub(super) fn select_qos<'a>(book: &'a Book, names: &[String]) -> Vec<&'a str> {
    book.all_qos().map(|qos| qos.name.as_str()).filter(|name| passes_filter(names, name)).collect()
}
