//! The invariants of a run, one in each file.
//!
//! The functions of this module list those that are checked after every event, after every log entry and at the end of
//! a run. The planner's invariants are checked wherever a plan is made. A check that needs to know the past keeps its
//! observations in the [`Witness`]. Tests match the names of the invariants.

pub mod acknowledged;
pub mod apart;
pub(crate) mod budgets;
pub mod clients;
mod departures;
pub mod ends;
pub mod launches;
pub mod limits;
pub mod live;
pub(crate) mod orphans;
pub mod owner;
pub mod parts;
pub(crate) mod plans;
pub mod progress;
pub mod promises;
pub mod replicas;
pub mod resources;
mod rights;
pub(crate) mod soundness;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use gpun_core::{JobId, NodeId, RequestId, TimeMs};
use gpun_node::{agent::Key, phase::ExitKind};

use crate::{
    message::Ms,
    world::{HEAL_TIME, World},
};

/// A violation of an invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The name of the invariant.
    pub name: &'static str,
    /// A description of the violation.
    pub how: String,
}

impl Violation {
    pub fn new(name: &'static str, how: impl Into<String>) -> Self {
        Self { name, how: how.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\" does not hold: {}", self.name, self.how)
    }
}

/// The observations that the invariants keep between checks. A `usize` is a node's index in the world.
#[derive(Debug, Default)]
pub struct Witness {
    accepted: BTreeMap<RequestId, JobId>,
    taken_ids: BTreeSet<JobId>,
    /// A description of the latest reuse of a job id or a request id.
    reused: Option<String>,
    /// The node of each launch, by attempt and [`Launch::held`](crate::message::Launch::held).
    launched: BTreeMap<(Key, Option<NodeId>), usize>,
    /// How each attempt's script really ended, with its exit code and signal.
    ended: BTreeMap<Key, (ExitKind, (u8, u8))>,
    /// When each attempt's script began, and how long it ran.
    ran: BTreeMap<Key, (Ms, Ms)>,
    /// When the controller last marked each node down.
    given_up: BTreeMap<usize, Ms>,
    /// For each container that the controller does not know of, since when its node has been able to learn that.
    orphans: BTreeMap<(usize, Key), Ms>,
    /// For each container whose job was ordered to end, since when its node has been able to learn that.
    ending: BTreeMap<(usize, Key), Ms>,
    /// Attempts that a preemption has suspended.
    lenders: BTreeSet<Key>,
    /// Attempts whose script exited because a node had sent its part away, with that node's name.
    cut_short: BTreeMap<Key, String>,
    /// The state's count of time after the previous entry.
    latest: TimeMs,
    entries: u64,
    budget: budgets::BudgetWitness,
    rights: rights::RightsWitness,
}

impl Witness {
    /// Records that the log has accepted a submission as `job`.
    pub fn accepted(&mut self, request: RequestId, job: JobId) {
        match self.accepted.get(&request) {
            Some(before) if *before != job => {
                self.reused = Some(format!("one request is {before} and {job}"));
            }
            Some(_) => {}
            None => {
                self.accepted.insert(request, job);
                if !self.taken_ids.insert(job) {
                    self.reused = Some(format!("{job} was given twice"));
                }
            }
        }
    }

    /// Records that the controller has marked a node down.
    pub fn given_up(&mut self, node: usize, now: Ms) {
        self.given_up.insert(node, now);
    }

    /// Records that a script exits because `node` has sent its part away.
    pub(crate) fn cut_short(&mut self, key: Key, node: &str) {
        self.cut_short.entry(key).or_insert_with(|| node.to_owned());
    }

    /// Returns the number of containers that were started.
    pub fn launches(&self) -> u64 {
        self.launched.len() as u64
    }
}

/// Checks the invariants that must hold after every event, and returns the first violation.
pub(crate) fn after_each_event(world: &mut World) -> Result<(), Violation> {
    launches::once(world)?;
    live::only_one(world)?;
    owner::has_his_machine(world)?;
    ends::witness(world);
    resources::once_on_each_node(world)?;
    orphans::only_for_a_while(world)?;
    clients::end_their_allocations(world)?;
    if crate::rights::are_tested(world.plan.seed) {
        rights::lab_goes_first(world)?;
        rights::barred_people_run_nothing(world)?;
    }
    parts::end_with_their_job(world)
}

/// Checks the invariants that must hold after every log entry, and returns the first violation.
pub(crate) fn after_each_entry(world: &mut World) -> Result<(), Violation> {
    soundness::holds(world)?;
    resources::witness(world);
    apart::has_only_sealed_jobs(world)?;
    // The operator lifts the limit after the faults.
    if crate::rights::are_tested(world.plan.seed) && world.now < HEAL_TIME {
        rights::limit_counts_shards(&world.controller.state)?;
    }
    replicas::agree(world)?;
    acknowledged::ids_are_unique(world)
}

/// Checks the invariants that must hold at the end of a run, and returns the first violation.
pub(crate) fn at_the_end(world: &mut World) -> Result<(), Violation> {
    replicas::mirror_holds_the_state(world)?;
    acknowledged::all_exist(world)?;
    ends::are_true(world)?;
    departures::leave_nothing_half_done(world)?;
    clients::steps_are_remembered(world)?;
    progress::nothing_is_left(world)
}
