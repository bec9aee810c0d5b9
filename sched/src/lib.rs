//! The decision: `plan(&State, now) -> Plan`. Pure: no clock, no chance, no hash order, no fractions.
//!
//! Jobs are looked at by class (who preempts whom, then partition tier), then priority, then number. What fits starts. A job that
//! does not fit preempts others if it may. Else room is kept for it at the first time at which running jobs' limits, reservations
//! and lending hours let it start; later jobs start only where they leave that room. On a lab's machines its own jobs go first.
//!
//! What is free only shrinks while a plan is made. So a request that did not fit is not tried again, and a search goes on where
//! the last one for the same request ended.
//!
//! | module | noun |
//! | --- | --- |
//! | [`Plan`], [`Verdict`], [`PlanLimits`] | what comes out, and how much of it |
//! | `standing` | what a job and its partition tell without a look at nodes |
//! | `fair`, [`Ranking`], `queue` | the users' ranks, the jobs' priorities, and the order that follows |
//! | `reserved` | which nodes reservations close to which jobs |
//! | `request`, `shape` | what a job needs; what is known of all that need the same |
//! | `table`, `level`, `view` | nodes, what is free on them, and a tree of it for each partition |
//! | `pick`, `timeline` | which nodes, and what is free on them later |
//! | `backfill`, `preempt` | what is done for a job that does not fit |
//! | `planner`, `het` | the pass over the queue, and jobs of several components in it |
//! | [`extension`] | how much more time a running job can have |
//! | [`why()`] | everything that a job waits for, for people |

mod backfill;
mod extend;
mod fair;
mod het;
mod level;
mod limits;
mod lots;
mod natural;
mod pick;
mod plan;
mod planner;
mod preempt;
mod priority;
mod queue;
mod request;
mod reserved;
mod shape;
mod standing;
mod table;
mod timeline;
mod view;
mod why;

use std::collections::BTreeSet;

use gpun_core::{JobId, State, TimeMs};

pub use extend::extension;
pub use limits::PlanLimits;
pub use plan::{Plan, Verdict};
pub use priority::Ranking;
pub use why::{Shortage, Why, why};

/// Decides what to start now, and why the rest waits.
///
/// `now` is the planner's time; entries that carry the placements must not be stamped earlier, or begin times refuse them.
pub fn plan(state: &State, now: TimeMs, limits: &PlanLimits) -> Plan {
    plan_watched(state, now, limits, &BTreeSet::new(), &mut |_| true)
}

/// As [`plan`], without the jobs in `aside`. `watch` hears of each job before it is looked at, and says whether to go on; where it
/// does not, the plan ends with [`Plan::unfinished`] set.
pub fn plan_watched(
    state: &State,
    now: TimeMs,
    limits: &PlanLimits,
    aside: &BTreeSet<JobId>,
    watch: &mut dyn FnMut(JobId) -> bool,
) -> Plan {
    plan_after(&Plan::default(), state, now, limits, aside, watch)
}

/// As [`plan_watched`], and keeps the promises of the plan before. Age and fair share change the order from plan to plan, and
/// would else move a large job's start for ever.
pub fn plan_after(
    last: &Plan,
    state: &State,
    now: TimeMs,
    limits: &PlanLimits,
    aside: &BTreeSet<JobId>,
    watch: &mut dyn FnMut(JobId) -> bool,
) -> Plan {
    planner::Planner::new(state, now.max(state.now()), *limits, aside, watch).run(last.promises.keys().copied())
}
