//! Starts jobs where the planner has placed them.
//!
//! A plan is made on an older view of the state. So each placement is checked again here, against the job's request,
//! the limits and the nodes, and is refused as stale if any of them has changed. The next plan then tries again.

use super::Applier;
use crate::{
    JobId, NodeId, Refusal, State, TimeLimit, TimeMs,
    command::Placement,
    demand::NodeDemand,
    depot::Undelivered,
    job::{ArrayRole, ExitStatus, Hold, Job, JobState, NodeAlloc, Reason},
    layout::GPU,
    mail::MailOutbox,
    node::Node,
    partition::Partition,
    run::Run,
    share::Bill,
    spec::JobSpec,
    version,
};

impl Applier<'_> {
    pub(super) fn place(&mut self, placement: Placement) -> Result<(), Refusal> {
        if self.state.job(placement.job).is_some_and(|job| job.het.is_some()) {
            return stale("a component starts with the others");
        }
        self.start_job(placement)
    }

    /// Starts all components of a heterogeneous job, or none of them. Returns their number.
    pub(super) fn place_together(&mut self, placements: Vec<Placement>) -> Result<u32, Refusal> {
        let jobs: Vec<JobId> = placements.iter().map(|placement| placement.job).collect();
        let is_whole_job = match jobs.first() {
            Some(&leader) => self.state.components_of(leader).map(|job| &job.id).eq(&jobs),
            None => false,
        };
        if !is_whole_job {
            return stale("the components changed");
        }
        // A copy of the state costs a few pointers, so it is the simplest way to undo the components started so far.
        let before = self.state.clone();
        for placement in placements {
            if let Err(refusal) = self.start_job(placement) {
                *self.state = before;
                return Err(refusal);
            }
        }
        Ok(jobs.len() as u32)
    }

    fn start_job(&mut self, placement: Placement) -> Result<(), Refusal> {
        check_placement(self.state, &placement)?;
        if self.version >= version::GPUS {
            for alloc in &placement.allocs {
                if self.state.node(alloc.node).is_some_and(|node| node.mixes_shards(alloc)) {
                    return stale("a GPU is shared out otherwise");
                }
            }
        }
        let id = match placement.task {
            Some(task) => self.split_task(placement.job, task)?,
            None => placement.job,
        };
        let goes_back = self.start_from_spare(id, &placement);
        if placement.starts_over && !goes_back {
            self.start_over(id);
        } else if self.state.job(id).is_some_and(|job| self.state.may_start_over(job)) {
            self.change_job(id, Job::discard_gpu_checkpoint);
        }
        self.drop_unplaced_checkpoint(id, &placement);
        self.settle_yields_to(placement.job);
        self.state.meta.jobs.started += 1;
        let mut bill = None;
        if self.version >= version::SHARES
            && let Some(job) = self.state.job(id)
        {
            bill = Some(self.state.bill(job, &placement.partition, &placement.allocs, placement.priority));
        }
        let now = self.now;
        let version = self.version;
        let slices = self.state.slices_of(&placement.allocs);
        self.change_job(id, |job| {
            job.begin_run(placement, bill, now, version);
            job.set_slices(slices);
        });
        self.renew_spare(id);
        self.note_throttled_tasks(id);
        self.begin_training(id);
        self.resume_steps(id);
        Ok(())
    }

    /// Marks the waiting tasks of an array if the task `started` has taken the last place that its limit allows.
    fn note_throttled_tasks(&mut self, started: JobId) {
        let Some(array) = self.state.job(started).and_then(|job| job.array_id()) else { return };
        let Some(waiting) = self.state.job(array) else { return };
        let is_unmarked = waiting.state == JobState::Pending && !waiting.was_throttled;
        if self.version >= version::REQUEST_RULES && is_unmarked && !self.state.array_may_start(waiting) {
            self.change_job(array, |job| job.was_throttled = true);
        }
    }

    /// Moves a task of a waiting array into its own record, and returns that record's id. The last task keeps the
    /// array's id and record.
    pub(super) fn split_task(&mut self, array: JobId, task: u32) -> Result<JobId, Refusal> {
        let waiting = self.state.jobs.get(&array).ok_or(Refusal::UnknownJob)?;
        let Some(ArrayRole::Waiting { tasks }) = &waiting.array else { return Err(Refusal::UnknownJob) };
        if !tasks.contains(task) {
            return Err(Refusal::UnknownJob);
        }
        let role = ArrayRole::Task { array, task };
        if tasks.len() == 1 {
            self.change_job(array, |job| job.array = Some(role));
            return Ok(array);
        }
        let mut task_job = waiting.clone();
        // This can fail, so it comes before the first change.
        let id = self.allocate_job_ids(1)?;
        let needs_new_copy = self.version >= version::DEPARTURES && task_job.is_chained_array();
        self.change_job(array, |job| {
            if let Some(ArrayRole::Waiting { tasks }) = &mut job.array {
                tasks.remove(task);
            }
            // This task takes the present copy of the workspace. The next one needs a copy with its results.
            if needs_new_copy {
                job.forget_copy();
            }
        });
        let record = task_job.make_mut();
        record.id = id;
        record.id_round = self.state.meta.id_round;
        record.array = Some(role);
        // The array's record keeps its letters, which would otherwise be sent twice.
        record.post = MailOutbox::default();
        self.state.use_blobs(&task_job);
        self.insert_job(task_job);
        Ok(id)
    }
}

