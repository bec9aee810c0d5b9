//! Decides with how many nodes and GPUs a job may start that names a range of them: `--nodes=1-4` or `--gpus-min`.
//!
//! A fit's ranks are taken to grow in proportion to the job's nodes, and to its GPUs on each node. The result must be a
//! number of ranks that the fit has named. A job keeps its size if its fit does not have equally many ranks on all
//! nodes, and keeps its GPUs on each node if the fit does not have equally many for each GPU.
//!
//! A job without a range gets what it asks for, so its user can always overrule the save.

use std::ops::RangeInclusive;

use minicbor::{Decode, Encode};

use super::FitNeeds;
use crate::{
    Refusal, State,
    gpu::GPUS_MAX,
    job::{Job, NodeAlloc},
    layout::GPU,
    partition::Partition,
    spec::JobSpec,
};

/// The size of a job when its training was saved, and the ranks with which that can resume.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct SavedSize {
    #[n(0)]
    pub nodes: u32,
    #[n(1)]
    pub gpus_per_node: u32,
    #[n(2)]
    pub ranks_per_node: u32,
    /// Empty if the job must keep its size.
    #[n(3)]
    pub rank_counts: Vec<u32>,
}

/// One of the sizes with which a job may start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobSize {
    /// `None` means any number that the request allows.
    pub nodes: Option<u32>,
    /// `None` means those of the request.
    pub gpus_per_node: Option<u32>,
}

impl SavedSize {
    /// Returns what is known after one node of `allocs` has reported a save. The fits of other nodes and of earlier
    /// attempts still count, unless the user has overruled them.
    pub(crate) fn after_save(before: Option<&Self>, spec: &JobSpec, allocs: &[NodeAlloc], needs: &FitNeeds) -> Self {
        let nodes = allocs.len() as u32;
        let gpus_per_node = spec.gpus_per_node_in(allocs);
        let ranks_per_node = needs.ranks_on_node;
        let spans_job = ranks_per_node.checked_mul(nodes) == Some(needs.ranks);
        let mut rank_counts = if spans_job { needs.rank_counts.clone() } else { Vec::new() };
        if let Some(before) = before.filter(|before| before.node_counts(gpus_per_node).contains(&nodes)) {
            let is_in_proportion = before.ranks_per_node_with(gpus_per_node) == Some(ranks_per_node);
            rank_counts.retain(|count| is_in_proportion && before.rank_counts.contains(count));
        }
        Self { nodes, gpus_per_node, ranks_per_node, rank_counts }
    }

    fn ranks_per_node_with(&self, gpus_per_node: u32) -> Option<u32> {
        if gpus_per_node == self.gpus_per_node {
            return Some(self.ranks_per_node);
        }
        exact_quotient(self.ranks_per_node, self.gpus_per_node)?.checked_mul(gpus_per_node)
    }

    /// Returns the numbers of nodes on which the training can resume with `gpus_per_node`.
    fn node_counts(&self, gpus_per_node: u32) -> Vec<u32> {
        let Some(ranks) = self.ranks_per_node_with(gpus_per_node) else { return Vec::new() };
        let unchanged = (gpus_per_node == self.gpus_per_node).then_some(self.nodes);
        self.rank_counts.iter().filter_map(|count| exact_quotient(*count, ranks)).chain(unchanged).collect()
    }
}

fn exact_quotient(whole: u32, part: u32) -> Option<u32> {
    if whole.is_multiple_of(part) { whole.checked_div(part) } else { None }
}

impl JobSize {
    pub(crate) fn is_size_of(&self, allocs: &[NodeAlloc]) -> bool {
        self.nodes.is_none_or(|nodes| nodes as usize == allocs.len())
            && self.gpus_per_node.is_none_or(|gpus| allocs.iter().all(|alloc| gpus_in(alloc) == gpus))
    }
}

fn gpus_in(alloc: &NodeAlloc) -> u32 {
    alloc.gres.iter().filter(|gres| gres.name == GPU).map(|gres| gres.indexes.len() as u32).sum()
}

