//! Answers to GET below `/slurmdb/VERSION/` that come from the records of accounting.
//!
//! | module | purpose |
//! | --- | --- |
//! | `account`, `user`, `association`, `qos`, `cluster` | select records by a query and convert them to JSON |
//! | [`limit`] | the JSON path of each limit |
//! | `tres` | trackable resources and their ids |
//! | `filter` | the filters of a query, and warnings about it |

mod account;
mod association;
mod cluster;
mod filter;
pub mod limit;
mod qos;
mod tres;
mod user;

use std::collections::BTreeMap;

use gpun_core::{accounting::Tres, node::Node};
use serde_json::{Value, json};

pub use self::{association::associations, qos::FLAGS as QOS_FLAGS};
use self::{filter::QuerySchema, tres::Resources};
use super::{
    answer::{Answer, Problem, Warning},
    errno,
    query::Query,
};
use crate::{
    sacctmgr::{AccountingContext, show::ControllerAddress},
    text::hostlist,
};

const WCKEYS: QuerySchema = QuerySchema {
    parser: "WCKEY_CONDITION",
    names: &["cluster", "format", "id", "name", "usage_end", "usage_start", "user"],
    booleans: &["only_defaults", "with_usage", "with_deleted"],
};

const INSTANCES: QuerySchema = QuerySchema {
    parser: "INSTANCE_CONDITION",
    names: &["cluster", "extra", "format", "instance_id", "instance_type", "node_list", "time_end", "time_start"],
    booleans: &[],
};

/// The facts about the cluster that the accounting records do not hold.
#[derive(Debug, Clone, Default)]
pub struct Site {
    pub controller: ControllerAddress,
    /// All nodes, as a hostlist.
    pub nodes: String,
    /// The cluster's total of each resource. A resource that is not listed counts as 0.
    pub tres: Vec<(Tres, u64)>,
}

impl Site {
    /// Sums up the resources of these nodes.
    pub fn new(controller: ControllerAddress, nodes: &[&Node]) -> Self {
        let mut tres = BTreeMap::new();
        for inventory in nodes.iter().map(|node| &node.inventory) {
            let cpus = u64::from(inventory.cpus);
            let own = [(Tres::Cpu, cpus), (Tres::Billing, cpus), (Tres::Memory, inventory.memory.0), (Tres::Node, 1)];
            let gres = inventory
                .gres
                .iter()
                .map(|gres| (Tres::Gres { name: gres.name.clone(), kind: None }, gres.count.into()));
            for (resource, count) in own.into_iter().chain(gres) {
                let sum: &mut u64 = tres.entry(resource).or_default();
                *sum = sum.saturating_add(count);
            }
        }
        Self {
            controller,
            nodes: hostlist::compress(nodes.iter().map(|node| &node.name)),
            tres: tres.into_iter().collect(),
        }
    }
}

/// Answers a GET. `path` holds the segments after the version. Returns `None` if there is no such path.
pub fn get(path: &[&str], query: &Query, world: &AccountingContext, site: &Site) -> Option<Answer> {
    let (kind, name) = match path {
        [kind] => (*kind, None),
        [kind, name] => (*kind, Some(name.to_lowercase())),
        _ => return None,
    };
    let name = name.as_deref();
    let (key, source, schema, list) = match (kind, name) {
        ("accounts", None) => ("accounts", "_dump_accounts", &account::LIST_QUERY, account::all(query, world)),
        ("account", Some(name)) => {
            ("accounts", "_dump_accounts", &account::SINGLE_QUERY, account::one(name, query, world))
        }
        ("users", None) | ("user", Some(_)) => ("users", "_dump_users", &user::QUERY, user::list(name, query, world)),
        ("associations" | "association", None) => (
            "associations",
            "_dump_assoc_cond",
            &association::QUERY,
            association::list(query, world, &Resources::of(world)),
        ),
        ("qos", _) => {
            ("qos", "_op_handler_qos", &qos::QUERY, qos::list(name, query, &world.book, &Resources::of(world)))
        }
        ("clusters", None) | ("cluster", Some(_)) => (
            "clusters",
            "_dump_clusters",
            &cluster::QUERY,
            cluster::list(name, query, world, site, &Resources::of(world)),
        ),
        // gpunion keeps records neither of workload keys nor of cloud instances.
        ("wckeys", None) | ("wckey", Some(_)) if world.is_operator => ("wckeys", "_dump_wckeys", &WCKEYS, Vec::new()),
        ("wckeys", None) | ("wckey", Some(_)) => return Some(denied("_dump_wckeys")),
        ("instances" | "instance", None) => ("instances", "_dump_instance_cond", &INSTANCES, Vec::new()),
        ("tres", None) => return Some(Answer::of(json!({"TRES": Resources::of(world).all()}))),
        ("config", None) if world.is_operator => return Some(config(world, site, &Resources::of(world))),
        ("config", None) => return Some(denied("_dump")),
        _ => return None,
    };
    let mut answer = Answer { warnings: schema.warnings(query), ..Answer::default() };
    if list.is_empty() {
        answer
            .warnings
            .push(Warning { description: database_call_text(key, "found nothing"), source: source.to_owned() });
    }
    answer.fields.insert(key.to_owned(), Value::Array(list));
    Some(answer)
}

/// Returns Slurm's text about a call to its database, which includes a pointer.
fn database_call_text(records: &str, result: &str) -> String {
    format!("slurmdb_{records}_get(0x0) {result}")
}

/// Returns the answer for a caller who is not an operator. Only operators may read workload keys, and so `config`.
fn denied(source: &str) -> Answer {
    Problem::new(errno::ACCESS_DENIED, database_call_text("wckeys", "failed")).at(source).into()
}

/// Returns a query that sets these flags.
fn query_with(flags: &[&str]) -> Query {
    Query(flags.iter().map(|flag| ((*flag).to_owned(), String::new())).collect())
}

/// Returns the answer to `config`, which holds all records.
fn config(world: &AccountingContext, site: &Site, resources: &Resources) -> Answer {
    let plain = Query::default();
    let lists = [
        ("clusters", cluster::list(None, &plain, world, site, resources)),
        ("tres", resources.all()),
        ("accounts", account::all(&query_with(&account::DETAILS), world)),
        ("users", user::list(None, &query_with(&filter::DETAILS), world)),
        ("qos", qos::list(None, &plain, &world.book, resources)),
        ("wckeys", Vec::new()),
        ("associations", association::list(&plain, world, resources)),
        ("instances", Vec::new()),
    ];
    Answer::of(lists.into_iter().collect())
}
