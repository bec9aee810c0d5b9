//! The values that the commands show for a job.
//!
//! Many of them are not in the job's record, such as the CPU count of a pending job. [`JobRow`] derives them by Slurm's
//! rules, so that `squeue`, `scontrol` and the JSON documents agree.

use gpun_core::{
    MemoryMib, TimeLimit, TimeMs,
    depot::Undelivered,
    job::{ArrayRole, ExitStatus, Hold, JobState, Reason},
    run::Run,
    spec::{GresRequest, MemoryRequest},
    view::JobView,
};

use super::FormatContext;
use crate::text::{
    array, dependency, hostlist, license, memory,
    pattern::{self, Values},
    time::{self, Limit},
    tres::Tres,
};

/// A job to show, or a single pending task of an array, as `squeue --array` lists them.
#[derive(Clone, Copy)]
pub struct JobRow<'a> {
    pub view: &'a JobView,
    /// The task of a pending array that this row shows. `None` means the whole record.
    pub task: Option<u32>,
}

/// The text that Slurm's `printf` writes for a missing string.
pub(crate) const NULL: &str = "(null)";

/// The longest `%i` of a pending array, unless `SLURM_BITSTR_LEN` is set. Slurm cuts there too, even inside the
/// brackets.
const MAX_ARRAY_ID_LEN: usize = 31;

/// Returns the text, or `(null)` if it is missing or empty.
pub(crate) fn or_null(text: Option<&str>) -> String {
    text.filter(|t| !t.is_empty()).unwrap_or(NULL).to_owned()
}

impl<'a> JobRow<'a> {
    /// Creates a row for the whole record.
    pub fn new(view: &'a JobView) -> Self {
        Self { view, task: None }
    }

