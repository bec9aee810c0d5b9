//! Decides whether the cluster accepts a job's request.
//!
//! A request is refused if it could never run: because of its partitions, its reservation or its account, or because no
//! set of nodes could hold it even if all were free. The order of the checks decides which refusal a user sees.
//!
//! A job with several partitions and no `--time` takes its limit from the first, shortened to the maximum of the one in
//! which it starts. With a checkpoint, it waits for a partition that allows the whole limit, if such a one is up.

use std::collections::BTreeSet;

use super::{depend::admit_dependency, depot::admit_sealing, idle_fit::fits_when_idle, license::admit_licenses};
use crate::{
    Refusal, State, TimeLimit,
    accounting::policy::ResolvedCharge,
    job::{Owner, Reason},
    need::{MemoryNeed, NodeRequirements},
    node::Node,
    partition::Partition,
    settings::PartitionCheck,
    spec::{GresRequest, JobSpec},
    version,
};

impl State {
    /// Returns the time limit that [`crate::Command::Submit`] would give this request, or the refusal.
    pub fn would_accept(&self, owner: &Owner, spec: &JobSpec) -> Result<TimeLimit, Refusal> {
        if self.jobs.len() >= self.settings.max_job_count as usize {
            return Err(Refusal::QueueFull);
        }
        if let Some(dependency) = &spec.dependency {
            admit_dependency(self, None, dependency)?;
        }
        self.admit_resumption(owner.uid, spec)?;
        let limit = self.admit_request(owner, spec, spec.array.as_ref().map_or(1, |array| array.tasks.len()))?;
        if self.entry_version() >= version::REQUEST_RULES {
            self.admit_times(spec, limit)?;
        }
        Ok(limit)
    }

    /// Refuses a `--time-min` that no limit could satisfy, and a deadline that the job would miss even if it started
    /// as early as it may.
    fn admit_times(&self, spec: &JobSpec, limit: TimeLimit) -> Result<(), Refusal> {
        if let Some(time_min) = spec.time_min {
            let is_allowed = self.requested_partitions(spec).any(|partition| time_min <= partition.max_time);
            if time_min > limit || !is_allowed {
                return Err(Refusal::TimeMin);
            }
        }
        let Some(deadline) = spec.deadline else { return Ok(()) };
        let start = spec.begin.map_or(self.now(), |begin| begin.max(self.now()));
        // Clients state deadlines in whole seconds.
        match spec.time_min.unwrap_or(limit).end_after(start) {
            Some(end) if end.as_s() <= deadline.as_s() => Ok(()),
            _ => Err(Refusal::TimeLimit),
        }
    }

    /// Decides whether a user may ask for `spec`, in a submission or by a later change, and returns its time limit.
    ///
    /// `new_jobs` is the number of jobs that the limits do not count yet.
    pub(super) fn admit_request(&self, owner: &Owner, spec: &JobSpec, new_jobs: u64) -> Result<TimeLimit, Refusal> {
        // An unknown partition is reported rather than an unknown account.
        let partitions_known = spec.partitions.iter().all(|name| self.partition(name).is_some());
        let charged = if partitions_known { self.charged(owner, spec)? } else { None };
        let limit = admit_resources(self, owner, spec)?;
        if let Some(check) = self.settings.enforce_partition_limits {
            admit_partition_limits(self, owner, spec, charged.as_ref(), check)?;
        }
        let Some(charged) = charged else { return Ok(limit) };
        self.admit_charge(charged.charge, owner, spec, new_jobs)?;
        Ok(self.within_max_wall(limit, charged.charge, owner.uid, spec))
    }
}

/// Checks everything but accounting, and returns the time limit in the first partition that accepts the job.
pub(super) fn admit_resources(state: &State, owner: &Owner, spec: &JobSpec) -> Result<TimeLimit, Refusal> {
    spec.check_training()?;
    spec.check_gpus_min()?;
    let smallest = spec.with_fewest_gpus();
    let spec = smallest.as_ref().unwrap_or(spec);
    spec.check_rehearsal()?;
    admit_array(state, spec)?;
    admit_licenses(state, spec)?;
    admit_features(state, spec)?;
    if let Some(name) = spec.reservation.as_deref() {
        let reservation = state.reservation(name).ok_or(Refusal::Reservation)?;
        if !reservation.admits(owner.uid, spec.account.as_deref()) {
            return Err(Refusal::ReservationAccess);
        }
    }
    if spec.partitions.is_empty() {
        let partition = state.default_partition().ok_or(Refusal::NoDefaultPartition)?;
        return admit_to_partition(state, owner, spec, partition);
    }
    // All of the partitions must exist, and one of them must accept the job.
    let mut first_limit = None;
    let mut first_refusal = None;
    for name in &spec.partitions {
        let partition = state.partition(name).ok_or(Refusal::UnknownPartition)?;
        match admit_to_partition(state, owner, spec, partition) {
            Ok(limit) => first_limit = first_limit.or(Some(limit)),
            Err(refusal) => first_refusal = first_refusal.or(Some(refusal)),
        }
    }
    first_limit.ok_or(first_refusal.unwrap_or(Refusal::UnknownPartition))
}

