//! The output of `sdiag`: the controller's counters.
//!
//! Monitoring tools parse this text line by line, so it has all of Slurm's lines. Counters of things that gpunion does
//! not have, such as a separate backfill scheduler, are 0.

use std::fmt::Write as _;

use gpun_core::{
    TimeMs,
    stats::{Calls, StatsView},
};
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use super::options::Order;
use crate::text::moment;

/// gpunion's calls, each with Slurm's name and number. A call that is not listed keeps its own name and gets number 0.
const SLURM_CALL_NAMES: &[(&str, &str, u32)] = &[
    ("CreateStep", "REQUEST_JOB_STEP_CREATE", 5001),
    ("ListJobs", "REQUEST_JOB_INFO", 2003),
    ("ListNodes", "REQUEST_NODE_INFO", 2007),
    ("ListPartitions", "REQUEST_PARTITION_INFO", 2009),
    ("SetLogLevel", "REQUEST_SET_DEBUG_LEVEL", 1010),
    ("ShowCluster", "REQUEST_BUILD_INFO", 2001),
    ("ShowStats", "REQUEST_STATS_INFO", 2035),
    ("Submit", "REQUEST_SUBMIT_BATCH_JOB", 4003),
];

/// The statistics of one kind of call, or of one user's calls.
struct CallStats {
    name: String,
    /// The message type or the uid.
    number: u32,
    calls: Calls,
}

impl CallStats {
    fn mean_us(&self) -> u64 {
        self.calls.sum_us.checked_div(self.calls.count).unwrap_or(0)
    }

    /// Formats the counters as they end a line of the text output.
    fn counters_text(&self) -> String {
        format!("count:{:<6} ave_time:{:<6} total_time:{}", self.calls.count, self.mean_us(), self.calls.sum_us)
    }
}

fn sorted(mut lines: Vec<CallStats>, order: Order) -> Vec<CallStats> {
    lines.sort_by_key(|line| {
        let rank = match order {
            Order::Number => u64::from(line.number),
            Order::Count => u64::MAX - line.calls.count,
            Order::Sum => u64::MAX - line.calls.sum_us,
            Order::Mean => u64::MAX - line.mean_us(),
        };
        (rank, line.name.clone())
    });
    lines
}

fn by_name(stats: &StatsView, order: Order) -> Vec<CallStats> {
    let mut lines = Vec::new();
    for (own_name, calls) in &stats.by_name {
        let (name, number) = match SLURM_CALL_NAMES.iter().find(|(name, ..)| name == own_name) {
            Some((_, slurm_name, number)) => (*slurm_name, *number),
            None => (own_name.as_str(), 0),
        };
        lines.push(CallStats { name: name.to_owned(), number, calls: *calls });
    }
    sorted(lines, order)
}

fn by_user(stats: &StatsView, order: Order, name: &mut dyn FnMut(u32) -> String) -> Vec<CallStats> {
    let mut lines = Vec::new();
    for &(uid, calls) in &stats.by_user {
        // The highest uid represents all users who are not counted separately.
        let name = if uid == u32::MAX { "others".to_owned() } else { name(uid) };
        lines.push(CallStats { name, number: uid, calls });
    }
    sorted(lines, order)
}

/// Returns the scheduling cycles per minute since the counters were reset. In the first minute it is their count.
fn cycles_per_minute(stats: &StatsView) -> u64 {
    let seconds = stats.now.since_s(stats.since);
    if seconds < 60 { stats.cycles.count } else { stats.cycles.count * 60 / seconds }
}

/// Divides a sum over all scheduling cycles by their number.
fn mean_per_cycle(stats: &StatsView, sum: u64) -> u64 {
    sum.checked_div(stats.cycles.count).unwrap_or(0)
}

fn timestamp(time: TimeMs, zone: &TimeZone) -> String {
    let seconds = i64::try_from(time.as_s()).unwrap_or(i64::MAX);
    format!("{} ({seconds})", moment::headline(seconds, zone))
}

