//! The names that records give to limits and flags.

use gpun_core::accounting::{QosFlag, Rule};

/// The fields of an association's limits, with dots between the levels.
pub const ASSOCIATION: &[(&str, Rule)] = &[
    ("max.jobs.per.count", Rule::GrpJobs),
    ("max.jobs.per.accruing", Rule::GrpJobsAccrue),
    ("max.jobs.per.submitted", Rule::GrpSubmit),
    ("max.jobs.per.wall_clock", Rule::MaxWallMin),
    ("max.jobs.active", Rule::MaxJobs),
    ("max.jobs.accruing", Rule::MaxJobsAccrue),
    ("max.jobs.total", Rule::MaxSubmit),
    ("max.tres.total", Rule::GrpTres),
    ("max.tres.group.minutes", Rule::GrpTresMin),
    ("max.tres.group.active", Rule::GrpTresRunMin),
    ("max.tres.minutes.per.job", Rule::MaxTresMin),
    ("max.tres.per.job", Rule::MaxTres),
    ("max.tres.per.node", Rule::MaxTresPerNode),
    ("max.per.account.wall_clock", Rule::GrpWallMin),
    ("min.priority_threshold", Rule::MinPriority),
];

/// The same for a quality of service.
pub const QOS: &[(&str, Rule)] = &[
    ("limits.max.active_jobs.accruing", Rule::GrpJobsAccrue),
    ("limits.max.active_jobs.count", Rule::GrpJobs),
    ("limits.max.jobs.count", Rule::GrpSubmit),
    ("limits.max.jobs.active_jobs.per.account", Rule::MaxJobsPerAccount),
    ("limits.max.jobs.active_jobs.per.user", Rule::MaxJobsPerUser),
    ("limits.max.jobs.per.account", Rule::MaxSubmitPerAccount),
    ("limits.max.jobs.per.user", Rule::MaxSubmitPerUser),
    ("limits.max.tres.total", Rule::GrpTres),
    ("limits.max.tres.minutes.total", Rule::GrpTresMin),
    ("limits.max.tres.minutes.per.qos", Rule::GrpTresRunMin),
    ("limits.max.tres.minutes.per.job", Rule::MaxTresMin),
    ("limits.max.tres.minutes.per.account", Rule::MaxTresRunMinPerAccount),
    ("limits.max.tres.minutes.per.user", Rule::MaxTresRunMinPerUser),
    ("limits.max.tres.per.account", Rule::MaxTresPerAccount),
    ("limits.max.tres.per.job", Rule::MaxTres),
    ("limits.max.tres.per.node", Rule::MaxTresPerNode),
    ("limits.max.tres.per.user", Rule::MaxTresPerUser),
    ("limits.max.wall_clock.per.qos", Rule::GrpWallMin),
    ("limits.max.wall_clock.per.job", Rule::MaxWallMin),
    ("limits.max.accruing.per.account", Rule::MaxJobsAccruePerAccount),
    ("limits.max.accruing.per.user", Rule::MaxJobsAccruePerUser),
    ("limits.min.priority_threshold", Rule::MinPriority),
    ("limits.min.tres.per.job", Rule::MinTres),
];

/// The flags of a quality of service.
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
