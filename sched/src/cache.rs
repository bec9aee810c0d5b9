//! The planner's caches of views and shapes. Partitions with the same nodes share a view, and jobs with the same
//! request in a view share a shape. Both are built at first use and are referred to by index.

use gpun_core::{MemoryMib, job::Job, node::Node};

use crate::{
    pick::pick_in, planner::Planner, request::ResourceRequest, shape::JobShape, table::NodeTable, timeline::TimeWindow,
    view::PartitionView,
};

/// Identifies the nodes of a view.
#[derive(PartialEq)]
pub(crate) struct ViewKey<'a> {
    /// `None` means all nodes.
    nodes: Option<&'a [String]>,
    lab: Option<&'a str>,
}

/// Optional constraints, which are dropped if no nodes that meet them are free.
#[derive(Clone, Copy, Default)]
pub(crate) struct Preference<'a> {
    /// The features of `--prefer`.
    pub features: &'a [String],
    pub gpu_memory_max: Option<MemoryMib>,
    /// Use only machines that run nothing but sealed jobs.
    pub only_apart: bool,
    /// Use only the node of this name.
    pub node: Option<&'a String>,
    /// Use only nodes that can restore the checkpoint of a job that may also resume its training elsewhere.
    pub restores: bool,
    /// Use only a node that can save this much memory within its owner's grace.
    pub to_save: Option<MemoryMib>,
}

impl<'a> Planner<'a> {
    pub(crate) fn view_of(&mut self, part: usize) -> usize {
        if let Some(view) = self.parts[part].view {
            return view;
        }
        let nodes = self.parts[part].partition.named_nodes();
        let key = ViewKey { nodes, lab: self.parts[part].lab.map(|lab| lab.name) };
        let view = match self.view_keys.iter().position(|known| *known == key) {
            Some(view) => view,
            None => self.add_view(key),
        };
        self.parts[part].view = Some(view);
        view
    }

    fn add_view(&mut self, key: ViewKey<'a>) -> usize {
        let mut slots = self.table.slots_of(self.state, key.nodes);
        if key.lab.is_some() {
            slots.retain(|&slot| self.table.node(slot).inventory.lab.as_deref() == key.lab);
        }
        self.views.push(PartitionView::new(&self.table, slots));
        self.view_keys.push(key);
        self.views.len() - 1
    }

    pub(crate) fn request_of(&self, job: &'a Job, part: usize) -> ResourceRequest<'a> {
        let access = self.reserved.access(self.state, job, self.now).unwrap_or_default();
        let barred = self.reserved.barred(self.state, job, self.now);
        let partition = self.parts[part].partition;
        let request = match self.tried_size {
            Some(size) => ResourceRequest::as_submitted(self.state, job, partition, self.now).with_size(size),
            None => ResourceRequest::new(self.state, job, partition, self.now),
        };
        request.restricted(access, barred)
    }

    /// Returns the shape of a job that must run on the node of this name.
    pub(crate) fn shape_on_node(&mut self, job: &'a Job, part: usize, name: &'a String) -> usize {
        let view = self.view_of(part);
        let request = ResourceRequest { node_list: std::slice::from_ref(name), ..self.request_of(job, part) };
        self.shape_for(view, request)
    }

    /// Returns the shape of a job without preferences. `set` is one of its [`crate::request::feature_sets_of`].
    pub(crate) fn shape_of(&mut self, job: &'a Job, part: usize, set: Option<&'a [Vec<String>]>) -> usize {
        self.shape_with(job, part, Preference::default(), set)
    }

    pub(crate) fn shape_with(
        &mut self,
        job: &'a Job,
        part: usize,
        preference: Preference<'a>,
        set: Option<&'a [Vec<String>]>,
    ) -> usize {
        let view = self.view_of(part);
        let mut request = self.request_of(job, part);
        if preference.restores {
            request.demand.need = request.demand.need.with_checkpoint_of(job);
            request.nodes_wanted = request.nodes_min;
            request.nodes_max = request.nodes_max.min(request.nodes_min);
        }
        if let Some(to_save) = preference.to_save {
            request.to_save = to_save;
            // A job that is spread over several nodes cannot be saved at all.
            request.nodes_max = request.nodes_max.min(1);
        }
        if let Some(name) = preference.node {
            request.node_list = std::slice::from_ref(name);
        }
        request.prefer = preference.features;
        request.demand.need.gpus.memory_max = preference.gpu_memory_max;
        request.demand.need.ground.only_apart |= preference.only_apart;
        // All of the job's nodes must have the same set, so this one replaces the alternatives.
        if let Some(set) = set {
            request.demand.need.feature_sets = set;
        }
        self.shape_avoiding_failures(job, view, request).unwrap_or_else(|| self.shape_for(view, request))
    }

    /// Returns a shape without the nodes on which the job's restore has failed, if the other nodes could run the job.
    ///
    /// If they could not, the job tries the same nodes again rather than waiting for ever.
    fn shape_avoiding_failures(&mut self, job: &'a Job, view: usize, request: ResourceRequest<'a>) -> Option<usize> {
        let failed_on = job.moved.as_ref()?.failed_on.as_slice();
        if failed_on.is_empty() {
            return None;
        }
        let shape = self.shape_for(view, ResourceRequest { failed_on, ..request });
        let idle = NodeTable::idle(self.state, Node::takes_jobs);
        pick_in(&idle, &self.views[view], None, &self.shapes[shape], TimeWindow::AT_REST, &mut self.work)?;
        Some(shape)
    }

    pub(crate) fn shape_for(&mut self, view: usize, request: ResourceRequest<'a>) -> usize {
        if let Some(&shape) = self.shape_numbers.get(&(view, request)) {
            return shape;
        }
        let shape = self.shapes.len();
        self.shapes.push(JobShape::new(self.state, &self.table, &self.views[view], &self.reserved, request));
        self.shape_numbers.insert((view, request), shape);
        shape
    }
}
