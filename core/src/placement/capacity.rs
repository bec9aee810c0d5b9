//! The number of nodes that a job may have, and whether some of a set of nodes can hold it together.

use std::cmp::Reverse;

use crate::{partition::Partition, spec::JobSpec};

/// The tasks and devices of a job that nodes can hold, or that the job needs in total.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Capacity {
    pub tasks: u64,
    /// Devices of the first entry of [`JobSpec::gres_total`].
    pub gres: u64,
}

impl Capacity {
    /// Returns what `nodes` can hold together.
    pub fn sum(nodes: impl IntoIterator<Item = Self>) -> Self {
        nodes.into_iter().fold(Self::default(), Self::plus)
    }

    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self { tasks: self.tasks.saturating_add(other.tasks), gres: self.gres.saturating_add(other.gres) }
    }

    /// Returns what is still needed after `other`.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        Self { tasks: self.tasks.saturating_sub(other.tasks), gres: self.gres.saturating_sub(other.gres) }
    }

    /// Returns the smaller of each amount.
    #[must_use]
    pub(crate) fn least(self, other: Self) -> Self {
        Self { tasks: self.tasks.min(other.tasks), gres: self.gres.min(other.gres) }
    }

    #[must_use]
    pub(crate) fn times(self, count: usize) -> Self {
        Self { tasks: self.tasks.saturating_mul(count as u64), gres: self.gres.saturating_mul(count as u64) }
    }

    pub fn covers(self, needed: Self) -> bool {
        self.tasks >= needed.tasks && self.gres >= needed.gres
    }
}

/// Returns the indexes of `count` nodes, or of all if there are fewer, that together cover `needed`.
///
/// The choice is exact if only tasks or only devices are scarce. If both are, three choices are tried: the nodes with
/// the most devices, as few of them as will do; the nodes with the most tasks; and the nodes with the largest share of
/// both. The last one succeeds whenever some nodes could hold equal parts of the job. For the
/// remaining cases, see [`crate::node_search`].
pub fn choose_covering(nodes: &[Capacity], count: usize, needed: Capacity) -> Option<Vec<usize>> {
    let count = count.min(nodes.len());
    // A surplus is of no use, so it must not rank a node above one that has enough of both.
    let tasks_of = |index: usize| nodes[index].tasks.min(needed.tasks);
    let gres_of = |index: usize| nodes[index].gres.min(needed.gres);
    let mut by_gres: Vec<usize> = (0..nodes.len()).collect();
    by_gres.sort_by_key(|&index| Reverse((gres_of(index), tasks_of(index))));

    // Each further node is sure to bring one device.
    let mut rich_count = 0;
    let mut rich_gres = 0;
    while rich_count < count && rich_gres + ((count - rich_count) as u64) < needed.gres {
        rich_gres += gres_of(by_gres[rich_count]);
        rich_count += 1;
    }
    let covers = |chosen: &[usize]| Capacity::sum(chosen.iter().map(|&index| nodes[index])).covers(needed);
    for kept in [rich_count, 0] {
        let mut chosen = by_gres.clone();
        chosen[kept..].sort_by_key(|&index| Reverse((tasks_of(index), gres_of(index))));
        chosen.truncate(count);
        if covers(&chosen) {
            return Some(chosen);
        }
    }
    // Both shares are multiplied by the product of the needed amounts, so that they are whole numbers.
    let share_of = |index| tasks_of(index).saturating_mul(needed.gres).min(gres_of(index).saturating_mul(needed.tasks));
    let mut balanced = by_gres;
    balanced.sort_by_key(|&index| Reverse(share_of(index)));
    balanced.truncate(count);
    covers(&balanced).then_some(balanced)
}

impl JobSpec {
    /// Returns the fewest and the most nodes that both the request and the partition allow. The first number exceeds
    /// the second if they contradict each other.
    pub fn node_bounds(&self, partition: &Partition) -> (u32, u32) {
        let fewest = self.nodes_min().max(partition.min_nodes.unwrap_or(1));
        let most = self.nodes_max.unwrap_or(u32::MAX).min(partition.max_nodes.unwrap_or(u32::MAX));
        (fewest, most)
    }

    /// Returns a lower bound on the nodes that the job's tasks need if no node has more than `cpus` CPUs.
    ///
    /// The bound is Slurm's estimate for listings, which rounds down for tasks with several CPUs.
    pub fn nodes_needed(&self, cpus: u32) -> u32 {
        match self.task_slots() {
            Some(tasks) if !self.overcommit => self.within_node_range(self.nodes_for_tasks(tasks, cpus)),
            _ => self.nodes_min(),
        }
    }

