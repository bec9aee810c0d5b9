//! The table of `squeue`'s fields, and the keys that sort by them.

use gpun_core::TimeMs;

use crate::{
    format::{
        FormatContext, SortKey,
        job::{JobRow, NULL, derived_exit_code, exit_code, features, or_null, or_star, qos},
    },
    names::{job_state, reason},
    text::{
        hostlist,
        time::{self, Limit},
    },
};

/// A field that `squeue` can print for a job.
pub struct Field {
    /// The letter that selects the field in `-o`.
    pub letter: Option<char>,
    /// The name that selects the field in `-O`.
    pub name: &'static str,
    pub header: &'static str,
    /// Formats the field's value.
    pub value: fn(&JobRow<'_>, &FormatContext<'_>) -> String,
}

type FormatFn = fn(&JobRow<'_>, &FormatContext<'_>) -> String;

const fn field(letter: char, name: &'static str, header: &'static str, value: FormatFn) -> Field {
    Field { letter: Some(letter), name, header, value }
}

const fn named(name: &'static str, header: &'static str, value: FormatFn) -> Field {
    Field { letter: None, name, header, value }
}

/// Defines a field that has the same text for every job.
macro_rules! fixed {
    ($name:literal, $header:literal, $text:expr) => {
        named($name, $header, |_, _| $text.to_owned())
    };
    ($letter:literal, $name:literal, $header:literal, $text:expr) => {
        field($letter, $name, $header, |_, _| $text.to_owned())
    };
}

fn or_na(text: Option<String>) -> String {
    text.unwrap_or_else(|| "N/A".to_owned())
}

/// Returns `%R`: the job's nodes, or its reason in parentheses.
fn reason_list(row: &JobRow<'_>, _: &FormatContext<'_>) -> String {
    let job = &row.view.job;
    let state_shows_nodes = matches!(job_state::base(job.state).compact, "R" | "S" | "CD" | "TO");
    if (row.has_run() && state_shows_nodes) || job.is_completing() || job.is_requeuing() {
        row.node_list()
    } else {
        format!("({})", reason::of(row.view))
    }
}

fn batch_host(row: &JobRow<'_>, _: &FormatContext<'_>) -> String {
    match row.view.nodes.first() {
        Some(node) if row.has_run() => node.clone(),
        _ => "n/a".to_owned(),
    }
}

fn max_nodes(row: &JobRow<'_>, _: &FormatContext<'_>) -> String {
    match row.view.job.spec.nodes_max {
        Some(max) if !row.has_run() => max.to_string(),
        _ => row.expected_node_count().to_string(),
    }
}

