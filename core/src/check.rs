//! Checks all invariants of the state. Tests do so after each entry, and the leader at intervals.

use std::collections::BTreeMap;

use thiserror::Error;

use crate::{
    IndexSet, JobId, NodeId, State,
    job::{ArrayRole, Hold, Job, JobState, NodeAlloc},
    mirror::encode,
    node::{GresTaken, NodeAllocation},
    reservation::Reservation,
    run::Run,
    step::Step,
};

/// An invariant that does not hold. This is always a bug in the program, never a fault of its input.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum BrokenInvariant {
    /// A job contradicts itself.
    #[error("job {job}: {what}")]
    Job { job: JobId, what: &'static str },
    /// The resources that a node counts as taken are not those that its jobs hold.
    #[error("node {node}: what is taken is not what its jobs hold")]
    Taken { node: NodeId },
    /// Two jobs have the same CPU or device.
    #[error("node {node}: {what} given twice (job {job})")]
    DoubleBooked {
        node: NodeId,
        /// The later of the jobs.
        job: JobId,
        what: &'static str,
    },
    /// An index differs from the one that is rebuilt from the records.
    #[error("the derived index {index} differs from the records")]
    Index { index: &'static str },
    /// Records of accounting contradict each other.
    #[error("accounting: {what}")]
    Accounting { what: &'static str },
    #[error("more than one default partition")]
    DefaultPartition,
    /// A reservation contradicts itself.
    #[error("reservation {name}: {what}")]
    Reservation { name: String, what: &'static str },
}

impl State {
    /// Checks every invariant, and returns the first that does not hold.
    pub fn check(&self) -> Result<(), BrokenInvariant> {
        if let Some((job, what)) = self.broken_jobs().next() {
            return Err(BrokenInvariant::Job { job: job.id, what });
        }
        self.check_nodes()?;
        self.check_steps()?;
        self.check_indexes()?;
        if let Some(what) = self.book.broken_invariant() {
            return Err(BrokenInvariant::Accounting { what });
        }
        if self.partitions.values().filter(|partition| partition.is_default).count() > 1 {
            return Err(BrokenInvariant::DefaultPartition);
        }
        for (name, reservation) in &self.reservations {
            if let Some(what) = reservation_fault(name, reservation) {
                return Err(BrokenInvariant::Reservation { name: name.clone(), what });
            }
        }
        Ok(())
    }

    /// Returns each job that contradicts itself, and what is wrong with it.
    pub(crate) fn broken_jobs(&self) -> impl Iterator<Item = (&Job, &'static str)> {
        self.jobs.iter().filter_map(|(id, job)| Some((&**job, job_fault(self, *id, job)?)))
    }

    /// Checks that nothing is allocated twice, and that each node counts as taken exactly what its jobs hold.
    fn check_nodes(&self) -> Result<(), BrokenInvariant> {
        let mut expected: BTreeMap<NodeId, NodeAllocation> =
            self.nodes.keys().map(|id| (*id, NodeAllocation::default())).collect();
        for job in self.jobs.values().filter(|job| job.holds_resources()) {
            for alloc in job.run.iter().flat_map(Run::held) {
                let taken = expected.get_mut(&alloc.node).ok_or(BrokenInvariant::Taken { node: alloc.node })?;
                add_disjoint(taken, job, alloc)?;
            }
        }
        for (id, node) in &self.nodes {
            let expected = expected.remove(id).unwrap_or_default();
            let is_as_expected = node.taken.cpus.same_members(&expected.cpus)
                && node.taken.memory == expected.memory
                && node.taken.jobs == expected.jobs
                && node.taken.gres.len() == expected.gres.len()
                && expected.gres.iter().all(|gres| node.gres_taken(&gres.name).same_members(&gres.indexes));
            if !is_as_expected {
                return Err(BrokenInvariant::Taken { node: *id });
            }
        }
        Ok(())
    }

    /// Checks that steps and their counters belong to running jobs.
    fn check_steps(&self) -> Result<(), BrokenInvariant> {
        let mut exclusive_cpus = BTreeMap::new();
        for (&(job, number), step) in &self.steps {
            if let Some(what) = self.step_fault(job, number, step, &mut exclusive_cpus) {
                return Err(BrokenInvariant::Job { job, what });
            }
        }
        match self.step_counts.keys().find(|id| self.job_with_steps(**id).is_none()) {
            Some(job) => Err(BrokenInvariant::Job { job: *job, what: "has a step counter but is not running" }),
            None => Ok(()),
        }
    }

    /// Returns a job if it may have steps. They end when the job's record is written to the history, which waits until
    /// its files are delivered.
    fn job_with_steps(&self, id: JobId) -> Option<&Job> {
        let job = self.jobs.get(&id)?;
        (job.holds_resources() || job.is_returning()).then_some(job)
    }

    /// Says what is wrong with a step, if anything. `exclusive_cpus` collects the CPUs of steps that do not overlap.
    fn step_fault(
        &self,
        job: JobId,
        number: u32,
        step: &Step,
        exclusive_cpus: &mut BTreeMap<(JobId, NodeId), IndexSet>,
    ) -> Option<&'static str> {
        let Some(run) = self.job_with_steps(job).and_then(|job| job.run.as_ref()) else {
            return Some("has a step but is not running");
        };
        if step.number != number {
            return Some("a step is stored under another number");
        }
        if self.step_counts.get(&job).is_some_and(|count| count.next <= number) {
            return Some("a step has a number that was not assigned");
        }
        for alloc in step.allocs.iter().filter(|alloc| alloc.end.is_none()) {
            let job_alloc = run.allocs.iter().find(|held| held.node == alloc.node);
            if !job_alloc.is_some_and(|held| held.cpus.contains_all(&alloc.cpus)) {
                return Some("a step has resources that its job does not have");
            }
            if step.overlap || !step.is_live() {
                continue;
            }
            let taken = exclusive_cpus.entry((job, alloc.node)).or_default();
            if !taken.is_disjoint(&alloc.cpus) {
                return Some("two steps have the same CPU");
            }
            taken.insert_all(&alloc.cpus);
        }
        None
    }

    /// Rebuilds the indexes from the records and compares.
    fn check_indexes(&self) -> Result<(), BrokenInvariant> {
        let mut rebuilt = self.clone();
        rebuilt.index();
        if rebuilt.derived == self.derived { Ok(()) } else { Err(BrokenInvariant::Index { index: "set" }) }
    }

    /// Returns all records as bytes, in a fixed order. Two replicas are equal if their fingerprints are.
    ///
    /// Indexes are left out, because they follow from the records.
    pub fn fingerprint(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.write_fingerprint(&mut |record| bytes.extend(record));
        bytes
    }

    /// Passes [`State::fingerprint`] to `write`, one record at a time.
    pub fn write_fingerprint(&self, write: &mut dyn FnMut(&[u8])) {
        write(&encode(&self.meta));
        write(&encode(&*self.settings));
        write_encoded(write, self.jobs.values());
        write_encoded(write, self.nodes.values());
        write_encoded(write, self.partitions.values());
        write_encoded(write, self.requests.values());
        write_encoded(write, self.array_tallies.values());
        write_encoded(write, self.reservations.values());
        write_encoded(write, self.spent.iter());
        write_encoded(write, self.ledgers.iter());
        write_encoded(write, self.crontabs.iter());
        write_encoded(write, self.depot_catalogs.iter());
        write(&encode(&*self.machines));
        write(&encode(&self.book.view("")));
        write_encoded(write, self.steps.values());
        write_encoded(write, self.step_counts.values());
    }
}

fn write_encoded(write: &mut dyn FnMut(&[u8]), records: impl Iterator<Item = impl minicbor::Encode<()>>) {
    for record in records {
        write(&encode(&record));
    }
}

/// Adds a job's allocation to `taken`, and fails if one of its CPUs or devices is already there.
fn add_disjoint(taken: &mut NodeAllocation, job: &Job, alloc: &NodeAlloc) -> Result<(), BrokenInvariant> {
    // A job that a preemption has suspended keeps its CPUs in its allocation while other jobs use them.
    if !job.lends_cpus() {
        if !taken.cpus.is_disjoint(&alloc.cpus) {
            return Err(BrokenInvariant::DoubleBooked { node: alloc.node, job: job.id, what: "a CPU" });
        }
        taken.cpus.insert_all(&alloc.cpus);
    }
    // The sum is not compared with the node's memory, because a node may register again with less than its jobs hold.
    taken.memory.0 += alloc.memory.0;
    for gres in &alloc.gres {
        match taken.gres.iter_mut().find(|entry| entry.name == gres.name) {
            Some(entry) if entry.indexes.is_disjoint(&gres.indexes) => entry.indexes.insert_all(&gres.indexes),
            Some(_) => return Err(BrokenInvariant::DoubleBooked { node: alloc.node, job: job.id, what: "a device" }),
            None => taken.gres.push(GresTaken { name: gres.name.clone(), indexes: gres.indexes.clone() }),
        }
    }
    taken.jobs.push(job.id);
    Ok(())
}

/// Says what is wrong with the reservation that is stored under `name`, if anything.
fn reservation_fault(name: &str, reservation: &Reservation) -> Option<&'static str> {
    first_broken([
        ("is stored under another name", reservation.name == name),
        ("ends before it starts", reservation.start < reservation.end),
        ("has no nodes", !reservation.nodes.is_empty()),
        ("has no users or accounts", !reservation.uids.is_empty() || !reservation.accounts.is_empty()),
    ])
}

/// Returns the complaint of the first rule that does not hold. Each rule is a complaint and whether the rule holds.
pub(crate) fn first_broken(rules: impl IntoIterator<Item = (&'static str, bool)>) -> Option<&'static str> {
    rules.into_iter().find(|(_, holds)| !holds).map(|(complaint, _)| complaint)
}

/// Returns whether a node has yet to end a part of the job or, if the job has ended or is leaving its nodes, of one
/// of its other components.
fn awaits_a_node(state: &State, job: &Job) -> bool {
    if job.has_parts_left() {
        return true;
    }
    let Some(het) = job.het else { return false };
    (job.state.is_final() || job.is_departing())
        && state.components_of(het.leader).any(|component| component.has_parts_left())
}

fn job_fault(state: &State, id: JobId, job: &Job) -> Option<&'static str> {
    let held = job.hold != Hold::None;
    let pending = job.state == JobState::Pending;
    let rules = [
        ("is stored under another id", job.id == id),
        ("has an id that was not assigned", (job.id_round, id) < (state.meta.id_round, state.meta.next_job)),
        (
            "is running without resources",
            !matches!(job.state, JobState::Running | JobState::Suspended) || job.holds_resources(),
        ),
        (
            "has a state that disagrees with its suspension time",
            job.state.is_final()
                || (job.state == JobState::Suspended)
                    == job.suspension.is_some_and(|suspension| suspension.since.is_some()),
        ),
        ("runs on CPUs that it has lent", job.state != JobState::Running || !job.lends_cpus()),
        ("is pending but holds resources", !pending || !job.holds_resources()),
        ("has a state that disagrees with its end time", job.state.is_final() == job.ended.is_some()),
        ("has a hold that disagrees with its priority", !pending || held == (job.priority == 0)),
        (
            "has a record of trainings that disagrees with its options",
            job.training.is_some() == (job.spec.saves_training() && job.attempt.0 > 0),
        ),
        ("saves its training but may not start again", job.spec.check_training().is_ok()),
        ("has a run but no attempt", job.run.is_none() || job.attempt.0 > 0),
        ("is ordered to end but holds no resources", job.end_order.is_none() || job.holds_resources()),
        (
            "has ended, and its nodes were not told",
            !job.is_completing() || job.end_order.is_some() || job.is_returning(),
        ),
        (
            "holds resources but has no part left on any node",
            !job.holds_resources() || !job.has_containers() || awaits_a_node(state, job),
        ),
        ("holds resources while it has a dependency", !job.holds_resources() || job.dependency.is_none()),
        (
            "has a dependency without conditions",
            job.dependency.as_ref().is_none_or(|dependency| !dependency.conditions.is_empty()),
        ),
        ("is an empty array", !matches!(&job.array, Some(ArrayRole::Waiting { tasks }) if tasks.is_empty())),
        (
            "is a waiting array but holds resources",
            !matches!(&job.array, Some(ArrayRole::Waiting { .. })) || !job.holds_resources(),
        ),
    ];
    first_broken(rules)
}
