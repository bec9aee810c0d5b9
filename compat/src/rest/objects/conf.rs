//! The configuration: what `scontrol show config` says, with types.

use gpun_core::{accounting::PreemptMode, view::ClusterView};
use serde_json::{Map, Value, json};

use super::cluster::{preempt_word, those_set};
use crate::{
    format::{
        Shown,
        json::{bare, count, number, with},
    },
    scontrol::config,
};

/// Turns the text of a setting into its value.
type Read = fn(&str) -> Value;

/// The settings whose values come from their texts, by type.
const TYPED: [(Read, &[&str]); 4] = [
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

/// The fields of the answer to `conf`. Settings that gpunion does not have are left out.
pub fn conf(view: &ClusterView, shown: &Shown<'_>) -> Map<String, Value> {
    let (s, rows) = (&view.settings, config::rows(view, shown));
    let typed = TYPED.iter().flat_map(|(read, names)| names.iter().map(move |name| (read, *name)));
    let typed = typed.filter_map(|(read, name)| {
        let (_, text) = rows.iter().find(|(have, _)| have.eq_ignore_ascii_case(name))?;
        Some((name, read(&bare(text.clone()))))
    });
    let defaults =
        [("DefCpuPerGPU", s.for_gpus.cpus.map(u64::from)), ("DefMemPerGPU", s.for_gpus.memory.map(|memory| memory.0))];
    let defaults = defaults.into_iter().filter_map(|(kind, value)| Some(json!({"type": [kind], "value": value?})));
    let enforced = [(s.enforce.associations, "associations"), (s.enforce.limits, "limits"), (s.enforce.qos, "qos")];
    let more = json!({
        "AccountingStorageEnforce": those_set(enforced),
        "controllers": [{"address": view.host, "machine": view.host}],
        "DefMemPerCPU": number(s.def_mem_per_cpu.map(|memory| memory.0)),
        "JobDefaults": defaults.collect::<Value>(),
        "Licenses": view.licenses.iter().map(|one| format!("{}:{}", one.name, one.total)).collect::<Value>(),
        "PreemptExemptTime": count(s.preempt.map(|rules| rules.exempt_s)),
        "PreemptMode": [preempt_word(s.preempt.map_or(PreemptMode::Off, |rules| rules.mode))],
    });
    let meta = json!({
        "BOOT_TIME": view.started.as_s(), "LastUpdate": view.now.as_s(), "NEXT_JOB_ID": count(Some(view.next_job)),
        "SLURM_VERSION": view.version,
    });
    Map::from_iter([("slurm_conf".to_owned(), with(typed.collect(), more)), ("slurm_conf_meta".to_owned(), meta)])
}
