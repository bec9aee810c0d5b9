//! Builds the JSON object of a job, for `--json` and `--yaml` of `squeue` and `scontrol show job`.

use gpun_core::{
    job::{ArrayRole, GresAlloc, Hold, Job},
    run::Run,
    spec::MemoryRequest,
    view::JobView,
};
use serde_json::{Value, json};

use crate::{
    format::{
        FormatContext,
        job::{JobRow, features, qos},
        json::{association_id, comma_list, count, exit_value, infinite, limit, merge, null_to_empty, number, time},
    },
    names::{job_state, reason},
    submit::mail,
    text::{array, hostlist},
};

/// Returns a job in the shape of Slurm's data parser.
pub fn job(view: &JobView, shown: &FormatContext<'_>) -> Value {
    let row = JobRow::new(view);
    let job = &view.job;
    let spec = &job.spec;
    let run = if row.has_run() { job.run.as_ref() } else { None };
    let (per_cpu, per_node) = match row.min_memory(shown) {
        ("CPU", mib) => (number(Some(mib)), number(None)),
        ("Node", mib) => (number(None), number(Some(mib))),
        _ => (number(None), number(None)),
    };
    let tres = row.tres(shown).show();
    let mail_types = spec.mail.as_ref().map(mail::show).unwrap_or_default();
    // The object is built in two halves, because `json!` recurses for each member.
    let first_half = json!({
        "account": spec.account.clone().unwrap_or_default(),
        "accrue_time": time(job.eligible),
        "admin_comment": spec.admin_comment.clone().unwrap_or_default(),
        "allocating_node": spec.submit_host.clone().unwrap_or_default(),
        "array_job_id": number(Some(job.array_id().map_or(0, |id| u64::from(id.0)))),
        "array_task_id": count(job.array_task()),
        "array_max_tasks": number(Some(row.throttle().map_or(0, u64::from))),
        "array_task_string": pending_tasks(&row),
        "association_id": association_id(job),
        "batch_features": comma_list(&spec.batch_features),
        "batch_flag": spec.client.is_none(),
        "batch_host": run.and_then(|_| view.nodes.first().cloned()).unwrap_or_default(),
        "billable_tres": json!({"set": run.is_some(), "infinite": false, "number": run.map_or(0.0, |run| run.cpus() as f64)}),
        "burst_buffer": "", "burst_buffer_state": "", "cluster": shown.cluster, "cluster_features": "",
        "command": null_to_empty(row.command()), "comment": spec.comment.clone().unwrap_or_default(),
        "container": spec.container_image.clone().unwrap_or_default(), "container_id": "",
        // 32766 is what Slurm writes for a job without `--thread-spec`.
        "contiguous": spec.contiguous, "core_spec": 0, "thread_spec": 32766,
        "cores_per_socket": count(spec.layout.cores_per_socket),
        "cpus_per_task": count(Some(spec.cpus_per_task())), "cpus_per_tres": row.cpus_per_tres().unwrap_or_default(),
        "cpus": number(Some(row.cpu_count())),
        "cpu_frequency_minimum": number(None), "cpu_frequency_maximum": number(None),
        "cpu_frequency_governor": number(None),
        "cron": spec.cron.as_ref().map(|cron| crate::scrontab::schedule::show(&cron.schedule)).unwrap_or_default(),
        "current_working_directory": spec.work_dir,
        "deadline": time(spec.deadline), "delay_boot": number(Some(0)), "dependency": null_to_empty(row.dependency()),
        "derived_exit_code": exit_value(row.derived_exit()), "exit_code": exit_value(job.exit),
        "eligible_time": time(row.eligible()), "end_time": time(row.end()),
        "excluded_nodes": hostlist::compress(&spec.exclude), "extra": spec.extra.clone().unwrap_or_default(),
        "failed_node": "", "features": null_to_empty(features(&row)),
        "federation_origin": "", "federation_siblings_active": "", "federation_siblings_viable": "",
        "flags": flags(&row), "gres_detail": run.map(gres_detail).unwrap_or_default(),
        "group_id": job.owner.gid, "group_name": job.owner.group,
        "het_job_id": number(Some(job.het.map_or(0, |het| u64::from(het.leader.0)))),
        "het_job_id_set": row.het_set().unwrap_or_default(),
        "het_job_offset": number(Some(job.het.map_or(0, |het| u64::from(het.offset)))),
        "hold": job.hold != Hold::None, "job_id": job.id.0,
        "job_resources": run.map_or(Value::Null, |run| resources(run, view)),
        "job_size_str": [], "job_state": states(job),
    });
    let second_half = json!({
        "last_sched_evaluation": time(view.last_evaluated),
        "licenses": null_to_empty(row.licenses()),
        "mail_type": mail_types.split(',').filter(|word| !word.is_empty()).map(mail_word).collect::<Vec<_>>(),
        "mail_user": spec.mail.as_ref().and_then(|mail| mail.to.clone()).unwrap_or_else(|| job.owner.user.clone()),
        "max_cpus": number(Some(0)), "max_nodes": number(Some(spec.nodes_max.map_or(0, u64::from))),
        "maximum_switch_wait_time": 0, "mcs_label": "", "memory_per_tres": row.mem_per_tres().unwrap_or_default(),
        "memory_per_cpu": per_cpu, "memory_per_node": per_node,
        "minimum_cpus_per_node": number(Some(row.min_cpus())),
        "minimum_tmp_disk_per_node": number(Some(spec.tmp_disk.unwrap_or_default().0)),
        "name": spec.name, "network": "", "nice": spec.nice,
        "node_count": number(Some(u64::from(row.expected_node_count()))), "nodes": row.node_list(),
        "partition": row.partition(), "power": {"flags": []},
        "pre_sus_time": number(Some(job.suspension.map_or(0, |record| record.ran_s))),
        "preempt_time": time(job.preempted.map(|record| record.since)), "preemptable_time": time(row.start()),
        "prefer": comma_list(&spec.prefer), "priority": number(Some(u64::from(job.priority))), "priority_by_partition": [],
        "profile": ["NOT_SET"], "qos": qos(&row), "reboot": false,
        "required_nodes": hostlist::compress(&spec.node_list), "required_switches": 0,
        "requeue": job.may_requeue(), "resize_time": number(Some(0)), "restart_cnt": row.restarts(),
        "resv_name": spec.reservation.clone().unwrap_or_default(),
        "scheduled_nodes": hostlist::compress(&view.planned_nodes), "selinux_context": "",
        "shared": if spec.exclusive { vec!["none"] } else if spec.exclusive_user { vec!["user"] } else { Vec::new() },
        "sockets_per_board": 0, "sockets_per_node": count(spec.layout.sockets_per_node),
        "standard_error": row.expanded(&row.std_err().unwrap_or_else(|| row.std_out())),
        "standard_input": row.expanded(&row.std_in()), "standard_output": row.expanded(&row.std_out()),
        "start_time": time(row.start()), "state_description": job.reason_text.clone().unwrap_or_default(),
        "state_reason": reason::word(view), "submit_time": time(Some(job.submitted)),
        "suspend_time": time(job.suspension.map(|record| record.changed)), "system_comment": "",
        "tasks": number(Some(row.task_count())), "tasks_per_board": number(Some(0)),
        "tasks_per_core": spec.layout.ntasks_per_core.map_or_else(infinite, |n| count(Some(n))),
        "tasks_per_node": number(Some(spec.ntasks_per_node.map_or(0, u64::from))),
        "tasks_per_socket": spec.layout.ntasks_per_socket.map_or_else(infinite, |n| count(Some(n))),
        "tasks_per_tres": number(Some(spec.ntasks_per_gpu.map_or(0, u64::from))),
        "threads_per_core": count(spec.layout.threads_per_core),
        "time_limit": limit(job.time_limit), "time_minimum": spec.time_min.map_or_else(|| number(Some(0)), limit),
        "tres_alloc_str": if run.is_some() { tres.as_str() } else { "" }, "tres_req_str": tres,
        "tres_bind": spec.tres_bind.clone().unwrap_or_default(), "tres_freq": "",
        "tres_per_job": row.tres_per_job().unwrap_or_default(), "tres_per_node": row.tres_per_node().unwrap_or_default(),
        "tres_per_socket": row.tres_per_socket().unwrap_or_default(),
        "tres_per_task": row.tres_per_task().unwrap_or_default(),
        "user_id": job.owner.uid, "user_name": job.owner.user, "wckey": spec.wckey.clone().unwrap_or_default(),
    });
    merge(first_half, second_half)
}

