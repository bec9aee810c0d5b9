//! The fields of `sacct`: names, widths, and where each value comes from.

use gpun_core::{
    TimeLimit,
    task_usage::Metric::{Cpu, PageFaults, Read, Resident, Virtual, Written},
};

use super::{
    report::{LinePart, SacctLine},
    usage::{
        Aggregate::{Average, Max, MaxNode, MaxTask, Min, MinNode, MinTask, Total},
        Direction::{In, Out},
        field_text, size_in_unit, tres_usage_text,
    },
};
use crate::{
    format::{
        FormatContext,
        job::{JobRow, qos},
    },
    text::{hostlist, time, tres::Tres},
};

/// A field that `sacct` can print.
pub struct Field {
    /// The name, as the header shows it.
    pub name: &'static str,
    /// The default width. A negative width aligns the field to the left.
    pub width: i16,
    /// Formats the field's value.
    pub value: fn(&SacctLine<'_>, &FormatContext<'_>) -> String,
}

const fn field(name: &'static str, width: i16, value: fn(&SacctLine<'_>, &FormatContext<'_>) -> String) -> Field {
    Field { name, width, value }
}

/// Formats a field that gpunion does not measure or does not have.
fn empty(_: &SacctLine<'_>, _: &FormatContext<'_>) -> String {
    String::new()
}

/// Formats a field that only a job's own line has. It is empty on the lines of steps.
fn job_only(line: &SacctLine<'_>, value: impl FnOnce(&JobRow<'_>) -> String) -> String {
    if line.is_job() { value(&line.row) } else { String::new() }
}

fn or_empty(value: Option<&str>) -> String {
    value.unwrap_or_default().to_owned()
}

/// Formats CPU time. Below an hour, a time with a fraction shows its milliseconds: `00:01.250`, but `00:00:00`.
fn cpu_time(ms: u64) -> String {
    let seconds = ms / 1000;
    let millis = ms % 1000;
    if seconds < 3600 && millis > 0 {
        format!("{:02}:{:02}.{millis:03}", seconds / 60, seconds % 60)
    } else {
        time::long(seconds)
    }
}

fn memory_text(mib: u64, line: &SacctLine<'_>, shown: &FormatContext<'_>) -> String {
    match line.unit {
        Some(unit) if mib > 0 => size_in_unit(mib.saturating_mul(1 << 20), unit),
        _ => JobRow::size(mib, shown),
    }
}

/// Formats resources in the order of their names, such as `billing=2,cpu=2,gres/gpu=2,mem=400M,node=2`.
fn tres_text(tres: &Tres, line: &SacctLine<'_>, shown: &FormatContext<'_>) -> String {
    let mut parts = Vec::new();
    if let Some(billing) = tres.billing {
        parts.push(format!("billing={billing}"));
    }
    if tres.cpus > 0 {
        parts.push(format!("cpu={}", tres.cpus));
    }
    for (name, count) in &tres.gres {
        if *count > 0 {
            parts.push(format!("gres/{name}={count}"));
        }
    }
    if tres.memory_mib > 0 {
        parts.push(format!("mem={}", memory_text(tres.memory_mib, line, shown)));
    }
    if tres.nodes > 0 {
        parts.push(format!("node={}", tres.nodes));
    }
    parts.join(",")
}

fn alloc_tres(line: &SacctLine<'_>, shown: &FormatContext<'_>) -> String {
    tres_text(&line.allocated(shown), line, shown)
}

fn energy(line: &SacctLine<'_>, shown: &FormatContext<'_>, is_raw: bool) -> String {
    match line.energy_j() {
        None => return String::new(),
        Some(0) => {}
        Some(joules) => return crate::text::energy::show(joules, is_raw),
    }
    // A job's energy is the sum over its steps, so a started job has a value only once one of them has.
    let batch = SacctLine { part: LinePart::Batch, ..*line };
    let has_ended_step = line.record.steps.iter().any(|step| step.ended.is_some());
    let known = !line.is_job() || !line.row.has_run() || has_ended_step || batch.sampled(shown).is_some();
    if known { "0".to_owned() } else { String::new() }
}

fn frequency(line: &SacctLine<'_>, _: &FormatContext<'_>) -> String {
    if line.is_job() { String::new() } else { "0".to_owned() }
}

