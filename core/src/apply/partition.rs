//! Creating, changing and deleting a partition.

use super::Applying;
use crate::{
    MemoryMib, Refusal, State,
    accounting::PreemptMode,
    authz::decide,
    command::{Act, Identity, PartitionChange},
    machine::is_name,
    partition::{MemoryLimit, Partition, PartitionState},
};

impl Applying<'_> {
    pub(super) fn create_partition(
        &mut self,
        who: &Identity,
        act: &Act,
        name: &str,
        how: &PartitionChange,
    ) -> Result<u32, Refusal> {
        decide(self.state, who, act, None)?;
        if self.state.partition(name).is_some() {
            return Err(Refusal::RecordExists { what: format!("a partition named {name}") });
        }
        if !is_name(name) || name.eq_ignore_ascii_case("default") {
            return Err(Refusal::Invalid { what: "the partition's name".to_owned() });
        }
        let rank = self.state.partitions().map(|one| one.rank.saturating_add(1)).max().unwrap_or(0);
        let empty =
            Partition { is_default: false, no_nodes: true, by_command: true, rank, ..Partition::all_nodes(name) };
        self.put_changed(empty, how)
    }

    pub(super) fn delete_partition(&mut self, who: &Identity, act: &Act, name: &str) -> Result<u32, Refusal> {
        decide(self.state, who, act, None)?;
        self.drop_partition(name).map(|()| 1)
    }

    /// Deletes the partitions that the configuration had and names no longer. One that is in use takes no more jobs.
    pub(super) fn drop_unnamed(&mut self, named: &[Partition]) {
        let is_gone = |one: &Partition| !one.by_command && named.iter().all(|named| named.name != one.name);
        let gone: Vec<Partition> =
            self.state.partitions().filter(|one| is_gone(one)).map(|one| (**one).clone()).collect();
        for partition in gone {
            if self.drop_partition(&partition.name).is_err() {
                self.put_partition(Partition { state: PartitionState::Drain, ..partition });
            }
        }
    }

    fn drop_partition(&mut self, name: &str) -> Result<(), Refusal> {
        let state = &*self.state;
        state.partition(name).ok_or(Refusal::UnknownPartition)?;
        let has_jobs =
            state.jobs().filter(|job| !job.is_over()).any(|job| state.used_by(job).any(|one| one.name == name));
        if has_jobs || state.reservations().any(|one| one.partition.as_deref() == Some(name)) {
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
        how: &PartitionChange,
    ) -> Result<u32, Refusal> {
        decide(self.state, who, act, None)?;
        let partition = self.state.partition(name).ok_or(Refusal::UnknownPartition)?;
        self.put_changed((**partition).clone(), how)
    }

    fn put_changed(&mut self, mut changed: Partition, how: &PartitionChange) -> Result<u32, Refusal> {
        if let Some(qos) = &how.qos {
            changed.qos = Some(qos.to_lowercase()).filter(|qos| !qos.is_empty());
            changed.qos.iter().try_for_each(|qos| self.state.book.qos_named(qos).map(drop)).ok_or(Refusal::Qos)?;
        }
        changed.nodes = nodes(self.state, &changed, how)?;
        changed.no_nodes &= changed.nodes.is_empty() && how.nodes.is_none();
        changed.state = how.state.unwrap_or(changed.state);
        changed.max_time = how.max_time.unwrap_or(changed.max_time);
        changed.default_time = how.default_time.or(changed.default_time);
        changed.is_default = how.is_default.unwrap_or(changed.is_default);
        changed.min_nodes = how.min_nodes.or(changed.min_nodes);
        changed.max_nodes = how.max_nodes.or(changed.max_nodes).filter(|most| *most != u32::MAX);
        changed.priority_tier = how.priority_tier.or(changed.priority_tier);
        changed.priority_job_factor = how.priority_job_factor.or(changed.priority_job_factor);
        changed.hidden = how.hidden.unwrap_or(changed.hidden);
        changed.root_only = how.root_only.unwrap_or(changed.root_only);
        changed.exclusive = how.exclusive.unwrap_or(changed.exclusive);
        changed.no_root = how.no_root.unwrap_or(changed.no_root);
        changed.needs_reservation = how.needs_reservation.unwrap_or(changed.needs_reservation);
        changed.seals = how.seals.unwrap_or(changed.seals);
        changed.for_gpus = how.for_gpus.unwrap_or(changed.for_gpus);
        changed.checkpoint = how.checkpoint.or(changed.checkpoint);
        changed.grace_s = how.grace_s.or(changed.grace_s);
        changed.preempt_mode = how.preempt_mode.or(changed.preempt_mode).filter(|mode| *mode != PreemptMode::Cluster);
        changed.billing = how.billing.clone().or(changed.billing).filter(|billing| !billing.0.is_empty());
        let lists = [
            (&mut changed.allow_accounts, &how.allow_accounts),
            (&mut changed.deny_accounts, &how.deny_accounts),
            (&mut changed.allow_qos, &how.allow_qos),
            (&mut changed.deny_qos, &how.deny_qos),
        ];
        for (list, new) in lists {
            if let Some(new) = new {
                list.clone_from(new);
            }
        }
        if let Some(groups) = &how.allow_groups {
            changed.allow_groups.clone_from(groups);
        }
        if let Some(limit) = how.max_mem {
            changed.max_mem = Some(limit).filter(|limit| limit.memory() != MemoryMib(0));
        }
        if let Some(memory) = how.def_mem {
            (changed.def_mem_per_node, changed.def_mem_per_cpu) = match memory {
                MemoryLimit::PerNode(memory) => (Some(memory).filter(|memory| memory.0 > 0), None),
                MemoryLimit::PerCpu(memory) => (None, Some(memory).filter(|memory| memory.0 > 0)),
            };
        }
        self.put_partition(changed);
        Ok(1)
    }
}

/// The partition's nodes after a change; none for all nodes.
fn nodes(state: &State, partition: &Partition, how: &PartitionChange) -> Result<Vec<String>, Refusal> {
    let named = how.nodes.iter().flatten().chain(&how.nodes_add).chain(&how.nodes_remove);
    if let Some(unknown) = named.into_iter().find(|name| state.node_named(name).is_none()) {
        return Err(Refusal::UnknownNodeName { name: unknown.clone() });
    }
    let mut nodes = how.nodes.clone().unwrap_or_else(|| partition.nodes.clone());
    if how.nodes_add.is_empty() && how.nodes_remove.is_empty() {
        return Ok(nodes);
    }
    if nodes.is_empty() && !partition.no_nodes {
        // It has all of them: there is nothing to add, and what is left after some are taken away has to be named.
        if how.nodes_remove.is_empty() {
            return Ok(nodes);
        }
        nodes = state.nodes().map(|node| node.name.clone()).collect();
    }
    let new = how.nodes_add.iter().filter(|name| !nodes.contains(name)).cloned().collect::<Vec<_>>();
    nodes.extend(new);
    nodes.retain(|name| !how.nodes_remove.contains(name));
    if nodes.is_empty() { Err(Refusal::NoNodesLeft) } else { Ok(nodes) }
}
