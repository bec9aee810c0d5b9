//! Parses the keys of `scontrol update jobid=…`.

use gpun_core::{MemoryMib, TimeMs, command::JobChange, dependency::Dependency, spec::GresRequest};

use super::{
    Assignment, FixedKey, JobSelection, Update, UpdateError, abbreviates, parse_hosts, parse_time_limit, parse_yes_no,
    refuse, refuse_unsupported, split_list,
};
use crate::{
    option::Context,
    submit::mail,
    text::{constraint, count, gres, license, memory, moment},
};

/// The nice value of `Nice=` without a number.
const DEFAULT_NICE: i32 = 100;

/// Parses an update of jobs. `JobName` renames the jobs if `JobId` is given, and otherwise selects them.
pub(super) fn parse(words: &[String], context: &Context<'_>) -> Result<Update, UpdateError> {
    let id_pair = words.iter().filter_map(|word| word.split_once('=')).find(|(key, _)| abbreviates(key, "JobId", 3));
    let mut change = JobChange::default();
    let mut time_limit_by_s = None;
    let mut name = None;
    for word in words {
        let arg = Assignment::parse(word)?;
        if arg.is("UserID", 4) && id_pair.is_none() {
            // In Slurm it narrows `JobName` to one user. Ignoring it would change the jobs of all users.
            return refuse("scontrol: error: UserID cannot select jobs; name them with JobId");
        }
        if arg.is("JobId", 3) || arg.is("UserID", 4) {
            continue;
        }
        if arg.is("JobName", 4) || arg.is("Name", 4) {
            name = Some(arg.value.to_owned());
        } else if let Some((sign, amount)) = relative_time_limit(arg.key, arg.value) {
            let limit = parse_time_limit(amount).map_err(|_| invalid_time_limit())?;
            let seconds =
                limit.seconds().and_then(|seconds| i64::try_from(seconds).ok()).ok_or_else(invalid_time_limit)?;
            time_limit_by_s = Some(sign * seconds);
            change.time_limit = None;
        } else if arg.is("TimeLimit", 5) {
            change.time_limit = Some(parse_time_limit(arg.value).map_err(|_| invalid_time_limit())?);
            time_limit_by_s = None;
        } else {
            apply_key(&mut change, arg, context)?;
        }
    }
    let jobs = match (id_pair, &name) {
        (Some((_, ids)), _) => {
            change.name = name;
            JobSelection::Ids(ids.to_owned())
        }
        (None, Some(name)) => JobSelection::Named(name.clone()),
        (None, None) => return refuse("No changes specified"),
    };
    if change == JobChange::default() && time_limit_by_s.is_none() {
        return refuse("No changes specified");
    }
    Ok(Update::Jobs { jobs, change: Box::new(change), time_limit_by_s })
}

/// Rewrites `timelimit 6` to `timelimit=6`. `Nice` alone is complete, and a last word without a value stays as it is.
pub(super) fn join_keys_and_values(words: &[String]) -> Vec<String> {
    let mut joined = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        if word.contains('=') {
            joined.push(word.clone());
        } else if abbreviates(word, "Nice", 2) {
            joined.push(format!("{word}="));
        } else {
            joined.push(words.next().map_or_else(|| word.clone(), |value| format!("{word}={value}")));
        }
    }
    joined
}

/// Returns the sign and the amount of `TimeLimit=+5` or `TimeLimit+=5`. `TimeLimit=-1` is not relative: it means
/// unlimited.
fn relative_time_limit<'a>(key: &str, value: &'a str) -> Option<(i64, &'a str)> {
    for (symbol, sign) in [('+', 1), ('-', -1)] {
        if key.strip_suffix(symbol).is_some_and(|key| abbreviates(key, "TimeLimit", 5)) {
            return Some((sign, value));
        }
        if abbreviates(key, "TimeLimit", 5)
            && value != "-1"
            && let Some(amount) = value.strip_prefix(symbol)
        {
            return Some((sign, amount));
        }
    }
    None
}

fn invalid_time_limit() -> UpdateError {
    UpdateError("scontrol: error: Invalid TimeLimit value".to_owned())
}