/// Formats `ReqCPUFreq*`. A frequency cannot be requested; Slurm then shows 0 for the batch step, else `Unknown`.
fn requested_frequency(line: &SacctLine<'_>, _: &FormatContext<'_>) -> String {
    if matches!(line.part, LinePart::Batch) { "0" } else { "Unknown" }.to_owned()
}

fn start(line: &SacctLine<'_>, shown: &FormatContext<'_>) -> String {
    let none = if line.ended().is_some() { "None" } else { "Unknown" };
    shown.time_or(line.started(), none)
}

fn eligible(line: &SacctLine<'_>, shown: &FormatContext<'_>) -> String {
    if line.is_job() { shown.time_or(line.row.eligible(), "Unknown") } else { start(line, shown) }
}

fn submit(line: &SacctLine<'_>, shown: &FormatContext<'_>) -> String {
    if line.is_job() { shown.time(line.record.view.job.submitted) } else { start(line, shown) }
}

/// How a duration is shown.
#[derive(Clone, Copy)]
enum DurationStyle {
    /// As `[days-]hours:minutes:seconds`.
    Clock,
    /// As a plain number, in the unit of the field.
    Raw,
}

/// Formats the time that an eligible job waited, multiplied by `factor`.
fn planned(line: &SacctLine<'_>, shown: &FormatContext<'_>, factor: u64, style: DurationStyle) -> String {
    job_only(line, |_| {
        let Some(planned_s) = line.planned_s(shown) else { return "INVALID".to_owned() };
        let seconds = planned_s.saturating_mul(factor);
        match style {
            DurationStyle::Clock => time::long(seconds),
            DurationStyle::Raw => seconds.to_string(),
        }
    })
}

fn cpu_seconds(line: &SacctLine<'_>, shown: &FormatContext<'_>) -> u64 {
    line.elapsed_s(shown).saturating_mul(line.cpus())
}

fn node_list(line: &SacctLine<'_>, _: &FormatContext<'_>) -> String {
    match line.nodes() {
        [] => "None assigned".to_owned(),
        nodes => hostlist::compress(nodes),
    }
}

fn node_count(line: &SacctLine<'_>, _: &FormatContext<'_>) -> String {
    match line.nodes().len() {
        0 => line.row.node_count().to_string(),
        nodes => nodes.to_string(),
    }
}

fn requested_nodes(line: &SacctLine<'_>, _: &FormatContext<'_>) -> String {
    if line.is_job() { line.asked.node_count().to_string() } else { line.nodes().len().to_string() }
}

fn requested_cpus(line: &SacctLine<'_>, _: &FormatContext<'_>) -> String {
    if line.is_job() { line.asked.cpu_count() } else { line.cpus() }.to_string()
}

fn exit(line: &SacctLine<'_>, _: &FormatContext<'_>) -> String {
    let exit = line.exit();
    format!("{}:{}", exit.code, exit.signal)
}

fn derived_exit(line: &SacctLine<'_>, _: &FormatContext<'_>) -> String {
    job_only(line, |_| {
        let exit = line.derived_exit();
        format!("{}:{}", exit.code, exit.signal)
    })
}

/// Formats the time limit, rounded up to minutes.
fn time_limit(line: &SacctLine<'_>, style: DurationStyle) -> String {
    job_only(line, |_| match (line.record.view.job.time_limit, style) {
        (TimeLimit::Seconds(seconds), DurationStyle::Raw) => seconds.div_ceil(60).to_string(),
        (TimeLimit::Seconds(seconds), DurationStyle::Clock) => time::long(seconds.div_ceil(60) * 60),
        (TimeLimit::Infinite, _) => "UNLIMITED".to_owned(),
    })
}

/// Returns a number that identifies the record: the submission time in the upper 32 bits, and the job's id.
///
/// Slurm shows a row number of its database here. gpunion has no such database.
fn database_index(line: &SacctLine<'_>) -> u64 {
    let job = &line.record.view.job;
    (job.submitted.as_s() << 32) | u64::from(job.id.0)
}

