//! Slurm's names for the reasons why a job waits or has ended.

use gpun_core::{
    accounting::{ExceededLimit, Rule, TresClass},
    job::{EndCause, Reason},
    view::JobView,
};

use crate::text::{hostlist, signal};

/// The reasons without parameters that lists of reasons show.
pub const ALL: [Reason; 24] = [
    Reason::None,
    Reason::Priority,
    Reason::Dependency,
    Reason::Resources,
    Reason::PartitionNodeLimit,
    Reason::PartitionTimeLimit,
    Reason::PartitionDown,
    Reason::PartitionInactive,
    Reason::HeldAdmin,
    Reason::BeginTime,
    Reason::Licenses,
    Reason::HeldUser,
    Reason::ReqNodeNotAvail,
    Reason::ArrayTaskLimit,
    Reason::LaunchFailure,
    Reason::NonZeroExitCode,
    Reason::TimeLimit,
    Reason::OutOfMemory,
    Reason::NodeFail,
    Reason::Cleaning,
    Reason::BadConstraints,
    Reason::RequeuedHeld,
    Reason::DeadLine,
    Reason::DependencyNeverSatisfied,
];

/// Returns the name that `squeue` shows for a reason.
pub fn text(reason: Reason) -> String {
    let plain = match reason {
        Reason::None => "None",
        Reason::Priority => "Priority",
        Reason::Resources => "Resources",
        Reason::Dependency => "Dependency",
        Reason::HeldUser => "JobHeldUser",
        Reason::HeldAdmin => "JobHeldAdmin",
        Reason::BeginTime => "BeginTime",
        Reason::PartitionDown => "PartitionDown",
        Reason::PartitionInactive => "PartitionInactive",
        Reason::PartitionTimeLimit => "PartitionTimeLimit",
        Reason::PartitionNodeLimit => "PartitionNodeLimit",
        Reason::ReqNodeNotAvail => "ReqNodeNotAvail",
        Reason::ArrayTaskLimit => "JobArrayTaskLimit",
        Reason::LaunchFailure => "JobLaunchFailure",
        Reason::NonZeroExitCode => "NonZeroExitCode",
        Reason::RaisedSignal(number) => {
            return format!("RaisedSignal:{number}({})", signal::description(i32::from(number)));
        }
        Reason::TimeLimit => "TimeLimit",
        Reason::OutOfMemory => "OutOfMemory",
        Reason::NodeFail => "NodeDown",
        Reason::Cleaning => "Cleaning",
        Reason::BadConstraints => "BadConstraints",
        Reason::RequeuedHeld => "job requeued in held state",
        Reason::Licenses => "Licenses",
        Reason::Reservation => "Reservation",
        Reason::ReservationDeleted => "ReservationDeleted",
        Reason::AccountNotAllowed => "AccountNotAllowed",
        Reason::QosNotAllowed => "QOSNotAllowed",
        Reason::MaxMemPerLimit => "MaxMemPerLimit",
        Reason::Policy(policy) => return limit(policy),
        Reason::DeadLine => "DeadLine",
        Reason::DependencyNeverSatisfied => "DependencyNeverSatisfied",
    };
    plain.to_owned()
}

