//! Starts a job now: tries its partitions and preferences in order, and records the placement.

use gpun_core::{MemoryMib, TimeLimit, TimeMs, command::Placement, desks::DeskAccount, job::Job, prefetch::FetchNeed};

use crate::{
    cache::Preference,
    pick::{NodeTasks, pick_now},
    planner::Planner,
    request::feature_sets_of,
    timeline::{TimeWindow, end_with},
};

/// The nodes that were picked for a shape.
pub(crate) struct Fit {
    pub shape: usize,
    pub nodes: Vec<NodeTasks>,
}

impl<'a> Planner<'a> {
    /// Starts a job or one task of an array in the first of `parts` where it fits. Returns whether it started, or
    /// only waits for its image there.
    pub(crate) fn try_start(&mut self, job: &'a Job, task: Option<u32>, parts: &[usize]) -> bool {
        self.try_start_with_limit(job, task, parts, None) || self.try_start_shortened(job, task, parts)
    }

    /// Starts a job that has `--time-min` with the longest limit that ends before a reserved start.
    fn try_start_shortened(&mut self, job: &'a Job, task: Option<u32>, parts: &[usize]) -> bool {
        let Some(TimeLimit::Seconds(minimum_s)) = job.spec.time_min else { return false };
        let mut limits = Vec::new();
        for start in self.table.planned_starts.iter().rev() {
            // Slurm counts limits in whole minutes.
            let limit = TimeLimit::Seconds(start.since_s(self.now) / 60 * 60);
            if limit >= TimeLimit::Seconds(minimum_s.max(60)) && limit < job.time_limit {
                limits.push(limit);
            }
        }
        limits.dedup();
        limits.into_iter().any(|limit| self.try_start_with_limit(job, task, parts, Some(limit)))
    }

    /// `limit` replaces the job's own time limit if it is set.
    fn try_start_with_limit(
        &mut self,
        job: &'a Job,
        task: Option<u32>,
        parts: &[usize],
        limit: Option<TimeLimit>,
    ) -> bool {
        for &part in parts {
            let limit = self.shortened_limit(job, part, limit);
            // The plan's budget stops only backfill. A job that overtakes nobody is always tried.
            let is_backfill = self.parts[part].searches_behind_jobs > 0;
            if self.parts[part].closed || (is_backfill && self.work.done() > self.limits.tests_max) {
                continue;
            }
            let Some(fit) = self.pick_largest(job, part, limit) else { continue };
            if !self.wait_for_image(job, part, &fit, limit.unwrap_or(job.time_limit)) {
                self.place(job, task, part, &fit, limit);
            }
            return true;
        }
        false
    }

    pub(crate) fn pick_within_limits(
        &mut self,
        job: &'a Job,
        part: usize,
        limit: Option<TimeLimit>,
        until: TimeMs,
    ) -> Option<Fit> {
        let fit = self
            .pick_at_home(job, part, until)
            .or_else(|| self.pick_where_expected(job, part, until))
            .or_else(|| self.pick_where_fetched(job, part, until))
            .or_else(|| self.pick_preferred(job, part, until))?;
        self.fit_within_limits(job, part, fit, limit)
    }

    /// Returns the limit with which a job that has `--time-min` keeps to `wanted`, to its deadline and to the
    /// partition's maximum. Other jobs get [`gpun_core::State::time_limit_in`]. `None` means the job's own.
    fn shortened_limit(&self, job: &Job, part: usize, wanted: Option<TimeLimit>) -> Option<TimeLimit> {
        let partition = self.parts[part].partition;
        let Some(time_min) = job.spec.time_min else {
            return Some(self.state.time_limit_in(job, partition)).filter(|limit| *limit < job.time_limit);
        };
        let mut limit = wanted.unwrap_or(job.time_limit).min(partition.max_time);
        if let Some(deadline) = job.spec.deadline {
            let seconds = deadline.since_s(self.now).saturating_add(job.saved_run_s());
            // Limits are whole minutes, as in Slurm, except for a job that accepts less than a minute.
            let usable_s = if time_min < TimeLimit::Seconds(60) { seconds } else { seconds / 60 * 60 };
            limit = limit.min(TimeLimit::Seconds(usable_s).max(time_min));
        }
        if limit < job.time_limit { Some(limit) } else { None }
    }

    /// Picks the node from which a job was evicted, unless the job names its nodes.
    pub(crate) fn pick_at_home(&mut self, job: &'a Job, part: usize, until: TimeMs) -> Option<Fit> {
        if !job.spec.node_list.is_empty() {
            return None;
        }
        let home = self.state.node(job.home?)?;
        let shape = self.shape_on_node(job, part, &home.name);
        self.pick_for_shape(part, shape, until)
    }

    /// Picks the node that fetches the job's image, so that the job does not begin another wait on each node that
    /// becomes free. The exception is the node that the job has left, which has its state already.
    fn pick_where_fetched(&mut self, job: &'a Job, part: usize, until: TimeMs) -> Option<Fit> {
        let fetching = self.fetches.node_of(job)?;
        let must_wait = job.has_state_to_fetch() && fetching.fetch_need(job, self.now) != FetchNeed::Nothing;
        let left =
            job.checkpoint.as_ref().map_or(job.moved.as_ref().and_then(|moved| moved.first_node), |saved| saved.node);
        let left = left.filter(|_| must_wait).and_then(|id| self.state.node(id)).map(|node| &**node);
        left.into_iter().chain([fetching]).find_map(|node| {
            let shape = self.shape_on_node(job, part, &node.name);
            self.pick_for_shape(part, shape, until)
        })
    }