impl JobSpec {
    /// Returns true if the job names no time limit, and may start in another partition than the one that gave it one.
    pub(crate) fn has_limit_of_partition(&self) -> bool {
        self.time_limit.is_none() && self.partitions.len() > 1
    }
}

impl State {
    /// Returns the time limit with which a job asks to start in one of its partitions. A limit that another partition
    /// has given it is shortened to this one's maximum, unless that would endanger work that the job has saved.
    pub fn time_limit_in(&self, job: &Job, partition: &Partition) -> TimeLimit {
        if self.entry_version() < version::REQUEST_RULES || !job.spec.has_limit_of_partition() {
            return job.time_limit;
        }
        if job.checkpoint.is_some() {
            let mut open = self.partitions_of(job).filter(|other| other.starts_jobs());
            let has_run_longer = TimeLimit::Seconds(job.saved_run_s()) >= partition.max_time;
            if has_run_longer || open.any(|other| job.time_limit <= other.max_time) {
                return job.time_limit;
            }
        }
        job.time_limit.min(partition.max_time)
    }

    /// Returns the number of CPUs that the jobs of a partition hold on a node.
    fn cpus_of_partition(&self, partition: &Partition, node: &Node) -> u64 {
        let jobs = node.taken.jobs.iter().filter_map(|id| self.job(*id)).filter(|job| !job.lends_cpus());
        let runs = jobs.filter_map(|job| job.run.as_ref()).filter(|run| run.partition == partition.name);
        runs.flat_map(Run::held).filter(|alloc| alloc.node == node.id).map(|alloc| alloc.cpus.len()).sum()
    }
}

impl Job {
    /// Begins a new attempt, and clears what the previous one has left.
    fn begin_run(&mut self, placement: Placement, bill: Option<Bill>, now: TimeMs, version: u16) {
        self.state = JobState::Running;
        if let Some(lower_limit) = placement.time_limit {
            self.full_limit = Some(self.time_limit);
            self.time_limit = lower_limit;
        }
        self.reason = Reason::None;
        self.reason_text = None;
        self.attempt.0 += 1;
        self.exit = ExitStatus::default();
        self.end_order = None;
        self.carry_over_undelivered();
        self.suspension = None;
        self.undelivered = self.spec.is_sealed().then_some(Undelivered::Due);
        self.gpu_wait_is_over = false;
        self.saves = 0;
        self.unsaved = None;
        self.slow_save = None;
        // A restored job keeps its run time, so it would otherwise repeat its letters about the time limit at once.
        if self.checkpoint.is_none() || version < version::RESTORED_MAIL {
            self.post.told = None;
        }
        if self.checkpoint.is_none()
            && let Some(moved) = self.moved.as_mut().filter(|moved| moved.own_files.saves_since.is_some())
        {
            moved.own_files.last_start = Some(now);
        }
        self.note_arrival(placement.allocs.first().map(|alloc| alloc.node));
        self.run = Some(Run {
            resumed_s: self.checkpoint.as_ref().map(|checkpoint| checkpoint.ran_s),
            bill: bill.map(Box::new),
            ..Run::new(placement.partition, placement.allocs, now)
        });
        self.limit_run_to_total();
    }
}