/// Returns `SLUID`: an `s`, followed by the database index as 13 digits of Crockford's base 32.
fn short_id(line: &SacctLine<'_>) -> String {
    const DIGITS: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";
    let number = database_index(line);
    let mut id = String::from("s");
    for position in (0..13).rev() {
        let digit = (number >> (5 * position)) & 31;
        id.push(char::from(DIGITS[digit as usize]));
    }
    id
}

fn submit_line(line: &SacctLine<'_>, _: &FormatContext<'_>) -> String {
    match line.part {
        LinePart::Job => or_empty(line.record.view.job.spec.submit_line.as_deref()),
        LinePart::Batch => String::new(),
        LinePart::Step(step) => or_empty(step.submit_line.as_deref()),
    }
}

fn flags(line: &SacctLine<'_>, _: &FormatContext<'_>) -> String {
    job_only(line, |row| if row.has_run() { "SchedMain,StartReceived" } else { "StartReceived" }.to_owned())
}

fn features(line: &SacctLine<'_>, _: &FormatContext<'_>) -> String {
    job_only(line, |row| {
        let spec = &row.view.job.spec;
        spec.features_text.clone().unwrap_or_else(|| spec.features.join("&"))
    })
}

fn file_name(line: &SacctLine<'_>, pattern: Option<String>) -> String {
    job_only(line, |row| match pattern {
        Some(pattern) if line.expand_patterns => row.expanded(&pattern),
        pattern => pattern.unwrap_or_default(),
    })
}

fn licenses(line: &SacctLine<'_>, _: &FormatContext<'_>) -> String {
    job_only(line, |row| crate::text::license::text(&row.view.job.spec.licenses))
}

fn layout(line: &SacctLine<'_>, _: &FormatContext<'_>) -> String {
    if line.is_job() { String::new() } else { line.layout().to_owned() }
}