/// Removes the partitions that take no submissions from a request, so that the job cannot start in one that is being
/// drained. A request that has no others stays as it is, to be refused.
pub(super) fn drop_closed_partitions(state: &State, spec: &mut JobSpec) {
    let is_kept = |name: &String| state.partition(name).is_none_or(|partition| partition.takes_submissions());
    if spec.partitions.iter().any(is_kept) {
        spec.partitions.retain(is_kept);
    }
}

/// Refuses a job that would wait for ever because of the limits of its partitions.
fn admit_partition_limits(
    state: &State,
    owner: &Owner,
    spec: &JobSpec,
    charged: Option<&ResolvedCharge>,
    check: PartitionCheck,
) -> Result<(), Refusal> {
    let mut partitions: Vec<_> = spec.partitions.iter().filter_map(|name| state.partition(name)).collect();
    if partitions.is_empty() {
        partitions.extend(state.default_partition());
    }
    partitions.retain(|partition| partition.takes_submissions());
    let mut first_refusal = None;
    for partition in partitions {
        match admit_within_limits(owner, spec, charged, partition) {
            Ok(()) if check == PartitionCheck::Any && admit_to_partition(state, owner, spec, partition).is_ok() => {
                return Ok(());
            }
            Ok(()) => {}
            Err(refusal) => first_refusal = first_refusal.or(Some(refusal)),
        }
    }
    first_refusal.map_or(Ok(()), Err)
}

fn admit_within_limits(
    owner: &Owner,
    spec: &JobSpec,
    charged: Option<&ResolvedCharge>,
    partition: &Partition,
) -> Result<(), Refusal> {
    partition.check_access(owner, spec)?;
    match partition.exceeded_limit(spec, time_limit_in(partition, spec)) {
        None => {}
        Some(Reason::MaxMemPerLimit) => return Err(Refusal::Memory),
        Some(Reason::PartitionTimeLimit) => return Err(Refusal::TimeLimit),
        Some(_) => return Err(Refusal::NodeCount),
    }
    if !partition.takes_account(charged.map_or(&spec.account, |charged| &charged.account).as_deref()) {
        return Err(Refusal::Account);
    }
    if !partition.takes_qos(charged.map_or(&spec.qos, |charged| &charged.qos).as_deref()) {
        return Err(Refusal::Qos);
    }
    Ok(())
}

fn time_limit_in(partition: &Partition, spec: &JobSpec) -> TimeLimit {
    spec.time_limit.or(partition.default_time).unwrap_or(partition.max_time)
}

fn admit_array(state: &State, spec: &JobSpec) -> Result<(), Refusal> {
    let Some(array) = &spec.array else { return Ok(()) };
    let size = state.settings.max_array_size;
    let fits = array.tasks.last().is_some_and(|last| last < size) && array.tasks.len() <= u64::from(size);
    if fits { Ok(()) } else { Err(Refusal::Array) }
}

/// Refuses features that no node has, and features for the script's node that the job as a whole does not ask for.
fn admit_features(state: &State, spec: &JobSpec) -> Result<(), Refusal> {
    // A cluster without nodes accepts any required feature, since its nodes may still register.
    let has_nodes = state.nodes().next().is_some();
    if has_nodes && !required_features(spec).all(|feature| cluster_has_feature(state, feature)) {
        return Err(Refusal::Feature);
    }
    if !spec.prefer.iter().all(|feature| cluster_has_feature(state, feature)) {
        return Err(Refusal::Prefer);
    }
    for feature in &spec.batch_features {
        if !required_features(spec).any(|required| required == feature) {
            return Err(Refusal::BatchFeatures);
        }
    }
    Ok(())
}

fn required_features(spec: &JobSpec) -> impl Iterator<Item = &String> {
    spec.features.iter().chain(spec.feature_sets.iter().flatten())
}

fn cluster_has_feature(state: &State, feature: &str) -> bool {
    state.nodes().any(|node| node.inventory.has_feature(feature))
}

fn cluster_has_gres(state: &State, request: &GresRequest) -> bool {
    state.nodes().any(|node| node.inventory.gres.iter().any(|gres| gres.name == request.name))
}