/// Returns the output of `sdiag`. `name` looks up a user's name by uid.
pub fn text(stats: &StatsView, order: Order, zone: &TimeZone, name: &mut dyn FnMut(u32) -> String) -> String {
    let now = timestamp(stats.now, zone);
    let since = timestamp(stats.since, zone);
    let StatsView { jobs, cycles, .. } = stats;
    let rule = "*".repeat(55);
    let mut out = format!(
        "{rule}\nsdiag output at {now}\nData since      {since}\n{rule}\n\
         Server thread count:  {}\nRPC queue enabled:    0\nAgent queue size:     0\nAgent count:          0\n\
         Agent thread count:   0\nDBD Agent queue size: 0\n\n\
         Jobs submitted: {}\nJobs started:   {}\nJobs completed: {}\nJobs canceled:  {}\nJobs failed:    {}\n\n\
         Job states ts:  {now}\nJobs pending:   {}\nJobs running:   {}\n\n",
        stats.under_way,
        jobs.submitted,
        jobs.started,
        jobs.completed,
        jobs.cancelled,
        jobs.failed,
        stats.pending,
        stats.running,
    );
    let _ = write!(
        out,
        "Main schedule statistics (microseconds):\n\tLast cycle:   {}\n\tMax cycle:    {}\n\tTotal cycles: {}\n\
         \tMean cycle:   {}\n\tMean depth cycle:  {}\n\tCycles per minute: {}\n\tLast queue length: {}\n\n\
         Main scheduler exit:\n\tEnd of job queue:{}\n\tHit default_queue_depth: 0\n\tHit sched_max_job_start: 0\n\
         \tBlocked on licenses: 0\n\tHit max_rpc_cnt: 0\n\tTimeout (max_sched_time): 0\n\n",
        cycles.last_us,
        cycles.max_us,
        cycles.count,
        mean_per_cycle(stats, cycles.sum_us),
        mean_per_cycle(stats, cycles.looked_at),
        cycles_per_minute(stats),
        cycles.queue,
        cycles.count,
    );
    out.push_str(
        "Backfilling stats\n\tTotal backfilled jobs (since last slurm start): 0\n\
         \tTotal backfilled jobs (since last stats cycle start): 0\n\tTotal backfilled heterogeneous job components: 0\n\
         \tTotal cycles: 0\n\tLast cycle when: N/A\n\tLast cycle: 0\n\tMax cycle:  0\n\tLast depth cycle: 0\n\
         \tLast depth cycle (try sched): 0\n\tLast queue length: 0\n\tLast table size: 0\n\n\
         Backfill exit\n\tEnd of job queue: 0\n\tHit bf_max_job_start: 0\n\tHit bf_max_job_test: 0\n\
         \tSystem state changed: 0\n\tHit table size limit (bf_node_space_size): 0\n\tTimeout (bf_max_time): 0\n\n\
         Latency for 1000 calls to gettimeofday(): 0 microseconds\n\n",
    );
    out.push_str("Remote Procedure Call statistics by message type\n");
    for line in by_name(stats, order) {
        let _ = writeln!(out, "\t{:<40}({:>5}) {}", line.name, line.number, line.counters_text());
    }
    out.push_str("\nRemote Procedure Call statistics by user\n");
    for line in by_user(stats, order, name) {
        let _ = writeln!(out, "\t{:<16}({:>8}) {}", line.name, line.number, line.counters_text());
    }
    out.push_str("\nPending RPC statistics\n\tNo pending RPCs\n");
    out
}

fn set_number(number: u64) -> Value {
    crate::format::json::number(Some(number))
}

