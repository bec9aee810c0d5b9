//! Changes a job's request (`scontrol update job`).
//!
//! The change is made on a copy of the job and checked there, so a refused change leaves the job as it was.

use super::{
    Applier,
    admit::{admit_resources, drop_closed_partitions},
    depend::admit_dependency,
    shrink::{nodes_given_up, shrink},
};
use crate::{
    JobId, Refusal, Shared, TimeLimit,
    authz::is_operator,
    bounds::check_spec,
    change::{set, set_some},
    command::{Identity, JobChange},
    job::{Hold, Job, JobState},
    spec::{JobSpec, MemoryRequest},
    step::StepPartEnd,
    version,
};

impl Applier<'_> {
    /// Returns the job as it would be after a change.
    pub(super) fn changed_job(&self, id: JobId, change: &JobChange, who: &Identity) -> Result<Shared<Job>, Refusal> {
        let hold = if is_operator(self.state, who) { Hold::Admin } else { Hold::User };
        let job = self.state.job(id).ok_or(Refusal::UnknownJob)?;
        let shrinks = job.state != JobState::Pending && self.version >= version::SHRINKING && resizes(change);
        if job.state != JobState::Pending && (needs_pending(change) || (resizes(change) && !shrinks)) {
            return Err(Refusal::NotPending);
        }
        if self.version >= version::DEADLINES && change.deadline.is_some_and(|deadline| deadline <= self.now) {
            return Err(Refusal::Time);
        }
        if self.version >= version::REQUEST_RULES && change.array_max_running.is_some() && job.array.is_none() {
            return Err(Refusal::Invalid { what: "a limit of running tasks for a job without an array".to_owned() });
        }
        let mut changed = job.clone();
        let keeps_paths = job.spec.is_sealed() && job.attempt.0 > 0 && self.version >= version::CALLERS;
        if change.name.is_some() && keeps_paths {
            changed.make_mut().first_name = Some(job.name_in_paths().into());
        }
        changed.make_mut().apply_change(change, hold);
        if self.version >= version::REQUEST_RULES {
            follow_tasks_per_node(&job.spec, change, changed.make_mut());
            change_total_cpus(changed.make_mut().spec.make_mut(), change);
            drop_empty_totals(changed.make_mut().spec.make_mut(), change);
            if change.partitions.is_some() {
                drop_closed_partitions(self.state, changed.make_mut().spec.make_mut());
            }
        } else if let Some(cpus) = change.cpus {
            let spec = changed.make_mut().spec.make_mut();
            spec.ntasks = Some(cpus.div_ceil(spec.cpus_per_task()).max(1));
        }
        if change.priority.is_some() && self.version >= version::SHARES {
            // A fixed priority would let a user's job escape fair share, so a user's value is only an upper bound.
            changed.make_mut().priority_is_most = hold == Hold::User;
        }
        let asks_for_several_nodes = !shrinks && resizes(change) && changed.spec.nodes_min() > 1;
        if self.version >= version::REQUEST_RULES && asks_for_several_nodes && self.state.must_restore(job) {
            let what = "more than one node for a job that continues from a checkpoint".to_owned();
            return Err(Refusal::Invalid { what });
        }
        if shrinks {
            shrink(self.state, changed.make_mut(), change)?;
        }
        // In earlier entries, a job that exceeds any limit is exempt from all checks.
        if self.version >= version::SOUND_REPLICAS
            || (self.version >= version::LIMITS_AND_PARTS && check_spec(&job.spec).is_ok())
        {
            check_spec(&changed.spec)?;
        }
        if let Some(end) = change.end_time {
            changed.make_mut().time_limit =
                self.state.limit_to_end_at(job, end.max(self.now)).ok_or(Refusal::NotRunning)?;
        }
        if change.time_min.is_some() && changed.spec.time_min.is_some_and(|time_min| time_min > changed.time_limit) {
            return Err(Refusal::TimeMin);
        }
        self.readmit(job, changed.make_mut(), change, who)?;
        if let Some(requested) = &change.dependency {
            let dependency = admit_dependency(self.state, Some(id), requested)?;
            let changed = changed.make_mut();
            changed.spec.make_mut().dependency = (!requested.conditions.is_empty()).then(|| requested.clone());
            changed.dependency = dependency.map(Shared::new);
        }
        Ok(changed)
    }

    /// Repeats those checks of a submission that a change affects, and updates the charge and the time limit.
    fn readmit(&self, job: &Job, changed: &mut Job, change: &JobChange, who: &Identity) -> Result<(), Refusal> {
        let is_pending = job.state == JobState::Pending;
        changed.has_default_qos &= change.qos.is_none();
        let counts_as_submission = self.is_bound_by_rules(who) && is_pending && change.affects_admission();
        if counts_as_submission || change.account.is_some() || change.qos.is_some() || change.partitions.is_some() {
            self.state.update_charge(changed)?;
        }
        // Other changes are not checked against the nodes, which may be away for the moment.
        if is_pending && change.affects_placement() {
            let limit = admit_resources(self.state, &changed.owner, &changed.spec)?;
            let moves_default_limit = change.partitions.is_some() && changed.spec.time_limit.is_none();
            if moves_default_limit && self.version >= version::REQUEST_RULES {
                // As in Slurm, the job keeps its earlier default as far as the new partitions allow.
                let longest = self.state.requested_partitions(&changed.spec).map(|partition| partition.max_time).max();
                changed.time_limit = longest.map_or(limit, |longest| longest.min(job.time_limit));
            } else if moves_default_limit || change.time_limit.is_some() {
                changed.time_limit = limit;
            }
        }
        Ok(())
    }

    pub(super) fn update_job(&mut self, id: JobId, change: &JobChange, who: &Identity) -> Result<(), Refusal> {
        let now = self.now;
        let mut changed = self.changed_job(id, change, who)?;
        if self.version >= version::LIMITS_AND_PARTS {
            let record = changed.spec.footprint();
            changed.make_mut().footprint.record = record;
        }
        let given_up = match self.state.job(id) {
            Some(job) if resizes(change) => nodes_given_up(job, &changed),
            _ => Vec::new(),
        };
        self.change_job(id, |job| {
            job.clone_from(&changed);
            if job.state == JobState::Pending {
                job.refresh_queueing(now);
            }
        })
        .ok_or(Refusal::UnknownJob)?;
        for node in given_up {
            self.end_steps_on_node(id, node, StepPartEnd::KILLED);
        }
        if change.dependency.is_some() {
            self.review_new_dependency(id);
        }
        Ok(())
    }
}

