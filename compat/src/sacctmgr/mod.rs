//! The text side of `sacctmgr`: parses its command lines, works out what they would change, and formats the output.
//!
//! Nothing here does I/O. The records come in as a [`Book`]. A command that changes them returns a [`Proposal`], so
//! the caller can show what would happen and ask for confirmation before it contacts the controller.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`words`] | splits command lines into verbs, entities and `key=value` words |
//! | `condition` | selects records by a `where` clause |
//! | [`limit`] | parses and prints limits and the names of resources |
//! | [`settings`] | parses and prints the settings of associations and qualities of service |
//! | [`table`] | prints tables, and parses `format=` |
//! | [`show`], [`columns`] | `show` and `list` |
//! | [`transactions`], [`events`], [`period`] | `show` of what has happened, which the caller fetches for the period |
//! | [`add`], [`modify`], [`delete`] | the commands of these names |
//! | [`dump`], [`load`], `flat` | write all records to a file and read them back |

pub mod add;
pub mod columns;
mod condition;
pub mod delete;
pub mod dump;
pub mod events;
mod flat;
pub mod limit;
pub mod load;
pub mod modify;
pub mod period;
pub mod settings;
pub mod show;
pub mod table;
pub mod transactions;
pub mod words;

use std::collections::BTreeSet;

use gpun_core::accounting::{AssociationChange, Book, Change, Tres, change::AssociationKey};

/// The accounting records, and the facts about the cluster and the caller that a command needs.
#[derive(Debug, Clone, Default)]
pub struct AccountingContext {
    pub book: Book,
    pub cluster: String,
    /// Whether the caller may change all records.
    pub is_operator: bool,
    /// The caller's user name, in lower case.
    pub caller: String,
    /// The names of the generic resources that nodes have.
    pub gres: Vec<String>,
    /// The associations that have unfinished jobs.
    pub active: Vec<gpun_core::AssocId>,
}

impl From<gpun_core::accounting::book::BookView> for AccountingContext {
    fn from(view: gpun_core::accounting::book::BookView) -> Self {
        Self {
            book: Book::from_view(&view),
            cluster: view.cluster,
            is_operator: view.is_operator,
            caller: view.caller.to_lowercase(),
            gres: view.gres,
            active: view.active.into_iter().map(|(id, _)| id).collect(),
        }
    }
}

impl AccountingContext {
    /// Returns whether the caller coordinates at least one account.
    pub fn is_coordinator(&self) -> bool {
        self.book.user(&self.caller).is_some_and(|user| !user.coordinates.is_empty())
    }
}

/// The changes that a command would make, with the text that describes them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Proposal {
    /// The description for standard output, printed before the user is asked to confirm. `-Q` suppresses it.
    pub text: String,
    pub changes: Vec<Change>,
    /// The prefix of the error message if the controller refuses, such as ` Problem adding QOS: `.
    pub trouble: &'static str,
}

impl Proposal {
    /// Returns the prompt that asks the user to confirm.
    pub fn question(&self) -> &'static str {
        if self.changes.iter().any(Change::resets_usage) { RESET_QUESTION } else { COMMIT_QUESTION }
    }

    /// Returns a warning for each generic resource that gets a limit although no node has it. There is none while no
    /// node has any, because a site sets its limits before its nodes join.
    pub fn warnings(&self, context: &AccountingContext) -> Vec<String> {
        if context.gres.is_empty() {
            return Vec::new();
        }
        let mut unknown = BTreeSet::new();
        for change in &self.changes {
            let edits = match change {
                Change::ChangeAssociation { change, .. } => &change.limits,
                Change::ChangeQos { change, .. } => &change.limits,
                _ => continue,
            };
            for edit in edits.iter().filter(|edit| edit.value.is_some()) {
                if let Some(Tres::Gres { name, .. }) = &edit.limit.tres
                    && !context.gres.contains(name)
                {
                    unknown.insert(name);
                }
            }
        }
        let known = context.gres.join(", gres/");
        unknown
            .into_iter()
            .map(|name| format!("no node has gres/{name}, so a limit on it has no effect; the nodes have gres/{known}"))
            .collect()
    }

    /// Returns whether the text is printed even if the change is then refused, as Slurm does for a few commands.
    pub fn is_announced_first(&self) -> bool {
        [" Adding QOS", " Adding Coordinator", " Removing Coordinators"]
            .iter()
            .any(|start| self.text.starts_with(start))
    }
}

/// The output and exit status of a command that ends without a change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EarlyExit {
    /// The text for standard output.
    pub out: String,
    /// The text for standard error.
    pub err: String,
    pub status: u8,
}

impl EarlyExit {
    /// Returns a failure with status 1 that prints `text` to standard output.
    pub fn out(text: impl Into<String>) -> Self {
        Self { out: text.into(), err: String::new(), status: 1 }
    }

    /// Returns a failure with status 1 that prints `text` to standard error.
    pub fn err(text: impl Into<String>) -> Self {
        Self { out: String::new(), err: text.into(), status: 1 }
    }
}

/// The prompt that asks the user to confirm a proposal.
pub(crate) const COMMIT_QUESTION: &str = "Would you like to commit changes? (You have 30 seconds to decide)\n(N/y): ";
const RESET_QUESTION: &str = "Would you like to reset usage? (You have 30 seconds to decide)\n(N/y): ";
/// How long the prompt waits for an answer.
pub const COMMIT_WAIT_S: u64 = 30;
/// The message for a proposal that was not confirmed.
pub const DISCARDED: &str = " Changes Discarded\n";

/// Returns whether `filter` contains `value`. An empty filter lets every value pass.
fn passes_filter(filter: &[String], value: &str) -> bool {
    filter.is_empty() || filter.iter().any(|allowed| allowed == value)
}

/// Returns the place of an account's own association, which has no user.
fn account_place(account: &str) -> AssociationKey {
    AssociationKey { account: account.to_owned(), ..AssociationKey::default() }
}

/// Returns the change that applies `rules` to an association, or `None` if `rules` sets nothing.
fn association_change(place: AssociationKey, rules: &AssociationChange) -> Option<Change> {
    if *rules == AssociationChange::default() {
        return None;
    }
    Some(Change::ChangeAssociation { place, change: Box::new(rules.clone()) })
}

/// Formats each name as an indented line.
fn name_lines(names: &[impl std::fmt::Display]) -> String {
    names.iter().map(|name| format!("  {name}\n")).collect()
}

/// Formats an association as a line in the description of a change.
pub(crate) fn association_line(cluster: &str, account: &str, user: Option<&str>) -> String {
    match user {
        None => format!("  C = {cluster:<10.10} A = {account:<20.20}\n"),
        Some(user) => format!("  C = {cluster:<10.10} A = {account:<20.20} U = {user:<9.9}\n"),
    }
}
