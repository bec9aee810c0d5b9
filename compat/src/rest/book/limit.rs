//! The JSON path of each limit in an association or a quality of service.

use gpun_core::accounting::{Limits, Rule};
use serde_json::Value;

use super::tres::Resources;
use crate::format::json::{infinite, number};

/// The paths of an association's limits, with dots between the levels.
pub(crate) const ASSOCIATION: &[(&str, Rule)] = &[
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

/// The paths of the limits of a quality of service, with dots between the levels.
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

/// Converts a number to Slurm's object, in which a missing number is infinite.
pub(super) fn number_or_infinite(value: Option<impl Into<u64>>) -> Value {
    value.map_or_else(infinite, |value| number(Some(value.into())))
}

/// Adds every limit of the table `fields` to a record.
pub(super) fn with_limits(mut record: Value, fields: &[(&str, Rule)], limits: &Limits, resources: &Resources) -> Value {
    for (path, rule) in fields {
        let field = path.split('.').fold(&mut record, |object, key| &mut object[key]);
        *field = if rule.of_tres() {
            limits.of(*rule).filter_map(|(tres, count)| Some(resources.amount(tres?, count))).collect()
        } else {
            number_or_infinite(limits.plain(*rule))
        };
    }
    record
}
