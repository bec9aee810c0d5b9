//! The answer to `conf`: the settings of `scontrol show config` as typed values.

use gpun_core::{accounting::PreemptMode, view::ClusterView};
use serde_json::{Map, Value, json};

use super::cluster::preempt_word;
use crate::{
    SLURM_SPOKEN,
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
            "AccountingStorageHost",
            "AccountingStorageType",
            "AcctGatherFilesystemType",
            "AcctGatherInterconnectType",
            "AcctGatherProfileType",
            "BurstBufferType",
            "ClusterName",
            "GpuFreqDef",
            "JobAcctGatherType",
            "JobCompType",
            "MCSPlugin",
            "MpiDefault",
            "PlugStackConfig",
            "PreemptType",
            "PriorityDecayHalfLife",
            "PriorityMaxAge",
            "PriorityParameters",
            "PrioritySiteFactorParameters",
            "PrioritySiteFactorPlugin",
            "PriorityType",
            "PriorityUsageResetPeriod",
            "PriorityWeightTRES",
            "ProctrackType",
            "ResumeFailProgram",
            "ResumeProgram",
            "ResvEpilog",
            "ResvProlog",
            "ReturnToService",
            "SchedulerType",
            "SelectType",
            "SrunEpilog",
            "SrunProlog",
            "SuspendProgram",
            "SwitchType",
            "TopologyPlugin",
        ],
    ),
    (
        leading_number,
        &[
            "CompleteWait",
            "FairShareDampeningFactor",
            "FirstJobId",
            "KillWait",
            "MaxArraySize",
            "MaxBatchRequeue",
            "MaxJobCount",
            "MaxJobId",
            "MinJobAge",
            "OverTimeLimit",
            "PriorityWeightAge",
            "PriorityWeightAssoc",
            "PriorityWeightFairshare",
            "PriorityWeightJobSize",
            "PriorityWeightPartition",
            "PriorityWeightQOS",
            "ResvOverRun",
            "SlurmdTimeout",
            "VSizeFactor",
            "WaitTime",
        ],
    ),
    (
        |text| matches!(text, "1" | "yes").into(),
        &["JobFileAppend", "JobRequeue", "KillOnBadExit", "PriorityFavorSmall"],
    ),
    (
        word_list,
        &[
            "AccountingStorageEnforce",
            "AccountingStorageTRES",
            "AccountingStoreFlags",
            "AcctGatherEnergyType",
            "AuthAltTypes",
            "CliFilterPlugins",
            "DependencyParameters",
            "EnforcePartLimits",
            "EpilogSlurmctld",
            "FederationParameters",
            "GresTypes",
            "JobSubmitPlugins",
            "LaunchParameters",
            "Licenses",
            "NodeFeaturesPlugins",
            "PreemptParameters",
            "PriorityFlags",
            "PrivateData",
            "PrologFlags",
            "PrologSlurmctld",
            "RequeueExit",
            "RequeueExitHold",
            "SchedulerParameters",
            "ScronParameters",
            "SelectTypeParameters",
            "TaskPlugin",
        ],
    ),
];

/// Converts a number that may be followed by its unit, as in `30 sec`.
fn leading_number(text: &str) -> Value {
    let digits = text.split(' ').next().unwrap_or_default();
    digits.parse::<u64>().unwrap_or(0).into()
}

fn word_list(text: &str) -> Value {
    if text == "none" { json!([]) } else { text.split_terminator(',').collect() }
}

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
    let more = json!({
        "controllers": [{"address": view.host, "machine": view.host}],
        "DefMemPerCPU": number(settings.def_mem_per_cpu.map(|memory| memory.0)),
        "JobDefaults": defaults.collect::<Value>(),
        "PreemptExemptTime": count(settings.preempt.map(|rules| rules.exempt_s)),
        "PreemptMode": [preempt_word(settings.preempt.map_or(PreemptMode::Off, |rules| rules.mode))],
        "SlurmUser": "root", "SlurmUserId": 0, "SlurmdUser": "root", "SlurmdUserId": 0,
    });
    let meta = json!({
        "BOOT_TIME": view.started.as_s(), "LastUpdate": view.now.as_s(), "NEXT_JOB_ID": count(Some(view.next_job)),
        "SLURM_VERSION": SLURM_SPOKEN,
    });
    Map::from_iter([("slurm_conf".to_owned(), merge(converted.into(), more)), ("slurm_conf_meta".to_owned(), meta)])
}
