//! Answers to GET below `/slurmdb/VERSION/` that come from the records of accounting.
//!
//! | module | what it is |
//! | --- | --- |
//! | `account`, `user`, `association`, `qos`, `cluster` | which records a query means, and each as JSON |
//! | [`limit`] | where each limit stands in a record |
//! | `tres` | resources and their numbers |
//! | `filter` | what a query selects, and warnings about it |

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
use self::{filter::Known, tres::Resources};
use super::{
    answer::{Answer, Problem, Warning},
    query::Query,
};
use crate::{
    sacctmgr::{World, show::Controller},
    text::hostlist,
};

/// Slurm's number for `Access/permission denied`.
const DENIED: i32 = 2002;

const WCKEYS: Known = Known {
    parser: "WCKEY_CONDITION",
    names: &["cluster", "format", "id", "name", "usage_end", "usage_start", "user"],
    booleans: &["only_defaults", "with_usage", "with_deleted"],
};

const INSTANCES: Known = Known {
    parser: "INSTANCE_CONDITION",
    names: &["cluster", "extra", "format", "instance_id", "instance_type", "node_list", "time_end", "time_start"],
    booleans: &[],
};

/// What the records do not say of the cluster.
#[derive(Debug, Clone, Default)]
pub struct Site {
    /// Where the controller is.
    pub controller: Controller,
    /// All nodes, as a hostlist.
    pub nodes: String,
    /// How much it has of each resource; 0 of those that are not named.
    pub tres: Vec<(Tres, u64)>,
}

impl Site {
    /// Of a cluster with these nodes.
    pub fn new(controller: Controller, nodes: &[&Node]) -> Self {
        let mut tres = BTreeMap::new();
        for inventory in nodes.iter().map(|node| &node.inventory) {
            let cpus = u64::from(inventory.cpus);
            let own = [(Tres::Cpu, cpus), (Tres::Billing, cpus), (Tres::Memory, inventory.memory.0), (Tres::Node, 1)];
            let gres =
                inventory.gres.iter().map(|one| (Tres::Gres { name: one.name.clone(), kind: None }, one.count.into()));
            for (what, count) in own.into_iter().chain(gres) {
                let sum: &mut u64 = tres.entry(what).or_default();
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

/// The answer for the segments of a path after the version; none if there is no such path.
pub fn get(path: &[&str], query: &Query, world: &World, site: &Site) -> Option<Answer> {
    let (kind, name) = match path {
        [kind] => (*kind, None),
        [kind, name] => (*kind, Some(name.to_lowercase())),
        _ => return None,
    };
    let name = name.as_deref();
    let resources = || Resources::of(world);
    let (key, source, known, list) = match (kind, name) {
        ("accounts", None) => ("accounts", "_dump_accounts", &account::ALL, account::all(query, world)),
        ("account", Some(name)) => ("accounts", "_dump_accounts", &account::ONE, account::one(name, query, world)),
        ("users", None) | ("user", Some(_)) => ("users", "_dump_users", &user::KNOWN, user::list(name, query, world)),
        ("associations" | "association", None) => {
            ("associations", "_dump_assoc_cond", &association::KNOWN, association::list(query, world, &resources()))
        }
        ("qos", _) => ("qos", "_op_handler_qos", &qos::KNOWN, qos::list(name, query, &world.book, &resources())),
        ("clusters", None) | ("cluster", Some(_)) => {
            ("clusters", "_dump_clusters", &cluster::KNOWN, cluster::list(name, query, world, site, &resources()))
        }
        // Neither workload keys nor instances of a cloud are records here.
        ("wckeys", None) | ("wckey", Some(_)) if world.is_operator => ("wckeys", "_dump_wckeys", &WCKEYS, Vec::new()),
        ("wckeys", None) | ("wckey", Some(_)) => return Some(denied("_dump_wckeys")),
        ("instances" | "instance", None) => ("instances", "_dump_instance_cond", &INSTANCES, Vec::new()),
        ("tres", None) => return Some(Answer::of(json!({"TRES": resources().all()}))),
        ("config", None) if world.is_operator => return Some(config(world, site, &resources())),
        ("config", None) => return Some(denied("_dump")),
        _ => return None,
    };
    let mut answer = Answer { warnings: known.warnings(query), ..Answer::default() };
    if list.is_empty() {
        answer.warnings.push(Warning { description: call(key, "found nothing"), source: source.to_owned() });
    }
    answer.fields.insert(key.to_owned(), Value::Array(list));
    Some(answer)
}

/// Slurm's words about its call to the database, which hold a pointer.
fn call(records: &str, result: &str) -> String {
    format!("slurmdb_{records}_get(0x0) {result}")
}

/// Only operators read workload keys, which are part of `config`.
fn denied(source: &str) -> Answer {
    Problem::new(DENIED, call("wckeys", "failed")).at(source).into()
}

fn config(world: &World, site: &Site, resources: &Resources) -> Answer {
    let with = |flags: &[&str]| Query(flags.iter().map(|flag| ((*flag).to_owned(), String::new())).collect());
    let plain = Query::default();
    let lists = [
        ("clusters", cluster::list(None, &plain, world, site, resources)),
        ("tres", resources.all()),
        ("accounts", account::all(&with(&account::DETAILS), world)),
        ("users", user::list(None, &with(&filter::DETAILS), world)),
        ("qos", qos::list(None, &plain, &world.book, resources)),
        ("wckeys", Vec::new()),
        ("associations", association::list(&plain, world, resources)),
        ("instances", Vec::new()),
    ];
    Answer::of(lists.into_iter().collect())
}
