//! `sacctmgr show transactions`: the changes of accounting in the audit trail.

use gpun_core::audit::AuditEntry;

use super::{
    EarlyExit,
    period::Period,
    show::TableOptions,
    table::{self, ChosenColumn, Column},
    words::{clauses, unknown_condition},
};
use crate::option::Context;

/// The trail's name for each action, and Slurm's.
const ACTIONS: [(&str, &str); 14] = [
    ("add account", "Add Accounts"),
    ("modify account", "Modify Accounts"),
    ("remove account", "Remove Accounts"),
    ("add user", "Add Users"),
    ("modify user", "Modify Users"),
    ("remove user", "Remove Users"),
    ("add association", "Add Associations"),
    ("modify association", "Modify Associations"),
    ("remove association", "Remove Associations"),
    ("add coordinator", "Add Account Coord"),
    ("remove coordinator", "Remove Account Coords"),
    ("add qos", "Add QOS"),
    ("modify qos", "Modify QOS"),
    ("remove qos", "Remove QOS"),
];

#[derive(Clone, Copy)]
enum Field {
    Id,
    Time,
    Action,
    Actor,
    Where,
    Info,
    User,
    Account,
    Cluster,
}

const COLUMNS: &[Column<Field>] = &[
    Column { name: "Accounts", least: 3, head: "Account", width: 10, key: Field::Account },
    Column { name: "Action", least: 4, head: "Action", width: 20, key: Field::Action },
    Column { name: "Actor", least: 4, head: "Actor", width: 10, key: Field::Actor },
    Column { name: "Clusters", least: 2, head: "Cluster", width: 10, key: Field::Cluster },
    Column { name: "ID", least: 2, head: "ID", width: 6, key: Field::Id },
    Column { name: "Info", least: 2, head: "Info", width: 20, key: Field::Info },
    Column { name: "TimeStamp", least: 1, head: "Time", width: 19, key: Field::Time },
    Column { name: "Users", least: 1, head: "User", width: 10, key: Field::User },
    Column { name: "Where", least: 1, head: "Where", width: 20, key: Field::Where },
];

/// The conditions and the format of the command.
pub struct TransactionQuery {
    pub period: Period,
    /// The values that a field may have, in lower case.
    conditions: Vec<(Field, Vec<String>)>,
    columns: Vec<ChosenColumn<Field>>,
}

impl TransactionQuery {
    /// Parses the words after the entity.
    pub fn parse(words: &[String], context: &Context<'_>) -> Result<Self, EarlyExit> {
        let mut period = Period::default();
        let mut conditions = Vec::new();
        let mut format = "Time,Action,Actor,Where,Info".to_owned();
        for word in clauses(words).condition {
            let keys = [
                ("accounts", 3, Field::Account),
                ("actions", 4, Field::Action),
                ("actors", 4, Field::Actor),
                ("clusters", 1, Field::Cluster),
                ("ids", 1, Field::Id),
                ("txn", 1, Field::Id),
                ("users", 1, Field::User),
            ];
            if word.key.is_empty() && word.value.len() >= 5 && "withassocs".starts_with(&word.value.to_lowercase()) {
                format += ",User,Account,Cluster";
            } else if word.key.is_empty() {
                conditions.push((Field::Id, word.names()));
            } else if word.is("format", 1) {
                format.clone_from(&word.value);
            } else if let Some((.., field)) = keys.into_iter().find(|(name, least, _)| word.is(name, *least)) {
                let is_action = |name: &String| ACTIONS.iter().any(|(_, known)| known.eq_ignore_ascii_case(name));
                if matches!(field, Field::Action) && !word.names().iter().all(is_action) {
                    return Err(EarlyExit::err(format!("sacctmgr: error: You gave a bad action '{}'.\n", word.value)));
                }
                conditions.push((field, word.names()));
            } else if !period.read(&word, context)? {
                return Err(unknown_condition(&word));
            }
        }
        Ok(Self { period, conditions, columns: table::choose(COLUMNS, &format)? })
    }

    pub fn print(&self, entries: &[AuditEntry], cluster: &str, look: TableOptions, context: &Context<'_>) -> String {
        let cell = |entry: &&AuditEntry, field| match field {
            Field::Id => entry.number.to_string(),
            Field::Time => Period::show(entry.time, context),
            Field::Action => slurm_action(entry).to_owned(),
            Field::Actor => entry.call.actor.person.as_ref().map(|person| person.name.clone()).unwrap_or_default(),
            Field::Where => where_clause(entry),
            Field::Info => entry.action.change.clone(),
            Field::User => named(entry, "user"),
            Field::Account => named(entry, "account"),
            Field::Cluster => cluster.to_owned(),
        };
        let selected = entries.iter().filter(|entry| {
            self.conditions.iter().all(|(field, values)| values.contains(&cell(entry, *field).to_lowercase()))
        });
        table::print(&self.columns, selected, look.style, !look.bare, cell)
    }
}

fn slurm_action(entry: &AuditEntry) -> &str {
    ACTIONS.iter().find(|(own, _)| *own == entry.action.name).map_or(&entry.action.name, |(_, slurms)| slurms)
}

/// Returns the kind and the name of each record in an entry's subject.
fn records(entry: &AuditEntry) -> impl Iterator<Item = (&str, &str)> {
    entry.action.subject.split(", ").filter_map(|record| record.split_once(' '))
}

fn named(entry: &AuditEntry, wanted: &str) -> String {
    records(entry).find(|(kind, _)| *kind == wanted).map(|(_, name)| name.to_owned()).unwrap_or_default()
}

/// Slurm prints the bare name of a new record, and else the condition of its SQL. That has an association's id, which
/// tells nothing once the association is removed, so its names stand here.
fn where_clause(entry: &AuditEntry) -> String {
    let records: Vec<_> = records(entry).collect();
    match records[..] {
        [(kind, name)] if entry.action.name == format!("add {kind}") => name.to_owned(),
        [(kind, name)] if entry.action.name.ends_with(kind) => format!("(name='{name}')"),
        _ => {
            let parts = records.iter().map(|(kind, name)| format!("({}='{name}')", kind.replace("account", "acct")));
            parts.collect::<Vec<_>>().join(" && ")
        }
    }
}