/// Every field, in the order of `--helpFormat`. In the closures, `r` is the [`JobRow`] and `s` the [`FormatContext`].
#[rustfmt::skip]
pub static FIELDS: &[Field] = &[
    field('a', "Account", "ACCOUNT", |r, _| or_null(r.view.job.spec.account.as_deref())),
    named("AccrueTime", "ACCRUE_TIME", |r, s| s.time_or(r.accrue_time(s), "N/A")),
    fixed!("admin_comment", "ADMIN_COMMENT", NULL),
    named("AllocNodes", "ALLOC_NODES", |r, _| or_null(r.view.job.spec.submit_host.as_deref())),
    named("AllocSID", "ALLOC_SID", |r, _| r.view.job.spec.submit_sid.unwrap_or(0).to_string()),
    field('F', "ArrayJobId", "ARRAY_JOB_ID", |r, _| r.view.job.array_id().unwrap_or(r.view.job.id).to_string()),
    field('K', "ArrayTaskId", "ARRAY_TASK_ID", |r, s| r.tasks_text(s).unwrap_or_else(|| "N/A".to_owned())),
    named("AssocId", "ASSOC_ID", |r, _| r.view.job.association().map_or(0, |id| id.0).to_string()),
    named("BatchFlag", "BATCH_FLAG", |r, _| u8::from(r.view.job.spec.client.is_none()).to_string()),
    field('B', "BatchHost", "EXEC_HOST", batch_host),
    fixed!("BoardsPerNode", "BOARDS_PER_NODE", "0"),
    fixed!("BurstBuffer", "BURST_BUFFER", NULL),
    fixed!("BurstBufferState", "BURST_BUFFER_STATE", NULL),
    named("Cluster", "CLUSTER", |_, s| s.cluster.to_owned()),
    fixed!("ClusterFeature", "CLUSTER_FEATURES", NULL),
    field('o', "Command", "COMMAND", |r, _| r.command()),
    field('k', "Comment", "COMMENT", |r, _| or_null(r.view.job.spec.comment.as_deref())),
    named("Container", "CONTAINER", |r, _| or_null(r.view.job.spec.container_image.as_deref())),
    fixed!("ContainerId", "CONTAINERID", NULL),
    field('O', "Contiguous", "CONTIGUOUS", |r, _| u8::from(r.view.job.spec.contiguous).to_string()),
    field('I', "Cores", "CORES_PER_SOCKET", |r, _| or_star(r.view.job.spec.layout.cores_per_socket)),
    fixed!('X', "CoreSpec", "CORE_SPEC", "N/A"),
    named("CPUsPerTask", "CPUS_PER_TASK", |r, _| r.view.job.spec.cpus_per_task().to_string()),
    named("cpus-per-task", "CPUS_PER_TASK", |r, _| r.view.job.spec.cpus_per_task().to_string()),
    named("cpus-per-tres", "CPUS_PER_TRES", |r, _| or_na(r.cpus_per_tres())),
    named("Deadline", "DEADLINE", |r, s| s.time_or(r.view.job.spec.deadline, "N/A")),
    fixed!("DelayBoot", "DELAY_BOOT", "0:00"),
    field('E', "Dependency", "DEPENDENCY", |r, _| r.dependency()),
    named("DerivedEC", "DERIVED_EC", |r, _| derived_exit_code(r)),
    named("EligibleTime", "ELIGIBLE_TIME", |r, s| s.time_or(r.eligible_in_queue(), "N/A")),
    field('e', "EndTime", "END_TIME", |r, s| s.time_or(r.end(), "N/A")),
    field('x', "ExcNodes", "EXC_NODES", |r, _| hostlist::compress(&r.view.job.spec.exclude)),
    named("exit_code", "EXIT_CODE", |r, _| exit_code(r)),
    field('f', "Feature", "FEATURES", |r, _| features(r)),
    field('G', "GroupId", "GROUP", |r, _| r.view.job.owner.gid.to_string()),
    field('g', "GroupName", "GROUP", |r, _| r.view.job.owner.group.clone()),
    named("HetJobId", "HET_JOB_ID", |r, _| or_na(r.view.job.het.map(|het| het.leader.to_string()))),
    named("HetJobIdSet", "HET_JOB_ID_SET", |r, _| or_na(r.het_set())),
    named("HetJobOffset", "HET_JOB_OFFSET", |r, _| or_na(r.view.job.het.map(|het| het.offset.to_string()))),
    field('i', "JobArrayId", "JOBID", |r, s| r.id(s)),
    field('A', "JobId", "JOBID", |r, _| r.view.job.id.to_string()),
    named("LastSchedEval", "LAST_SCHED_EVAL", |r, s| s.time_or(r.view.last_evaluated, "N/A")),
    field('W', "Licenses", "LICENSES", |r, _| r.licenses()),
    named("MaxCPUs", "MAX_CPUS", |r, _| r.cpu_count().to_string()),
    named("MaxNodes", "MAX_NODES", max_nodes),
    named("mem-per-tres", "MEM_PER_TRES", |r, _| or_na(r.mem_per_tres())),
    fixed!("MCSLabel", "MCSLABEL", NULL),
    field('c', "MinCPUs", "MIN_CPUS", |r, _| r.min_cpus().to_string()),
    field('m', "MinMemory", "MIN_MEMORY", |r, s| JobRow::size(r.min_memory(s).1, s)),
    named("MinTime", "TIME_MIN", |r, _| r.view.job.spec.time_min.map_or_else(|| "0:00".to_owned(), |t| Limit::from(t).short())),
    field('d', "MinTmpDisk", "MIN_TMP_DISK", |r, s| JobRow::size(r.view.job.spec.tmp_disk.map_or(0, |m| m.0), s)),
    field('j', "Name", "NAME", |r, _| r.view.job.spec.name.clone()),
    fixed!("Network", "NETWORK", NULL),
    field('y', "Nice", "NICE", |r, _| r.view.job.spec.nice.to_string()),
    field('N', "NodeList", "NODELIST", |r, _| r.node_list()),
    named("NTPerCore", "NTASKS_PER_CORE", |r, _| or_na(r.view.job.spec.layout.ntasks_per_core.map(|n| n.to_string()))),
    named("NTPerNode", "NTASKS_PER_NODE", |r, _| r.view.job.spec.ntasks_per_node.unwrap_or(0).to_string()),
    named("NTPerSocket", "NTASKS_PER_SOCKET", |r, _| or_na(r.view.job.spec.layout.ntasks_per_socket.map(|n| n.to_string()))),
    fixed!("NTPerBoard", "NTASKS_PER_BOARD", "0"),
    field('C', "NumCPUs", "CPUS", |r, _| r.cpu_count().to_string()),
    field('D', "NumNodes", "NODES", |r, _| r.expected_node_count().to_string()),
    named("NumTasks", "TASKS", |r, _| r.task_count().to_string()),
    fixed!("Origin", "ORIGIN", "NA"),
    fixed!("OriginRaw", "ORIGIN_RAW", "NA"),
    field('h', "OverSubscribe", "OVER_SUBSCRIBE", |r, _| r.over_subscribe().to_owned()),
    field('P', "Partition", "PARTITION", |r, _| r.partition()),
    named("PendingTime", "PENDING_TIME", |r, s| pending_s(r, s).to_string()),
    named("PreemptTime", "PREEMPT_TIME", |r, s| s.time_or(r.view.job.preempted.map(|one| one.since), "N/A")),
    named("Prefer", "PREFER", |r, _| or_null(Some(&r.view.job.spec.prefer.join("&")))),
    field('p', "Priority", "PRIORITY", |r, _| format!("{:.14}", f64::from(r.view.job.priority) / 4_294_967_296.0)),
    field('Q', "PriorityLong", "PRIORITY", |r, _| r.view.job.priority.to_string()),
    fixed!("Profile", "PROFILE", "NotSet"),
    field('q', "QOS", "QOS", |r, _| qos(r)),
    field('r', "Reason", "REASON", |r, _| reason::of(r.view)),
    field('R', "ReasonList", "NODELIST(REASON)", reason_list),
    fixed!("Reboot", "REBOOT", "0"),
    field('n', "ReqNodes", "REQ_NODES", |r, _| hostlist::compress(&r.view.job.spec.node_list)),
    fixed!("ReqSwitch", "REQ_SWITCH", "0"),
    named("Requeue", "REQUEUE", |r, _| u8::from(r.view.job.may_requeue()).to_string()),
    field('v', "Reservation", "RESERVATION", |r, _| or_null(r.view.job.spec.reservation.as_deref())),
    fixed!("ResizeTime", "RESIZE_TIME", "N/A"),
    named("RestartCnt", "RESTART_COUNT", |r, _| r.restarts().to_string()),
    field('Y', "SchedNodes", "SCHEDNODES", |r, _| or_null(Some(&hostlist::compress(&r.view.planned_nodes)))),
    field('z', "SCT", "S:C:T", |r, _| {
        let layout = &r.view.job.spec.layout;
        [layout.sockets_per_node, layout.cores_per_socket, layout.threads_per_core].map(or_star).join(":")
    }),
    fixed!("SiblingsActive", "ACTIVE_SIBLINGS", "NA"),
    fixed!("SiblingsActiveRaw", "ACTIVE_SIBLINGS_RAW", "NA"),
    fixed!("SiblingsViable", "VIABLE_SIBLINGS", "NA"),
    // The misspelling is Slurm's.
    fixed!("SiblingsViableRaw", "VIALBLE_SIBLINGS_RAW", "NA"),
    field('H', "Sockets", "SOCKETS_PER_NODE", |r, _| or_star(r.view.job.spec.layout.sockets_per_node)),
    fixed!("SPerBoard", "SOCKETS_PER_BOARD", "0"),
    field('S', "StartTime", "START_TIME", |r, s| s.time_or(r.start(), "N/A")),
    field('T', "State", "STATE", |r, _| job_state::in_queue(&r.view.job).long.to_owned()),
    field('t', "StateCompact", "ST", |r, _| job_state::in_queue(&r.view.job).compact.to_owned()),
    named("StdErr", "STDERR", |r, _| r.std_err().map_or_else(|| NULL.to_owned(), |pattern| r.expanded(&pattern))),
    named("StdIn", "STDIN", |r, _| r.expanded(&r.std_in())),
    named("StdOut", "STDOUT", |r, _| r.expanded(&r.std_out())),
    field('V', "SubmitTime", "SUBMIT_TIME", |r, s| s.time(r.view.job.submitted)),
    fixed!("system_comment", "SYSTEM_COMMENT", NULL),
    field('J', "Threads", "THREADS_PER_CORE", |r, _| or_star(r.view.job.spec.layout.threads_per_core)),
    field('L', "TimeLeft", "TIME_LEFT", |r, s| r.left(s)),
    field('l', "TimeLimit", "TIME_LIMIT", |r, _| Limit::from(r.view.job.time_limit).short()),
    field('M', "TimeUsed", "TIME", |r, s| time::short(r.used_s(s))),
    named("tres-alloc", "TRES_ALLOC", |r, s| r.tres(s).show()),
    named("tres-bind", "TRES_BIND", |r, _| or_na(r.view.job.spec.tres_bind.clone())),
    fixed!("tres-freq", "TRES_FREQ", "N/A"),
    named("tres-per-job", "TRES_PER_JOB", |r, _| or_na(r.tres_per_job())),
    field('b', "tres-per-node", "TRES_PER_NODE", |r, _| r.tres_per_node().unwrap_or_else(|| "N/A".to_owned())),
    named("tres-per-socket", "TRES_PER_SOCKET", |r, _| or_na(r.tres_per_socket())),
    named("tres-per-task", "TRES_PER_TASK", |r, _| or_na(r.tres_per_task())),
    field('U', "UserId", "UID", |r, _| r.view.job.owner.uid.to_string()),
    field('u', "UserName", "USER", |r, _| r.view.job.owner.user.clone()),
    fixed!("Wait4Switch", "WAIT4SWITCH", "0:00"),
    field('w', "WCKey", "WCKEY", |r, _| or_null(r.view.job.spec.wckey.as_deref())),
    field('Z', "WorkDir", "WORK_DIR", |r, _| r.view.job.spec.work_dir.clone()),
];

