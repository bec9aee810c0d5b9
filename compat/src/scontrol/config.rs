//! `scontrol show config`: the cluster's settings under Slurm's names.
//!
//! gpunion has no plugins. Settings such as `SelectType` name the plugin of Slurm that is closest to what it does. A
//! key is left out if no value would be true: those of Slurm's own daemons, and those such as `Prolog` that each node
//! has for itself.

use gpun_core::{
    IndexSet,
    cpus::CpuUnit,
    preempt::PreemptType,
    settings::{Enforce, PartitionCheck, Settings, StayDown},
    view::ClusterView,
};

use crate::{
    SLURM_SPOKEN,
    format::{
        FormatContext,
        job::{NULL, or_null},
    },
    text::{array, preempt, time, weights},
};

/// The settings that have the same value on every cluster.
const FIXED: &[(&str, &str)] = &[
    ("AccountingStorageType", "accounting_storage/slurmdbd"),
    ("AccountingStoreFlags", "job_comment,job_env,job_extra,job_script"),
    ("AcctGatherEnergyType", NULL),
    ("AcctGatherFilesystemType", NULL),
    ("AcctGatherInterconnectType", NULL),
    ("AcctGatherProfileType", NULL),
    ("AllowSpecResourcesUsage", "no"),
    ("AuthAltTypes", "auth/jwt"),
    ("BcastExclude", NULL),
    ("BcastParameters", NULL),
    ("BurstBufferType", NULL),
    ("CliFilterPlugins", NULL),
    ("CompleteWait", "0 sec"),
    ("CpuFreqDef", "Unknown"),
    ("DependencyParameters", NULL),
    ("DisableRootJobs", "no"),
    ("EpilogSlurmctld", NULL),
    ("FairShareDampeningFactor", "1"),
    ("FederationParameters", NULL),
    ("GpuFreqDef", NULL),
    ("JobAcctGatherType", "jobacct_gather/cgroup"),
    ("JobCompType", NULL),
    ("LaunchParameters", NULL),
    ("MaxMemPerNode", "UNLIMITED"),
    ("MCSParameters", NULL),
    ("MCSPlugin", NULL),
    ("MpiParams", NULL),
    ("NodeFeaturesPlugins", NULL),
    ("OverTimeLimit", "0 min"),
    ("PlugStackConfig", NULL),
    ("PreemptParameters", NULL),
    ("PriorityParameters", NULL),
    ("PrioritySiteFactorParameters", NULL),
    ("PrioritySiteFactorPlugin", NULL),
    ("PriorityType", "priority/multifactor"),
    ("ProctrackType", "proctrack/cgroup"),
    ("PrologFlags", "Alloc,Contain,X11"),
    ("PrologSlurmctld", NULL),
    ("PropagatePrioProcess", "0"),
    ("ResumeFailProgram", NULL),
    ("ResumeProgram", NULL),
    ("ResvEpilog", NULL),
    ("ResvOverRun", "0 min"),
    ("ResvProlog", NULL),
    ("SchedulerParameters", NULL),
    ("SchedulerType", "sched/backfill"),
    ("ScronParameters", "enable"),
    ("SelectType", "select/cons_tres"),
    ("SLURM_VERSION", SLURM_SPOKEN),
    ("SlurmctldPrimaryOffProg", NULL),
    ("SlurmctldPrimaryOnProg", NULL),
    ("SlurmdUser", "root(0)"),
    ("SlurmUser", "root(0)"),
    ("SrunEpilog", NULL),
    ("SrunProlog", NULL),
    ("SuspendProgram", NULL),
    ("SuspendTime", "INFINITE"),
    ("SwitchParameters", NULL),
    ("SwitchType", NULL),
    ("TaskPlugin", "task/cgroup"),
    ("TopologyParam", NULL),
    ("TrackWCKey", "no"),
    ("UsePam", "no"),
    ("VSizeFactor", "0 percent"),
];