impl Partition {
    /// Refuses a user to whom the partition is closed, and a job without the reservation that it requires.
    pub fn check_access(&self, owner: &Owner, spec: &JobSpec) -> Result<(), Refusal> {
        let root = owner.uid == 0;
        if (self.root_only && !root) || (self.no_root && root) {
            return Err(Refusal::PartitionAccess);
        }
        if self.needs_reservation && spec.reservation.is_none() {
            return Err(Refusal::PartitionAccess);
        }
        if !root && !self.takes_groups(owner.gid, &owner.groups) {
            return Err(Refusal::PartitionGroup);
        }
        Ok(())
    }
}

/// Checks a request against one partition, and returns the time limit that it would have there.
fn admit_to_partition(
    state: &State,
    owner: &Owner,
    spec: &JobSpec,
    partition: &Partition,
) -> Result<TimeLimit, Refusal> {
    if !partition.takes_submissions() {
        return Err(Refusal::PartitionInactive);
    }
    partition.check_access(owner, spec)?;
    for name in spec.node_list.iter().chain(&spec.exclude) {
        if state.node_named(name).is_none() {
            return Err(Refusal::UnknownNodeName { name: name.clone() });
        }
    }
    admit_sealing(state, spec, partition)?;
    let limit = time_limit_in(partition, spec);
    if limit == TimeLimit::Seconds(0) {
        return Err(Refusal::TimeLimit);
    }
    if spec.common_sets().next().is_none() {
        admit_to_nodes(state, spec, partition)?;
        return Ok(limit);
    }
    // All nodes must share one of the feature sets, so each set is tried on its own.
    let mut first_refusal = None;
    for set in spec.common_sets() {
        let features = spec.features.iter().chain(set).cloned().collect();
        let with_set = JobSpec { features, feature_sets: Vec::new(), features_same: false, ..spec.clone() };
        match admit_to_nodes(state, &with_set, partition) {
            Ok(()) => return Ok(limit),
            Err(refusal) => first_refusal = first_refusal.or(Some(refusal)),
        }
    }
    Err(first_refusal.unwrap_or(Refusal::NodeConfigUnavailable))
}

/// Refuses a request that no set of the partition's nodes could run, even if all were free. A partition whose nodes
/// have not registered yet refuses nothing, and a held job need not fit yet.
fn admit_to_nodes(state: &State, spec: &JobSpec, partition: &Partition) -> Result<(), Refusal> {
    admit_amounts(state, spec, partition)?;
    let must_fit =
        state.entry_version() >= version::REQUEST_RULES && !spec.hold && state.nodes_of(partition).next().is_some();
    let folder = state.folder_need(spec);
    if !must_fit || fits_when_idle(state, spec, partition, folder) {
        return Ok(());
    }
    if folder.is_none() || !fits_when_idle(state, spec, partition, None) {
        return Err(Refusal::NodeConfigUnavailable);
    }
    let other_copies = if spec.desk.is_some() { "" } else { "; or name nodes that have a copy with -w" };
    let why = format!(
        "{}, which cannot run this job in partition {}: {}{other_copies}",
        spec.whereabouts(),
        partition.name,
        spec.ways_to_other_machines()
    );
    Err(Refusal::Sealing { why })
}

/// Refuses a request for more of one resource than the partition's nodes have, with a refusal that names the resource.
fn admit_amounts(state: &State, spec: &JobSpec, partition: &Partition) -> Result<(), Refusal> {
    let fit = PartitionFit { state, spec, partition, excluded: spec.exclude.iter().map(String::as_str).collect() };
    if fit.first_nodes_suffice() {
        return Ok(());
    }
    if partition.no_nodes {
        return Err(Refusal::NodeConfigUnavailable);
    }
    let node_count = state.nodes_of(partition).count() as u32;
    if node_count == 0 {
        return Ok(());
    }
    let nodes_min = spec.nodes_min();
    if spec.nodes_max.is_some_and(|max| max < nodes_min) {
        return Err(Refusal::NodeCount);
    }
    let gres_lists = [&spec.gres, &spec.gres_total, &spec.gres_per_task, &spec.gres_per_socket];
    let is_waived = |request: &GresRequest| request.count == 0 && state.entry_version() >= version::REQUEST_RULES;
    if !gres_lists.into_iter().flatten().all(|request| is_waived(request) || cluster_has_gres(state, request)) {
        return Err(Refusal::Gres);
    }
    // A held job need not fit yet: before its release, its request may change or nodes may be added.
    if spec.hold {
        return Ok(());
    }
    if nodes_min > node_count {
        return Err(Refusal::NodeConfigUnavailable);
    }
    // The last check would refuse these three cases too. They come first so that the refusal names what is lacking.
    if !fit.has_enough_nodes(|node| memory_fits(spec, node, 1)) {
        return Err(Refusal::Memory);
    }
    let cpus_min = spec.mincpus.unwrap_or(0).max(if spec.overcommit { 0 } else { spec.cpus_per_task() });
    if !fit.has_enough_nodes(|node| node.inventory.cpus >= cpus_min) {
        return Err(Refusal::CpusPerNode);
    }
    if !fit.has_enough_nodes(|node| spec.layout.fits(&node.inventory)) {
        return Err(Refusal::Layout);
    }
    if !fit.has_total_gres() || !fit.largest_nodes_suffice() {
        return Err(Refusal::NodeConfigUnavailable);
    }
    Ok(())
}