    /// Returns what Slurm lists in place of [`Self::nodes_needed`] for a job that has been held since its submission.
    ///
    /// Slurm's estimate then ignores `overcommit` and `cpus_total`, and for plain tasks also the job's most nodes.
    pub fn nodes_needed_while_held(&self, cpus: u32) -> u32 {
        let nodes = self.nodes_for_tasks(self.ntasks.unwrap_or(0), cpus);
        if self.has_plain_tasks() { nodes.max(self.nodes_min()) } else { self.within_node_range(nodes) }
    }

    /// Returns true if each task has one CPU, and the job does not limit the tasks of a node or a core.
    pub fn has_plain_tasks(&self) -> bool {
        self.cpus_per_task() == 1 && self.ntasks_per_node.is_none() && self.layout.ntasks_per_core.is_none()
    }

    fn nodes_for_tasks(&self, tasks: u32, cpus: u32) -> u32 {
        if cpus == 0 {
            return 0;
        }
        match self.ntasks_per_node {
            Some(per_node) => tasks.div_ceil(per_node.max(1)),
            None if self.cpus_per_task() == 1 => tasks.div_ceil(cpus),
            None => tasks / (cpus / self.cpus_per_task()).max(1),
        }
    }

    fn within_node_range(&self, nodes: u32) -> u32 {
        nodes.min(self.nodes_max.unwrap_or(u32::MAX)).max(self.nodes_min())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chosen_nodes_cover_tasks_and_devices() {
        let nodes = [(8, 1), (1, 4), (4, 2), (8, 1)].map(|(tasks, gres)| Capacity { tasks, gres });
        let rows = [
            (2, 16, 0, Some(vec![0, 3])),
            (2, 17, 0, None),
            (2, 1, 6, Some(vec![1, 2])),
            (2, 9, 5, Some(vec![1, 0])),
            (1, 4, 2, Some(vec![2])),
            (2, 9, 6, None),
        ];
        for (count, tasks, gres, expected) in rows {
            assert_eq!(choose_covering(&nodes, count, Capacity { tasks, gres }), expected, "{count} {tasks} {gres}");
        }
    }

    #[test]
    fn nodes_with_an_equal_part_of_both_are_found() {
        let nodes = [(6, 1), (6, 1), (1, 4), (5, 2), (5, 2)].map(|(tasks, gres)| Capacity { tasks, gres });
        assert_eq!(choose_covering(&nodes, 2, Capacity { tasks: 10, gres: 4 }), Some(vec![3, 4]));
    }

    #[test]
    fn tasks_need_as_many_nodes_as_slurm_shows() {
        let rows = [(20, 1, 3), (20, 2, 5), (10, 3, 5), (5, 5, 5), (8, 1, 1), (6, 2, 1), (5, 3, 2), (2, 16, 2)];
        for (tasks, cpus_per_task, nodes) in rows {
            let spec = JobSpec { ntasks: Some(tasks), cpus_per_task: Some(cpus_per_task), ..JobSpec::default() };
            assert_eq!(spec.nodes_needed(8), nodes, "-n{tasks} -c{cpus_per_task}");
        }
        let spec = JobSpec { ntasks: Some(12), cpus_per_task: Some(2), ntasks_per_node: Some(8), ..JobSpec::default() };
        assert_eq!(spec.nodes_needed(8), 2);
    }

    fn twelve_tasks() -> JobSpec {
        JobSpec { ntasks: Some(12), ..JobSpec::default() }
    }

    fn on_one_node(spec: JobSpec) -> JobSpec {
        JobSpec { nodes_min: Some(1), nodes_max: Some(1), ..spec }
    }

    #[test]
    fn held_jobs_need_as_many_nodes_as_slurm_shows() {
        let rows = [
            ("-N1 -n12", on_one_node(twelve_tasks()), 2),
            ("-N1 -n12 -c2", on_one_node(JobSpec { cpus_per_task: Some(2), ..twelve_tasks() }), 1),
            ("-N1 -n12 --ntasks-per-node=4", on_one_node(JobSpec { ntasks_per_node: Some(4), ..twelve_tasks() }), 1),
            ("-O -n12", JobSpec { overcommit: true, ..twelve_tasks() }, 2),
            ("-O -n12 -c2", JobSpec { overcommit: true, cpus_per_task: Some(2), ..twelve_tasks() }, 3),
            ("NumCPUs=12", JobSpec { cpus_total: Some(12), ..JobSpec::default() }, 1),
        ];
        for (case, spec, nodes) in rows {
            assert_eq!(spec.nodes_needed_while_held(8), nodes, "{case}");
        }
    }
}
