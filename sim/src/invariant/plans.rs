//! Invariant: a plan is a function of the state, the time and the promises of the previous plan.

use std::collections::BTreeSet;

use gpun_core::{State, TimeMs};
use gpun_sched::{Plan, PlanLimits};

use super::Violation;

/// Checks that planning again after `last` produces `plan`.
pub(crate) fn same_after(last: &Plan, state: &State, now: TimeMs, plan: &Plan) -> Result<(), Violation> {
    let again =
        gpun_sched::plan_after(last, &state.clone(), now, &PlanLimits::default(), &BTreeSet::new(), &mut |_| true);
    if again == *plan {
        Ok(())
    } else {
        Err(Violation::new("plans are the same again", format!("{plan:?} and {again:?}")))
    }
}