/// Returns the output of `scontrol show config`.
pub fn show(view: &ClusterView, shown: &FormatContext<'_>) -> String {
    let mut out = format!("Configuration data as of {}\n", shown.time(view.now));
    for (name, value) in rows(view, shown) {
        out.push_str(&format!("{name:<23} = {value}\n"));
    }
    out.push_str(&format!("\nSlurmctld(primary) at {} is UP\n", view.host));
    out
}

fn seconds(count: u64) -> String {
    format!("{count} sec")
}

fn consumable_resources(settings: &Settings) -> String {
    let unit = match settings.cpu_unit {
        CpuUnit::Thread => "CR_CPU",
        CpuUnit::Core => "CR_CORE",
        CpuUnit::Socket => "CR_SOCKET",
    };
    if settings.memory_uncounted { unit.to_owned() } else { format!("{unit}_MEMORY") }
}

fn exit_codes(codes: &IndexSet) -> String {
    if codes.is_empty() { "(null)".to_owned() } else { array::show(codes) }
}

/// Returns the name and the value of each setting, sorted by name without regard to case.
pub(crate) fn rows<'a>(view: &'a ClusterView, shown: &FormatContext<'_>) -> Vec<(&'a str, String)> {
    let settings = &view.settings;
    let memory = match (settings.def_mem_per_node, settings.def_mem_per_cpu) {
        (None, Some(memory)) => ("DefMemPerCPU", memory.0.to_string()),
        (per_node, _) => {
            ("DefMemPerNode", per_node.map_or_else(|| "UNLIMITED".to_owned(), |memory| memory.0.to_string()))
        }
    };
    let priority = settings.priority.clone().unwrap_or_default();
    let preempt_type = match settings.preempt.map(|rules| rules.by) {
        None => "(null)",
        Some(PreemptType::Qos) => "preempt/qos",
        Some(PreemptType::Partition) => "preempt/partition_prio",
    };
    let mut rows: Vec<(&str, String)> = vec![
        ("BOOT_TIME", shown.time(view.started)),
        ("ClusterName", settings.cluster_name.clone()),
        memory,
        ("FirstJobId", settings.first_job_id.to_string()),
        ("GPUNION_VERSION", view.version.clone()),
        ("JobDefaults", super::partition::job_defaults(settings.for_gpus)),
        ("JobFileAppend", u8::from(settings.append_output).to_string()),
        ("JobRequeue", u8::from(!settings.no_requeue).to_string()),
        ("KillWait", seconds(settings.kill_wait_s)),
        ("MaxArraySize", settings.max_array_size.to_string()),
        ("MaxBatchRequeue", settings.launch_faults_max.to_string()),
        ("MaxJobCount", settings.max_job_count.to_string()),
        ("MaxJobId", settings.max_job_id.to_string()),
        ("MinJobAge", seconds(settings.min_job_age_s)),
        ("NEXT_JOB_ID", view.next_job.to_string()),
        ("PreemptExemptTime", time::long(settings.preempt.map_or(0, |rules| rules.exempt_s.into()))),
        ("PreemptMode", preempt::show(settings.preempt.map(|rules| rules.mode)).to_owned()),
        ("PreemptType", preempt_type.to_owned()),
        ("PriorityDecayHalfLife", time::long(priority.half_life_s)),
        ("PriorityFavorSmall", if priority.favor_small { "yes" } else { "no" }.to_owned()),
        ("PriorityFlags", weights::show_flags(&priority.flags)),
        ("PriorityMaxAge", time::long(priority.max_age_s)),
        ("PriorityUsageResetPeriod", weights::show_reset_period(priority.usage_reset).to_owned()),
        ("PriorityWeightAge", priority.age.to_string()),
        ("PriorityWeightAssoc", priority.association.to_string()),
        ("PriorityWeightFairShare", priority.fairshare.to_string()),
        ("PriorityWeightJobSize", priority.job_size.to_string()),
        ("PriorityWeightLent", priority.lent.to_string()),
        ("PriorityWeightPartition", priority.partition.to_string()),
        ("PriorityWeightQOS", priority.qos.to_string()),
        ("PriorityWeightTRES", if priority.has_tres() { weights::show_tres(&priority) } else { "(null)".to_owned() }),
        ("RequeueExit", exit_codes(&settings.requeue_exit)),
        ("RequeueExitHold", exit_codes(&settings.requeue_exit_hold)),
        ("SelectTypeParameters", consumable_resources(settings)),
        ("SlurmctldHost[0]", view.host.clone()),
        ("SlurmdTimeout", seconds(settings.node_down_s)),
        ("TopologyPlugin", if settings.switches.is_empty() { "topology/default" } else { "topology/tree" }.to_owned()),
    ];
    rows.extend(policy_rows(settings));
    rows.extend(accounting_rows(view));
    rows.extend(FIXED.iter().map(|(name, value)| (*name, (*value).to_owned())));
    rows.extend(view.more.iter().map(|(name, value)| (name.as_str(), or_null(Some(value)))));
    rows.sort_by_key(|(name, _)| name.to_ascii_lowercase());
    rows
}

