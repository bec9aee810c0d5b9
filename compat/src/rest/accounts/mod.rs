//! Translates POST and DELETE below `/slurmdb/VERSION/` into changes to the book of accounting records.
//!
//! The changes are tried on a copy of the book first, so a request is proposed whole or not at all. The controller
//! decides whether the caller may make them.
//!
//! | module | purpose |
//! | --- | --- |
//! | `draft` | collects the changes, and bounds a request |
//! | `read` | reads names, numbers and limits |
//! | `records` | writes accounts, users and clusters |
//! | `association`, `qos` | write associations and qualities of service |
//! | `add` | handles `accounts_association` and `users_association` |
//! | `remove` | handles DELETE |

mod add;
mod association;
mod draft;
mod qos;
mod read;
mod records;
mod remove;

use gpun_core::{
    Refusal,
    accounting::{Association, Change},
};
use serde_json::Value;

use self::draft::Draft;
pub use self::draft::{ITEMS_MAX, RECORDS_MAX};
use super::{
    answer::{Answer, Problem},
    errno,
    fields::{Fields, Warnings},
    query::Query,
};
use crate::{names::error::Operation, sacctmgr::AccountingContext};

/// The changes that a request asks for, and its answer if they succeed.
#[derive(Debug, Clone, PartialEq)]
pub struct Proposal {
    /// The changes, to be applied together as one `Act::Account`. If there are none, `done` can be sent at once.
    pub changes: Vec<Change>,
    /// The answer to send once the changes are applied.
    pub done: Answer,
}

/// Adds the changes for the records of one list to a draft.
type ListWriter = fn(&mut Draft<'_>, Vec<Fields<'_>>) -> Result<(), Problem>;

/// The lists that a body can have, each after those that it may refer to.
const LISTS: [(&str, ListWriter); 7] = [
    ("clusters", records::check_clusters),
    ("tres", |_, records| refuse_any(&records, NO_TRES)),
    ("wckeys", |_, records| refuse_any(&records, NO_WCKEYS)),
    ("qos", qos::write_all),
    ("accounts", records::write_accounts),
    ("users", records::write_users),
    ("associations", association::write_all),
];

const NO_TRES: &str = "gpunion takes its trackable resources from its nodes and licences: none can be added";
const NO_WCKEYS: &str = "gpunion keeps no list of workload keys, only the default one of each user";
const OWN_CLUSTER_STAYS: &str = "The controller keeps the accounting of its own cluster: it can't be deleted";

fn refuse_any(records: &[Fields<'_>], why: &str) -> Result<(), Problem> {
    if records.is_empty() { Ok(()) } else { Err(unsupported(why)) }
}

/// Returns what a POST would do, or `None` if there is no such path.
///
/// `path` holds the segments after the version. The query has no effect.
pub fn post(path: &[&str], _query: &Query, body: Value, world: &AccountingContext) -> Option<Proposal> {
    let [name] = *path else { return None };
    let lists: Vec<_> = LISTS.into_iter().filter(|(list, _)| name == "config" || *list == name).collect();
    if lists.is_empty() && !["accounts_association", "users_association"].contains(&name) {
        return None;
    }
    let warnings = Warnings::default();
    let mut proposal = Draft::propose(world, |draft| write_body(draft, name, &lists, body, &warnings));
    proposal.done.warnings.extend(warnings.into_list());
    Some(proposal)
}

/// Adds the changes of a POST to `endpoint`, whose body may contain `lists`.
fn write_body(
    draft: &mut Draft<'_>,
    endpoint: &str,
    lists: &[(&str, ListWriter)],
    body: Value,
    warnings: &Warnings,
) -> Result<Answer, Problem> {
    draft::check_size(&body)?;
    for (list, _) in lists {
        let is_required = *list == endpoint;
        read::check_list(&body, list, is_required)?;
    }
    let mut body = Fields::of(body, warnings)?;
    read::skip(&mut body, &["meta", "errors", "warnings", "instances"]);
    match endpoint {
        "accounts_association" => return add::accounts(draft, &mut body),
        "users_association" => return add::users(draft, &mut body),
        _ => {}
    }
    for (list, write) in lists {
        let records = body.objects(list)?;
        if endpoint == "config" && *list == "tres" {
            // The answer to GET `config` always lists resources, and posting it back must work.
            if !records.is_empty() {
                body.warn(list, NO_TRES.to_owned());
            }
            for mut record in records {
                record.ignore_rest();
            }
            continue;
        }
        draft.count_records(records.len())?;
        write(draft, records)?;
    }
    Ok(Answer::default())
}

/// Returns what a DELETE would do, or `None` if there is no such path.
///
/// `meant` holds the associations that the query selects.
pub fn delete(path: &[&str], query: &Query, meant: &[&Association], world: &AccountingContext) -> Option<Proposal> {
    Some(match *path {
        ["account", name] => Draft::propose(world, |draft| remove::account(draft, name.to_lowercase())),
        ["user", name] => Draft::propose(world, |draft| remove::user(draft, name.to_lowercase())),
        ["qos", name] => Draft::propose(world, |draft| remove::qos(draft, name.to_lowercase())),
        ["association"] => Draft::propose(world, |draft| remove::associations(draft, query, meant, 1)),
        ["associations"] => Draft::propose(world, |draft| remove::associations(draft, query, meant, RECORDS_MAX)),
        ["cluster", _] => Draft::propose(world, |_| Err(unsupported(OWN_CLUSTER_STAYS))),
        ["wckey", _] => Draft::propose(world, |_| Err(unsupported(NO_WCKEYS))),
        _ => return None,
    })
}

/// Returns the answer to send instead of `done` when the controller refuses the changes. It keeps the warnings.
pub fn refused(done: Answer, refusal: &Refusal) -> Answer {
    Answer { warnings: done.warnings, ..problem(refusal).into() }
}

fn problem(refusal: &Refusal) -> Problem {
    Problem::refused(refusal, Operation::Other, format!("Nothing was changed: {refusal}"))
}

/// Returns the error for something that the book cannot store.
fn unsupported(why: impl Into<String>) -> Problem {
    Problem::new(errno::NOT_SUPPORTED, why)
}
