//! The scheduler: [`plan()`] decides which waiting jobs start now, and why the others wait.
//!
//! A plan depends only on the state and the time that are passed in. The crate reads no clock and uses no randomness,
//! hash order or floating point, so every plan can be reproduced.
//!
//! Jobs are considered by class (the rank of their quality of service in preemption, then their partition's tier), then
//! by priority, then by id. A job that fits starts. A job that does not fit preempts others if it may. Otherwise its
//! earliest start is reserved, and later jobs are backfilled only where they do not delay it. A lab's jobs go first on
//! the lab's own machines. `planner.rs` describes the whole pass, and is the place to begin reading.
//!
//! # Terms
//!
//! - A *slot* is the index of a node in the table of all nodes, which is sorted by weight and then by name.
//! - A *view* is the set of nodes of a partition, and a *place* is the index of a node in a view.
//! - A *part* is a partition, or one lab's machines in a partition.
//! - A *shape* is a request in a view, with the results of earlier searches for it.
//! - A *lot* is a group of interchangeable generic resources on a node, such as a discovered GPU or its shards.
//! - A *hold* keeps resources for a reserved start during one plan. A *reservation* is Slurm's, made by an operator.
//!
//! # Modules
//!
//! | module | job |
//! | --- | --- |
//! | `plan`, `limits` | the result, and the bounds on the work for it |
//! | `eligibility` | reasons to wait that do not depend on free resources |
//! | `fair`, `priority`, `queue` | the users' ranks, the jobs' priorities, and the resulting order |
//! | `planner`, `het` | the pass over the queue, and heterogeneous jobs in it |
//! | `start`, `preempt`, `backfill` | the three outcomes for a job: start now, preempt, or reserve a later start |
//! | `start_over` | the choice between waiting for a restore and starting the script again |
//! | `accounting` | the limits that depend on what a job would be allocated |
//! | `prefetch` | the images and data that nodes fetch before a job starts |
//! | `spare` | the jobs that go back to the checkpoint of an earlier run |
//! | `arrival` | the likely next node of a job that is about to move |
//! | `data` | the preference for nodes that have a job's data |
//! | `grace` | the preference for nodes that can save a job in time |
//! | `request`, `shape`, `cache` | a job's needs, shared between jobs that need the same |
//! | `reserved` | the nodes that reservations and owners' terms close to a job |
//! | `table`, `level`, `view`, `timeline` | free resources now and in the future |
//! | `partition_cpus` | a partition's limit on the CPUs of one node |
//! | `pick`, `switches` | the choice of nodes, and of those that are close in the network |
//! | `cpus` | the choice of CPUs on a node |
//! | `extend` | [`extension`]: how much more time a running job can get |
//! | `why` | [`why()`]: everything that a job waits for |

mod accounting;
mod arrival;
mod backfill;
mod cache;
mod cpus;
mod data;
mod eligibility;
mod extend;
mod fair;
mod grace;
mod het;
mod level;
mod limits;
mod partition_cpus;
mod pick;
mod plan;
mod planner;
mod preempt;
mod prefetch;
mod priority;
mod queue;
mod request;
mod reserved;
mod shape;
mod sizes;
mod spare;
mod start;
mod start_over;
mod switches;
mod table;
mod tenants;
mod timeline;
mod view;
mod why;

use std::collections::BTreeSet;

use gpun_core::{JobId, State, TimeMs};
use typed_arena::Arena;

pub use extend::extension;
pub use limits::PlanLimits;
pub use plan::{Plan, Verdict};
pub use priority::Ranking;
pub use why::{Shortage, Why, why};

/// Decides what to start now, and why the rest waits.
///
/// `now` is the planner's time; entries that carry the placements must not be stamped earlier, or begin times refuse
/// them.
pub fn plan(state: &State, now: TimeMs, limits: &PlanLimits) -> Plan {
    plan_watched(state, now, limits, &BTreeSet::new(), &mut |_| true)
}

/// Like [`plan()`], but skips the jobs in `aside`, and calls `watch` before each job is considered. If `watch` returns
/// false, the plan ends with [`Plan::unfinished`] set.
///
/// Both protect the controller from a job that is too expensive to plan: it can abandon a plan that takes too long, and
/// leave the job out of the next ones.
pub fn plan_watched(
    state: &State,
    now: TimeMs,
    limits: &PlanLimits,
    aside: &BTreeSet<JobId>,
    watch: &mut dyn FnMut(JobId) -> bool,
) -> Plan {
    plan_after(&Plan::default(), state, now, limits, aside, watch)
}

/// Like [`plan_watched`], but keeps the promises of the previous plan, `last`. Age and fair share change the order from
/// plan to plan, and could otherwise postpone a large job for ever.
pub fn plan_after(
    last: &Plan,
    state: &State,
    now: TimeMs,
    limits: &PlanLimits,
    aside: &BTreeSet<JobId>,
    watch: &mut dyn FnMut(JobId) -> bool,
) -> Plan {
    // The log's time can be ahead of the caller's clock, and `apply` checks the placements at the log's time.
    let now = now.max(state.now());
    planner::Planner::new(state, now, *limits, aside, &Arena::new(), watch).run(last)
}
