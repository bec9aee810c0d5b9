//! Resources and their numbers.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::accounting::Tres;
use serde_json::{Value, json};

use crate::sacctmgr::{World, limit::tres_name, show};

/// The entry of Slurm's list that stands between fixed resources and those of a site.
const OFFSET: (&str, u32) = ("dynamic_offset", 1000);

/// The number of each resource, by its name such as `gres/gpu`.
pub(super) struct Resources(BTreeMap<String, u32>);

impl Resources {
    /// Those that `sacctmgr show tres` lists, then those that only limits name.
    pub(super) fn of(world: &World) -> Self {
        let named = |(kind, name, id): (&str, String, u32)| {
            (if name.is_empty() { kind.to_owned() } else { format!("{kind}/{name}") }, id)
        };
        let mut ids: BTreeMap<String, u32> = show::counted(world).into_iter().map(named).collect();
        ids.insert(OFFSET.0.to_owned(), OFFSET.1);
        let book = &world.book;
        let limits = book.associations_all().map(|one| &one.limits).chain(book.all_qos().map(|one| &one.limits));
        let limited: BTreeSet<&Tres> =
            limits.flat_map(|all| all.iter().filter_map(|(limit, _)| limit.tres.as_ref())).collect();
        let mut last = ids.values().copied().max().unwrap_or_default();
        for tres in limited {
            ids.entry(tres_name(tres)).or_insert_with(|| {
                last += 1;
                last
            });
        }
        Self(ids)
    }

    /// An amount of a resource.
    pub(super) fn amount(&self, tres: &Tres, count: u64) -> Value {
        let name = tres_name(tres);
        value(&name, self.0.get(&name).copied().unwrap_or_default(), count)
    }

    /// The whole list, without amounts.
    pub(super) fn all(&self) -> Vec<Value> {
        self.in_order().map(|(name, id)| value(name, id, 0)).collect()
    }

    /// All resources, with what the cluster has of each.
    pub(super) fn with_counts(&self, counts: &[(Tres, u64)]) -> Vec<Value> {
        let counts: BTreeMap<String, u64> = counts.iter().map(|(tres, count)| (tres_name(tres), *count)).collect();
        let real = self.in_order().filter(|one| *one != OFFSET);
        real.map(|(name, id)| value(name, id, counts.get(name).copied().unwrap_or_default())).collect()
    }

    fn in_order(&self) -> impl Iterator<Item = (&str, u32)> {
        let mut all: Vec<_> = self.0.iter().map(|(name, id)| (name.as_str(), *id)).collect();
        all.sort_by_key(|(_, id)| *id);
        all.into_iter()
    }
}

fn value(name: &str, id: u32, count: u64) -> Value {
    let (kind, name) = name.split_once('/').unwrap_or((name, ""));
    json!({"type": kind, "name": name, "id": id, "count": count})
}