impl JobChange {
    /// Returns whether the change touches anything that decides on which nodes or in which partition the job fits.
    fn affects_placement(&self) -> bool {
        needs_pending(self) || resizes(self) || self.time_limit.is_some() || self.account.is_some()
    }

    /// Returns whether the change touches anything for which a submission can be refused by a partition or by
    /// accounting.
    pub(super) fn affects_admission(&self) -> bool {
        self.affects_placement() || self.qos.is_some()
    }
}

/// Sets the number of tasks that a new `ntasks_per_node` implies, if the job's tasks followed from its nodes.
fn follow_tasks_per_node(old: &JobSpec, change: &JobChange, changed: &mut Job) {
    let Some(per_node) = change.ntasks_per_node else { return };
    let implied_before = old.nodes_min().saturating_mul(old.ntasks_per_node.unwrap_or(1));
    if change.ntasks.is_none() && old.ntasks == Some(implied_before) {
        let spec = changed.spec.make_mut();
        spec.ntasks = Some(spec.nodes_min().saturating_mul(per_node.max(1)));
    }
}

/// Records a new total of CPUs. A change of the tasks without one outdates the earlier total.
fn change_total_cpus(spec: &mut JobSpec, change: &JobChange) {
    let changes_tasks = change.ntasks.is_some() || change.ntasks_per_node.is_some() || change.cpus_per_task.is_some();
    if change.cpus.is_some() || changes_tasks {
        spec.cpus_total = change.cpus.filter(|cpus| *cpus > 0);
    }
}

/// Removes a total such as `--gpus=0` when generic resources are changed. It would hide them from limits and listings.
fn drop_empty_totals(spec: &mut JobSpec, change: &JobChange) {
    if change.gres.is_some() || change.gres_per_task.is_some() {
        spec.gres_total.retain(|request| request.count > 0);
    }
}

/// Returns whether a change concerns the number or the names of the job's nodes.
fn resizes(change: &JobChange) -> bool {
    change.node_list.is_some() || change.nodes_min.is_some() || change.nodes_max.is_some()
}

/// Returns whether a change sets a field that is fixed once the job has started, other than its nodes.
fn needs_pending(change: &JobChange) -> bool {
    change.partitions.is_some()
        || change.exclude.is_some()
        || change.begin.is_some()
        || change.ntasks.is_some()
        || change.cpus_per_task.is_some()
        || change.memory_per_node.is_some()
        || change.memory_per_cpu.is_some()
        || change.features.is_some()
        || change.std_out.is_some()
        || change.std_err.is_some()
        || change.work_dir.is_some()
        || change.dependency.is_some()
        || change.licenses.is_some()
        || change.contiguous.is_some()
        || change.gres.is_some()
        || change.gres_per_task.is_some()
        || change.mincpus.is_some()
        || change.prefer.is_some()
        || change.tmp_disk.is_some()
        || change.reservation.is_some()
        || change.oversubscribe.is_some()
        || change.std_in.is_some()
        || change.ntasks_per_node.is_some()
        || change.cpus.is_some()
}