fn stale<T>(why: &str) -> Result<T, Refusal> {
    Err(Refusal::StalePlacement { why: why.to_owned() })
}

/// Checks a placement against the present state.
fn check_placement(state: &State, placement: &Placement) -> Result<(), Refusal> {
    let job = state.job(placement.job).ok_or(Refusal::UnknownJob)?;
    if !placement.starts_over {
        return check_placement_of(state, job, placement);
    }
    if state.work_at_stake_s(job).is_none() {
        return stale("it cannot start over");
    }
    check_placement_of(state, &job.without_checkpoint(), placement)
}

fn check_placement_of(state: &State, job: &Job, placement: &Placement) -> Result<(), Refusal> {
    check_job_may_start(state, job, placement)?;
    let Some(partition) = open_partition(state, job, &placement.partition) else {
        return stale("the partition changed");
    };
    let names = placement.allocs.iter().filter_map(|alloc| state.node(alloc.node)).map(|node| node.name.clone());
    if !state.reservations_allow(job, state.now(), names) {
        return stale("nodes are reserved");
    }
    if state.entry_version() >= version::REQUEST_RULES && placement.allocs.len() > 1 && state.must_restore(job) {
        return stale("a checkpoint is restored on one node");
    }
    let time_min = job.spec.time_min.unwrap_or(job.time_limit).min(state.time_limit_in(job, partition));
    if placement.time_limit.is_some_and(|limit| limit < time_min || limit > job.time_limit) {
        return stale("the time limit changed");
    }
    // Under earlier versions, `--time-min` does not let a job into a partition with a shorter maximum.
    let shortened = if state.entry_version() >= version::REQUEST_RULES { placement.time_limit } else { None };
    let is_too_long = shortened.unwrap_or(job.time_limit) > partition.max_time;
    if is_too_long || !matches_request(state, job, partition, &placement.allocs) {
        return stale("the request changed");
    }
    for (index, alloc) in placement.allocs.iter().enumerate() {
        let node = state.node(alloc.node).ok_or(Refusal::UnknownNode)?;
        let is_repeated = placement.allocs[..index].iter().any(|other| other.node == alloc.node);
        let is_closed = state.is_closed_to(node, job, state.now());
        if is_repeated || !partition.has_node(&node.name) || is_closed || !is_free_on(job, node, alloc) {
            return stale("a node changed");
        }
        if state.is_excluded_from(job, node) {
            return stale("a node has another user's job");
        }
    }
    if state.policy_of_placement(job, placement, None, state.now()).is_some() {
        return stale("a limit is reached");
    }
    Ok(())
}

/// Checks that the job is still as the planner saw it, and waits for nothing but nodes.
fn check_job_may_start(state: &State, job: &Job, placement: &Placement) -> Result<(), Refusal> {
    if job.state != JobState::Pending || job.hold != Hold::None || state.is_barred(job.owner.uid) {
        return Err(Refusal::NotPending);
    }
    if job.dependency.is_some() {
        return stale("it waits for another job");
    }
    if job.awaits_depot() {
        return stale("it waits for the depot");
    }
    if job.attempt != placement.seen_attempt {
        return stale("another attempt");
    }
    if matches!(job.array, Some(ArrayRole::Waiting { .. })) != placement.task.is_some() {
        return stale("the array changed");
    }
    if job.spec.begin.is_some_and(|begin| begin > state.now()) {
        return stale("the begin time moved");
    }
    if !state.licenses_free_for(job) {
        return stale("licences are taken");
    }
    if state.policy_of(job, None).is_some() {
        return stale("a limit is reached");
    }
    if !state.array_may_start(job) {
        return stale("the array runs as many tasks as it may");
    }
    Ok(())
}