    fn job(&self) -> &'a gpun_core::job::Job {
        &self.view.job
    }

    /// Returns the job's current or last run, unless the job is pending.
    fn started_run(&self) -> Option<&'a Run> {
        if self.job().state == JobState::Pending { None } else { self.job().run.as_ref() }
    }

    /// Returns the id as `%i` shows it: `7`, `7+1`, `7_3` or `7_[0-9%2]`.
    pub fn id(&self, shown: &FormatContext<'_>) -> String {
        match (self.job().array_id(), self.tasks_text(shown)) {
            (None, _) => match self.job().het {
                Some(het) => format!("{}+{}", het.leader, het.offset),
                None => self.job().id.to_string(),
            },
            (Some(array), Some(waiting)) if self.task.is_none() && self.is_waiting_array() => {
                let mut text = format!("{array}_[{waiting}]");
                if shown.bitstr_len.is_none() && text.len() > MAX_ARRAY_ID_LEN {
                    text.truncate(MAX_ARRAY_ID_LEN);
                }
                text
            }
            (Some(array), Some(task)) => format!("{array}_{task}"),
            (Some(array), None) => array.to_string(),
        }
    }

    fn is_waiting_array(&self) -> bool {
        matches!(self.job().array, Some(ArrayRole::Waiting { .. }))
    }

    /// Returns `%K`: the task's index, or the indexes of the pending tasks. Returns `None` if the job is not an array.
    pub(crate) fn tasks_text(&self, shown: &FormatContext<'_>) -> Option<String> {
        if let Some(task) = self.task {
            return Some(task.to_string());
        }
        match self.job().array.as_ref()? {
            ArrayRole::Task { task, .. } => Some(task.to_string()),
            ArrayRole::Waiting { tasks } => {
                let list = array::show_short(tasks, array::shown_len(shown.bitstr_len.as_deref()));
                Some(match self.throttle() {
                    Some(throttle) => format!("{list}%{throttle}"),
                    None => list,
                })
            }
        }
    }

    /// Returns how many tasks of the array may run at once, if that is limited.
    pub fn throttle(&self) -> Option<u32> {
        self.job().array_shape.and_then(|shape| shape.max_running).filter(|max| *max > 0)
    }

    /// Returns the key that sorts by id: the array's or job's id, then the task or component. Pending tasks come last.
    pub fn id_key(&self) -> (i64, i64) {
        let job = self.job();
        let first = job.array_id().or(job.het.map(|het| het.leader));
        let id = i64::from(first.unwrap_or(job.id).0);
        let task = match (self.task, &job.array) {
            (Some(task), _) => i64::from(task),
            (None, Some(ArrayRole::Task { task, .. })) => i64::from(*task),
            (None, Some(ArrayRole::Waiting { .. })) => i64::MAX,
            (None, None) => job.het.map_or(0, |het| i64::from(het.offset)),
        };
        (id, task)
    }

    /// Returns whether the job has started, that is, whether it has a run and is not pending again.
    pub fn has_run(&self) -> bool {
        self.started_run().is_some()
    }

    /// Returns whether the job has started and was allocated resources.
    pub(crate) fn has_alloc(&self) -> bool {
        self.started_run().is_some_and(|run| !run.allocs.is_empty())
    }

    /// Returns the number of allocated nodes, or the requested minimum before the job starts.
    pub fn node_count(&self) -> u32 {
        match self.started_run() {
            Some(run) => u32::try_from(run.allocs.len()).unwrap_or(u32::MAX),
            None => self.job().spec.nodes_min(),
        }
    }

    /// Returns [`Self::node_count`], or for a pending job the nodes that its tasks need if those are more.
    pub(crate) fn expected_node_count(&self) -> u32 {
        self.view.nodes_needed.unwrap_or_else(|| self.node_count())
    }

    /// Returns the number of allocated tasks, or the requested number before the job starts.
    pub fn task_count(&self) -> u64 {
        match self.started_run() {
            Some(run) => run.allocs.iter().map(|alloc| u64::from(alloc.tasks)).sum(),
            None => u64::from(self.job().spec.tasks()),
        }
    }

    /// Returns the number of allocated CPUs, or the requested number (at least one per node) before the job starts.
    pub(crate) fn cpu_count(&self) -> u64 {
        let spec = &self.job().spec;
        match self.started_run() {
            Some(run) => run.cpus(),
            None => spec.cpus_total.map_or_else(|| spec.cpus_of_job().max(u64::from(spec.nodes_min())), u64::from),
        }
    }

    /// Returns the number of CPUs that the job needs on each node.
    pub fn min_cpus(&self) -> u64 {
        let spec = &self.job().spec;
        // Beside `--ntasks-per-gpu`, the tasks of a node are only derived.
        let counts_one_task = spec.ntasks == Some(1) || spec.ntasks_per_gpu.is_some() || spec.overcommit;
        let tasks = if counts_one_task { 1 } else { spec.ntasks_per_node.unwrap_or(1).max(1) };
        let by_tasks = u64::from(tasks) * u64::from(spec.cpus_per_task());
        by_tasks.max(u64::from(spec.mincpus.unwrap_or(0)))
    }

    /// Returns what the memory request is counted by (`"Node"`, `"CPU"` or `"TRES"`) and its size in MiB.
    pub(crate) fn min_memory(&self, shown: &FormatContext<'_>) -> (&'static str, u64) {
        match self.memory(shown) {
            MemoryRequest::PerNode(size) => ("Node", size.0),
            MemoryRequest::PerCpu(size) => ("CPU", size.0),
            MemoryRequest::PerGpu(size) => ("TRES", size.0),
            MemoryRequest::Default => ("Node", 0),
        }
    }

    /// Returns the job's memory request, or the default that applies to it.
    pub(crate) fn memory(&self, shown: &FormatContext<'_>) -> MemoryRequest {
        match (self.job().spec.memory, self.view.default_memory) {
            // Records of earlier versions do not have the default.
            (MemoryRequest::Default, MemoryRequest::Default) => {
                shown.def_mem_per_cpu_mib.map_or(MemoryRequest::Default, |mib| MemoryRequest::PerCpu(MemoryMib(mib)))
            }
            (MemoryRequest::Default, MemoryRequest::PerNode(MemoryMib(0))) => MemoryRequest::Default,
            (MemoryRequest::Default, memory) | (memory, _) => memory,
        }
    }

    fn total_memory_mib(&self, shown: &FormatContext<'_>) -> u64 {
        if let Some(run) = self.started_run() {
            return run.allocs.iter().map(|alloc| alloc.memory.0).sum();
        }
        let nodes = u64::from(self.node_count());
        let spec = &self.job().spec;
        match self.memory(shown) {
            // As in Slurm, a changed total of CPUs counts towards the memory only when the job starts.
            MemoryRequest::PerCpu(size) if spec.cpus_total.is_some() => {
                size.0.saturating_mul(u64::from(spec.tasks()) * u64::from(spec.cpus_per_task()))
            }
            MemoryRequest::PerCpu(size) => size.0.saturating_mul(self.cpu_count()),
            MemoryRequest::PerGpu(size) => size.0.saturating_mul(spec.gpus_of_job()),
            MemoryRequest::Default | MemoryRequest::PerNode(MemoryMib(0)) => {
                self.view.memory_per_node.0.saturating_mul(nodes)
            }
            MemoryRequest::PerNode(size) => size.0.saturating_mul(nodes),
        }
    }

    /// Returns the allocated resources, or the requested ones before the job starts.
    pub fn tres(&self, shown: &FormatContext<'_>) -> Tres {
        let cpus = self.cpu_count();
        let mut out = Tres {
            cpus,
            memory_mib: self.total_memory_mib(shown),
            nodes: u64::from(self.node_count()),
            // The weighted sum is known only for runs that are charged to an account.
            billing: Some(self.job().meter().map_or(cpus, |meter| meter.billing)),
            gres: Vec::new(),
        };
        if let Some(run) = self.started_run() {
            for gres in run.allocs.iter().flat_map(|alloc| &alloc.gres) {
                out.add_gres(&gres.name, gres.indexes.len());
            }
        } else {
            for (name, _, count) in self.job().spec.merged_gres_of_job().iter().filter(|(_, _, count)| *count > 0) {
                out.add_gres(name, u64::from(*count));
            }
        }
        out
    }

    /// Returns the generic resources requested per node, such as `gres/gpu:a100:2`.
    pub fn tres_per_node(&self) -> Option<String> {
        gres_list(&self.job().spec.gres, ':')
    }

    /// Returns when the job started. For a pending job, returns the later of its begin time and its estimated start.
    pub fn start(&self) -> Option<TimeMs> {
        let job = self.job();
        if let Some(run) = self.started_run() {
            return Some(run.launched.unwrap_or(run.placed));
        }
        if job.state != JobState::Pending {
            return job.ended;
        }
        let estimate = if job.hold == Hold::None { self.view.start_estimate } else { None };
        self.deferred_begin().max(estimate)
    }

    /// Returns the time of `--begin`, if it is later than the submission.
    fn deferred_begin(&self) -> Option<TimeMs> {
        self.job().spec.begin.filter(|begin| *begin > self.job().submitted)
    }

    /// Returns when the job ended, or when it will reach its time limit.
    pub fn end(&self) -> Option<TimeMs> {
        let job = self.job();
        if job.state.is_final() && job.ended.is_some() {
            return job.ended;
        }
        let limit_s = Limit::from(job.time_limit).shown().seconds()?;
        let left_at_start_s = limit_s.saturating_sub(self.saved_s());
        match self.started_run() {
            // The end of a suspended job is shown without the current suspension.
            Some(run) if job.state == JobState::Suspended => {
                let suspended_s = job.suspension.map_or(0, |suspension| suspension.total_ms / 1000);
                Some(run.launched.unwrap_or(run.placed).plus_s(left_at_start_s + suspended_s))
            }
            Some(_) => job.runs_until(),
            None => self.start().map(|start| start.plus_s(left_at_start_s)),
        }
    }

    /// Returns when the job became or becomes eligible to start, or `None` while that is unknown, as for a held job.
    pub fn eligible(&self) -> Option<TimeMs> {
        self.job().eligible.or(self.deferred_begin())
    }

    /// Returns the eligible time as the queue shows it: unknown while the limit of its array holds the job back.
    pub(crate) fn eligible_in_queue(&self) -> Option<TimeMs> {
        if self.view.reason == Reason::ArrayTaskLimit { None } else { self.eligible() }
    }

    /// Returns when the job began to gain priority by its age, or `None` if it has not.
    pub(crate) fn accrue_time(&self, shown: &FormatContext<'_>) -> Option<TimeMs> {
        let job = self.job();
        if job.state == JobState::Pending {
            job.eligible.filter(|eligible| job.hold == Hold::None && *eligible <= shown.now())
        } else {
            // A job that has started has an accrue time even if it was held afterwards.
            job.eligible.or(job.run.as_ref().map(|run| run.placed))
        }
    }

    /// Returns the highest exit status of the job's steps. The batch script does not count.
    pub(crate) fn derived_exit(&self) -> ExitStatus {
        self.job().run.as_ref().map_or_else(ExitStatus::default, |run| run.derived_exit)
    }

    /// Says why files of an ended sealed job are not at home. The job's state does not show that.
    pub fn missing_files(&self) -> Option<String> {
        match &self.job().undelivered {
            Some(Undelivered::Kept(why)) => Some(format!("some of its files have not come home: {why}")),
            _ => None,
        }
    }

    /// Returns the `SystemComment` of `sacct`: why the attempt ended, and whether files are missing.
    pub(crate) fn system_comment(&self) -> String {
        let texts: Vec<String> = self.job().reason_text.clone().into_iter().chain(self.missing_files()).collect();
        texts.join("; ")
    }

    /// Returns the run time in the checkpoint from which the job continues, or will continue if it is between two runs.
    fn saved_s(&self) -> u64 {
        let job = self.job();
        match self.started_run() {
            Some(run) if !job.is_requeuing() => run.resumed_s.unwrap_or(0),
            _ => job.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.ran_s),
        }
    }

    /// Returns the seconds that count towards the time limit: the run time before a restore and since, without
    /// suspensions.
    pub fn used_s(&self, shown: &FormatContext<'_>) -> u64 {
        self.saved_s().saturating_add(self.current_run_s(shown))
    }

    /// Returns the duration of the current run in seconds, without suspensions.
    fn current_run_s(&self, shown: &FormatContext<'_>) -> u64 {
        let Some(start) = self.start() else { return 0 };
        let job = self.job();
        if !self.has_run() || job.is_requeuing() {
            return 0;
        }
        let until = job.ended.unwrap_or_else(|| shown.now());
        TimeMs(until.0.saturating_sub(job.suspended_ms(shown.now()))).since_s(start)
    }

    /// Returns the time left until the limit, as `%L` shows it.
    pub fn left(&self, shown: &FormatContext<'_>) -> String {
        match Limit::from(self.job().time_limit).shown().seconds() {
            None => "UNLIMITED".to_owned(),
            Some(limit) => time::short(limit.saturating_sub(self.used_s(shown))),
        }
    }

    /// Returns the job's nodes as a host list. For a completing job, lists only the nodes that have not finished yet.
    pub fn node_list(&self) -> String {
        let Some(run) = self.started_run() else { return String::new() };
        let parts = if self.job().is_completing() { run.parts.as_slice() } else { &[] };
        let nodes = self.view.nodes.iter().enumerate();
        let unfinished = nodes.filter(|(index, _)| !parts.get(*index).is_some_and(|part| part.is_over()));
        hostlist::compress(unfinished.map(|(_, name)| name))
    }

    /// Returns the partition that the job runs in, or all partitions that it may run in before it starts.
    pub fn partition(&self) -> String {
        match self.started_run() {
            Some(run) => run.partition.clone(),
            None => self.view.partitions.join(","),
        }
    }

    /// Returns the remaining dependencies, each with its status, or `(null)`.
    pub fn dependency(&self) -> String {
        self.job().dependency.as_ref().map_or_else(|| NULL.to_owned(), |all| dependency::show(all))
    }

    /// Returns the requested licences, or `(null)`.
    pub fn licenses(&self) -> String {
        or_null(Some(&license::text(&self.job().spec.licenses)))
    }

    /// Returns the generic resources requested for the whole job, such as `gres/gpu:2`.
    ///
    /// Entries with neither a count nor a type only follow from the tasks' requests and are left out.
    pub fn tres_per_job(&self) -> Option<String> {
        let asked = self.job().spec.gres_total.iter().filter(|request| !request.bare || request.kind.is_some());
        gres_list(&asked.cloned().collect::<Vec<_>>(), ':')
    }

    /// Returns the generic resources requested per socket, such as `gres/gpu:1`.
    pub fn tres_per_socket(&self) -> Option<String> {
        gres_list(&self.job().spec.gres_per_socket, ':')
    }

    /// Returns the resources requested per task, such as `cpu=2,gres/gpu=1`.
    pub fn tres_per_task(&self) -> Option<String> {
        let spec = &self.job().spec;
        let cpus = spec.cpus_per_task.map(|n| format!("cpu={n}"));
        let parts: Vec<String> = cpus.into_iter().chain(gres_list(&spec.gres_per_task, '=')).collect();
        (!parts.is_empty()).then(|| parts.join(","))
    }

    /// Returns the CPUs requested per GPU, such as `gres/gpu:3`.
    pub fn cpus_per_tres(&self) -> Option<String> {
        self.job().spec.cpus_per_gpu.map(|each| format!("gres/gpu:{each}"))
    }

    /// Returns the memory requested per GPU in MiB, such as `gres/gpu:100`.
    pub fn mem_per_tres(&self) -> Option<String> {
        match self.job().spec.memory {
            MemoryRequest::PerGpu(each) => Some(format!("gres/gpu:{}", each.0)),
            _ => None,
        }
    }

    /// Returns the ids of all components of a heterogeneous job, such as `17-19`.
    pub(crate) fn het_set(&self) -> Option<String> {
        let het = self.job().het?;
        Some(format!("{}-{}", het.leader, het.leader.0 + het.size.saturating_sub(1)))
    }

    /// Returns how often the job was requeued, including a requeue that is in progress.
    pub fn restarts(&self) -> u32 {
        self.job().restarts + u32::from(self.job().is_requeuing())
    }

    /// Returns whether the job shares its CPUs: `OK`, `NO`, `USER` or `YES`.
    pub(crate) fn over_subscribe(&self) -> &'static str {
        let spec = &self.job().spec;
        match (spec.exclusive, spec.oversubscribe) {
            (true, _) => "NO",
            (false, _) if spec.exclusive_user => "USER",
            (false, Some(true)) => "YES",
            (false, _) => "OK",
        }
    }

    /// Returns the script's path with its arguments, or `(null)`.
    pub fn command(&self) -> String {
        let spec = &self.job().spec;
        match &spec.command {
            None => NULL.to_owned(),
            Some(command) => std::iter::once(command).chain(&spec.args).cloned().collect::<Vec<_>>().join(" "),
        }
    }

    /// Resolves a file name pattern against the working directory, without expanding it.
    fn absolute(&self, pattern: &str) -> String {
        if pattern.starts_with('/') { pattern.to_owned() } else { format!("{}/{pattern}", self.job().spec.work_dir) }
    }

    /// Returns the absolute file name pattern of standard output.
    pub fn std_out(&self) -> String {
        let default = if self.job().array_id().is_some() { pattern::DEFAULT_ARRAY } else { pattern::DEFAULT };
        self.absolute(self.job().spec.std_out.as_deref().unwrap_or(default))
    }

    /// Returns the absolute file name pattern of standard error, if the job has one.
    pub fn std_err(&self) -> Option<String> {
        self.job().spec.std_err.as_deref().map(|pattern| self.absolute(pattern))
    }

    /// Returns the absolute file name pattern of standard input.
    pub fn std_in(&self) -> String {
        self.absolute(self.job().spec.std_in.as_deref().unwrap_or("/dev/null"))
    }

    /// Expands those letters of a file name pattern whose values are known at submission.
    pub fn expanded(&self, pattern: &str) -> String {
        let job = self.job();
        let values = Values {
            job: job.id.0,
            array_job: job.array_id().map(|a| a.0),
            array_task: self.task.or_else(|| job.array_task()),
            name: job.name_in_paths(),
            user: job.login_name(),
            ..Values::default()
        };
        pattern::expand_shown(pattern, &values)
    }

    /// Formats a size with a fitting unit, or in MiB with `--noconvert`.
    pub fn size(mib: u64, shown: &FormatContext<'_>) -> String {
        match (shown.noconvert, mib) {
            (_, 0) => "0".to_owned(),
            (true, mib) => format!("{mib}M"),
            (false, mib) => memory::listed(mib),
        }
    }
}