/// Returns the pending tasks of an array with their throttle, such as `0-9%2`, or an empty string.
fn pending_tasks(row: &JobRow<'_>) -> String {
    let Some(ArrayRole::Waiting { tasks }) = &row.view.job.array else { return String::new() };
    match row.throttle() {
        Some(throttle) => format!("{}%{throttle}", array::show(tasks)),
        None => array::show(tasks),
    }
}

fn flags(row: &JobRow<'_>) -> Vec<&'static str> {
    let spec = &row.view.job.spec;
    let flags = [
        (spec.ntasks.is_some(), "EXACT_TASK_COUNT_REQUESTED"),
        (row.has_run(), "JOB_WAS_RUNNING"),
        (spec.memory != MemoryRequest::Default, "EXACT_MEMORY_REQUESTED"),
        (spec.account.is_none(), "USING_DEFAULT_ACCOUNT"),
        (spec.partitions.is_empty(), "USING_DEFAULT_PARTITION"),
        (spec.qos.is_none(), "USING_DEFAULT_QOS"),
        (true, "PARTITION_ASSIGNED"),
    ];
    flags.into_iter().filter_map(|(is_set, name)| is_set.then_some(name)).collect()
}

/// Returns the job's base state, followed by a flag such as `COMPLETING` if it has one.
pub(crate) fn states(job: &Job) -> Vec<&'static str> {
    let mut states = vec![job_state::base(job.state).long, job_state::of(job).long];
    states.dedup();
    states
}

