//! Orders idle sessions to sleep, and withdraws that when they are used again. See [`crate::session`].

use super::Applier;
use crate::{
    JobId, NodeId,
    job::Job,
    session::{Sleep, YieldOrder},
};

impl Applier<'_> {
    /// Orders an idle session to be saved, unless a step has started in it meanwhile.
    pub(super) fn apply_idle(&mut self, id: JobId, node: NodeId) {
        let Some(job) = self.state.job(id) else { return };
        let may_sleep = self.state.idle_s(job).is_some() && job.preempted.is_none() && !job.is_giving_way();
        if may_sleep && self.state.steps_of(id).next().is_none() {
            self.forget_yield_order(id);
            self.change_job_unindexed(id, |job| job.sleep = Some(Sleep::Falling));
            // The node needs a new document.
            self.change_node(node, |_| {});
        }
    }

    /// Records whether a session is unused. One that is used again no longer gives way.
    pub(super) fn set_unused(&mut self, id: JobId, is_unused: bool) {
        let Some(job) = self.state.job(id) else { return };
        if !job.spec.session || job.run.as_ref().is_none_or(|run| run.is_unused == is_unused) {
            return;
        }
        self.change_session(id, |job| {
            if let Some(run) = &mut job.run {
                run.is_unused = is_unused;
            }
            if let Some(order) = &mut job.yielded {
                order.to = None;
                job.sleep = None;
            }
        });
    }

    pub(super) fn order_to_give_way(&mut self, id: JobId, waiting: JobId) {
        let order = YieldOrder { to: Some(waiting), since: self.now };
        self.change_session(id, |job| {
            job.sleep = Some(Sleep::Falling);
            job.yielded = Some(Box::new(order));
        });
    }

    pub(super) fn forget_yield_order(&mut self, id: JobId) {
        if self.state.job(id).is_some_and(|job| job.yielded.is_some()) {
            self.change_job(id, |job| job.yielded = None);
        }
    }

    /// Notes that a job has been placed, so that the other tasks of its array do not claim the same room.
    pub(super) fn settle_yields_to(&mut self, placed: JobId) {
        let sessions = self.state.sessions_yielding_to(placed).filter(|session| !session.is_giving_way());
        for id in sessions.map(|session| session.id).collect::<Vec<_>>() {
            self.change_job(id, |job| {
                if let Some(order) = &mut job.yielded {
                    order.to = None;
                }
            });
        }
    }

    /// Changes a running session, and has a new document sent to its node.
    fn change_session(&mut self, id: JobId, edit: impl FnOnce(&mut Job)) {
        self.change_job(id, edit);
        if let Some(node) = self.state.job(id).and_then(|job| job.run.as_ref()?.script_node()) {
            self.touch_node(node);
        }
    }
}
