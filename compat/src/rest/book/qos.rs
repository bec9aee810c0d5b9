//! Qualities of service.

use gpun_core::{
    QosId,
    accounting::{Book, PreemptMode, Qos, QosFlag},
};
use serde_json::{Value, json};

use super::{
    filter::{Filter, Known},
    limit,
    tres::Resources,
};
use crate::rest::query::Query;

/// The flags of a quality of service by their words, in the order that Slurm lists them.
pub const FLAGS: &[(&str, QosFlag)] = &[
    ("PARTITION_MINIMUM_NODE", QosFlag::PartitionMinNodes),
    ("PARTITION_MAXIMUM_NODE", QosFlag::PartitionMaxNodes),
    ("PARTITION_TIME_LIMIT", QosFlag::PartitionTimeLimit),
    ("ENFORCE_USAGE_THRESHOLD", QosFlag::EnforceUsageThreshold),
    ("NO_RESERVE", QosFlag::NoReserve),
    ("REQUIRED_RESERVATION", QosFlag::RequiresReservation),
    ("DENY_LIMIT", QosFlag::DenyOnLimit),
    ("OVERRIDE_PARTITION_QOS", QosFlag::OverPartQos),
    ("NO_DECAY", QosFlag::NoDecay),
    ("USAGE_FACTOR_SAFE", QosFlag::UsageFactorSafe),
    ("RELATIVE", QosFlag::Relative),
];

pub(super) const KNOWN: Known = Known {
    parser: "QOS_CONDITION",
    names: &["description", "Include deleted QOS", "id", "format", "name", "preempt_mode"],
    booleans: &["with_deleted"],
};

/// Those that a query means, or the one of them with a name.
pub(super) fn list(name: Option<&str>, query: &Query, book: &Book, resources: &Resources) -> Vec<Value> {
    let [description, id, names, mode] =
        ["description", "id", "name", "preempt_mode"].map(|name| Filter::of(query, name));
    let meant = book.all_qos().filter(|one| {
        name.is_none_or(|name| name == one.name)
            && names.allows(&one.name)
            && description.allows(&one.description)
            && id.allows_any(|| [one.id.to_string(), one.name.clone()])
            && mode.allows(mode_word(one.preempt_mode))
    });
    meant.map(|one| value(one, book, resources)).collect()
}

/// The names for numbers, in the same order.
pub(super) fn names<'a>(book: &'a Book, ids: &[QosId]) -> impl Iterator<Item = &'a str> {
    ids.iter().filter_map(|id| Some(book.qos(*id)?.name.as_str()))
}

fn value(one: &Qos, book: &Book, resources: &Resources) -> Value {
    let record = json!({
        "description": one.description,
        "flags": FLAGS.iter().filter(|(_, flag)| one.has(*flag)).map(|(word, _)| *word).collect::<Value>(),
        "id": one.id.0,
        "limits": {"grace_time": one.grace_s, "factor": factor(None)},
        "name": one.name,
        "preempt": {
            "list": names(book, &one.preempt).collect::<Value>(),
            "mode": [mode_word(one.preempt_mode)],
            "exempt_time": limit::bound(one.preempt_exempt_s),
        },
        "priority": limit::bound(Some(one.priority)),
        "usage_factor": factor(Some(one.usage_factor_millionths)),
        "usage_threshold": factor(one.usage_threshold_millionths),
    });
    limit::added(record, limit::QOS, &one.limits, resources)
}

/// Strict clients take no other words, so a mode without one gets the nearest.
fn mode_word(mode: PreemptMode) -> &'static str {
    match mode {
        PreemptMode::Cluster | PreemptMode::Off | PreemptMode::Within => "DISABLED",
        PreemptMode::Cancel => "CANCEL",
        PreemptMode::Requeue | PreemptMode::Checkpoint => "REQUEUE",
        PreemptMode::Suspend => "SUSPEND",
        PreemptMode::Gang => "GANG",
    }
}

fn factor(millionths: Option<u64>) -> Value {
    let mut value = limit::bound(millionths);
    value["number"] = json!(millionths.unwrap_or_default() as f64 / 1e6);
    value
}
