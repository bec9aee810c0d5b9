//! The changes of a request so far, and how large a request may be.

use gpun_core::accounting::{Book, Change, RuleChange, change::Place};
use serde_json::Value;

use super::{Proposal, problem, unsupported};
use crate::{
    rest::answer::{Answer, Problem},
    sacctmgr::World,
};

/// Most records that one request names, with every combination of its lists.
pub const RECORDS_MAX: usize = 2_000;
/// Most items in all lists of a body together, and most settings in all associations that it makes from lists.
pub const ITEMS_MAX: usize = 50_000;
/// Longest text in a body, in bytes.
const TEXT_MAX: usize = 4_096;

/// Refuses a number of things above `most`.
pub fn at_most(count: usize, most: usize, what: &str) -> Result<(), Problem> {
    if count > most { Err(Problem::invalid(format!("The request has more than {most} {what}"))) } else { Ok(()) }
}

/// Refuses a body with too many items or too long a text. A text with commas may be a list.
pub fn check_size(body: &Value) -> Result<(), Problem> {
    let (mut open, mut items) = (vec![body], 0);
    while let Some(value) = open.pop() {
        match value {
            Value::Array(all) => {
                items += all.len();
                open.extend(all.iter().take(ITEMS_MAX));
            }
            Value::Object(all) => open.extend(all.values()),
            Value::String(text) => {
                at_most(text.len(), TEXT_MAX, "bytes in one text")?;
                items += text.matches(',').count();
            }
            _ => {}
        }
        at_most(items, ITEMS_MAX, "items in its lists")?;
    }
    Ok(())
}

/// Changes, and the book with them made.
pub struct Draft<'a> {
    /// What was there before.
    pub world: &'a World,
    /// The book after the changes so far.
    pub book: Book,
    changes: Vec<Change>,
    records: usize,
}

impl<'a> Draft<'a> {
    /// The changes that `make` pushes; none if it fails or answers 304.
    pub fn propose(world: &'a World, make: impl FnOnce(&mut Self) -> Result<Answer, Problem>) -> Proposal {
        let mut draft = Self { world, book: world.book.clone(), changes: Vec::new(), records: 0 };
        let done = make(&mut draft).unwrap_or_else(Answer::from);
        let is_made = done.errors.is_empty() && !done.is_unchanged;
        Proposal { changes: if is_made { draft.changes } else { Vec::new() }, done }
    }

    /// Adds a change, if the book takes it.
    pub fn push(&mut self, change: Change) -> Result<(), Problem> {
        self.book.change(&change).map_err(|refusal| problem(&refusal))?;
        self.changes.push(change);
        Ok(())
    }

    /// Counts records that are about to be written. The first one founds the book.
    pub fn count(&mut self, records: usize) -> Result<(), Problem> {
        self.records = self.records.saturating_add(records);
        at_most(self.records, RECORDS_MAX, "records")?;
        if records > 0 && !self.book.is_founded() { self.push(Change::Found) } else { Ok(()) }
    }

    /// Refuses the name of another cluster.
    pub fn check_cluster(&self, name: &str) -> Result<(), Problem> {
        let own = &self.world.cluster;
        if name == own.to_lowercase() {
            return Ok(());
        }
        Err(unsupported(format!("This is the accounting of cluster {own}; {name} keeps its own")))
    }

    /// Adds an account, with the defaults of `sacctmgr`, or changes what is given of it.
    pub fn account(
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
        // Naming a parent needs rights over it, and makes the controller count usage anew.
        let parent = parent.filter(|parent| old.parent.as_ref() != Some(parent));
        self.push(Change::ChangeAccount { name, description, organization, parent })
    }

    /// Adds a user who is not there.
    pub fn user(&mut self, name: &str) -> Result<(), Problem> {
        if self.book.user(name).is_some() {
            return Ok(());
        }
        self.push(Change::AddUser { name: name.to_owned(), uid: None })
    }

    /// Adds a user's association that is not there, and the user with it.
    pub fn place(&mut self, place: &Place) -> Result<(), Problem> {
        let Some(user) = place.user.as_ref().filter(|_| self.book.at(place).is_none()) else { return Ok(()) };
        self.user(user)?;
        self.push(Change::AddAssociation { place: place.clone() })
    }

    /// Changes an association, if anything is said of it.
    pub fn rules(&mut self, place: Place, change: &RuleChange) -> Result<(), Problem> {
        if *change == RuleChange::default() {
            return Ok(());
        }
        self.push(Change::ChangeAssociation { place, change: Box::new(change.clone()) })
    }
}
