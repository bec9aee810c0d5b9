//! `scontrol show config`: the settings that scripts ask for, under Slurm's names.

use gpun_core::{IndexSet, preempt::By, view::ClusterView};

use crate::{
    format::Shown,
    text::{array, preempt, time, weights},
};

/// The whole listing.
pub fn show(view: &ClusterView, shown: &Shown<'_>) -> String {
    let mut out = format!("Configuration data as of {}\n", shown.time(view.now));
    rows(view, shown).iter().for_each(|(name, value)| out.push_str(&format!("{name:<23} = {value}\n")));
    out.push_str(&format!("\nSlurmctld(primary) at {} is UP\n", view.host));
    out
}

/// Names and values, in the order of names.
pub(crate) fn rows<'a>(view: &'a ClusterView, shown: &Shown<'_>) -> Vec<(&'a str, String)> {
    let s = &view.settings;
    let seconds = |n: u64| format!("{n} sec");
    let memory = match (s.def_mem_per_node, s.def_mem_per_cpu) {
        (None, Some(m)) => ("DefMemPerCPU", m.0.to_string()),
        (per_node, _) => ("DefMemPerNode", per_node.map_or_else(|| "UNLIMITED".to_owned(), |m| m.0.to_string())),
    };
    let codes = |codes: &IndexSet| if codes.is_empty() { "(null)".to_owned() } else { array::show(codes) };
    let w = s.priority.clone().unwrap_or_default();
    let preempt_type = match s.preempt.map(|rules| rules.by) {
        None => "(null)",
        Some(By::Qos) => "preempt/qos",
        Some(By::Partition) => "preempt/partition_prio",
    };
    let mut rows: Vec<(&str, String)> = vec![
        ("BOOT_TIME", shown.time(view.started)),
        ("ClusterName", s.cluster_name.clone()),
        memory,
        ("FirstJobId", s.first_job_id.to_string()),
        ("JobDefaults", super::partition::job_defaults(s.for_gpus)),
        ("JobFileAppend", u8::from(s.append_output).to_string()),
        ("JobRequeue", u8::from(!s.no_requeue).to_string()),
        ("KillWait", seconds(s.kill_wait_s)),
        ("MaxArraySize", s.max_array_size.to_string()),
        ("MaxJobCount", s.max_job_count.to_string()),
        ("MaxJobId", s.max_job_id.to_string()),
        ("MinJobAge", seconds(s.min_job_age_s)),
        ("NEXT_JOB_ID", view.next_job.to_string()),
        ("PreemptExemptTime", time::long(s.preempt.map_or(0, |rules| rules.exempt_s.into()))),
        ("PreemptMode", preempt::show(s.preempt.map(|rules| rules.mode)).to_owned()),
        ("PreemptType", preempt_type.to_owned()),
        ("PriorityDecayHalfLife", time::long(w.half_life_s)),
        ("PriorityFavorSmall", if w.favor_small { "yes" } else { "no" }.to_owned()),
        ("PriorityMaxAge", time::long(w.max_age_s)),
        ("PriorityType", "priority/multifactor".to_owned()),
        ("PriorityWeightAge", w.age.to_string()),
        ("PriorityWeightAssoc", w.association.to_string()),
        ("PriorityWeightFairShare", w.fairshare.to_string()),
        ("PriorityWeightJobSize", w.job_size.to_string()),
        ("PriorityWeightLent", w.lent.to_string()),
        ("PriorityWeightPartition", w.partition.to_string()),
        ("PriorityWeightQOS", w.qos.to_string()),
        ("PriorityWeightTRES", if w.tres.is_empty() { "(null)".to_owned() } else { weights::show(&w.tres) }),
        ("ProctrackType", "proctrack/cgroup".to_owned()),
        ("RequeueExit", codes(&s.requeue_exit)),
        ("RequeueExitHold", codes(&s.requeue_exit_hold)),
        ("SchedulerType", "sched/backfill".to_owned()),
        ("SelectType", "select/cons_tres".to_owned()),
        ("SelectTypeParameters", if s.memory_uncounted { "CR_CPU" } else { "CR_CPU_MEMORY" }.to_owned()),
        ("SlurmctldHost[0]", view.host.clone()),
        ("SlurmdTimeout", seconds(s.node_down_s)),
        ("SLURM_VERSION", view.version.clone()),
        ("TaskPlugin", "task/cgroup".to_owned()),
    ];
    rows.extend(view.more.iter().map(|(name, value)| (name.as_str(), value.clone())));
    rows.sort_by_key(|(name, _)| name.to_ascii_lowercase());
    rows
}
