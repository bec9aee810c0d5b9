//! Heterogeneous jobs: components that start together, and end with the first of them.

use super::Applying;
use crate::{
    JobId,
    job::{EndCause, EndOrder, Hold, Job, JobState, Reason},
};

/// True for a component that ended because its leader did, and not by itself.
fn ended_with_it(job: &Job) -> bool {
    job.is_over() && job.attempt.0 > 0 && job.cancelled_by.is_none()
}

impl Applying<'_> {
    /// Brings the other components of a job to where this one has come.
    pub(super) fn keep_together(&mut self, moved: &Job) {
        let Some(het) = moved.het else { return };
        if het.offset == 0 {
            let others: Vec<_> =
                self.state.components_of(het.leader).filter(|job| job.id != moved.id).map(|job| job.id).collect();
            for id in others {
                if het.holds { self.follow(moved, id) } else { self.follow_without_nodes(moved, id) }
            }
        } else if het.holds {
            self.end_with_component(het.leader, moved);
        }
        self.end_waiting_components(moved.id);
    }

    /// A component follows its leader. Its nodes have to end their containers first.
    fn follow(&mut self, leader: &Job, id: JobId) {
        let now = self.now;
        let Some(job) = self.state.job(id) else { return };
        let runs = job.holds_resources() && !job.state.is_final() && job.end_order.is_none();
        let order = |cause| Some(EndOrder { cause, since: now });
        if leader.state.is_final() && !job.state.is_final() {
            self.change(id, |job| {
                (job.exit, job.cancelled_by) = (leader.exit, leader.cancelled_by);
                job.ended = leader.ended.or(Some(now));
                let reason = if job.state == JobState::Pending { job.reason } else { leader.reason };
                if !job.holds_resources() {
                    return job.finish(now, leader.state, reason);
                }
                (job.state, job.reason) = (leader.state, reason);
                job.end_order = job.end_order.or(order(EndCause::Finished));
            });
        } else if leader.state == JobState::Pending && runs {
            let hold = leader.reason == Reason::RequeuedHeld;
            self.change(id, |job| job.end_order = order(EndCause::Requeue { hold }));
        } else if leader.state == JobState::Pending && ended_with_it(job) {
            self.change(id, |job| job.requeue(now, leader.hold));
        } else if leader.end_order.is_some() && runs {
            self.change(id, |job| job.end_order = leader.end_order);
        } else if runs && leader.state != job.state {
            // Stopped, or going on.
            self.change(id, |job| (job.state, job.suspension) = (leader.state, leader.suspension));
        }
    }

    /// All end with a component that did not get to its end. One that was cancelled by itself is done without.
    fn end_with_component(&mut self, leader: JobId, component: &Job) {
        let now = self.now;
        let ends = component.end_order.is_some() || !component.holds_resources();
        let is_running = |job: &Job| job.holds_resources() && !job.state.is_final() && job.end_order.is_none();
        let leader_runs = self.state.job(leader).is_some_and(|job| is_running(job));
        if !ends || !leader_runs || component.attempt.0 == 0 || component.cancelled_by.is_some() {
            return;
        }
        self.change(leader, |job| {
            if !component.state.is_final() {
                return job.order_end(now, true);
            }
            (job.state, job.reason, job.ended) = (component.state, component.reason, component.ended.or(Some(now)));
            job.end_order = Some(EndOrder { cause: EndCause::Finished, since: now });
        });
    }

    /// The same for a job from before version 12: the nodes of its later components run nothing of their own.
    fn follow_without_nodes(&mut self, moved: &Job, id: JobId) {
        let now = self.now;
        let Some(job) = self.state.job(id) else { return };
        let runs = job.holds_resources() && !job.state.is_final();
        if moved.is_over() && !job.is_over() {
            let (state, reason, exit) = (moved.state, moved.reason, moved.exit);
            let ended = moved.ended;
            self.change(id, |job| {
                job.ended = job.ended.or(ended);
                job.exit = exit;
                job.cancelled_by = moved.cancelled_by;
                let reason = if job.state == JobState::Pending { job.reason } else { reason };
                job.finish(now, state, reason);
            });
        } else if moved.state == JobState::Pending && (runs || ended_with_it(job)) {
            let hold = moved.hold;
            self.change(id, |job| {
                job.requeue(now, hold);
                if hold == Hold::User && moved.reason == Reason::RequeuedHeld {
                    job.reason = Reason::RequeuedHeld;
                }
            });
        } else if moved.state == JobState::Suspended && job.state == JobState::Running && runs {
            self.change(id, |job| (job.state, job.suspension) = (JobState::Suspended, moved.suspension));
        } else if moved.state == JobState::Running && job.state == JobState::Suspended && runs {
            self.change(id, |job| (job.state, job.suspension) = (JobState::Running, moved.suspension));
        }
    }
}