impl JobSpec {
    fn gpus_per_node(&self) -> u32 {
        self.gres.iter().filter(|gres| gres.name == GPU).fold(0, |sum, gres| sum.saturating_add(gres.count))
    }

    /// Returns how many of the GPUs that the job requests for each node it has in `allocs`.
    pub fn gpus_per_node_in(&self, allocs: &[NodeAlloc]) -> u32 {
        allocs.iter().map(gpus_in).fold(self.gpus_per_node(), u32::min)
    }

    /// Returns the request with its fewest GPUs, or `None` if it names no range of them.
    pub fn with_fewest_gpus(&self) -> Option<Self> {
        let fewest = *self.gpu_range()?.start();
        let mut spec = self.clone();
        spec.gres.iter_mut().find(|gres| gres.name == GPU)?.count = fewest;
        Some(spec)
    }

    fn gpu_range(&self) -> Option<RangeInclusive<u32>> {
        let fewest = self.gpus_min?;
        let most = self.gpus_per_node();
        (fewest < most && self.check_gpus_min().is_ok()).then_some(fewest.max(1)..=most)
    }

    /// Refuses `gpus_min` in a request whose other counts would have to change with the GPUs.
    pub(crate) fn check_gpus_min(&self) -> Result<(), Refusal> {
        if self.gpus_min.is_none() {
            return Ok(());
        }
        let requests = [&self.gres, &self.gres_total, &self.gres_per_task, &self.gres_per_socket].into_iter().flatten();
        let has_one_request = requests.filter(|gres| gres.name == GPU).count() == 1;
        let what = if !has_one_request || !(1..=GPUS_MAX).contains(&self.gpus_per_node()) {
            "--gpus-min without --gres=gpu:N or --gpus-per-node=N as the only request for GPUs"
        } else if self.exclusive || self.task_slots().unwrap_or(self.tasks()) > self.nodes_min() {
            "--gpus-min with --exclusive or with several tasks on a node"
        } else if !self.saves_training() {
            "--gpus-min without --checkpoint=best, or in a job that cannot be requeued,"
        } else {
            return Ok(());
        };
        Err(Refusal::Invalid { what: what.to_owned() })
    }

    /// Returns true if more nodes bring more tasks and GPUs. A job with a total of either keeps its ranks anyway.
    fn grows_with_nodes(&self) -> bool {
        self.nodes_max.is_some_and(|most| most > self.nodes_min())
            && self.task_slots().is_none()
            && self.gres_total.iter().all(|gres| gres.count == 0)
    }
}

impl State {
    /// Returns the sizes with which a job may start, ascending, or `None` if its request alone decides. The list is
    /// empty if its saved training allows no size in its range.
    pub fn sizes_to_start(&self, job: &Job, partition: &Partition) -> Option<Vec<JobSize>> {
        let spec = &job.spec;
        let gpu_range = if partition.exclusive { None } else { spec.gpu_range() };
        if job.het.is_some() || (gpu_range.is_none() && !spec.grows_with_nodes()) {
            return None;
        }
        let with_gpus = |gpus| JobSize { nodes: None, gpus_per_node: Some(gpus) };
        if self.must_restore(job) {
            let had = job.training.as_ref()?.gpus_per_node?;
            return Some(vec![with_gpus(had.min(*gpu_range?.end()))]);
        }
        let Some(conditions) = job.resume_conditions() else { return Some(gpu_range?.map(with_gpus).collect()) };
        let (fewest, most) = spec.node_bounds(partition);
        let node_range = fewest..=if spec.grows_with_nodes() { most } else { fewest };
        let gpu_choices = gpu_range.map_or_else(|| vec![None], |range| range.map(Some).collect());
        let mut sizes = Vec::new();
        for gpus_per_node in gpu_choices {
            let mut counts = conditions.size.node_counts(gpus_per_node.unwrap_or(spec.gpus_per_node()));
            counts.retain(|nodes| node_range.contains(nodes));
            sizes.extend(counts.into_iter().map(|nodes| JobSize { nodes: Some(nodes), gpus_per_node }));
        }
        sizes.sort_unstable();
        sizes.dedup();
        Some(sizes)
    }
}