/// Returns the member `statistics` for `--json` and `--yaml`. `name` looks up a user's name by uid.
pub fn value(stats: &StatsView, order: Order, name: &mut dyn FnMut(u32) -> String) -> Value {
    let StatsView { jobs, cycles, .. } = stats;
    let calls = by_name(stats, order).into_iter().map(|line| {
        json!({
            "type_id": line.number, "message_type": line.name, "count": line.calls.count, "queued": 0, "dropped": 0,
            "cycle_last": 0, "cycle_max": 0, "total_time": line.calls.sum_us, "average_time": set_number(line.mean_us()),
        })
    });
    let calls: Vec<Value> = calls.collect();
    let users = by_user(stats, order, name).into_iter().map(|line| {
        json!({
            "user_id": line.number.cast_signed(), "user": line.name, "count": line.calls.count,
            "total_time": line.calls.sum_us, "average_time": set_number(line.mean_us()),
        })
    });
    let mut all = json!({
        "parts_packed": 1,
        "req_time": set_number(stats.now.as_s()),
        "req_time_start": set_number(stats.since.as_s()),
        "server_thread_count": stats.under_way,
        "schedule_cycle_max": cycles.max_us,
        "schedule_cycle_last": cycles.last_us,
        "schedule_cycle_sum": cycles.sum_us,
        "schedule_cycle_total": cycles.count,
        "schedule_cycle_mean": mean_per_cycle(stats, cycles.sum_us),
        "schedule_cycle_mean_depth": mean_per_cycle(stats, cycles.looked_at),
        "schedule_cycle_per_minute": cycles_per_minute(stats),
        "schedule_cycle_depth": cycles.looked_at,
        "schedule_queue_length": cycles.queue,
        "jobs_submitted": jobs.submitted,
        "jobs_started": jobs.started,
        "jobs_completed": jobs.completed,
        "jobs_canceled": jobs.cancelled,
        "jobs_failed": jobs.failed,
        "jobs_pending": stats.pending,
        "jobs_running": stats.running,
        "job_states_ts": set_number(stats.now.as_s()),
        "schedule_exit": {
            "end_job_queue": cycles.count, "default_queue_depth": 0, "max_job_start": 0, "max_rpc_cnt": 0,
            "max_sched_time": 0, "licenses": 0,
        },
        "bf_exit": {
            "end_job_queue": 0, "bf_max_job_start": 0, "bf_max_job_test": 0, "bf_max_time": 0, "bf_node_space_size": 0,
            "state_changed": 0,
        },
        "bf_when_last_cycle": set_number(0),
        "bf_active": false,
        "rpcs_by_message_type": calls,
        "rpcs_by_user": users.collect::<Vec<_>>(),
        "pending_rpcs": [],
        "pending_rpcs_by_hostlist": [],
    });
    if let Some(all) = all.as_object_mut() {
        all.extend(ZERO_COUNTERS.iter().map(|name| ((*name).to_owned(), json!(0))));
    }
    all
}

/// The counters of Slurm's document that are always 0.
const ZERO_COUNTERS: &[&str] = &[
    "agent_queue_size",
    "agent_count",
    "agent_thread_count",
    "dbd_agent_queue_size",
    "gettimeofday_latency",
    "bf_backfilled_jobs",
    "bf_last_backfilled_jobs",
    "bf_backfilled_het_jobs",
    "bf_cycle_counter",
    "bf_cycle_mean",
    "bf_depth_mean",
    "bf_depth_mean_try",
    "bf_cycle_sum",
    "bf_cycle_last",
    "bf_cycle_max",
    "bf_last_depth",
    "bf_last_depth_try",
    "bf_depth_sum",
    "bf_depth_try_sum",
    "bf_queue_len",
    "bf_queue_len_mean",
    "bf_queue_len_sum",
    "bf_table_size",
    "bf_table_size_sum",
    "bf_table_size_mean",
];

#[cfg(test)]
mod tests {
    use gpun_core::stats::{Cycles, JobCounts};

    use super::*;

    #[test]
    fn it_reads_as_slurms() {
        let calls = |count, sum_us| Calls { count, sum_us };
        let stats = StatsView {
            now: TimeMs(1_797_822_899_000),
            since: TimeMs(1_797_822_753_000),
            jobs: JobCounts { submitted: 5, started: 4, completed: 2, cancelled: 1, failed: 0 },
            pending: 1,
            running: 2,
            cycles: Cycles { count: 30, last_us: 15, max_us: 25, sum_us: 468, looked_at: 60, queue: 1, refused: 0 },
            by_name: vec![("ListNodes".into(), calls(4, 1478)), ("Why".into(), calls(9, 90))],
            by_user: vec![(0, calls(13, 1568))],
            under_way: 1,
        };
        let mut name = |_| "root".to_owned();
        let text = text(&stats, Order::Count, &TimeZone::UTC, &mut name);
        for line in [
            "sdiag output at Mon Dec 21 03:14:59 2026 (1797822899)",
            "Data since      Mon Dec 21 03:12:33 2026 (1797822753)",
            "Jobs canceled:  1",
            "\tMean cycle:   15",
            "\tCycles per minute: 12",
            "\tREQUEST_NODE_INFO                       ( 2007) count:4      ave_time:369    total_time:1478",
            "\troot            (       0) count:13     ave_time:120    total_time:1568",
        ] {
            assert!(text.lines().any(|have| have == line), "{line}\n{text}");
        }
        assert!(text.find("Why") < text.find("REQUEST_NODE_INFO"), "the most frequent first");
        let value = value(&stats, Order::Sum, &mut name);
        assert_eq!(value["rpcs_by_message_type"][0]["message_type"], "REQUEST_NODE_INFO");
        assert_eq!((&value["jobs_pending"], &value["bf_cycle_mean"]), (&json!(1), &json!(0)));
    }
}