/// Compares a request with the nodes of a partition, as if they were all free.
struct PartitionFit<'a> {
    state: &'a State,
    spec: &'a JobSpec,
    partition: &'a Partition,
    /// The nodes of `--exclude`. This is a set because it is searched for each node and may name almost all of them.
    excluded: BTreeSet<&'a str>,
}

impl PartitionFit<'_> {
    /// Returns whether the first usable nodes are enough. That is the usual case, and spares a visit to every node.
    fn first_nodes_suffice(&self) -> bool {
        let spec = self.spec;
        let nodes_max = spec.nodes_max.unwrap_or(u32::MAX);
        let cpus_wanted = cpus_wanted(spec);
        // A usable node proves that a generic resource exists only if at least one is requested for each node.
        let proves_gres = spec.gres_of_node(1).all(|(_, _, count)| count > 0) && spec.gres_total.is_empty();
        let mut cpus = 0;
        let mut count = 0;
        for node in self.usable_nodes() {
            count += 1;
            cpus += u64::from(self.cpus_of(node));
            if count > nodes_max {
                return false;
            }
            if count >= spec.nodes_min() && (cpus >= cpus_wanted || spec.overcommit) {
                return proves_gres;
            }
        }
        false
    }

    /// Returns whether there are enough usable nodes, and the largest that the job may take have enough CPUs.
    fn largest_nodes_suffice(&self) -> bool {
        let spec = self.spec;
        let mut cpus: Vec<u64> = self.usable_nodes().map(|node| u64::from(self.cpus_of(node))).collect();
        cpus.sort_unstable_by(|a, b| b.cmp(a));
        let nodes_max = spec.nodes_max.unwrap_or(u32::MAX) as usize;
        let most_cpus: u64 = cpus.iter().take(nodes_max).sum();
        cpus.len() as u32 >= spec.nodes_min() && (most_cpus >= cpus_wanted(spec) || spec.overcommit)
    }

    /// Returns whether the usable nodes together have the generic resources that are requested for the whole job.
    fn has_total_gres(&self) -> bool {
        self.spec.gres_total.iter().all(|wanted| {
            let counts = self.usable_nodes().map(|node| node.gres_count(&wanted.name, wanted.kind.as_deref()));
            counts.map(u64::from).sum::<u64>() >= u64::from(wanted.count)
        })
    }

    /// Returns whether at least as many nodes pass `test` as the job needs.
    fn has_enough_nodes(&self, test: impl Fn(&Node) -> bool) -> bool {
        self.state.nodes_of(self.partition).filter(|node| test(node)).count() as u32 >= self.spec.nodes_min()
    }

    /// Returns the CPUs of a node that the partition's jobs may hold.
    fn cpus_of(&self, node: &Node) -> u32 {
        node.inventory.cpus.min(self.partition.max_cpus_per_node.unwrap_or(u32::MAX))
    }

    fn usable_nodes(&self) -> impl Iterator<Item = &Node> {
        self.state.nodes_of(self.partition).map(|node| &**node).filter(|node| self.is_usable(node))
    }

    /// Returns whether a node could run the smallest share of the job.
    fn is_usable(&self, node: &Node) -> bool {
        let spec = self.spec;
        let cpus = if spec.exclusive { node.inventory.cpus } else { spec.cpus_on_one_node_min() };
        let takes_whole_node = spec.exclusive || self.partition.exclusive;
        // As with CPUs, a node must have the generic resources for all tasks of `--ntasks-per-node`.
        let counts_all_tasks = self.state.entry_version() >= version::REQUEST_RULES;
        let tasks = if counts_all_tasks { spec.ntasks_per_node.unwrap_or(1).max(1) } else { 1 };
        memory_fits(spec, node, cpus)
            && (!takes_whole_node || self.cpus_of(node) == node.inventory.cpus)
            && NodeRequirements::new(spec).at_version(self.state.entry_version()).admits(&node.inventory)
            && self.cpus_of(node) >= spec.cpus_on_one_node_min()
            && !self.excluded.contains(node.name.as_str())
            && spec.gres_of_node(tasks).all(|(name, kind, count)| node.gres_count(name, kind) >= count)
    }
}

fn cpus_wanted(spec: &JobSpec) -> u64 {
    u64::from(spec.tasks()) * u64::from(spec.cpus_per_task())
}

fn memory_fits(spec: &JobSpec, node: &Node, cpus: u32) -> bool {
    MemoryNeed::least(spec, &node.inventory, cpus) <= node.inventory.memory
}
