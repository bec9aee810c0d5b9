//! Gives a job that may start with several sizes the largest one that is free.
//!
//! The rest of the planner sees only the job's smallest size. So that is what a waiting job reserves or preempts.

use std::{cmp::Reverse, collections::BTreeMap};

use gpun_core::{TimeLimit, TimeMs, job::Job, training::JobSize};

use crate::{planner::Planner, request::feature_sets_of, start::Fit, timeline::end_with};

impl<'a> Planner<'a> {
    /// Picks the nodes for a start now. Of sizes with equally many GPUs, that with fewer nodes is preferred.
    pub(crate) fn pick_largest(&mut self, job: &'a Job, part: usize, limit: Option<TimeLimit>) -> Option<Fit> {
        let until = end_with(job, limit.unwrap_or(job.time_limit), self.now);
        let Some(sizes) = self.state.sizes_to_start(job, self.parts[part].partition) else {
            return self.pick_within_limits(job, part, limit, until);
        };
        self.work.spend(sizes.len() as u64);
        let mut nodes_by_gpus = BTreeMap::new();
        let mut candidates = Vec::new();
        for size in sizes {
            let gpus = size.gpus_per_node;
            let free = *nodes_by_gpus.entry(gpus).or_insert_with(|| self.most_nodes(job, part, gpus, until));
            let nodes = size.nodes.unwrap_or(free);
            if (1..=free).contains(&nodes) {
                candidates.push((Reverse(nodes.saturating_mul(gpus.unwrap_or(1))), nodes, size));
            }
        }
        candidates.sort_unstable();
        candidates.into_iter().find_map(|(_, _, size)| {
            self.with_size(size, |planner| planner.pick_within_limits(job, part, limit, until))
        })
    }

    /// Returns how many nodes of its range the job could get now, which spares a search for each larger size.
    fn most_nodes(&mut self, job: &'a Job, part: usize, gpus_per_node: Option<u32>, until: TimeMs) -> u32 {
        let mut most = 0;
        for set in feature_sets_of(job) {
            let shape =
                self.with_size(JobSize { nodes: None, gpus_per_node }, |planner| planner.shape_of(job, part, set));
            most = most.max(self.pick_for_shape(part, shape, until).map_or(0, |fit| fit.nodes.len() as u32));
        }
        most
    }

    fn with_size<T>(&mut self, size: JobSize, search: impl FnOnce(&mut Self) -> T) -> T {
        self.tried_size = Some(size);
        let found = search(self);
        self.tried_size = None;
        found
    }
}
