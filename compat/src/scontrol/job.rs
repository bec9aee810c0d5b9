//! `scontrol show job`: a block of lines, or one line with `-o`.

use gpun_core::{
    IndexSet,
    depot::{DataAccess, EnvironmentKind, Workspace},
    job::{ArrayRole, GresAlloc, Job, JobState, NodeAlloc},
    view::JobView,
};

use crate::{
    format::{
        FormatContext, block,
        job::{JobRow, NULL, derived_exit_code, exit_code, features, or_null, or_star, qos},
    },
    names::{job_state, reason},
    submit::mail,
    text::{
        array, checkpoint, hostlist, memory,
        time::{self, Limit},
        workspace_every,
    },
};

/// The options that decide how `scontrol show` lays out a record.
#[derive(Debug, Clone, Copy, Default)]
pub struct Detail {
    /// Print each record on one line (`-o`).
    pub one_line: bool,
    /// Print the CPUs and devices of each node too (`-d`).
    pub details: bool,
}

/// Formats a job as a block that ends with a blank line, or as one line.
pub fn show(view: &JobView, detail: Detail, shown: &FormatContext<'_>) -> String {
    show_row(JobRow::new(view), detail, shown)
}

/// Formats a record as [`show`] does. If it holds the pending tasks of an array, formats each of `tasks` among them.
pub fn show_tasks(view: &JobView, tasks: &IndexSet, detail: Detail, shown: &FormatContext<'_>) -> String {
    let Some(ArrayRole::Waiting { tasks: pending }) = &view.job.array else { return show(view, detail, shown) };
    let wanted = pending.common(tasks);
    wanted.iter().map(|task| show_row(JobRow { view, task: Some(task) }, detail, shown)).collect()
}

fn show_row(row: JobRow<'_>, detail: Detail, shown: &FormatContext<'_>) -> String {
    let mut lines = vec![id_line(&row, shown)];
    lines.extend(row.het_set().map(|set| format!("HetJobIdSet={set}")));
    lines.extend(identity_lines(&row, detail));
    lines.extend(time_lines(&row, shown));
    lines.extend(placement_lines(&row));
    lines.extend(resource_lines(&row, detail, shown));
    lines.extend(file_lines(&row));
    lines.extend(optional_lines(&row));
    join(&lines, detail.one_line)
}

/// Joins the lines of a block. All but the first are indented, or with `one_line` they are separated by spaces.
pub fn join(lines: &[String], one_line: bool) -> String {
    if one_line { block(lines, " ", " \n") } else { block(lines, "\n   ", "\n   \n\n") }
}

fn id_line(row: &JobRow<'_>, shown: &FormatContext<'_>) -> String {
    let job = &row.view.job;
    let array = match (&job.array, job.array_id()) {
        (Some(role), Some(id)) => {
            let task = match role {
                ArrayRole::Task { task, .. } => task.to_string(),
                ArrayRole::Waiting { .. } => row.tasks_text(shown).unwrap_or_default(),
            };
            let throttle = row.throttle().map_or_else(String::new, |n| format!("ArrayTaskThrottle={n} "));
            format!("ArrayJobId={id} ArrayTaskId={task} {throttle}")
        }
        _ => match job.het {
            Some(het) => format!("HetJobId={} HetJobOffset={} ", het.leader, het.offset),
            None => String::new(),
        },
    };
    format!("JobId={} {array}JobName={}", job.id, job.spec.name)
}

fn identity_lines(row: &JobRow<'_>, detail: Detail) -> Vec<String> {
    let job = &row.view.job;
    let owner = &job.owner;
    let mut out = vec![
        format!("UserId={}({}) GroupId={}({}) MCS_label=N/A", owner.user, owner.uid, owner.group, owner.gid),
        format!(
            "Priority={} Nice={} Account={} QOS={}",
            job.priority,
            job.spec.nice,
            or_null(job.spec.account.as_deref()),
            qos(row)
        ),
        format!(
            "JobState={} Reason={} Dependency={}",
            job_state::of(job).long,
            reason::word(row.view),
            row.dependency()
        ),
        format!(
            "Requeue={} Restarts={} BatchFlag={} Reboot=0 ExitCode={}",
            u8::from(job.may_requeue()),
            row.restarts(),
            u8::from(job.spec.client.is_none()),
            exit_code(row)
        ),
    ];
    if detail.details {
        out.push(format!("DerivedExitCode={}", derived_exit_code(row)));
    }
    out
}

