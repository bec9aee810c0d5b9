//! POST and DELETE below `/slurmdb/VERSION/`: what a request changes in the book. The changes are tried on a copy first; who may
//! make them is for the controller to decide.
//!
//! | module | what it is |
//! | --- | --- |
//! | `draft` | the changes so far, and the bounds of a request |
//! | `read` | names, numbers and limits in a body |
//! | `records` | accounts, users and clusters |
//! | `association`, `qos` | what their names say |
//! | `add` | `accounts_association` and `users_association` |
//! | `remove` | DELETE |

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
    fields::{Fields, Warnings},
    query::Query,
};
use crate::{names::error::Doing, sacctmgr::World};

/// What a request would do.
#[derive(Debug, Clone, PartialEq)]
pub struct Proposal {
    /// To be made together, as one `Act::Account`. Without any, `done` is the answer.
    pub changes: Vec<Change>,
    /// The answer once they are made.
    pub done: Answer,
}

/// Reads the records of one list.
type Reader = fn(&mut Draft<'_>, Vec<Fields<'_>>) -> Result<(), Problem>;

/// The lists that a body can have, each after those that it may refer to.
const LISTS: [(&str, Reader); 7] = [
    ("clusters", records::clusters),
    ("tres", |_, all| all.is_empty().then_some(()).ok_or_else(|| unsupported(NO_TRES))),
    ("wckeys", |_, all| all.is_empty().then_some(()).ok_or_else(|| unsupported(NO_WCKEYS))),
    ("qos", qos::all),
    ("accounts", records::accounts),
    ("users", records::users),
    ("associations", association::all),
];

const NO_TRES: &str = "gpunion takes its trackable resources from its nodes and licences: none can be added";
const NO_WCKEYS: &str = "gpunion keeps no list of workload keys, only the default one of each user";

/// What a POST would do; `path` is what follows the version. Nothing if there is no such path. No query changes its meaning.
pub fn post(path: &[&str], _query: &Query, body: Value, world: &World) -> Option<Proposal> {
    let [name] = *path else { return None };
    let lists: Vec<_> = LISTS.into_iter().filter(|(list, _)| name == "config" || *list == name).collect();
    if lists.is_empty() && !["accounts_association", "users_association"].contains(&name) {
        return None;
    }
    let warnings = Warnings::default();
    let mut proposal = Draft::propose(world, |draft| {
        draft::check_size(&body)?;
        lists.iter().try_for_each(|(list, _)| read::check_list(&body, list, *list == name))?;
        let mut body = Fields::of(body, &warnings)?;
        read::skip(&mut body, &["meta", "errors", "warnings", "instances"]);
        match name {
            "accounts_association" => return add::accounts(draft, &mut body),
            "users_association" => return add::users(draft, &mut body),
            _ => {}
        }
        for (list, reader) in &lists {
            let all = body.objects(list)?;
            if name == "config" && *list == "tres" {
                // What GET gives always has some.
                if !all.is_empty() {
                    body.warn(list, NO_TRES.to_owned());
                }
                all.into_iter().for_each(|mut one| one.ignore_rest());
                continue;
            }
            draft.count(all.len())?;
            reader(draft, all)?;
        }
        Ok(Answer::default())
    });
    proposal.done.warnings.extend(warnings.into_list());
    Some(proposal)
}

/// What a DELETE would do; `meant` are the associations that the query selects. Nothing if there is no such path.
pub fn delete(path: &[&str], query: &Query, meant: &[&Association], world: &World) -> Option<Proposal> {
    let never = |why| Draft::propose(world, |_| Err(unsupported(why)));
    Some(match *path {
        ["account", name] => Draft::propose(world, |draft| remove::account(draft, name.to_lowercase())),
        ["user", name] => Draft::propose(world, |draft| remove::user(draft, name.to_lowercase())),
        ["qos", name] => Draft::propose(world, |draft| remove::qos(draft, name.to_lowercase())),
        ["association"] => Draft::propose(world, |draft| remove::associations(draft, query, meant, 1)),
        ["associations"] => Draft::propose(world, |draft| remove::associations(draft, query, meant, RECORDS_MAX)),
        ["cluster", _] => never("The controller keeps the accounting of its own cluster: it can't be deleted"),
        ["wckey", _] => never(NO_WCKEYS),
        _ => return None,
    })
}

/// The answer instead of `done` when the controller refuses the changes.
pub fn refused(done: Answer, refusal: &Refusal) -> Answer {
    Answer { warnings: done.warnings, ..problem(refusal).into() }
}

fn problem(refusal: &Refusal) -> Problem {
    Problem::refused(refusal, Doing::Other, format!("Nothing was changed: {refusal}"))
}

/// Something that the book can't hold.
fn unsupported(why: impl Into<String>) -> Problem {
    Problem::new(2036, why)
}
