//! Associations.

use gpun_core::{
    QosId,
    accounting::{Association, Book, Fairshare, QosList},
};
use serde_json::{Value, json};

use super::{
    filter::{Filter, Known},
    limit, qos,
    tres::Resources,
};
use crate::{
    rest::query::Query,
    sacctmgr::{World, show::lineage},
};

/// The shares of an association that has those of its account.
const PARENT_SHARES: u32 = 0x7fff_ffff;

// These flags are named by sentences in Slurm's queries.
const ONLY_DEFAULTS: &str = "Filter to only defaults";
const RAW_QOS: &str = "Include the raw QOS or delta_qos";
const ACCOUNTS_BELOW: &str = "Include sub acct information";
const NO_PARENT: &str = "Exclude parent id/name";
const OWN_LIMITS: &str = "Exclude limits from parents";

pub(super) const KNOWN: Known = Known {
    parser: "ASSOC_CONDITION",
    names: &[
        "account",
        "cluster",
        "default_qos",
        "format",
        "id",
        "parent_account",
        "partition",
        "qos",
        "usage_end",
        "usage_start",
        "user",
        "Include deleted associations",
        "Include usage",
        ONLY_DEFAULTS,
        RAW_QOS,
        ACCOUNTS_BELOW,
        NO_PARENT,
        OWN_LIMITS,
    ],
    booleans: &[],
};

/// The associations that a query means, in the order of the tree. A query without filters means all of them; `user=` means
/// those of accounts, and `partition=` those for all partitions.
pub fn associations<'a>(query: &Query, world: &'a World) -> Vec<&'a Association> {
    let book = &world.book;
    let [account, cluster, default_qos, id, parent, partition, allowed_qos, user] =
        ["account", "cluster", "default_qos", "id", "parent_account", "partition", "qos", "user"]
            .map(|name| Filter::of(query, name));
    let (only_defaults, below) = (query.flag(ONLY_DEFAULTS), query.flag(ACCOUNTS_BELOW));
    let names_and_ids = |ids: &[QosId]| {
        let numbers = ids.iter().map(QosId::to_string);
        numbers.chain(qos::names(book, ids).map(str::to_owned)).collect::<Vec<_>>()
    };
    let is_meant = |one: &&Association| {
        (account.allows(&one.account) || (below && book.line(&one.account).any(|above| account.allows(&above.name))))
            && cluster.allows(&world.cluster)
            && user.allows(one.user.as_deref().unwrap_or_default())
            && partition.allows(one.partition.as_deref().unwrap_or_default())
            && parent.allows(parent_of(book, one).unwrap_or_default())
            && id.allows_any(|| [one.id.to_string()])
            && allowed_qos.allows_any(|| names_and_ids(&book.qos_of(one)))
            && default_qos.allows_any(|| names_and_ids(book.default_qos_of(one).as_slice()))
            && (!only_defaults || is_users_default(book, one))
    };
    book.tree().into_iter().map(|(_, one)| &**one).filter(is_meant).collect()
}

/// Those that a query means, with all fields.
pub(super) fn list(query: &Query, world: &World, resources: &Resources) -> Vec<Value> {
    let book = &world.book;
    let [own_limits, raw_qos, no_parent] = [OWN_LIMITS, RAW_QOS, NO_PARENT].map(|name| query.flag(name));
    let value = |one: &Association| {
        let parent = parent_of(book, one);
        let (limits, default_qos) = if own_limits {
            (one.limits.clone(), one.default_qos)
        } else {
            (book.limits_of(one), book.default_qos_of(one))
        };
        let allowed: Value =
            if own_limits || raw_qos { own_qos(book, &one.qos) } else { qos::names(book, &book.qos_of(one)).collect() };
        let record = json!({
            "accounting": [],
            "account": one.account,
            "cluster": world.cluster,
            "comment": "",
            "default": {"qos": qos::names(book, default_qos.as_slice()).next().unwrap_or_default()},
            "flags": [],
            // Slurm has a field for `MaxTRESRunMins`, which is no limit here.
            "max": {"tres": {"minutes": {"total": []}}},
            "id": one.id.0,
            // Slurm says so of every account but root.
            "is_default": parent.is_some() || is_users_default(book, one),
            "lineage": lineage(book, one),
            "parent_account": parent.filter(|_| !no_parent).unwrap_or_default(),
            "partition": one.partition.as_deref().unwrap_or_default(),
            "priority": limit::bound(one.priority),
            "qos": allowed,
            "shares_raw": match one.fairshare {
                Fairshare::Shares(shares) => shares,
                Fairshare::Parent => PARENT_SHARES,
            },
            "user": one.user.as_deref().unwrap_or_default(),
        });
        limit::added(record, limit::ASSOCIATION, &limits, resources)
    };
    associations(query, world).into_iter().map(value).collect()
}

/// An association as other records name it.
pub(super) fn short(one: &Association, cluster: &str) -> Value {
    json!({
        "account": one.account,
        "cluster": cluster,
        "partition": one.partition.as_deref().unwrap_or_default(),
        "user": one.user.as_deref().unwrap_or_default(),
        "id": one.id.0,
    })
}

/// Only the association of an account names a parent.
fn parent_of<'a>(book: &'a Book, one: &Association) -> Option<&'a str> {
    book.account(&one.account).filter(|_| one.user.is_none())?.parent.as_deref()
}

fn is_users_default(book: &Book, one: &Association) -> bool {
    let user = one.user.as_deref().and_then(|name| book.user(name));
    user.is_some_and(|user| user.default_account.as_ref() == Some(&one.account))
}

/// What an association itself says, with `+` and `-` before changes to the list of its account.
fn own_qos(book: &Book, list: &QosList) -> Value {
    let parts = [("", list.exactly.as_deref().unwrap_or_default()), ("+", &list.added), ("-", &list.removed)];
    parts.into_iter().flat_map(|(sign, ids)| qos::names(book, ids).map(move |name| format!("{sign}{name}"))).collect()
}