fn time_lines(row: &JobRow<'_>, shown: &FormatContext<'_>) -> Vec<String> {
    let job = &row.view.job;
    let is_pending = job.state == JobState::Pending;
    let eligible = shown.time_or(row.eligible_in_queue(), "Unknown");
    let mut out = vec![
        format!(
            "RunTime={} TimeLimit={} TimeMin={}",
            time::long(row.used_s(shown)),
            Limit::from(job.time_limit).long(),
            job.spec.time_min.map_or_else(|| "N/A".to_owned(), |value| Limit::from(value).long())
        ),
        format!("SubmitTime={} EligibleTime={eligible}", shown.time(job.submitted)),
        format!("AccrueTime={}", shown.time_or(row.accrue_time(shown), "Unknown")),
        format!(
            "StartTime={} EndTime={} Deadline={}",
            shown.time_or(row.start(), "Unknown"),
            shown.time_or(row.end(), "Unknown"),
            shown.time_or(job.spec.deadline, "N/A")
        ),
    ];
    if let Some(cron) = &job.spec.cron {
        let flag = if cron.is_active { "CronJob=Yes " } else { "" };
        out.push(format!("{flag}CrontabSpec=\"{}\"", crate::scrontab::schedule::show(&cron.schedule)));
    }
    if !is_pending && !job.is_requeuing() {
        let preempted = shown.time_or(job.preempted.map(|preemption| preemption.since), "None");
        out.push(format!("PreemptEligibleTime={} PreemptTime={preempted}", shown.time_or(row.start(), "Unknown")));
    }
    let last_evaluated = row.view.last_evaluated.or(Some(job.submitted));
    out.push(format!(
        "SuspendTime={} SecsPreSuspend={} LastSchedEval={} Scheduler=Main",
        job.suspension.map_or_else(|| "None".to_owned(), |suspension| shown.time(suspension.changed)),
        job.suspension.map_or(0, |suspension| suspension.ran_s),
        shown.time_or(last_evaluated, "Unknown")
    ));
    out
}

fn placement_lines(row: &JobRow<'_>) -> Vec<String> {
    let spec = &row.view.job.spec;
    let planned = if row.view.planned_nodes.is_empty() || row.has_run() {
        String::new()
    } else {
        format!(" SchedNodeList={}", hostlist::compress(&row.view.planned_nodes))
    };
    let mut out = vec![
        format!(
            "Partition={} AllocNode:Sid={}:{}",
            row.partition(),
            spec.submit_host.as_deref().unwrap_or("localhost"),
            spec.submit_sid.unwrap_or(0)
        ),
        format!("ReqNodeList={} ExcNodeList={}", hosts_or_null(&spec.node_list), hosts_or_null(&spec.exclude)),
        format!("NodeList={}{planned}", row.node_list()),
    ];
    if row.has_run()
        && let Some(first) = row.view.nodes.first()
    {
        out.push(format!("BatchHost={first}"));
    }
    if !spec.batch_features.is_empty() {
        out.push(format!("BatchFeatures={}", spec.batch_features.join("&")));
    }
    out
}

fn hosts_or_null(nodes: &[String]) -> String {
    or_null(Some(&hostlist::compress(nodes)))
}

fn node_range(row: &JobRow<'_>) -> String {
    let job = &row.view.job;
    let spec = &job.spec;
    if job.state != JobState::Pending {
        return row.node_count().to_string();
    }
    let min = row.expected_node_count();
    match spec.nodes_max {
        Some(max) => format!("{min}-{}", max.max(min)),
        // Until the scheduler evaluates a job, Slurm shows the range that follows from its plain tasks.
        None if job.is_held_since_submission() && spec.has_plain_tasks() => format!("{min}-{min}"),
        None => min.to_string(),
    }
}