/// Returns the reason that Slurm shows for a job that is held back by a limit, such as `QOSMaxJobsPerUserLimit`.
pub fn limit(policy: ExceededLimit) -> String {
    use Rule::*;
    let owner = if policy.of_qos { "QOS" } else { "Assoc" };
    let class = policy.tres.unwrap_or(TresClass::Other);
    let resource = match class {
        TresClass::Cpu => "Cpu",
        TresClass::Memory => "Mem",
        TresClass::Energy => "Energy",
        TresClass::Node => "Node",
        TresClass::Billing => "Billing",
        TresClass::Gres => "GRES",
        TresClass::License => "License",
        TresClass::Other => "Unknown",
    };
    // Slurm writes `Mem` for associations and `Memory` for a QOS, except in `GrpTRES`.
    let long_resource = if policy.of_qos && class == TresClass::Memory { "Memory" } else { resource };
    // Only the oldest names, those for CPUs and nodes, end in `Limit`.
    let suffix = if matches!(class, TresClass::Cpu | TresClass::Node) { "Limit" } else { "" };
    let upper_resource = if class == TresClass::Cpu { "CPU" } else { long_resource };
    let cpu_suffix = if class == TresClass::Cpu { "Limit" } else { "" };
    match policy.rule {
        GrpJobs | GrpJobsAccrue => format!("{owner}GrpJobsLimit"),
        GrpSubmit => format!("{owner}GrpSubmitJobsLimit"),
        GrpWallMin => format!("{owner}GrpWallLimit"),
        GrpTres if class == TresClass::Memory => format!("{owner}GrpMemLimit"),
        GrpTres => format!("{owner}Grp{resource}{suffix}"),
        GrpTresMin => format!("{owner}Grp{upper_resource}Minutes{cpu_suffix}"),
        GrpTresRunMin => format!("{owner}Grp{upper_resource}RunMinutes{cpu_suffix}"),
        MaxJobs | MaxJobsAccrue => format!("{owner}MaxJobsLimit"),
        MaxSubmit => format!("{owner}MaxSubmitJobLimit"),
        MaxWallMin => format!("{owner}MaxWallDurationPerJobLimit"),
        MaxTres => format!("{owner}Max{long_resource}PerJob{suffix}"),
        MaxTresPerNode => format!("{owner}Max{long_resource}PerNode"),
        MaxTresMin => format!("{owner}Max{long_resource}MinutesPerJob{cpu_suffix}"),
        MinTres if class == TresClass::Cpu => "QOSMinCpuNotSatisfied".to_owned(),
        MinTres => format!("QOSMin{long_resource}"),
        MinPriority => format!("{owner}MinPrioThreshold"),
        MaxJobsPerUser | MaxJobsAccruePerUser => "QOSMaxJobsPerUserLimit".to_owned(),
        MaxSubmitPerUser => "QOSMaxSubmitJobPerUserLimit".to_owned(),
        MaxTresPerUser => format!("QOSMax{long_resource}PerUser{suffix}"),
        MaxTresRunMinPerUser => format!("Max{long_resource}RunMinsPerUser"),
        MaxJobsPerAccount | MaxJobsAccruePerAccount => "MaxJobsPerAccount".to_owned(),
        MaxSubmitPerAccount => "MaxSubmitJobsPerAccount".to_owned(),
        MaxTresPerAccount => format!("Max{long_resource}PerAccount"),
        MaxTresRunMinPerAccount => format!("Max{long_resource}RunMinsPerAccount"),
    }
}

/// Returns a job's reason as `squeue` shows it. For `ReqNodeNotAvail`, the nodes that it waits for are listed.
pub fn of(view: &JobView) -> String {
    if view.reason == Reason::ReqNodeNotAvail && !view.job.spec.node_list.is_empty() {
        // An earlier controller does not say which of the requested nodes are unavailable.
        let nodes = if view.unavailable_nodes.is_empty() { &view.job.spec.node_list } else { &view.unavailable_nodes };
        return format!("ReqNodeNotAvail, UnavailableNodes:{}", hostlist::compress(nodes));
    }
    let requeue_and_hold = EndCause::Requeue { hold: true };
    if view.job.end_order.is_some_and(|order| order.cause == requeue_and_hold) {
        return text(Reason::RequeuedHeld);
    }
    match view.reason {
        // The job's user may release these holds, but has not set them.
        Reason::HeldUser if view.job.is_held_after_faults() => "JobHoldMaxRequeue".to_owned(),
        Reason::HeldUser if view.job.is_held_for_gpus() => text(Reason::RequeuedHeld),
        // These two names are gpunion's own. A job that waits for the depot cannot start, whatever its place in the
        // queue.
        Reason::None | Reason::Priority | Reason::Resources if view.job.awaited_image().is_some() => {
            "ImagePull".to_owned()
        }
        Reason::None | Reason::Priority | Reason::Resources if view.job.awaits_copy() => "WorkspaceCopy".to_owned(),
        // This name is gpunion's own too. `gpun why` says what the node was short of.
        Reason::None | Reason::Resources if view.job.run.is_none() && view.job.met_shortage() => {
            "NodeShortage".to_owned()
        }
        reason => text(reason),
    }
}

