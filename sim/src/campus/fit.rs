//! The ranks of a simulated training: they see the requests of their nodes, and answer as the package `gpunion` does.

use std::collections::BTreeMap;

use gpun_core::NodeId;
use gpun_node::training::{FitReport, FitState, Request, RequestKind};

use crate::message::Ms;

/// The process id of the one rank that a fit has on each of its nodes.
pub(super) const RANK_PID: u32 = 2;

#[derive(Debug, Clone, Copy, Default)]
struct Rank {
    /// The request in the control directory of the rank's node.
    request: Option<Request>,
    /// The number of the last request that the rank has answered.
    answered: Option<u64>,
}

impl Rank {
    fn has_new_request(&self) -> bool {
        self.request.is_some_and(|request| Some(request.number) != self.answered)
    }
}

/// The training loop of a program with `--checkpoint=training`, on all nodes of its job.
#[derive(Debug)]
pub(super) struct Fit {
    step: Ms,
    save_takes: Ms,
    save_bytes: Option<u64>,
    /// `None` if the fit continues from memory, and so began in an earlier attempt.
    resumed_step: Option<u64>,
    saved_step: Option<u64>,
    ranks: BTreeMap<NodeId, Rank>,
}

impl Fit {
    /// Creates a fit. `loaded` is the work that it has loaded from files, or `None` if it continues from memory.
    pub(super) fn new(step: Ms, save_takes: Ms, save_bytes: Option<u64>, loaded: Option<Ms>) -> Self {
        let step = step.max(1);
        let resumed_step = loaded.map(|done| done / step);
        Self { step, save_takes, save_bytes, resumed_step, saved_step: None, ranks: BTreeMap::new() }
    }

    pub(crate) fn request_on(&self, node: NodeId) -> Option<Request> {
        self.ranks.get(&node)?.request
    }

    pub(crate) fn set_request(&mut self, node: NodeId, request: Option<Request>) {
        self.ranks.entry(node).or_default().request = request;
    }

    /// Returns the work at which a fit whose progress is `done` stops for a save, if any rank has a new request.
    pub(crate) fn next_save(&self, done: Ms) -> Option<Ms> {
        self.ranks.values().any(Rank::has_new_request).then(|| done.next_multiple_of(self.step))
    }

    /// Answers the requests on all nodes with a save of the work that is `done`.
    pub(super) fn answer(&mut self, done: Ms) {
        self.saved_step = Some(done / self.step);
        for rank in self.ranks.values_mut() {
            if let Some(request) = rank.request {
                rank.answered = Some(request.number);
            }
        }
    }

    /// Returns true if any rank is asked to leave. After a save, all ranks then wait.
    pub(crate) fn must_leave(&self) -> bool {
        self.ranks.values().filter_map(|rank| rank.request).any(|request| request.kind == RequestKind::Leave)
    }

    /// Returns the report of the rank on `node`.
    pub(super) fn report(&self, node: NodeId) -> FitReport {
        let is_saved = self.saved_step.is_some();
        FitReport {
            request: self.ranks.get(&node).and_then(|rank| rank.answered),
            saved_step: self.saved_step,
            save_ms: is_saved.then_some(self.save_takes),
            bytes: if is_saved { self.save_bytes } else { None },
            step_ms: Some(self.step),
            resumed_step: self.resumed_step,
            ..FitReport::new(RANK_PID, "fit", if is_saved { FitState::Saved } else { FitState::Training })
        }
    }
}