fn resource_lines(row: &JobRow<'_>, detail: Detail, shown: &FormatContext<'_>) -> Vec<String> {
    let job = &row.view.job;
    let spec = &job.spec;
    let tasks = if job.state.is_final() && !row.has_alloc() { "N/A".to_owned() } else { row.task_count().to_string() };
    let tres = row.tres(shown).show();
    let (per, memory_mib) = row.min_memory(shown);
    let mut out = vec![
        format!(
            "NumNodes={} NumCPUs={} NumTasks={tasks} CPUs/Task={} ReqB:S:C:T=0:0:{}:{}",
            node_range(row),
            row.cpu_count(),
            spec.cpus_per_task(),
            or_star(spec.layout.cores_per_socket),
            or_star(spec.layout.threads_per_core)
        ),
        format!("ReqTRES={tres}"),
        format!("AllocTRES={}", if row.has_alloc() { tres.as_str() } else { NULL }),
        format!(
            "Socks/Node={} NtasksPerN:B:S:C={}:0:{}:{} CoreSpec=*",
            or_star(spec.layout.sockets_per_node),
            spec.ntasks_per_node.unwrap_or(0),
            or_star(spec.layout.ntasks_per_socket),
            or_star(spec.layout.ntasks_per_core)
        ),
    ];
    if detail.details && row.has_alloc() {
        out.extend(allocation_lines(row));
    }
    let tmp_disk = memory::listed(spec.tmp_disk.map_or(0, |m| m.0));
    out.push(format!(
        "MinCPUsNode={} MinMemory{per}={} MinTmpDiskNode={tmp_disk}",
        row.min_cpus(),
        JobRow::size(memory_mib, shown)
    ));
    out.push(format!("Features={} DelayBoot=00:00:00", features(row)));
    if !spec.prefer.is_empty() {
        out.push(format!("Prefer={}", spec.prefer.join("&")));
    }
    out.extend(spec.reservation.as_deref().map(|r| format!("Reservation={r}")));
    out.push(format!(
        "OverSubscribe={} Contiguous={} Licenses={} Network={NULL}",
        row.over_subscribe(),
        u8::from(spec.contiguous),
        row.licenses()
    ));
    out
}

/// Returns the `JOB_GRES=` line, and one line for each group of nodes with the same CPUs, memory and devices.
fn allocation_lines(row: &JobRow<'_>) -> Vec<String> {
    let allocs: &[NodeAlloc] = row.view.job.run.as_ref().map_or(&[], |run| &run.allocs);
    let mut groups: Vec<(String, Vec<&str>)> = Vec::new();
    for (alloc, name) in allocs.iter().zip(&row.view.nodes) {
        let gres = alloc.gres.iter().map(gres_with_indexes).collect::<Vec<_>>().join(",");
        let text = format!("CPU_IDs={} Mem={} GRES={gres}", array::show(&alloc.cpus), alloc.memory.0);
        match groups.iter_mut().find(|(group_text, _)| *group_text == text) {
            Some((_, names)) => names.push(name),
            None => groups.push((text, vec![name])),
        }
    }
    let mut out = vec![format!("JOB_GRES={}", or_null(Some(&gres_totals(allocs))))];
    for (text, names) in groups {
        out.push(format!("  Nodes={} {text}", hostlist::compress(names)));
    }
    out
}

/// Sums each generic resource over all nodes, as in `gpu:a100:4`.
fn gres_totals(allocs: &[NodeAlloc]) -> String {
    let mut totals: Vec<(String, u64)> = Vec::new();
    for gres in allocs.iter().flat_map(|alloc| &alloc.gres) {
        let name = gres_name(gres);
        match totals.iter_mut().find(|(known, _)| *known == name) {
            Some((_, total)) => *total += gres.indexes.len(),
            None => totals.push((name, gres.indexes.len())),
        }
    }
    totals.iter().map(|(name, count)| format!("{name}:{count}")).collect::<Vec<_>>().join(",")
}

fn gres_name(gres: &GresAlloc) -> String {
    match &gres.kind {
        Some(kind) => format!("{}:{kind}", gres.name),
        None => gres.name.clone(),
    }
}

fn gres_with_indexes(gres: &GresAlloc) -> String {
    format!("{}:{}(IDX:{})", gres_name(gres), gres.indexes.len(), array::show(&gres.indexes))
}

fn file_lines(row: &JobRow<'_>) -> Vec<String> {
    let spec = &row.view.job.spec;
    let out_file = row.expanded(&row.std_out());
    let mut out = vec![format!("Command={}", row.command()), format!("WorkDir={}", spec.work_dir)];
    out.extend(spec.admin_comment.as_deref().map(|comment| format!("AdminComment={comment} ")));
    out.extend(row.missing_files().map(|text| format!("SystemComment={text} ")));
    out.extend(spec.comment.as_deref().map(|comment| format!("Comment={comment} ")));
    out.extend(spec.extra.as_deref().map(|e| format!("Extra={e} ")));
    out.push(format!("StdErr={}", row.std_err().map_or_else(|| out_file.clone(), |p| row.expanded(&p))));
    out.push(format!("StdIn={}", row.expanded(&row.std_in())));
    out.push(format!("StdOut={out_file}"));
    out
}

fn yes_no(is_on: bool) -> &'static str {
    if is_on { "Yes" } else { "No" }
}