/// Every field, in the order of their names. In the closures, `l` is the [`SacctLine`] and `s` the [`FormatContext`].
#[rustfmt::skip]
pub static FIELDS: &[Field] = &[
    field("Account", 10, |l, _| or_empty(l.record.view.job.spec.account.as_deref())),
    field("AdminComment", 15, |l, _| job_only(l, |row| or_empty(row.view.job.spec.admin_comment.as_deref()))),
    field("AllocCPUS", 10, |l, _| l.cpus().to_string()),
    field("AllocNodes", 10, |l, _| l.nodes().len().to_string()),
    field("AllocTRES", 10, alloc_tres),
    field("AssocID", 7, |l, _| l.record.view.job.association().map_or_else(String::new, |id| id.to_string())),
    field("AveCPU", 10, |l, s| field_text(l, s, Cpu, Average)),
    field("AveCPUFreq", 10, frequency),
    field("AveDiskRead", 14, |l, s| field_text(l, s, Read, Average)),
    field("AveDiskWrite", 14, |l, s| field_text(l, s, Written, Average)),
    field("AvePages", 10, |l, s| field_text(l, s, PageFaults, Average)),
    field("AveRSS", 10, |l, s| field_text(l, s, Resident, Average)),
    field("AveVMSize", 10, |l, s| field_text(l, s, Virtual, Average)),
    field("BlockID", 16, empty),
    field("Cluster", 10, |_, s| s.cluster.to_owned()),
    field("Comment", 14, |l, _| job_only(l, |row| or_empty(row.view.job.spec.comment.as_deref()))),
    field("Constraints", 19, features),
    field("ConsumedEnergy", 14, |line, shown| energy(line, shown, shown.noconvert)),
    field("ConsumedEnergyRaw", 17, |line, shown| energy(line, shown, true)),
    field("Container", 19, |l, _| job_only(l, |row| or_empty(row.view.job.spec.container_image.as_deref()))),
    field("CPUTime", 10, |l, s| time::long(cpu_seconds(l, s))),
    field("CPUTimeRAW", 10, |l, s| cpu_seconds(l, s).to_string()),
    field("DBIndex", -21, |l, _| database_index(l).to_string()),
    field("DerivedExitCode", 15, derived_exit),
    field("Elapsed", 10, |l, s| time::long(l.elapsed_s(s))),
    field("ElapsedRaw", 10, |l, s| l.elapsed_s(s).to_string()),
    field("Eligible", 19, eligible),
    field("End", 19, |l, s| s.time_or(l.ended(), "Unknown")),
    field("ExitCode", 8, exit),
    field("Extra", 14, |l, _| job_only(l, |row| or_empty(row.view.job.spec.extra.as_deref()))),
    field("FailedNode", 8, empty),
    field("Flags", 19, flags),
    field("GID", 6, |l, _| job_only(l, |row| row.view.job.owner.gid.to_string())),
    field("Group", 9, |l, _| job_only(l, |row| row.view.job.owner.group.clone())),
    field("JobID", -12, |l, s| l.id(s)),
    field("JobIDRaw", -12, |l, _| l.raw_id()),
    field("JobName", 10, |l, _| l.name().to_owned()),
    field("Layout", 9, layout),
    field("Licenses", 10, licenses),
    field("MaxDiskRead", 12, |l, s| field_text(l, s, Read, Max)),
    field("MaxDiskReadNode", 15, |l, s| field_text(l, s, Read, MaxNode)),
    field("MaxDiskReadTask", 15, |l, s| field_text(l, s, Read, MaxTask)),
    field("MaxDiskWrite", 12, |l, s| field_text(l, s, Written, Max)),
    field("MaxDiskWriteNode", 16, |l, s| field_text(l, s, Written, MaxNode)),
    field("MaxDiskWriteTask", 16, |l, s| field_text(l, s, Written, MaxTask)),
    field("MaxPages", 8, |l, s| field_text(l, s, PageFaults, Max)),
    field("MaxPagesNode", 12, |l, s| field_text(l, s, PageFaults, MaxNode)),
    field("MaxPagesTask", 14, |l, s| field_text(l, s, PageFaults, MaxTask)),
    field("MaxRSS", 10, |l, s| field_text(l, s, Resident, Max)),
    field("MaxRSSNode", 10, |l, s| field_text(l, s, Resident, MaxNode)),
    field("MaxRSSTask", 10, |l, s| field_text(l, s, Resident, MaxTask)),
    field("MaxVMSize", 10, |l, s| field_text(l, s, Virtual, Max)),
    field("MaxVMSizeNode", 14, |l, s| field_text(l, s, Virtual, MaxNode)),
    field("MaxVMSizeTask", 14, |l, s| field_text(l, s, Virtual, MaxTask)),
    field("McsLabel", 12, empty),
    field("MinCPU", 10, |l, s| field_text(l, s, Cpu, Min)),
    field("MinCPUNode", 10, |l, s| field_text(l, s, Cpu, MinNode)),
    field("MinCPUTask", 10, |l, s| field_text(l, s, Cpu, MinTask)),
    field("NCPUS", 10, |l, _| l.cpus().to_string()),
    field("NNodes", 8, node_count),
    field("NodeList", 15, node_list),
    field("NTasks", 8, |l, _| l.tasks().map_or_else(String::new, |tasks| tasks.to_string())),
    field("Partition", 10, |l, _| job_only(l, |row| row.partition())),
    field("Planned", 10, |l, s| planned(l, s, 1, DurationStyle::Clock)),
    field("PlannedCPU", 10, |l, s| planned(l, s, l.asked.cpu_count(), DurationStyle::Clock)),
    field("PlannedCPURAW", 13, |l, s| planned(l, s, l.asked.cpu_count(), DurationStyle::Raw)),
    field("Priority", 10, |l, _| job_only(l, |row| row.view.job.priority.to_string())),
    field("QOS", 10, |l, _| job_only(l, qos)),
    field("QOSRAW", 6, |l, _| job_only(l, |row| if qos(row) == "normal" { "1".to_owned() } else { String::new() })),
    field("QOSREQ", 10, |l, _| job_only(l, |_| l.requested_qos().to_owned())),
    field("Reason", 22, |l, _| job_only(l, |_| l.last_wait())),
    field("ReqCPUFreq", 10, requested_frequency),
    field("ReqCPUFreqGov", 13, requested_frequency),
    field("ReqCPUFreqMax", 13, requested_frequency),
    field("ReqCPUFreqMin", 13, requested_frequency),
    field("ReqCPUS", 8, requested_cpus),
    field("ReqMem", 10, |l, s| job_only(l, |_| memory_text(l.asked.tres(s).memory_mib, l, s))),
    field("ReqNodes", 8, requested_nodes),
    field("ReqTRES", 10, |l, s| job_only(l, |_| tres_text(&l.asked.tres(s), l, s))),
    field("Reservation", 20, |l, _| job_only(l, |row| or_empty(row.view.job.spec.reservation.as_deref()))),
    field("ReservationId", 8, empty),
    field("Restarts", 8, |l, _| job_only(l, |row| row.view.job.restarts.to_string())),
    field("SLUID", 14, |l, _| short_id(l)),
    field("Start", 19, start),
    field("State", 10, |l, _| l.state()),
    field("StdErr", 20, |l, _| file_name(l, l.row.std_err())),
    field("StdIn", 20, |l, _| file_name(l, Some(l.row.std_in()))),
    field("StdOut", 20, |l, _| file_name(l, Some(l.row.std_out()))),
    field("Submit", 19, submit),
    field("SubmitLine", 20, submit_line),
    field("Suspended", 10, |l, s| time::long(l.suspended_s(s))),
    field("SystemComment", 15, |l, _| job_only(l, |row| row.system_comment())),
    field("SystemCPU", 10, |l, _| cpu_time(l.usage().system_ms)),
    field("Timelimit", 10, |l, _| time_limit(l, DurationStyle::Clock)),
    field("TimelimitRaw", 10, |l, _| time_limit(l, DurationStyle::Raw)),
    field("TotalCPU", 10, |l, _| cpu_time(l.usage().user_ms.saturating_add(l.usage().system_ms))),
    field("TRESUsageInAve", 14, |l, s| tres_usage_text(l, s, In, Average)),
    field("TRESUsageInMax", 14, |l, s| tres_usage_text(l, s, In, Max)),
    field("TRESUsageInMaxNode", 18, |l, s| tres_usage_text(l, s, In, MaxNode)),
    field("TRESUsageInMaxTask", 18, |l, s| tres_usage_text(l, s, In, MaxTask)),
    field("TRESUsageInMin", 14, |l, s| tres_usage_text(l, s, In, Min)),
    field("TRESUsageInMinNode", 18, |l, s| tres_usage_text(l, s, In, MinNode)),
    field("TRESUsageInMinTask", 18, |l, s| tres_usage_text(l, s, In, MinTask)),
    field("TRESUsageInTot", 14, |l, s| tres_usage_text(l, s, In, Total)),
    field("TRESUsageOutAve", 15, |l, s| tres_usage_text(l, s, Out, Average)),
    field("TRESUsageOutMax", 15, |l, s| tres_usage_text(l, s, Out, Max)),
    field("TRESUsageOutMaxNode", 19, |l, s| tres_usage_text(l, s, Out, MaxNode)),
    field("TRESUsageOutMaxTask", 19, |l, s| tres_usage_text(l, s, Out, MaxTask)),
    field("TRESUsageOutMin", 15, |l, s| tres_usage_text(l, s, Out, Min)),
    field("TRESUsageOutMinNode", 19, |l, s| tres_usage_text(l, s, Out, MinNode)),
    field("TRESUsageOutMinTask", 19, |l, s| tres_usage_text(l, s, Out, MinTask)),
    field("TRESUsageOutTot", 15, |l, s| tres_usage_text(l, s, Out, Total)),
    field("UID", 6, |l, _| job_only(l, |row| row.view.job.owner.uid.to_string())),
    field("User", 9, |l, _| job_only(l, |row| row.view.job.owner.user.clone())),
    field("UserCPU", 10, |l, _| cpu_time(l.usage().user_ms)),
    field("WCKey", 10, |l, _| job_only(l, |row| or_empty(row.view.job.spec.wckey.as_deref()))),
    field("WCKeyID", 10, |l, _| job_only(l, |_| "0".to_owned())),
    field("WorkDir", 20, |l, _| job_only(l, |row| row.view.job.spec.work_dir.clone())),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processor_time_has_its_thousandths() {
        for (ms, want) in
            [(0, "00:00:00"), (22, "00:00.022"), (61_001, "01:01.001"), (60_000, "00:01:00"), (3_600_001, "01:00:00")]
        {
            assert_eq!(cpu_time(ms), want);
        }
    }
}