impl Job {
    /// Returns the name that replaces `%x` in the job's file names. A sealed job's files are written at home, so a lent
    /// machine must not be able to choose them by renaming the job.
    pub fn name_in_paths(&self) -> &str {
        self.first_name.as_deref().unwrap_or(&self.spec.name)
    }

    /// Copies the fields of a change into the job. `hold` is the kind of hold that a priority of 0 sets.
    fn apply_change(&mut self, change: &JobChange, hold: Hold) {
        let spec = self.spec.make_mut();
        change_description(spec, change);
        change_scheduling(spec, change);
        change_resources(spec, change);
        if let Some(time_min) = change.time_min
            && self.state == JobState::Pending
        {
            spec.time_min = (time_min != TimeLimit::Seconds(0)).then_some(time_min);
        }
        if let Some(limit) = change.time_limit {
            spec.time_limit = Some(limit);
            self.time_limit = limit;
        }
        if let Some(priority) = change.priority {
            spec.priority = (priority > 0).then_some(priority);
            // A user's hold never replaces an operator's. A caller who may raise the priority may also end that hold.
            if priority > 0 {
                self.hold = Hold::None;
            } else if self.hold != Hold::Admin {
                self.hold = hold;
            }
        }
        if let Some(max) = change.array_max_running
            && let Some(shape) = &mut self.array_shape
        {
            shape.max_running = (max > 0).then_some(max);
        }
    }
}

/// Changes the job's name, free texts and files.
fn change_description(spec: &mut JobSpec, change: &JobChange) {
    set(&mut spec.name, &change.name);
    set_some(&mut spec.comment, &change.comment);
    set_some(&mut spec.admin_comment, &change.admin_comment);
    set_some(&mut spec.extra, &change.extra);
    set_some(&mut spec.wckey, &change.wckey);
    if let Some(path) = &change.work_dir {
        spec.change_work_dir(path.clone());
    }
    set_some(&mut spec.std_in, &change.std_in);
    set_some(&mut spec.std_out, &change.std_out);
    set_some(&mut spec.std_err, &change.std_err);
    if let Some(events) = &change.mail_events {
        let to = spec.mail.take().and_then(|mail| mail.to);
        spec.mail = Some(crate::mail::MailOptions { to, ..events.clone() });
    }
    if let Some(to) = &change.mail_to {
        spec.mail.get_or_insert_default().to = (!to.is_empty()).then(|| to.clone());
    }
}

/// Changes when, in which partition and on whose account the job runs.
fn change_scheduling(spec: &mut JobSpec, change: &JobChange) {
    set(&mut spec.partitions, &change.partitions);
    set_some(&mut spec.account, &change.account);
    set_some(&mut spec.qos, &change.qos);
    set(&mut spec.nice, &change.nice);
    set_some(&mut spec.requeue, &change.requeue);
    set_some(&mut spec.begin, &change.begin);
    set_some(&mut spec.deadline, &change.deadline);
    if let Some(name) = &change.reservation {
        spec.reservation = (!name.is_empty()).then(|| name.clone());
    }
}

/// Changes which nodes the job asks for, and what it needs on them.
fn change_resources(spec: &mut JobSpec, change: &JobChange) {
    set(&mut spec.node_list, &change.node_list);
    set(&mut spec.exclude, &change.exclude);
    set_some(&mut spec.nodes_min, &change.nodes_min);
    set_some(&mut spec.nodes_max, &change.nodes_max);
    set(&mut spec.contiguous, &change.contiguous);
    if let Some(features) = &change.features {
        spec.features.clone_from(features);
        spec.feature_sets = change.feature_sets.clone().unwrap_or_default();
        spec.features_text.clone_from(&change.features_text);
        spec.features_same = false;
    }
    set(&mut spec.prefer, &change.prefer);
    set_some(&mut spec.ntasks, &change.ntasks);
    set_some(&mut spec.ntasks_per_node, &change.ntasks_per_node);
    set_some(&mut spec.cpus_per_task, &change.cpus_per_task);
    set_some(&mut spec.mincpus, &change.mincpus);
    set_some(&mut spec.oversubscribe, &change.oversubscribe);
    if change.oversubscribe == Some(true) {
        spec.exclusive_user = false;
    }
    if let Some(memory) = change.memory_per_node {
        spec.memory = MemoryRequest::PerNode(memory);
    }
    if let Some(memory) = change.memory_per_cpu {
        spec.memory = MemoryRequest::PerCpu(memory);
    }
    set_some(&mut spec.tmp_disk, &change.tmp_disk);
    set(&mut spec.gres, &change.gres);
    set(&mut spec.gres_per_task, &change.gres_per_task);
    set(&mut spec.licenses, &change.licenses);
}