/// Returns the lines at the end of the block. Each appears only if the job uses the option.
fn optional_lines(row: &JobRow<'_>) -> Vec<String> {
    let spec = &row.view.job.spec;
    let mut out = Vec::new();
    if spec.spread {
        out.push("SpreadJob=Yes".to_owned());
    }
    out.extend(spec.gres_binding.map(|on| format!("GresEnforceBind={}", yes_no(on))));
    // The misspelling is Slurm's.
    out.extend(spec.kill_on_invalid_dep.map(|on| format!("KillOInInvalidDependent={}", yes_no(on))));
    out.extend(row.cpus_per_tres().map(|value| format!("CpusPerTres={value}")));
    out.extend(row.mem_per_tres().map(|value| format!("MemPerTres={value}")));
    out.extend(spec.tres_bind.as_deref().map(|value| format!("TresBind={value}")));
    out.extend(row.tres_per_job().map(|value| format!("TresPerJob={value}")));
    out.extend(row.tres_per_node().map(|value| format!("TresPerNode={value}")));
    out.extend(row.tres_per_socket().map(|value| format!("TresPerSocket={value}")));
    out.extend(row.tres_per_task().map(|value| format!("TresPerTask={value}")));
    out.extend(spec.ntasks_per_gpu.map(|n| format!("NtasksPerTRES={n}")));
    out.extend(spec.container_image.as_deref().map(|i| format!("Container={i}")));
    if let Some(wanted) = spec.mail.as_ref().filter(|wanted| !wanted.on.is_empty()) {
        let recipient = wanted.to.as_ref().unwrap_or(&row.view.job.owner.user);
        out.push(format!("MailUser={recipient} MailType={}", mail::show(wanted)));
    }
    if let Some(workspace) = &spec.workspace {
        out.extend(project_lines(workspace));
    }
    out.extend(training_line(&row.view.job));
    out
}

/// Returns the line for a job with `--checkpoint=training`. Its steps are those that the job has reported.
fn training_line(job: &Job) -> Option<String> {
    let options = job.spec.protection();
    // Any job may have its partition's `best`, and the lines of one that trains nothing stay Slurm's.
    if !job.is_training() && !job.spec.checkpoint.is_some_and(|own| own.best) {
        return None;
    }
    let saved_step = job.training_save().map(|save| save.step);
    let resumed_step = job.training_status().and_then(|status| status.resumed_step);
    let [saved, resumed] =
        [saved_step, resumed_step].map(|step| step.map_or_else(|| "None".to_owned(), |step| step.to_string()));
    let gpus_min = job.spec.gpus_min.map(|gpus| format!(" GpusMin={gpus}")).unwrap_or_default();
    let options = checkpoint::show(options);
    Some(format!("Checkpoint={options} TrainingSavedStep={saved} TrainingResumedStep={resumed}{gpus_min}"))
}

/// Returns the lines for a sealed job's data folders, environment and interval, which Slurm does not have.
fn project_lines(workspace: &Workspace) -> Vec<String> {
    let mut lines = Vec::new();
    for folder in &workspace.folders {
        let suffix = match folder.access {
            DataAccess::ReadOnly => "",
            DataAccess::Scratch => ":scratch",
        };
        let size = memory::exact(folder.bytes.div_ceil(1 << 20));
        lines.push(format!("Data={}{suffix} DataSize={size}", folder.path));
    }
    if let Some(environment) = &workspace.environment {
        let kind = match environment.kind {
            EnvironmentKind::Conda => "conda",
            EnvironmentKind::Venv => "venv",
        };
        lines.push(format!("Env={} EnvType={kind}", environment.path));
    }
    lines.extend(workspace.every_s.map(|every_s| format!("WorkspaceEvery={}", workspace_every::show(every_s))));
    lines
}

#[cfg(test)]
mod tests {
    use gpun_core::{
        Digest,
        depot::{DataFolder, ProgramEnvironment},
    };

    use super::*;

    #[test]
    fn a_project_has_lines_only_for_what_it_names() {
        assert!(project_lines(&Workspace::default()).is_empty());
        let workspace = Workspace {
            folders: vec![
                DataFolder { path: "/cache".into(), list: Digest([1; 32]), bytes: 1, access: DataAccess::Scratch },
                DataFolder { path: "/env".into(), list: Digest([2; 32]), bytes: 3 << 20, access: DataAccess::ReadOnly },
            ],
            environment: Some(ProgramEnvironment { path: "/env".into(), kind: EnvironmentKind::Conda }),
            every_s: Some(600),
            ..Workspace::default()
        };
        let expected = [
            "Data=/cache:scratch DataSize=1M",
            "Data=/env DataSize=3M",
            "Env=/env EnvType=conda",
            "WorkspaceEvery=600s",
        ];
        assert_eq!(project_lines(&workspace), expected);
    }
}
