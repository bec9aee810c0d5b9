//! Selects qualities of service by a query and converts them to JSON.

use gpun_core::{
    QosId,
    accounting::{Book, PreemptMode, Qos, QosFlag},
};
use serde_json::{Value, json};

use super::{
    filter::{Filter, QuerySchema},
    limit,
    tres::Resources,
};
use crate::rest::query::Query;

/// Slurm's word for each flag of a quality of service, in the order in which Slurm lists them.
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

pub(super) const QUERY: QuerySchema = QuerySchema {
    parser: "QOS_CONDITION",
    names: &["description", "Include deleted QOS", "id", "format", "name", "preempt_mode"],
    booleans: &["with_deleted"],
};

/// Returns the qualities of service that a query selects, restricted to `name` if there is one.
pub(super) fn list(name: Option<&str>, query: &Query, book: &Book, resources: &Resources) -> Vec<Value> {
    let description = Filter::of(query, "description");
    let id = Filter::of(query, "id");
    let names = Filter::of(query, "name");
    let mode = Filter::of(query, "preempt_mode");
    let selected = book.all_qos().filter(|qos| {
        name.is_none_or(|name| name == qos.name)
            && names.allows(&qos.name)
            && description.allows(&qos.description)
            && id.allows_any(|| [qos.id.to_string(), qos.name.clone()])
            && mode.allows(mode_word(qos.preempt_mode))
    });
    selected.map(|qos| qos_json(qos, book, resources)).collect()
}

/// Returns the names of the qualities of service with these ids, skipping unknown ids.
pub(super) fn names<'a>(book: &'a Book, ids: &[QosId]) -> impl Iterator<Item = &'a str> {
    ids.iter().filter_map(|id| Some(book.qos(*id)?.name.as_str()))
}

fn qos_json(qos: &Qos, book: &Book, resources: &Resources) -> Value {
    let record = json!({
        "description": qos.description,
        "flags": FLAGS.iter().filter(|(_, flag)| qos.has(*flag)).map(|(word, _)| *word).collect::<Value>(),
        "id": qos.id.0,
        "limits": {"grace_time": qos.grace_s, "factor": factor(None)},
        "name": qos.name,
        "preempt": {
            "list": names(book, &qos.preempt).collect::<Value>(),
            "mode": [mode_word(qos.preempt_mode)],
            "exempt_time": limit::number_or_infinite(qos.preempt_exempt_s),
        },
        "priority": limit::number_or_infinite(Some(qos.priority)),
        "usage_factor": factor(Some(qos.usage_factor_millionths)),
        "usage_threshold": factor(qos.usage_threshold_millionths),
    });
    limit::with_limits(record, limit::QOS, &qos.limits, resources)
}

/// Returns Slurm's word for a mode. Strict clients reject unknown words, so a mode without one gets the closest.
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
    let mut value = limit::number_or_infinite(millionths);
    value["number"] = json!(millionths.unwrap_or_default() as f64 / 1e6);
    value
}