/// Returns the partition with this name if it is one of the job's and would start it.
fn open_partition<'a>(state: &'a State, job: &'a Job, name: &str) -> Option<&'a Partition> {
    let partition = state.partitions_of(job).find(|partition| partition.name == name)?;
    let is_open = partition.starts_jobs()
        && partition.takes_account(job.spec.account.as_deref())
        && partition.takes_qos(job.spec.qos.as_deref());
    is_open.then_some(partition)
}

/// Returns whether the allocations are what the job asks for. Its request may have changed since it was planned.
fn matches_request(state: &State, job: &Job, partition: &Partition, allocs: &[NodeAlloc]) -> bool {
    let spec = &job.spec;
    let node_count = allocs.len() as u32;
    let tasks: u64 = allocs.iter().map(|alloc| u64::from(alloc.tasks)).sum();
    let mut demand = NodeDemand::new(spec, state.needs_to_start(job), partition, state.settings());
    if let Some(sizes) = state.sizes_to_start(job, partition) {
        let Some(size) = sizes.iter().find(|size| size.is_size_of(allocs)) else { return false };
        demand.gpus_per_node = size.gpus_per_node;
    }
    node_count >= spec.nodes_min()
        && spec.nodes_max.is_none_or(|max| node_count <= max)
        && partition.max_nodes.is_none_or(|max| node_count <= max)
        && spec.task_slots().is_none_or(|wanted| u64::from(wanted.max(1)) == tasks)
        && has_total_gres(spec, allocs)
        && share_feature_set(state, spec, allocs)
        && matches_node_list(state, spec, allocs)
        && allocs.iter().all(|alloc| matches_request_on_node(state, spec, &demand, partition, alloc))
}

fn has_total_gres(spec: &JobSpec, allocs: &[NodeAlloc]) -> bool {
    spec.gres_total.iter().all(|wanted| {
        let total: u64 = allocs.iter().map(|alloc| gres_count(alloc, &wanted.name, wanted.kind.as_deref())).sum();
        total >= u64::from(wanted.count)
    })
}

/// Returns whether the nodes include all that the job requires, and none outside those that it lets the planner choose.
fn matches_node_list(state: &State, spec: &JobSpec, allocs: &[NodeAlloc]) -> bool {
    let (required, choice) = spec.named_nodes();
    let names: Vec<&String> = allocs.iter().filter_map(|alloc| state.node(alloc.node)).map(|node| &node.name).collect();
    required.iter().all(|name| names.contains(&name))
        && (choice.is_empty() || names.iter().all(|name| choice.contains(name)))
}

/// Returns whether all nodes have the same one of the job's feature sets, if the job asks for that.
fn share_feature_set(state: &State, spec: &JobSpec, allocs: &[NodeAlloc]) -> bool {
    let mut sets = spec.common_sets().peekable();
    sets.peek().is_none() || sets.any(|set| allocs.iter().all(|alloc| has_features(state, alloc.node, set)))
}

fn has_features(state: &State, node: NodeId, features: &[String]) -> bool {
    state.node(node).is_some_and(|node| features.iter().all(|feature| node.inventory.has_feature(feature)))
}