const FIXED_KEYS: &[FixedKey] = &[
    ("ClusterFeatures", 8, "there is one cluster"),
    ("CoreSpec", 4, "cores are not kept for the system"),
    ("DelayBoot", 5, "nodes are not booted for jobs"),
    ("Reboot", 3, "nodes are not booted for jobs"),
    ("ReqCores", 8, "submit the job again"),
    ("ReqSockets", 8, "submit the job again"),
    ("ReqThreads", 8, "submit the job again"),
    ("SiteFactor", 4, "use Priority or Nice"),
    ("Switches", 2, "a job does not wait for fewer switches"),
    ("ThreadSpec", 4, "threads are not kept for the system"),
    ("TresPerJob", 8, "submit the job again"),
    ("TresPerSocket", 8, "submit the job again"),
    ("wait-for-switch", 4, "a job does not wait for fewer switches"),
];

/// Records one assignment in `change`.
fn apply_key(change: &mut JobChange, arg: Assignment<'_>, context: &Context<'_>) -> Result<(), UpdateError> {
    let Assignment { key, value, word } = arg;
    match key {
        _ if arg.is("Licenses", 3) => {
            change.licenses = Some(license::parse(value).map_err(|error| UpdateError(error.to_string()))?);
        }
        _ if arg.is("Dependency", 3) => change.dependency = Some(parse_dependency(value)?),
        _ if arg.is("Account", 3) => change.account = Some(value.to_owned()),
        _ if arg.is("ArrayTaskThrottle", 10) => change.array_max_running = Some(arg.number("ArrayTaskThrottle")?),
        _ if arg.is("Comment", 3) => change.comment = Some(value.to_owned()),
        _ if arg.is("CPUsPerTask", 4) => change.cpus_per_task = Some(arg.number("CPUsPerTask")?),
        _ if arg.is("Deadline", 3) => change.deadline = Some(parse_moment(value, context)?),
        _ if arg.is("EligibleTime", 4) || arg.is("StartTime", 3) => change.begin = Some(parse_moment(value, context)?),
        _ if arg.is("ExcNodeList", 3) => change.exclude = Some(parse_hosts(value)?),
        _ if arg.is("ReqNodeList", 8) || arg.is("NodeList", 8) => change.node_list = Some(parse_hosts(value)?),
        _ if arg.is("Features", 1) => set_features(change, value)?,
        _ if arg.is("WCKey", 1) => change.wckey = Some(value.to_owned()),
        _ if arg.is("Contiguous", 3) => {
            change.contiguous = Some(match value.to_ascii_lowercase().as_str() {
                "yes" | "1" => true,
                "no" | "0" => false,
                _ => return refuse(format!("Invalid input: {word}\nRequest aborted")),
            });
        }
        _ if arg.is("MailType", 5) => {
            change.mail_events = Some(mail::parse(value).map_err(|_| arg.invalid_value("MailType"))?);
        }
        _ if arg.is("MailUser", 5) => change.mail_to = Some(value.to_owned()),
        _ if arg.is("MinMemoryNode", 10) => change.memory_per_node = Some(parse_mib(value)?),
        _ if arg.is("MinMemoryCPU", 10) => change.memory_per_cpu = Some(parse_mib(value)?),
        _ if arg.is("Nice", 2) => change.nice = Some(parse_nice(value)?),
        _ if arg.is("NumNodes", 4) || arg.is("ReqNodes", 8) => {
            let range = count::nodes(value).map_err(|error| UpdateError(format!("scontrol: error: {error}")))?;
            change.nodes_min = Some(range.min);
            change.nodes_max = Some(range.max);
        }
        _ if arg.is("NumTasks", 4) || arg.is("ReqProcs", 4) => change.ntasks = Some(arg.number("NumTasks")?),
        _ if arg.is("Partition", 2) => change.partitions = Some(split_list(value)),
        _ if arg.is("Priority", 2) => change.priority = Some(arg.number("Priority")?),
        _ if arg.is("QOS", 3) => change.qos = Some(value.to_owned()),
        _ if arg.is("Requeue", 4) => change.requeue = Some(arg.number("Requeue")? > 0),
        _ if arg.is("StdErr", 4) => change.std_err = Some(value.to_owned()),
        _ if arg.is("StdOut", 4) => change.std_out = Some(value.to_owned()),
        _ if arg.is("WorkDir", 5) => change.work_dir = Some(value.to_owned()),
        _ if arg.is("Gres", 2) || arg.is("TresPerNode", 8) => change.gres = Some(parse_gres(value)?),
        _ if arg.is("TresPerTask", 8) => change.gres_per_task = Some(parse_gres(value)?),
        _ if arg.is("MinCPUsNode", 4) => change.mincpus = Some(arg.number("MinCPUsNode")?),
        _ if arg.is("MinTmpDiskNode", 5) => change.tmp_disk = Some(MemoryMib(u64::from(arg.number("MinTmpDiskNode")?))),
        _ if arg.is("Prefer", 3) => match constraint::parse(value) {
            Ok(features) if features.any.is_empty() => change.prefer = Some(features.all),
            _ => return refuse("Invalid preferred feature specification"),
        },
        _ if arg.is("TimeMin", 5) => {
            change.time_min =
                Some(parse_time_limit(value).or_else(|_| refuse("scontrol: error: Invalid TimeMin value"))?);
        }
        _ if arg.is("Extra", 2) => change.extra = Some(value.to_owned()),
        _ if arg.is("AdminComment", 3) => change.admin_comment = Some(value.to_owned()),
        _ if arg.is("ReservationName", 3) => change.reservation = Some(value.to_owned()),
        _ if arg.is("OverSubscribe", 2) || arg.is("Shared", 2) => {
            change.oversubscribe = Some(parse_yes_no(value).ok_or_else(|| arg.invalid_value("OverSubscribe"))?);
        }
        _ if arg.is("EndTime", 2) => change.end_time = Some(parse_moment(value, context)?),
        _ if arg.is("StdIn", 4) => change.std_in = Some(value.to_owned()),
        _ if arg.is("TasksPerNode", 3) || arg.is("NtasksPerNode", 3) => {
            change.ntasks_per_node = Some(arg.number("TasksPerNode")?);
        }
        _ if arg.is("NumCPUs", 4) || arg.is("ReqCPUs", 4) => change.cpus = Some(parse_min_cpus(value)?),
        _ if arg.is("BurstBuffer", 2) => return refuse("Requested operation not supported on this system"),
        _ => match arg.find_in(FIXED_KEYS) {
            Some((name, _, reason)) => return refuse(format!("scontrol: error: {name} cannot be changed: {reason}")),
            None => return refuse_unsupported(word),
        },
    }
    Ok(())
}

