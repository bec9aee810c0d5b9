//! Lists the cluster-wide parameters of slurm.conf(5), and how each is converted.

/// How a parameter is converted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Conversion {
    /// The parameter becomes this key of `gpunion.toml`, or of each machine's `gpund.toml`.
    Key(&'static str),
    /// The parameter needs no equivalent, for this reason.
    NotNeeded(&'static str),
    /// The parameter affects users and has no equivalent. The text is the advice for the report.
    NotCarried(&'static str),
}

use Conversion::{Key, NotCarried, NotNeeded};

const OWN_DAEMONS: &str = "gpunctld and gpund have their own places for files, logs and ports";
const CONTAINERS: &str = "every job runs in a container of its own, which tracks and limits its processes";
const OWN_ACCOUNTING: &str = "history is kept in the controller's own state";
const AUTHENTICATION: &str = "the kernel says who calls";
const PLANNER: &str = "the planner has no such knobs: it plans at every change, with backfill";
const NO_SITE_FACTOR: &str = "there is no site factor; a job_submit.lua or an operator may change a job's nice value";
const NO_HOOK: &str = "it is not run; each node has a prolog and an epilog in its gpund.toml";
pub(super) const NO_POWER_SAVING: &str = "nodes are not switched on and off";
pub(super) const NO_TOPOLOGY: &str = "only the tree of switches in topology.conf is used";
pub(super) const PER_CPU_LIMIT: &str =
    "a job may ask for any memory per CPU; max_mem_per_node of a partition limits it per node";
/// The target of `TopologyPlugin`: the `[[switch]]` tables, which are made from topology.conf.
pub(super) const SWITCHES: &str = "switch";
/// The target of `PrologEpilogTimeout`, which is the default of the two others.
pub(super) const BOTH_TIMEOUTS: &str = "prolog_timeout_s and epilog_timeout_s";
const PROLOG_FLAGS: &str =
    "a prolog runs on every node of a job before its container, as with Alloc and Contain; --x11 needs no flag";
const MORE_CONTROLLERS: &str = "`gpun invite --controller` adds a controller on another machine";
const FEDERATION: &str = "there is one cluster; leave it out";
const REMOVED: &str = "Slurm itself no longer uses it";
const MESSAGES: &str = "messages need no such tuning";

/// All cluster-wide parameters, each listed once.
pub const KEYS: &[(&str, Conversion)] = &[
    ("AccountingStorageBackupHost", NotNeeded(OWN_ACCOUNTING)),
    ("AccountingStorageEnforce", Key("enforce")),
    ("AccountingStorageExternalHost", NotNeeded(OWN_ACCOUNTING)),
    ("AccountingStorageHost", NotNeeded(OWN_ACCOUNTING)),
    ("AccountingStorageLoc", NotNeeded(REMOVED)),
    ("AccountingStorageParameters", NotNeeded(OWN_ACCOUNTING)),
    ("AccountingStoragePass", NotNeeded(OWN_ACCOUNTING)),
    ("AccountingStoragePort", NotNeeded(OWN_ACCOUNTING)),
    ("AccountingStorageTRES", NotNeeded("generic resources are always accounted")),
    ("AccountingStorageType", NotNeeded(OWN_ACCOUNTING)),
    ("AccountingStorageUser", NotNeeded(OWN_ACCOUNTING)),
    ("AccountingStoreFlags", NotNeeded("comment, script and environment are always kept")),
    ("AccountingStoreJobComment", NotNeeded(REMOVED)),
    ("AcctGatherEnergyType", NotCarried("the energy of GPUs is always measured, and no other")),
    ("AcctGatherFilesystemType", NotCarried("use of file systems is not measured")),
    ("AcctGatherInterconnectType", NotCarried("use of the network is not measured")),
    ("AcctGatherNodeFreq", NotNeeded("usage is measured by the kernel")),
    ("AcctGatherProfileType", NotCarried("profiles are not recorded")),
    ("AllowSpecResourcesUsage", NotCarried("cores cannot be set aside for the system")),
    ("AuthAltParameters", NotCarried("set rest_jwt_key in [controller] to the file of jwt_key")),
    ("AuthAltTypes", NotNeeded("the REST interface always takes tokens")),
    ("AuthInfo", NotNeeded(AUTHENTICATION)),
    ("AuthType", NotNeeded(AUTHENTICATION)),
    ("BackupAddr", NotCarried(MORE_CONTROLLERS)),
    ("BackupController", NotCarried(MORE_CONTROLLERS)),
    ("BatchStartTimeout", NotNeeded("a launch that does not come is tried again")),
    ("BcastExclude", NotNeeded("sbcast copies no libraries")),
    ("BcastParameters", NotCarried("sbcast copies no libraries, and --bcast copies to the working folder")),
    ("BurstBufferType", NotCarried("there are no burst buffers")),
    ("CacheGroups", NotNeeded(REMOVED)),
    ("CertgenParameters", NotNeeded(AUTHENTICATION)),
    ("CertgenType", NotNeeded(AUTHENTICATION)),
    ("CertmgrParameters", NotNeeded(AUTHENTICATION)),
    ("CertmgrType", NotNeeded(AUTHENTICATION)),
    ("CheckpointType", NotNeeded(REMOVED)),
    ("CliFilterParameters", NotCarried("commands run no filter; a job_submit.lua filters on the controller")),
    ("CliFilterPlugins", NotCarried("commands run no filter; a job_submit.lua filters on the controller")),
    ("ClusterName", Key("name")),
    ("CommunicationParameters", NotNeeded(MESSAGES)),
    ("CompleteWait", NotNeeded("what a job had is free when nothing of it is left")),
    ("ControlAddr", NotNeeded(OWN_DAEMONS)),
    ("ControlMachine", NotNeeded(OWN_DAEMONS)),
    ("CpuFreqDef", NotCarried("CPU frequencies are left alone")),
    ("CpuFreqGovernors", NotCarried("CPU frequencies are left alone")),
    ("CredType", NotNeeded(AUTHENTICATION)),
    ("CryptoType", NotNeeded(REMOVED)),
    ("DataParserParameters", NotNeeded("JSON has one form")),
    ("DebugFlags", NotNeeded("GPUN_LOG says what is logged")),
    ("DefCPUPerGPU", Key("def_cpus_per_gpu")),
    ("DefMemPerCPU", Key("def_mem_per_cpu")),
    ("DefMemPerGPU", Key("def_mem_per_gpu")),
    ("DefMemPerNode", Key("def_mem_per_node")),
    ("DependencyParameters", NotCarried("--kill-on-invalid-dep says it for one job")),
    ("DisableRootJobs", NotCarried("set disable_root_jobs in each partition")),
    ("EioTimeout", NotNeeded(MESSAGES)),
    ("EnforcePartLimits", Key("enforce_partition_limits")),
    ("Epilog", Key("epilog")),
    ("EpilogMsgTime", NotNeeded(MESSAGES)),
    ("EpilogSlurmctld", NotCarried(NO_HOOK)),
    ("EpilogTimeout", Key("epilog_timeout_s")),
    ("FairShareDampeningFactor", NotNeeded("it has no effect on the fair tree")),
    ("FastSchedule", NotNeeded(REMOVED)),
    ("FederationParameters", NotCarried(FEDERATION)),
    ("FirstJobId", Key("first_job_id")),
    ("GetEnvTimeout", NotNeeded(REMOVED)),
    ("GpuFreqDef", NotCarried("GPU frequencies are left alone")),
    ("GresTypes", NotNeeded("any name of a generic resource will do")),
    ("GroupUpdateForce", NotNeeded("groups are those of the submission")),
    ("GroupUpdateTime", NotNeeded("groups are those of the submission")),
    ("HashPlugin", NotNeeded(AUTHENTICATION)),
    ("HealthCheckInterval", Key("health_check_interval_s")),
    ("HealthCheckNodeState", Key("health_check_states")),
    ("HealthCheckProgram", Key("health_check")),
    ("HttpParserType", NotNeeded(MESSAGES)),
    ("InactiveLimit", NotNeeded("an allocation ends soon after its srun or salloc is gone")),
    (
        "InteractiveStepOptions",
        NotCarried("salloc starts its shell where it is called; use srun --pty for one on the node"),
    ),
    ("JobAcctGatherFrequency", NotNeeded("usage is measured by the kernel")),
    ("JobAcctGatherParams", NotNeeded("usage is measured by the kernel")),
    ("JobAcctGatherType", NotNeeded("usage is measured by the kernel")),
    ("JobCompHost", NotNeeded(OWN_ACCOUNTING)),
    ("JobCompLoc", NotNeeded(OWN_ACCOUNTING)),
    ("JobCompParams", NotNeeded(OWN_ACCOUNTING)),
    ("JobCompPass", NotNeeded(OWN_ACCOUNTING)),
    ("JobCompPassScript", NotNeeded(OWN_ACCOUNTING)),
    ("JobCompPort", NotNeeded(OWN_ACCOUNTING)),
    ("JobCompType", NotNeeded(OWN_ACCOUNTING)),
    ("JobCompUser", NotNeeded(OWN_ACCOUNTING)),
    ("JobContainerType", NotNeeded(CONTAINERS)),
    ("JobCredentialPrivateKey", NotNeeded(AUTHENTICATION)),
    ("JobCredentialPublicCertificate", NotNeeded(AUTHENTICATION)),
    ("JobFileAppend", Key("append_output")),
    ("JobRequeue", Key("requeue")),
    ("JobSubmitPlugins", Key("job_submit")),
    ("KeepAliveTime", NotNeeded(MESSAGES)),
    ("KillOnBadExit", Key("kill_on_bad_exit")),
    ("KillWait", Key("kill_wait_s")),
    ("LaunchParameters", NotCarried("there are no such options; salloc starts its shell where it is called")),
    ("Licenses", Key("licenses")),
    ("LogTimeFormat", NotNeeded(OWN_DAEMONS)),
    ("MailDomain", Key("domain")),
    ("MailProg", Key("program")),
    ("MaxArraySize", Key("max_array_size")),
    ("MaxBatchRequeue", NotNeeded("a job is held after three runs that are lost by a fault of its nodes")),
    ("MaxDBDMsgs", NotNeeded(OWN_ACCOUNTING)),
    ("MaxJobCount", Key("max_job_count")),
    ("MaxJobId", NotNeeded("numbers go up to 67,043,328")),
    ("MaxMemPerCPU", NotCarried(PER_CPU_LIMIT)),
    ("MaxMemPerNode", Key("max_mem_per_node")),
    ("MaxNodeCount", NotNeeded("nodes come and go as they please")),
    ("MaxStepCount", NotCarried("a job may have any number of steps, 4096 of them at a time")),
    ("MaxTasksPerNode", NotNeeded("limits are those of the node's CPUs")),
    ("MCSParameters", NotCarried("there are no security labels")),
    ("MCSPlugin", NotCarried("there are no security labels")),
    ("MemLimitEnforce", NotNeeded(REMOVED)),
    ("MessageTimeout", NotNeeded(MESSAGES)),
    ("MetricsType", NotCarried("set metrics_address in [controller]")),
    ("MinJobAge", Key("min_job_age_s")),
    ("MpiDefault", Key("mpi")),
    ("MpiParams", NotNeeded("pmix and pmi2 need no ports set aside")),
    ("NamespaceType", NotNeeded(CONTAINERS)),
    ("NodeFeaturesPlugins", NotCarried("no job changes a node's features; operators do, with scontrol update")),
    ("OverTimeLimit", NotCarried("a job is ended at its time limit")),
    ("PluginDir", NotNeeded("there are no plugins")),
    ("PlugStackConfig", NotCarried("SPANK plugins are not run; the options of Pyxis are built in")),
    ("PreemptExemptTime", Key("exempt_time")),
    ("PreemptMode", Key("mode")),
    ("PreemptParameters", NotCarried("jobs that lose no work give way first, then the youngest")),
    ("PreemptType", Key("by")),
    ("PrEpParameters", NotCarried(NO_HOOK)),
    ("PrEpPlugins", NotCarried(NO_HOOK)),
    ("PriorityCalcPeriod", NotNeeded("priorities are computed for every plan")),
    ("PriorityDecayHalfLife", Key("half_life")),
    ("PriorityFavorSmall", Key("favor_small")),
    ("PriorityFlags", Key("flags")),
    ("PriorityMaxAge", Key("max_age")),
    ("PriorityParameters", NotCarried(NO_SITE_FACTOR)),
    ("PrioritySiteFactorParameters", NotCarried(NO_SITE_FACTOR)),
    ("PrioritySiteFactorPlugin", NotCarried(NO_SITE_FACTOR)),
    ("PriorityType", Key("weight_lent")),
    ("PriorityUsageResetPeriod", Key("usage_reset")),
    ("PriorityWeightAge", Key("weight_age")),
    ("PriorityWeightAssoc", Key("weight_association")),
    ("PriorityWeightFairshare", Key("weight_fairshare")),
    ("PriorityWeightJobSize", Key("weight_job_size")),
    ("PriorityWeightPartition", Key("weight_partition")),
    ("PriorityWeightQOS", Key("weight_qos")),
    ("PriorityWeightTRES", Key("weight_tres")),
    ("PrivateData", Key("private_data")),
    ("ProctrackType", NotNeeded(CONTAINERS)),
    ("Prolog", Key("prolog")),
    ("PrologEpilogTimeout", Key(BOTH_TIMEOUTS)),
    ("PrologFlags", NotCarried(PROLOG_FLAGS)),
    ("PrologSlurmctld", NotCarried(NO_HOOK)),
    ("PrologTimeout", Key("prolog_timeout_s")),
    ("PropagatePrioProcess", NotCarried("scheduling priority is not passed on")),
    ("PropagateResourceLimits", Key("propagate_limits")),
    ("PropagateResourceLimitsExcept", Key("propagate_limits")),
    ("RebootProgram", Key("reboot_program")),
    ("ReconfigFlags", NotNeeded("a restart reads the file again")),
    ("RequeueExit", Key("requeue_exit")),
    ("RequeueExitHold", Key("requeue_exit_hold")),
    ("ResumeFailProgram", NotCarried(NO_POWER_SAVING)),
    ("ResumeProgram", NotCarried(NO_POWER_SAVING)),
    ("ResumeRate", NotCarried(NO_POWER_SAVING)),
    ("ResumeTimeout", NotCarried(NO_POWER_SAVING)),
    ("ResvEpilog", NotCarried(NO_HOOK)),
    ("ResvOverRun", NotCarried("the end of a reservation gives its jobs no more time")),
    ("ResvProlog", NotCarried(NO_HOOK)),
    ("ReturnToService", Key("return_to_service")),
    ("RoutePlugin", NotNeeded(MESSAGES)),
    ("SchedulerParameters", NotCarried(PLANNER)),
    ("SchedulerPort", NotNeeded(REMOVED)),
    ("SchedulerTimeSlice", NotCarried("jobs do not take turns on the same CPUs")),
    ("SchedulerType", NotCarried(PLANNER)),
    ("ScronParameters", NotCarried("scrontab is always enabled, and scancel needs no --cron")),
    ("SelectType", Key("exclusive")),
    ("SelectTypeParameters", Key("count_memory")),
    ("SlurmctldAddr", NotNeeded(OWN_DAEMONS)),
    ("SlurmctldDebug", NotNeeded(OWN_DAEMONS)),
    ("SlurmctldHost", NotNeeded(OWN_DAEMONS)),
    ("SlurmctldLogFile", NotNeeded(OWN_DAEMONS)),
    ("SlurmctldParameters", NotNeeded(OWN_DAEMONS)),
    ("SlurmctldPidFile", NotNeeded(OWN_DAEMONS)),
    ("SlurmctldPort", NotNeeded(OWN_DAEMONS)),
    ("SlurmctldPrimaryOffProg", NotCarried(NO_HOOK)),
    ("SlurmctldPrimaryOnProg", NotCarried(NO_HOOK)),
    ("SlurmctldSyslogDebug", NotNeeded(OWN_DAEMONS)),
    ("SlurmctldTimeout", NotNeeded("controllers elect a new leader by themselves")),
    ("SlurmdDebug", NotNeeded(OWN_DAEMONS)),
    ("SlurmdLogFile", NotNeeded(OWN_DAEMONS)),
    ("SlurmdParameters", NotNeeded(OWN_DAEMONS)),
    ("SlurmdPidFile", NotNeeded(OWN_DAEMONS)),
    ("SlurmdPort", NotNeeded(OWN_DAEMONS)),
    ("SlurmdSpoolDir", NotNeeded(OWN_DAEMONS)),
    ("SlurmdSyslogDebug", NotNeeded(OWN_DAEMONS)),
    ("SlurmdTimeout", Key("node_down_s")),
    ("SlurmdUser", NotNeeded(OWN_DAEMONS)),
    ("SlurmSchedLogFile", NotNeeded(OWN_DAEMONS)),
    ("SlurmSchedLogLevel", NotNeeded(OWN_DAEMONS)),
    ("SlurmUser", NotNeeded(OWN_DAEMONS)),
    ("SrunEpilog", NotCarried("users pass --epilog to srun, or set SLURM_EPILOG")),
    ("SrunPortRange", NotNeeded("srun dials the nodes, and listens on no port")),
    ("SrunProlog", NotCarried("users pass --prolog to srun, or set SLURM_PROLOG")),
    ("StateSaveLocation", NotNeeded(OWN_DAEMONS)),
    ("SuspendExcNodes", NotCarried(NO_POWER_SAVING)),
    ("SuspendExcParts", NotCarried(NO_POWER_SAVING)),
    ("SuspendExcStates", NotCarried(NO_POWER_SAVING)),
    ("SuspendProgram", NotCarried(NO_POWER_SAVING)),
    ("SuspendRate", NotCarried(NO_POWER_SAVING)),
    ("SuspendTime", NotCarried(NO_POWER_SAVING)),
    ("SuspendTimeout", NotCarried(NO_POWER_SAVING)),
    ("SwitchParameters", NotCarried("there are no plugins for interconnects")),
    ("SwitchType", NotCarried("there are no plugins for interconnects")),
    ("TaskEpilog", Key("task_epilog")),
    ("TaskPlugin", NotCarried("every job is held to the CPUs, memory and devices that it was given")),
    ("TaskPluginParam", NotNeeded(CONTAINERS)),
    ("TaskProlog", Key("task_prolog")),
    ("TCPTimeout", NotNeeded(MESSAGES)),
    ("TLSParameters", NotNeeded(AUTHENTICATION)),
    ("TLSType", NotNeeded(AUTHENTICATION)),
    ("TmpFS", Key("scratch")),
    ("TopologyParam", NotCarried(NO_TOPOLOGY)),
    ("TopologyPlugin", Key(SWITCHES)),
    ("TrackWCKey", NotCarried("keys of workload are noted, not accounted")),
    ("TreeWidth", NotNeeded(MESSAGES)),
    ("UnkillableStepProgram", NotNeeded(CONTAINERS)),
    ("UnkillableStepTimeout", NotNeeded(CONTAINERS)),
    ("UrlParserType", NotNeeded(MESSAGES)),
    ("UsePAM", NotCarried("there are no PAM sessions")),
    ("VSizeFactor", NotCarried("address space is not limited")),
    ("WaitTime", Key("step_wait_s")),
    ("X11Parameters", NotCarried("--x11 has no settings")),
];

/// The note for a setting that asks for gpunion's default behaviour.
pub(super) const ANYWAY: &str = "gpunion does this anyway";

/// For parameters without an equivalent, the values that describe what gpunion does anyway. The table covers parameters
/// of the cluster, of nodes and of partitions.
const USUAL: &[(&str, &[&str])] = &[
    ("AcctGatherEnergyType", &["acct_gather_energy/none"]),
    ("AcctGatherFilesystemType", &["acct_gather_filesystem/none"]),
    ("AcctGatherInterconnectType", &["acct_gather_interconnect/none"]),
    ("AcctGatherProfileType", &["acct_gather_profile/none"]),
    ("AllocNodes", &["ALL"]),
    ("DisableRootJobs", &["NO"]),
    ("ExclusiveTopo", &["NO"]),
    ("ExclusiveUser", &["NO"]),
    ("LLN", &["NO"]),
    ("MaxCPUsPerSocket", &["UNLIMITED"]),
    ("MaxMemPerCPU", &["0", "UNLIMITED"]),
    ("OverSubscribe", &["NO"]),
    ("OverTimeLimit", &["0", "NONE"]),
    ("PrologFlags", &["Alloc", "Contain", "Alloc,Contain", "Contain,Alloc", "X11", "Alloc,Contain,X11"]),
    ("SchedulerType", &["sched/backfill"]),
    ("Shared", &["NO"]),
    ("State", &["UNKNOWN", "IDLE"]),
    ("SwitchType", &["switch/none"]),
    ("TaskPlugin", &["task/cgroup", "task/affinity,task/cgroup", "task/cgroup,task/affinity", "affinity,cgroup"]),
    ("TrackWCKey", &["NO"]),
    ("UsePAM", &["0"]),
    ("VSizeFactor", &["0"]),
];

/// Returns whether a parameter without an equivalent has a value that describes what gpunion does anyway.
pub(crate) fn is_usual(key: &str, value: &str) -> bool {
    let mut values = USUAL.iter().filter(|(name, _)| name.eq_ignore_ascii_case(key)).flat_map(|(_, values)| *values);
    values.any(|usual| usual.eq_ignore_ascii_case(value))
}

/// Returns how a parameter is converted, ignoring case, or `None` if Slurm has no such parameter.
pub fn becomes(key: &str) -> Option<Conversion> {
    KEYS.iter().find(|(name, _)| name.eq_ignore_ascii_case(key)).map(|(_, becomes)| *becomes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_parameter_stands_once() {
        let names: std::collections::BTreeSet<String> = KEYS.iter().map(|(name, _)| name.to_lowercase()).collect();
        assert_eq!(names.len(), KEYS.len());
        assert_eq!(becomes("CLUSTERNAME"), Some(Key("name")));
        assert_eq!(becomes("killwait"), Some(Key("kill_wait_s")));
        assert!(matches!(becomes("PrologSlurmctld"), Some(NotCarried(_))));
        assert_eq!(becomes("Frobnicate"), None);
    }
}
