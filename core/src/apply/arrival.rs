//! Records which jobs are about to move, and where they are expected. [`crate::arrival`] describes the method.

use super::Applier;
use crate::{
    JobId, NodeId, Refusal,
    arrival::{ARRIVALS_MAX, Arrival, ExpectedMove},
};

impl Applier<'_> {
    /// Records or withdraws a node's notice that its attempt of a job will move. A repeated notice changes nothing.
    pub(super) fn expect_move(&mut self, job: JobId, node: NodeId, is_expected: bool) {
        let Some(attempt) = self.state.attempt_on(job, node) else { return };
        let Some(source) = self.state.node(node) else { return };
        let mut moves = self.state.open_moves(source, self.now);
        if !is_expected {
            moves.retain(|open| open.job != job);
        } else if moves.iter().all(|open| open.job != job) {
            moves.push(ExpectedMove { job, attempt, since: self.now });
        }
        self.change_node(node, |source| source.expected_moves = moves);
    }

    /// Replaces a node's arrivals by those of `arrivals` that are still open, and removes its moves that are over.
    pub(super) fn expect_jobs(&mut self, id: NodeId, mut arrivals: Vec<Arrival>) -> Result<u32, Refusal> {
        let node = self.state.node(id).ok_or(Refusal::UnknownNode)?;
        arrivals.retain(|arrival| self.state.may_arrive(arrival, node, self.now));
        arrivals.truncate(ARRIVALS_MAX);
        let moves = self.state.open_moves(node, self.now);
        let count = arrivals.len() as u32;
        let new: Vec<JobId> =
            arrivals.iter().filter(|arrival| !node.arrivals.contains(arrival)).map(|new| new.expected.job).collect();
        self.change_node(id, |node| {
            node.arrivals = arrivals;
            node.expected_moves = moves;
        });
        for job in new {
            self.fetch_for_arrival(job, id);
        }
        Ok(count)
    }
}
