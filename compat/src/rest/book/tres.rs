//! Trackable resources (TRES) and their ids.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::accounting::Tres;
use serde_json::{Value, json};

use crate::sacctmgr::{AccountingContext, limit::tres_name, show};

/// The placeholder in Slurm's list that separates the built-in resources from those of a site.
const OFFSET: (&str, u32) = ("dynamic_offset", 1000);

/// The id of each resource, by its name such as `gres/gpu`.
pub(super) struct Resources(BTreeMap<String, u32>);

impl Resources {
    /// Collects the resources that `sacctmgr show tres` lists, then numbers those that occur only in limits.
    pub(super) fn of(world: &AccountingContext) -> Self {
        let mut ids = BTreeMap::new();
        for (kind, name, id) in show::trackable_resources(world) {
            ids.insert(if name.is_empty() { kind.to_owned() } else { format!("{kind}/{name}") }, id);
        }
        ids.insert(OFFSET.0.to_owned(), OFFSET.1);
        let book = &world.book;
        let limits =
            book.associations_all().map(|record| &record.limits).chain(book.all_qos().map(|record| &record.limits));
        let limited: BTreeSet<&Tres> =
            limits.flat_map(|limits| limits.iter().filter_map(|(limit, _)| limit.tres.as_ref())).collect();
        let mut last = ids.values().copied().max().unwrap_or_default();
        for tres in limited {
            ids.entry(tres_name(tres)).or_insert_with(|| {
                last += 1;
                last
            });
        }
        Self(ids)
    }

    /// Returns the JSON object for an amount of a resource.
    pub(super) fn amount(&self, tres: &Tres, count: u64) -> Value {
        let name = tres_name(tres);
        tres_json(&name, self.0.get(&name).copied().unwrap_or_default(), count)
    }

    /// Returns all resources, each with a count of 0.
    pub(super) fn all(&self) -> Vec<Value> {
        self.in_order().map(|(name, id)| tres_json(name, id, 0)).collect()
    }

    /// Returns all resources except the placeholder, each with its count in `counts`.
    pub(super) fn with_counts(&self, counts: &[(Tres, u64)]) -> Vec<Value> {
        let counts: BTreeMap<String, u64> = counts.iter().map(|(tres, count)| (tres_name(tres), *count)).collect();
        let real = self.in_order().filter(|entry| *entry != OFFSET);
        real.map(|(name, id)| tres_json(name, id, counts.get(name).copied().unwrap_or_default())).collect()
    }

    fn in_order(&self) -> impl Iterator<Item = (&str, u32)> {
        let mut all: Vec<_> = self.0.iter().map(|(name, id)| (name.as_str(), *id)).collect();
        all.sort_by_key(|(_, id)| *id);
        all.into_iter()
    }
}

fn tres_json(name: &str, id: u32, count: u64) -> Value {
    let (kind, name) = name.split_once('/').unwrap_or((name, ""));
    json!({"type": kind, "name": name, "id": id, "count": count})
}
