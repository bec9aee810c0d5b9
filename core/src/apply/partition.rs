//! Creates, changes and deletes partitions.

use super::Applier;
use crate::{
    MemoryMib, Refusal, Shared, State,
    accounting::PreemptMode,
    authz::decide,
    change::{set, set_some},
    command::{Act, Identity, PartitionChange},
    machine::is_name,
    partition::{MemoryLimit, Partition},
};

impl Applier<'_> {
    pub(super) fn create_partition(
        &mut self,
        who: &Identity,
        act: &Act,
        name: &str,
        change: &PartitionChange,
    ) -> Result<u32, Refusal> {
        decide(self.state, who, act, None)?;
        if self.state.partition(name).is_some() {
            return Err(Refusal::RecordExists { what: format!("a partition named {name}") });
        }
        // In Slurm, `PartitionName=DEFAULT` sets the defaults of other partitions.
        if !is_name(name) || name.eq_ignore_ascii_case("default") {
            return Err(Refusal::Invalid { what: "the partition's name".to_owned() });
        }
        let rank = self.state.partitions().map(|partition| partition.rank.saturating_add(1)).max().unwrap_or(0);
        let empty =
            Partition { is_default: false, no_nodes: true, by_command: true, rank, ..Partition::all_nodes(name) };
        self.change_partition(empty, change)
    }

    pub(super) fn delete_partition(&mut self, who: &Identity, act: &Act, name: &str) -> Result<u32, Refusal> {
        decide(self.state, who, act, None)?;
        self.remove_partition(name).map(|()| 1)
    }

    /// Removes a partition, unless a reservation or a job that is not over uses it.
    pub(super) fn remove_partition(&mut self, name: &str) -> Result<(), Refusal> {
        let state = &*self.state;
        if state.partition(name).is_none() {
            return Err(Refusal::UnknownPartition);
        }
        let has_jobs =
            state.jobs().any(|job| !job.is_over() && state.partitions_used_by(job).any(|used| used.name == name));
        if has_jobs || state.reservations().any(|reservation| reservation.partition.as_deref() == Some(name)) {
            return Err(Refusal::RecordInUse { what: format!("partition {name}") });
        }
        self.state.partitions.remove(name);
        self.dirty.partitions.insert(name.to_owned());
        Ok(())
    }

    pub(super) fn update_partition(
        &mut self,
        who: &Identity,
        act: &Act,
        name: &str,
        change: &PartitionChange,
    ) -> Result<u32, Refusal> {
        decide(self.state, who, act, None)?;
        let partition = self.state.partition(name).ok_or(Refusal::UnknownPartition)?;
        self.change_partition((**partition).clone(), change)
    }

    /// Applies a change to `partition`, and stores the result.
    fn change_partition(&mut self, mut partition: Partition, change: &PartitionChange) -> Result<u32, Refusal> {
        if change.checkpoint.is_some_and(|options| !options.suit_a_partition()) {
            let what = "the checkpoint mode training or a total, which only a job can ask for,".to_owned();
            return Err(Refusal::Invalid { what });
        }
        if let Some(qos) = &change.qos {
            let qos = qos.to_lowercase();
            if qos.is_empty() {
                partition.qos = None;
            } else if self.state.book.qos_named(&qos).is_some() {
                partition.qos = Some(qos);
            } else {
                return Err(Refusal::Qos);
            }
        }
        partition.nodes = changed_nodes(self.state, &partition, change)?;
        if !partition.nodes.is_empty() || change.nodes.is_some() {
            partition.no_nodes = false;
        }
        change_access(&mut partition, change);
        change_limits(&mut partition, change);
        change_scheduling(&mut partition, change);
        self.put_partition(partition);
        Ok(1)
    }

    /// Adds or replaces a partition. If it is the default, no other partition remains so.
    pub(super) fn put_partition(&mut self, partition: Partition) {
        let had_qos = self.state.has_partition_qos();
        if partition.is_default {
            let others: Vec<String> =
                self.state.partitions.keys().filter(|name| **name != partition.name).cloned().collect();
            for name in others {
                if let Some(other) = self.state.partitions.get_mut(&name)
                    && other.is_default
                {
                    other.make_mut().is_default = false;
                    self.dirty.partitions.insert(name);
                }
            }
        }
        self.dirty.partitions.insert(partition.name.clone());
        self.state.partitions.insert(partition.name.clone(), Shared::new(partition));
        // Jobs count against the limits of their partition's quality of service, which may have changed.
        if had_qos || self.state.has_partition_qos() {
            self.state.recount();
        }
    }
}