/// Older names of fields, which scripts still use.
const ALIASES: &[(&str, &str)] =
    &[("gres", "tres-per-node"), ("Shared", "OverSubscribe"), ("JobArrayID", "JobArrayId")];

fn pending_s(row: &JobRow<'_>, shown: &FormatContext<'_>) -> u64 {
    let started = if row.has_run() { row.start() } else { None };
    started.unwrap_or_else(|| shown.now()).since_s(row.view.job.submitted)
}

/// Returns the index in [`FIELDS`] of the field with this letter.
pub fn by_letter(letter: char) -> Option<usize> {
    FIELDS.iter().position(|field| field.letter == Some(letter))
}

/// Returns the index in [`FIELDS`] of the field with this name or alias, ignoring case.
pub fn by_name(name: &str) -> Option<usize> {
    let wanted =
        ALIASES.iter().find(|(alias, _)| alias.eq_ignore_ascii_case(name)).map_or(name, |(_, current)| *current);
    FIELDS.iter().position(|field| field.name.eq_ignore_ascii_case(wanted))
}

/// Returns the sort key of a time. A missing time sorts last.
fn time_key(time: Option<TimeMs>) -> SortKey {
    SortKey::unsigned(time.map_or(u64::MAX, |time| time.0))
}

/// Returns a job's sort key for a letter, or `None` if `squeue` cannot sort by that letter.
pub fn key(letter: char, row: &JobRow<'_>, shown: &FormatContext<'_>) -> Option<SortKey> {
    let job = &row.view.job;
    Some(match letter {
        'i' => {
            let (id, task) = row.id_key();
            SortKey::Pair(id, task)
        }
        'A' => SortKey::unsigned(u64::from(job.id.0)),
        'F' => SortKey::unsigned(row.id_key().0.unsigned_abs()),
        'K' => SortKey::Number(row.id_key().1),
        'C' => SortKey::unsigned(row.cpu_count()),
        'c' => SortKey::unsigned(row.min_cpus()),
        'D' => SortKey::unsigned(u64::from(row.expected_node_count())),
        'd' => SortKey::unsigned(job.spec.tmp_disk.map_or(0, |size| size.0)),
        'e' => time_key(row.end()),
        'G' => SortKey::unsigned(u64::from(job.owner.gid)),
        'l' => SortKey::unsigned(job.time_limit.seconds().unwrap_or(u64::MAX)),
        'L' => SortKey::unsigned(
            job.time_limit.seconds().map_or(u64::MAX, |limit_s| limit_s.saturating_sub(row.used_s(shown))),
        ),
        'M' => SortKey::unsigned(row.used_s(shown)),
        'm' => SortKey::unsigned(row.min_memory(shown).1),
        'p' | 'Q' => SortKey::unsigned(u64::from(job.priority)),
        'S' => time_key(row.start()),
        't' | 'T' => SortKey::unsigned(u64::from(job_state::rank(job))),
        'U' => SortKey::unsigned(u64::from(job.owner.uid)),
        'V' => SortKey::unsigned(job.submitted.0),
        'y' => SortKey::Number(i64::from(job.spec.nice)),
        'o' | 'E' => return None,
        other => SortKey::Text((FIELDS.get(by_letter(other)?)?.value)(row, shown)),
    })
}