/// Returns whether the allocation on one node is what the job asks for on each.
fn matches_request_on_node(
    state: &State,
    spec: &JobSpec,
    demand: &NodeDemand<'_>,
    partition: &Partition,
    alloc: &NodeAlloc,
) -> bool {
    let Some(node) = state.node(alloc.node) else { return false };
    let cpus = alloc.cpus.len();
    let gpus = gres_count(alloc, GPU, None) as u32;
    let need = &demand.need;
    let used_gpus = node.inventory.gpus_used(&alloc.gres);
    let counts = node.inventory.counts_of(&alloc.gres);
    let shares_cpus = spec.overcommit && cpus == 0;
    let cpus_needed = need.cpus_on(&node.inventory, alloc.tasks, gpus);
    // The surplus of cores or sockets that differ in size brings no memory with it.
    let has_surplus = node.inventory.cpu_surplus_max(need.cpu_unit) > 0 && !demand.exclusive;
    let cpus_counted = if has_surplus { cpus_needed } else { cpus as u32 };
    (shares_cpus || cpus >= u64::from(cpus_needed))
        && partition
            .max_cpus_per_node
            .is_none_or(|max| state.cpus_of_partition(partition, node) + u64::from(cpus_counted) <= u64::from(max))
        && need.admits(&node.inventory)
        && (0..)
            .zip(&node.inventory.gpus)
            .all(|(index, gpu)| !used_gpus.contains(index) || need.gpus.fits_now(Some(gpu)))
        && alloc.tasks <= spec.layout.tasks_max(&node.inventory)
        && (!demand.exclusive || cpus == u64::from(node.inventory.cpus))
        && alloc.memory.0 == demand.memory_with_gres(&node.inventory, cpus_counted, gpus, &counts)
        && need.slice.is_met_by(node, alloc)
        && spec.ntasks_per_node.is_none_or(|max| alloc.tasks <= max)
        && !spec.exclude.contains(&node.name)
        && state.folder_need(spec).is_none_or(|folder| folder.is_met_by(node))
        && demand.gres_of(alloc.tasks, &[]).all(|(name, kind, count)| gres_count(alloc, name, kind) >= u64::from(count))
}

/// Returns how many of a generic resource an allocation has. A `kind` of `None` counts all types.
fn gres_count(alloc: &NodeAlloc, name: &str, kind: Option<&str>) -> u64 {
    let matching =
        alloc.gres.iter().filter(|gres| gres.name == name && (kind.is_none() || gres.kind.as_deref() == kind));
    matching.map(|gres| gres.indexes.len()).sum()
}

/// Returns whether the node takes jobs, and everything in the allocation exists there and is free.
fn is_free_on(job: &Job, node: &Node, alloc: &NodeAlloc) -> bool {
    node.takes_jobs()
        && (!alloc.cpus.is_empty() || job.spec.overcommit)
        && alloc.cpus.last().is_none_or(|last| last < node.inventory.cpus)
        && node.taken.cpus.is_disjoint(&alloc.cpus)
        && alloc.memory <= node.memory_free()
        && alloc.gres.iter().all(|gres| {
            let existing = node.gres_positions(&gres.name, None);
            existing.contains_all(&gres.indexes) && node.gres_busy(&gres.name).is_disjoint(&gres.indexes)
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Attempt, Digest, checkpoint::Checkpoint, mail::MailEvent};

    #[test]
    fn a_restored_job_does_not_repeat_letters_about_its_time_limit() {
        let checkpoint = Checkpoint {
            manifest: Digest([0; 32]),
            at: TimeMs(0),
            ran_s: 60,
            bytes: 0,
            node: None,
            failed: 0,
            steps: Vec::new(),
            kept: Vec::new(),
            before: None,
            processor: Vec::new(),
            gpus: None,
            took_ms: None,
            is_outdated: false,
        };
        let rows = [
            (version::RESTORED_MAIL, true, Some(MailEvent::Time50)),
            (version::RESTORED_MAIL, false, None),
            (version::CALLERS, true, None),
        ];
        for (version, is_restored, told) in rows {
            let mut job = crate::testing::job();
            job.post.told = Some(MailEvent::Time50);
            if is_restored {
                job.checkpoint = Some(checkpoint.clone());
            }
            let placement = Placement {
                job: job.id,
                task: None,
                seen_attempt: Attempt(0),
                partition: "p".to_owned(),
                allocs: Vec::new(),
                time_limit: None,
                priority: None,
                starts_over: false,
            };
            job.begin_run(placement, None, TimeMs(1), version);
            assert_eq!(job.post.told, told, "version {version}, restored: {is_restored}");
        }
    }
}