/// Returns a job's reason as one word, for `scontrol show`: whitespace becomes underscores.
///
/// As in Slurm, a text that explains a job's death by a signal replaces the reason.
pub fn word(view: &JobView) -> String {
    let reason = match (view.reason, &view.job.reason_text) {
        (Reason::RaisedSignal(_), Some(explanation)) => explanation.clone(),
        _ => of(view),
    };
    reason.replace(char::is_whitespace, "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_have_slurms_names() {
        let rows = [
            (true, Rule::MaxTresPerUser, Some(TresClass::Cpu), "QOSMaxCpuPerUserLimit"),
            (true, Rule::MaxTresPerUser, Some(TresClass::Memory), "QOSMaxMemoryPerUser"),
            (true, Rule::MaxTresPerUser, Some(TresClass::Gres), "QOSMaxGRESPerUser"),
            (true, Rule::MaxJobsPerUser, None, "QOSMaxJobsPerUserLimit"),
            (true, Rule::MaxSubmitPerUser, None, "QOSMaxSubmitJobPerUserLimit"),
            (true, Rule::MaxWallMin, None, "QOSMaxWallDurationPerJobLimit"),
            (true, Rule::GrpTres, Some(TresClass::Node), "QOSGrpNodeLimit"),
            (true, Rule::MinTres, Some(TresClass::Cpu), "QOSMinCpuNotSatisfied"),
            (false, Rule::GrpTres, Some(TresClass::Cpu), "AssocGrpCpuLimit"),
            (false, Rule::GrpTres, Some(TresClass::Memory), "AssocGrpMemLimit"),
            (false, Rule::GrpTres, Some(TresClass::Gres), "AssocGrpGRES"),
            (false, Rule::GrpTresMin, Some(TresClass::Cpu), "AssocGrpCPUMinutesLimit"),
            (false, Rule::GrpTresMin, Some(TresClass::Gres), "AssocGrpGRESMinutes"),
            (true, Rule::GrpTresMin, Some(TresClass::Billing), "QOSGrpBillingMinutes"),
            (true, Rule::GrpWallMin, None, "QOSGrpWallLimit"),
            (true, Rule::MaxTresRunMinPerUser, Some(TresClass::Cpu), "MaxCpuRunMinsPerUser"),
            (false, Rule::MaxJobs, None, "AssocMaxJobsLimit"),
            (false, Rule::MaxTres, Some(TresClass::Node), "AssocMaxNodePerJobLimit"),
            (false, Rule::MaxTres, Some(TresClass::Memory), "AssocMaxMemPerJob"),
            (false, Rule::MaxTresMin, Some(TresClass::Cpu), "AssocMaxCpuMinutesPerJobLimit"),
        ];
        for (of_qos, rule, tres, want) in rows {
            assert_eq!(text(Reason::Policy(ExceededLimit { of_qos, rule, tres })), want);
        }
    }

    #[test]
    fn reasons_have_slurms_names() {
        for (reason, want) in [
            (Reason::None, "None"),
            (Reason::HeldUser, "JobHeldUser"),
            (Reason::ArrayTaskLimit, "JobArrayTaskLimit"),
            (Reason::RaisedSignal(9), "RaisedSignal:9(Killed)"),
            (Reason::RaisedSignal(10), "RaisedSignal:10(User defined signal 1)"),
            (Reason::RequeuedHeld, "job requeued in held state"),
        ] {
            assert_eq!(text(reason), want);
        }
    }
}