fn set_features(change: &mut JobChange, value: &str) -> Result<(), UpdateError> {
    let features = match value {
        "" => constraint::Constraint::default(),
        _ => constraint::parse(value).or_else(|_| refuse("Invalid feature specification"))?,
    };
    // `JobChange` cannot say that all nodes must satisfy the same alternative, so the brackets would be lost.
    if features.same {
        return refuse("scontrol: error: features in brackets cannot be changed to: submit the job again");
    }
    change.features = Some(features.all);
    change.feature_sets = if features.any.is_empty() { None } else { Some(features.any) };
    change.features_text = features.text;
    Ok(())
}

/// Parses `MIN` or `MIN-MAX`. The maximum is ignored.
fn parse_min_cpus(value: &str) -> Result<u32, UpdateError> {
    let min = value.split_once('-').map_or(value, |(min, _)| min);
    min.parse().or_else(|_| {
        refuse(format!(
            "scontrol: error: Invalid numeric value \"{value}\" for NumCPUs.\n\
             scontrol: error: Invalid NumCPUs value: {value}"
        ))
    })
}

fn parse_gres(value: &str) -> Result<Vec<GresRequest>, UpdateError> {
    const INVALID: &str = "Invalid generic resource (gres) specification";
    let mut requests = Vec::new();
    for gres in gres::parse(value).or_else(|_| refuse(INVALID))? {
        let count = u32::try_from(gres.count).or_else(|_| refuse(INVALID))?;
        requests.push(GresRequest { name: gres.name, kind: gres.kind, count, bare: gres.bare });
    }
    Ok(requests)
}

fn parse_dependency(value: &str) -> Result<Dependency, UpdateError> {
    if value.is_empty() {
        // A dependency without conditions ends the job's wait.
        return Ok(Dependency::default());
    }
    crate::text::dependency::parse(value).map_err(|error| UpdateError(error.to_string()))
}

fn parse_mib(value: &str) -> Result<MemoryMib, UpdateError> {
    memory::parse_mib(value)
        .map(MemoryMib)
        .or_else(|_| refuse(format!("scontrol: error: Invalid memory value: {value}")))
}

fn parse_nice(value: &str) -> Result<i32, UpdateError> {
    if value.is_empty() {
        return Ok(DEFAULT_NICE);
    }
    value
        .parse()
        .or_else(|_| refuse(format!("Invalid nice value, must be between -2147483645 and 2147483645: {value}")))
}

fn parse_moment(value: &str, context: &Context<'_>) -> Result<TimeMs, UpdateError> {
    let seconds = moment::parse(value, context.now_s, context.zone).map_err(|error| UpdateError(error.to_string()))?;
    Ok(TimeMs(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)))
}