/// Formats a number, or returns `*` if none was requested.
pub(crate) fn or_star(number: Option<u32>) -> String {
    number.map_or_else(|| "*".to_owned(), |number| number.to_string())
}

/// Formats a request with `separator` before its count. The `:` form omits a count that the user did not write.
fn gres_text(request: &GresRequest, separator: char) -> String {
    let kind = request.kind.as_deref().map_or_else(String::new, |kind| format!(":{kind}"));
    let count = if request.bare && separator == ':' { String::new() } else { format!("{separator}{}", request.count) };
    format!("gres/{}{kind}{count}", request.name)
}

pub(crate) fn gres_list(list: &[GresRequest], separator: char) -> Option<String> {
    let parts: Vec<String> = list.iter().map(|request| gres_text(request, separator)).collect();
    (!parts.is_empty()).then(|| parts.join(","))
}

impl From<TimeLimit> for Limit {
    fn from(limit: TimeLimit) -> Self {
        match limit {
            TimeLimit::Seconds(s) => Self::Seconds(s),
            TimeLimit::Infinite => Self::Infinite,
        }
    }
}

/// Returns the job's quality of service, which is `normal` if none was requested.
pub fn qos(row: &JobRow<'_>) -> String {
    row.view.job.spec.qos.clone().unwrap_or_else(|| "normal".to_owned())
}

/// Returns the requested features as one expression, or `(null)`.
pub fn features(row: &JobRow<'_>) -> String {
    let spec = &row.view.job.spec;
    or_null(Some(&spec.features_text.clone().unwrap_or_else(|| spec.features.join("&"))))
}

/// Returns the highest exit status of the job's steps as `code:signal`.
pub(crate) fn derived_exit_code(row: &JobRow<'_>) -> String {
    let exit = row.derived_exit();
    format!("{}:{}", exit.code, exit.signal)
}

/// Returns the exit status as `code:signal`.
pub fn exit_code(row: &JobRow<'_>) -> String {
    format!("{}:{}", row.view.job.exit.code, row.view.job.exit.signal)
}