    /// Picks nodes for the best of the job's preferences that can be met.
    pub(crate) fn pick_preferred(&mut self, job: &'a Job, part: usize, until: TimeMs) -> Option<Fit> {
        // Continuing from memory spares the job the start of its script and the loading of its data.
        if job.may_resume_anywhere()
            && let Some(fit) = self.pick_best(job, part, until, Preference { restores: true, ..Preference::default() })
        {
            return Some(fit);
        }
        self.pick_best(job, part, until, Preference::default())
    }

    /// Picks nodes that meet `base`, and the best of the preferences in the job's request.
    fn pick_best(&mut self, job: &'a Job, part: usize, until: TimeMs, base: Preference<'a>) -> Option<Fit> {
        let feature_choices: &[&'a [String]] =
            if job.spec.prefer.is_empty() { &[&[]] } else { &[&job.spec.prefer, &[]] };
        let size_to_save = self.size_to_save(job, part);
        for &features in feature_choices {
            let preference = Preference { features, ..base };
            if size_to_save.is_some()
                && let Some(fit) =
                    self.pick_machine(job, part, until, Preference { to_save: size_to_save, ..preference })
            {
                return Some(fit);
            }
            if let Some(fit) = self.pick_machine(job, part, until, preference) {
                return Some(fit);
            }
        }
        None
    }

    /// Picks nodes that meet `base`, of the kind and with the GPUs that other jobs miss least.
    fn pick_machine(&mut self, job: &'a Job, part: usize, until: TimeMs, base: Preference<'a>) -> Option<Fit> {
        // A sealed job leaves other labs' machines alone while its own desk has room.
        if let Some(DeskAccount { machine, .. }) = job.desk()
            && job.spec.is_sealed()
            && base.node.is_none()
            && job.spec.node_list.is_empty()
            && !job.spec.exclude.contains(machine)
            && let Some(fit) = self.pick_machine(job, part, until, Preference { node: Some(machine), ..base })
        {
            return Some(fit);
        }
        // A sealed job leaves the shared machines to the jobs that need them.
        let apart_choices: &[bool] = if job.spec.is_sealed() { &[true, false] } else { &[false] };
        let gpu_memory_caps = self.gpu_memory_caps(job);
        for &only_apart in apart_choices {
            for &gpu_memory_max in &gpu_memory_caps {
                for set in feature_sets_of(job) {
                    let preference = Preference { gpu_memory_max, only_apart, ..base };
                    let shape = self.shape_with(job, part, preference, set);
                    if let Some(fit) = self.pick_for_shape(part, shape, until) {
                        return Some(if base.node.is_some() { fit } else { self.move_to_data(job, part, fit, until) });
                    }
                }
            }
        }
        None
    }

    /// Returns the caps on GPU memory to try in order, so that a job with `--vram` gets the smallest GPUs that are free.
    fn gpu_memory_caps(&self, job: &Job) -> Vec<Option<MemoryMib>> {
        let mut caps = Vec::new();
        // The largest size needs no cap of its own, because the last try has none.
        if job.spec.vram.is_some()
            && let Some((_, smaller_sizes)) = self.table.gpu_sizes.split_last()
        {
            caps.extend(smaller_sizes.iter().copied().map(Some));
        }
        caps.push(None);
        caps
    }

    pub(crate) fn pick_for_shape(&mut self, part: usize, shape: usize, until: TimeMs) -> Option<Fit> {
        let view = self.view_of(part);
        let nodes = pick_now(&self.table, &self.views[view], &mut self.shapes[shape], until, &mut self.work)?;
        Some(Fit { shape, nodes })
    }

    /// Returns true if `part` is a lab's machines and the job fits now in the whole partition. It then starts in the
    /// pass over the whole cluster, and no guest has to leave for it.
    pub(crate) fn fits_outside_lab(&mut self, job: &'a Job, part: usize) -> bool {
        let Some(lab) = self.parts[part].lab else { return false };
        let shape = self.shape_of(job, lab.whole, None);
        self.pick_for_shape(lab.whole, shape, end_with(job, job.time_limit, self.now)).is_some()
    }

    fn place(&mut self, job: &'a Job, task: Option<u32>, part: usize, fit: &Fit, limit: Option<TimeLimit>) {
        let end = end_with(job, limit.unwrap_or(job.time_limit), self.now);
        let shares = self.table.shares(&self.shapes[fit.shape].request, &fit.nodes, TimeWindow::new(self.now, end));
        let mut allocs = Vec::with_capacity(fit.nodes.len());
        for (&NodeTasks { slot, tasks }, mut share) in fit.nodes.iter().zip(shares) {
            allocs.push(self.table.allocate(slot, tasks, &mut share));
            self.table.start(slot, share, end);
            self.update_views(slot);
        }
        self.count_licenses(job);
        let partition = self.parts[part].partition;
        let placement = Placement {
            job: job.id,
            task,
            seen_attempt: job.attempt,
            partition: partition.name.clone(),
            allocs,
            time_limit: limit,
            priority: Some(self.plan.ranking.priority_in(self.state, job, partition)),
            starts_over: job.checkpoint.is_none() && self.starting_over.contains(&job.id),
        };
        self.tally.place(self.state, job, &placement);
        self.plan.placements.push(placement);
    }
}