/// Applies the settings that say who may see and use a partition.
fn change_access(partition: &mut Partition, change: &PartitionChange) {
    set(&mut partition.state, &change.state);
    set(&mut partition.is_default, &change.is_default);
    set(&mut partition.hidden, &change.hidden);
    set(&mut partition.root_only, &change.root_only);
    set(&mut partition.no_root, &change.no_root);
    set(&mut partition.needs_reservation, &change.needs_reservation);
    set(&mut partition.allow_accounts, &change.allow_accounts);
    set(&mut partition.deny_accounts, &change.deny_accounts);
    set(&mut partition.allow_qos, &change.allow_qos);
    set(&mut partition.deny_qos, &change.deny_qos);
    set(&mut partition.allow_groups, &change.allow_groups);
}

/// Applies the limits and defaults for the time and the size of jobs.
fn change_limits(partition: &mut Partition, change: &PartitionChange) {
    set(&mut partition.max_time, &change.max_time);
    set_some(&mut partition.default_time, &change.default_time);
    set_some(&mut partition.min_nodes, &change.min_nodes);
    set_some(&mut partition.max_nodes, &change.max_nodes);
    partition.max_nodes.take_if(|max| *max == u32::MAX);
    set_some(&mut partition.max_cpus_per_node, &change.max_cpus_per_node);
    partition.max_cpus_per_node.take_if(|max| *max == u32::MAX);
    set(&mut partition.for_gpus, &change.for_gpus);
    if let Some(limit) = change.max_mem {
        partition.max_mem = (limit.memory() != MemoryMib(0)).then_some(limit);
    }
    if let Some(default) = change.def_mem {
        partition.def_mem_per_node = None;
        partition.def_mem_per_cpu = None;
        match default {
            MemoryLimit::PerNode(MemoryMib(0)) | MemoryLimit::PerCpu(MemoryMib(0)) => {}
            MemoryLimit::PerNode(memory) => partition.def_mem_per_node = Some(memory),
            MemoryLimit::PerCpu(memory) => partition.def_mem_per_cpu = Some(memory),
        }
    }
}

/// Applies the settings that say how jobs are ranked, run, preempted and billed.
fn change_scheduling(partition: &mut Partition, change: &PartitionChange) {
    set_some(&mut partition.priority_tier, &change.priority_tier);
    set_some(&mut partition.priority_job_factor, &change.priority_job_factor);
    set(&mut partition.exclusive, &change.exclusive);
    set(&mut partition.seals, &change.seals);
    set_some(&mut partition.workspace_every_s, &change.workspace_every_s);
    partition.workspace_every_s.take_if(|every_s| *every_s == u64::MAX);
    set_some(&mut partition.checkpoint, &change.checkpoint);
    set_some(&mut partition.grace_s, &change.grace_s);
    set_some(&mut partition.preempt_mode, &change.preempt_mode);
    partition.preempt_mode.take_if(|mode| *mode == PreemptMode::Cluster);
    set_some(&mut partition.billing, &change.billing);
    partition.billing.take_if(|billing| billing.0.is_empty());
}

/// Returns the names of a partition's nodes after a change. An empty list means all nodes, unless `no_nodes` is set.
fn changed_nodes(state: &State, partition: &Partition, change: &PartitionChange) -> Result<Vec<String>, Refusal> {
    for name in change.nodes.iter().flatten().chain(&change.nodes_add).chain(&change.nodes_remove) {
        if state.node_named(name).is_none() {
            return Err(Refusal::UnknownNodeName { name: name.clone() });
        }
    }
    let mut nodes = change.nodes.as_ref().unwrap_or(&partition.nodes).clone();
    if change.nodes_add.is_empty() && change.nodes_remove.is_empty() {
        return Ok(nodes);
    }
    if nodes.is_empty() && !partition.no_nodes {
        // The partition has all nodes, so there is nothing to add. To remove some, the rest have to be listed.
        if change.nodes_remove.is_empty() {
            return Ok(nodes);
        }
        nodes = state.nodes().map(|node| node.name.clone()).collect();
    }
    let added: Vec<String> = change.nodes_add.iter().filter(|name| !nodes.contains(name)).cloned().collect();
    nodes.extend(added);
    nodes.retain(|name| !change.nodes_remove.contains(name));
    if nodes.is_empty() { Err(Refusal::NoNodesLeft) } else { Ok(nodes) }
}
