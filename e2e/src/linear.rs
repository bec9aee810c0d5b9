//! Checks that a history of concurrent calls is linearisable: that a single machine, handling one call after another,
//! could have produced the same answers.
//!
//! The method is Wing and Gong's. It searches depth first for an order of the calls that respects real time and
//! explains every answer. A state of the search is the set of calls already placed, as a bit mask, together with the
//! job's state after them. Each such state is visited only once.
//!
//! Each job is checked separately, which is enough: a history is linearisable if it is so for each object.

use std::collections::HashSet;

/// The state of a job that is submitted held, and may later be cancelled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Seen {
    /// The job does not exist.
    Nothing,
    /// The job is pending.
    Held,
    Cancelled,
}

/// An operation on one job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum What {
    Submit,
    Cancel,
    /// A query, with the state that it returned.
    Read(Seen),
}

/// An operation, with the interval between its request and its answer. All calls must use the same clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Call {
    pub what: What,
    pub begun: u64,
    /// `None` means that no answer came. The call may then have taken effect at any time after `begun`, or not at all.
    pub ended: Option<u64>,
}

impl Call {
    /// Returns the job's state after this call, or `None` if the call's answer is impossible in the state `job`.
    fn after(&self, job: Seen) -> Option<Seen> {
        match (self.what, job) {
            (What::Submit, Seen::Nothing) => Some(Seen::Held),
            (What::Cancel, Seen::Held | Seen::Cancelled) => Some(Seen::Cancelled),
            (What::Read(seen), job) if seen == job => Some(job),
            _ => None,
        }
    }
}

/// Returns whether some order of the calls explains all answers, and never puts a call before one that had ended when
/// it began. Panics if there are more than 128 calls.
pub(crate) fn is_linear(calls: &[Call]) -> bool {
    assert!(calls.len() <= 128, "more calls than the checker can hold");
    // Only answered calls must be placed. The others need not have happened.
    let mut required = 0_u128;
    for (index, call) in calls.iter().enumerate() {
        if call.ended.is_some() {
            required |= 1 << index;
        }
    }
    let mut visited = HashSet::new();
    let mut stack = vec![SearchState { placed: 0, job: Seen::Nothing }];
    while let Some(state) = stack.pop() {
        if state.placed & required == required {
            return true;
        }
        if visited.insert(state) {
            stack.extend(state.successors(calls));
        }
    }
    false
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct SearchState {
    /// Bit `i` is set if call `i` has been placed in the order.
    placed: u128,
    /// The job's state after the placed calls.
    job: Seen,
}

impl SearchState {
    /// Returns the states that are worth trying next, each with one more call placed.
    fn successors(self, calls: &[Call]) -> Vec<Self> {
        let unplaced = calls.iter().enumerate().filter(|(index, _)| self.placed & (1 << index) == 0);
        let first_end = unplaced.clone().filter_map(|(_, call)| call.ended).min().unwrap_or(u64::MAX);
        let mut successors = Vec::new();
        for (index, call) in unplaced {
            // A call cannot come next if another unplaced call ended before it began.
            if call.begun > first_end {
                continue;
            }
            let Some(job) = call.after(self.job) else { continue };
            let next = Self { placed: self.placed | (1 << index), job };
            // A call that changes nothing can be placed at once, without trying the alternatives. Otherwise there
            // would be too many orders to try.
            if job == self.job {
                return vec![next];
            }
            successors.push(next);
        }
        successors
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a call. An `ended` of 0 means that it was never answered.
    fn call(what: What, begun: u64, ended: u64) -> Call {
        Call { what, begun, ended: Some(ended).filter(|ended| *ended > 0) }
    }

    #[test]
    fn histories_that_break_it_are_found() {
        use {Seen::*, What::*};
        let submit = call(Submit, 1, 10);
        let rows = [
            (vec![submit, call(Read(Held), 11, 12)], true, "as it should be"),
            (vec![submit, call(Read(Nothing), 2, 3), call(Read(Held), 4, 5)], true, "it was made meanwhile"),
            (vec![submit, call(Read(Held), 2, 3), call(Read(Nothing), 4, 5)], false, "it was there, and then not"),
            (vec![submit, call(Read(Nothing), 11, 12)], false, "an accepted job is not shown"),
            (vec![submit, call(Cancel, 11, 12), call(Read(Held), 13, 14)], false, "an old answer after a cancel"),
            (
                vec![submit, call(Cancel, 11, 20), call(Read(Cancelled), 12, 13), call(Read(Held), 14, 15)],
                false,
                "back",
            ),
            (
                vec![submit, call(Cancel, 11, 20), call(Read(Held), 12, 13), call(Read(Cancelled), 14, 15)],
                true,
                "in between",
            ),
            (vec![submit, call(Cancel, 11, 0), call(Read(Held), 12, 13), call(Read(Cancelled), 90, 91)], true, "late"),
            (vec![submit, call(Cancel, 11, 0), call(Read(Held), 90, 91)], true, "never done"),
            (vec![submit, call(Read(Cancelled), 11, 12)], false, "nobody has cancelled it"),
            (vec![submit, submit], false, "made twice"),
            (vec![call(Read(Nothing), 1, 2)], true, "never made"),
        ];
        for (calls, expected, why) in rows {
            assert_eq!(is_linear(&calls), expected, "{why}");
        }
    }

    #[test]
    fn many_calls_at_a_time_are_no_problem() {
        let mut calls = vec![call(What::Submit, 0, 1)];
        calls.extend((0..60).map(|at| call(What::Read(Seen::Held), 2 + at, 100)));
        calls.extend((0..60).map(|at| call(What::Read(Seen::Cancelled), 50 + at, 200)));
        assert!(!is_linear(&calls));
        calls.push(call(What::Cancel, 60, 190));
        assert!(is_linear(&calls));
    }
}
