//! Collects the changes of a request on a copy of the book, and bounds the size of a request.

use gpun_core::accounting::{AssociationChange, Book, Change, change::AssociationKey};
use serde_json::Value;

use super::{Proposal, problem, unsupported};
use crate::{
    rest::answer::{Answer, Problem},
    sacctmgr::AccountingContext,
};

/// The most records that one request may name, counting every combination of its lists.
///
/// Lists of users, accounts and partitions multiply, so the size of the body does not bound the work.
pub const RECORDS_MAX: usize = 2_000;
/// The most items in all lists of a body together, and the most settings in all associations made from lists.
pub const ITEMS_MAX: usize = 50_000;
/// The longest string in a body, in bytes.
const TEXT_MAX: usize = 4_096;

/// Refuses a request with more than `max` of something. `what` names it in the message.
pub(crate) fn check_at_most(count: usize, max: usize, what: &str) -> Result<(), Problem> {
    if count > max { Err(Problem::invalid(format!("The request has more than {max} {what}"))) } else { Ok(()) }
}

/// Refuses a body with too many items or too long a string. Commas count as items, since a string may be a list.
pub(super) fn check_size(body: &Value) -> Result<(), Problem> {
    let mut unvisited = vec![body];
    let mut items = 0;
    while let Some(value) = unvisited.pop() {
        match value {
            Value::Array(children) => {
                items += children.len();
                unvisited.extend(children.iter().take(ITEMS_MAX));
            }
            Value::Object(children) => unvisited.extend(children.values()),
            Value::String(text) => {
                check_at_most(text.len(), TEXT_MAX, "bytes in one text")?;
                items += text.matches(',').count();
            }
            _ => {}
        }
        check_at_most(items, ITEMS_MAX, "items in its lists")?;
    }
    Ok(())
}

/// The changes of a request so far, each of which has been tried on a copy of the book.
pub(super) struct Draft<'a> {
    /// The state before the request.
    pub world: &'a AccountingContext,
    /// The book after the changes so far.
    pub book: Book,
    changes: Vec<Change>,
    /// How many records the request has named so far.
    records: usize,
}

impl<'a> Draft<'a> {
    /// Runs `make` on a new draft and proposes its changes. If it fails or answers 304, no change is proposed.
    pub(super) fn propose(
        world: &'a AccountingContext,
        make: impl FnOnce(&mut Self) -> Result<Answer, Problem>,
    ) -> Proposal {
        let mut draft = Self { world, book: world.book.clone(), changes: Vec::new(), records: 0 };
        let done = make(&mut draft).unwrap_or_else(Answer::from);
        let is_made = done.errors.is_empty() && !done.is_unchanged;
        Proposal { changes: if is_made { draft.changes } else { Vec::new() }, done }
    }

    /// Applies a change to the copy of the book and records it. Fails if the book refuses it.
    pub(super) fn push(&mut self, change: Change) -> Result<(), Problem> {
        self.book.change(&change).map_err(|refusal| problem(&refusal))?;
        self.changes.push(change);
        Ok(())
    }

    /// Counts records that are about to be written. The first one also initialises a book that has never been used.
    pub(crate) fn count_records(&mut self, records: usize) -> Result<(), Problem> {
        self.records = self.records.saturating_add(records);
        check_at_most(self.records, RECORDS_MAX, "records")?;
        if records > 0 && !self.book.is_founded() { self.push(Change::Found) } else { Ok(()) }
    }

    /// Refuses the name of another cluster.
    pub(crate) fn check_cluster(&self, name: &str) -> Result<(), Problem> {
        let own = &self.world.cluster;
        if name == own.to_lowercase() {
            return Ok(());
        }
        Err(unsupported(format!("This is the accounting of cluster {own}; {name} keeps its own")))
    }

    /// Adds an account with the defaults of `sacctmgr`, or changes the given fields of an existing one.
    pub(crate) fn write_account(
        &mut self,
        name: &str,
        description: Option<String>,
        organization: Option<String>,
        parent: Option<String>,
    ) -> Result<(), Problem> {
        let name = name.to_owned();
        let Some(old) = self.book.account(&name) else {
            let description = description.unwrap_or_else(|| name.clone());
            let organization = organization.or_else(|| parent.clone()).unwrap_or_else(|| name.clone());
            return self.push(Change::AddAccount { name, description, organization, parent });
        };
        // An unchanged parent is left out: naming it needs rights over it, and makes the controller recount usage.
        let parent = parent.filter(|parent| old.parent.as_ref() != Some(parent));
        self.push(Change::ChangeAccount { name, description, organization, parent })
    }

    /// Adds a user, unless the user exists.
    pub(crate) fn ensure_user(&mut self, name: &str) -> Result<(), Problem> {
        if self.book.user(name).is_some() {
            return Ok(());
        }
        // The controller looks up the uid.
        self.push(Change::AddUser { name: name.to_owned(), uid: None })
    }

    /// Adds a user's association and the user, unless they exist. Does nothing for an account's association.
    pub(crate) fn ensure_association(&mut self, place: &AssociationKey) -> Result<(), Problem> {
        let Some(user) = &place.user else { return Ok(()) };
        if self.book.at(place).is_some() {
            return Ok(());
        }
        self.ensure_user(user)?;
        self.push(Change::AddAssociation { place: place.clone() })
    }

    /// Changes the settings of an association, unless `change` is empty.
    pub(crate) fn change_association(
        &mut self,
        place: AssociationKey,
        change: &AssociationChange,
    ) -> Result<(), Problem> {
        if *change == AssociationChange::default() {
            return Ok(());
        }
        self.push(Change::ChangeAssociation { place, change: Box::new(change.clone()) })
    }
}