/// Returns the words for the rules of accounting that are enforced.
fn enforced_rules(enforce: &Enforce) -> Vec<&'static str> {
    let rules = [
        (enforce.associations, "associations"),
        (enforce.limits, "limits"),
        (enforce.qos, "qos"),
        (enforce.safe, "safe"),
    ];
    rules.into_iter().filter_map(|(is_on, word)| is_on.then_some(word)).collect()
}

/// Returns the settings that say what is counted, and where.
fn accounting_rows(view: &ClusterView) -> Vec<(&'static str, String)> {
    let enforced = enforced_rules(&view.settings.enforce);
    let mut resources = "cpu,mem,node,billing,fs/disk,vmem,pages".to_owned();
    if let Some((_, names)) = view.more.iter().find(|(key, _)| key == ClusterView::GRES_TYPES) {
        for name in names.split_terminator(',') {
            resources.push_str(&format!(",gres/{name}"));
        }
    }
    let licenses: Vec<String> = view.licenses.iter().map(|pool| format!("{}:{}", pool.name, pool.total)).collect();
    vec![
        ("AccountingStorageEnforce", if enforced.is_empty() { "none".to_owned() } else { enforced.join(",") }),
        ("AccountingStorageHost", view.host.clone()),
        ("AccountingStorageTRES", resources),
        ("Licenses", or_null(Some(&licenses.join(",")))),
    ]
}

/// Returns the settings that say which jobs are accepted, what users see, and how steps and nodes behave.
fn policy_rows(settings: &Settings) -> Vec<(&'static str, String)> {
    let enforced_partitions = match settings.enforce_partition_limits {
        None => "NO",
        Some(PartitionCheck::Any) => "ANY",
        Some(PartitionCheck::All) => "ALL",
    };
    let return_to_service = match settings.stay_down {
        None => "2",
        Some(StayDown::Marked) => "1",
        Some(StayDown::All) => "0",
    };
    let private: Vec<&str> = settings.private_data.iter().map(|kind| kind.name()).collect();
    let steps = &settings.step_defaults;
    vec![
        ("EnforcePartLimits", enforced_partitions.to_owned()),
        ("JobSubmitPlugins", if settings.job_submit.is_some() { "lua" } else { "(null)" }.to_owned()),
        ("KillOnBadExit", u8::from(steps.kill_on_bad_exit).to_string()),
        ("MpiDefault", steps.mpi.as_deref().unwrap_or("(null)").to_owned()),
        ("PrivateData", if private.is_empty() { "none".to_owned() } else { private.join(",") }),
        ("ReturnToService", return_to_service.to_owned()),
        ("WaitTime", seconds(steps.wait_s)),
    ]
}