/// Translates a word of `--mail-type` into the word that documents use.
fn mail_word(word: &str) -> &str {
    match word {
        "INVALID_DEPEND" => "INVALID_DEPENDENCY",
        "TIME_LIMIT" => "TIME=100%",
        "TIME_LIMIT_90" => "TIME=90%",
        "TIME_LIMIT_80" => "TIME=80%",
        "TIME_LIMIT_50" => "TIME=50%",
        same => same,
    }
}

/// Returns one entry for each node on which the run has generic resources.
fn gres_detail(run: &Run) -> Vec<String> {
    let nodes = run.allocs.iter().filter(|alloc| !alloc.gres.is_empty());
    nodes.map(|alloc| alloc.gres.iter().map(gres_text).collect::<Vec<_>>().join(",")).collect()
}

/// Formats an allocation such as `gpu:a100:2(IDX:0-1)`.
fn gres_text(gres: &GresAlloc) -> String {
    let kind = gres.kind.as_deref().map_or_else(String::new, |kind| format!(":{kind}"));
    format!("{}{kind}:{}(IDX:{})", gres.name, gres.indexes.len(), array::show(&gres.indexes))
}

fn resources(run: &Run, view: &JobView) -> Value {
    let allocation = run.allocs.iter().zip(&view.nodes).enumerate().map(|(index, (alloc, name))| {
        json!({
            "index": index, "name": name, "cpus": {"count": alloc.cpus.len(), "used": 0},
            "memory": {"used": 0, "allocated": alloc.memory.0}, "sockets": [],
        })
    });
    json!({
        "select_type": ["CORE"], "cpus": run.cpus(), "threads_per_core": number(None),
        "nodes": {
            "count": run.allocs.len(), "select_type": ["ONE_ROW"], "list": hostlist::compress(&view.nodes),
            "whole": view.job.spec.exclusive, "allocation": allocation.collect::<Vec<_>>(),
        },
    })
}
