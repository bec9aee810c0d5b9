//! The answer to `conf`: the settings of `scontrol show config` as typed values.

use gpun_core::{accounting::PreemptMode, view::ClusterView};
use serde_json::{Map, Value, json};

use super::cluster::{names_of_set_flags, preempt_word};
use crate::{
    format::{
        FormatContext,
        json::{count, merge, null_to_empty, number},
    },
    scontrol::config,
};

/// Converts the text of a setting into its JSON value.
type Convert = fn(&str) -> Value;

/// The settings that are converted from their text in `scontrol show config`, grouped by type.
const TYPED: [(Convert, &[&str]); 4] = [
    (
        |text| text.into(),
        &[
            "ClusterName",
            "PreemptType",
            "PriorityDecayHalfLife",
            "PriorityMaxAge",
            "PriorityType",
            "PriorityWeightTRES",
            "ProctrackType",
            "SchedulerType",
            "SelectType",
        ],
    ),
    (
        |text| text.trim_end_matches(" sec").parse::<u64>().unwrap_or(0).into(),
        &[
            "FirstJobId",
            "KillWait",
            "MaxArraySize",
            "MaxJobCount",
            "MaxJobId",
            "MinJobAge",
            "PriorityWeightAge",
            "PriorityWeightAssoc",
            "PriorityWeightFairshare",
            "PriorityWeightJobSize",
            "PriorityWeightPartition",
            "PriorityWeightQOS",
            "SlurmdTimeout",
        ],
    ),
    (|text| matches!(text, "1" | "yes").into(), &["JobFileAppend", "JobRequeue", "PriorityFavorSmall"]),
    (
        |text| text.split_terminator(',').collect(),
        &["GresTypes", "RequeueExit", "RequeueExitHold", "SelectTypeParameters", "TaskPlugin"],
    ),
];

/// Returns the members of the answer to `conf`. Settings that gpunion does not have are left out.
pub fn conf(view: &ClusterView, shown: &FormatContext<'_>) -> Map<String, Value> {
    let settings = &view.settings;
    let rows = config::rows(view, shown);
    let mut converted = Map::new();
    for (convert, names) in TYPED {
        for name in names {
            if let Some((_, text)) = rows.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)) {
                converted.insert((*name).to_owned(), convert(&null_to_empty(text.clone())));
            }
        }
    }
    let defaults = [
        ("DefCpuPerGPU", settings.for_gpus.cpus.map(u64::from)),
        ("DefMemPerGPU", settings.for_gpus.memory.map(|memory| memory.0)),
    ];
    let defaults = defaults.into_iter().filter_map(|(kind, value)| Some(json!({"type": [kind], "value": value?})));
    let enforced = [
        (settings.enforce.associations, "associations"),
        (settings.enforce.limits, "limits"),
        (settings.enforce.qos, "qos"),
        (settings.enforce.safe, "safe"),
    ];
    let more = json!({
        "AccountingStorageEnforce": names_of_set_flags(enforced),
        "controllers": [{"address": view.host, "machine": view.host}],
        "DefMemPerCPU": number(settings.def_mem_per_cpu.map(|memory| memory.0)),
        "JobDefaults": defaults.collect::<Value>(),
        "Licenses": view.licenses.iter().map(|license| format!("{}:{}", license.name, license.total)).collect::<Value>(),
        "PreemptExemptTime": count(settings.preempt.map(|rules| rules.exempt_s)),
        "PreemptMode": [preempt_word(settings.preempt.map_or(PreemptMode::Off, |rules| rules.mode))],
    });
    let meta = json!({
        "BOOT_TIME": view.started.as_s(), "LastUpdate": view.now.as_s(), "NEXT_JOB_ID": count(Some(view.next_job)),
        "SLURM_VERSION": view.version,
    });
    Map::from_iter([("slurm_conf".to_owned(), merge(converted.into(), more)), ("slurm_conf_meta".to_owned(), meta)])
}
