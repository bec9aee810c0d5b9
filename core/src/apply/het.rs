//! Keeps the components of a heterogeneous job together: they start at once, and all end when one of them does.
//!
//! The first component is the leader, and runs the script. The others follow its state. An end that begins in a later
//! component is first passed to the leader, and from there to the rest.

use super::Applier;
use crate::{
    JobId, State,
    job::{EndCause, EndOrder, Hold, Job, JobState, Reason},
    version,
};

impl State {
    /// Returns all components of a heterogeneous job, the leader first, or any other job alone.
    pub(crate) fn components_or_self(&self, id: JobId) -> Vec<&Job> {
        let Some(job) = self.job(id) else { return Vec::new() };
        match job.het {
            Some(het) => self.components_of(het.leader).map(|component| &**component).collect(),
            None => vec![job],
        }
    }

    /// Returns the ids of those [`State::components_or_self`] that pass `test`.
    pub(super) fn component_ids(&self, id: JobId, test: impl Fn(&Job) -> bool) -> Vec<JobId> {
        self.components_or_self(id).into_iter().filter(|job| test(job)).map(|job| job.id).collect()
    }
}

impl Applier<'_> {
    /// Brings the other components of a job into line with one that has changed.
    pub(super) fn align_components(&mut self, changed: &Job) {
        let Some(het) = changed.het else { return };
        if het.offset == 0 {
            for id in self.state.component_ids(changed.id, |job| job.id != changed.id) {
                if het.holds {
                    self.follow_leader(changed, id);
                } else {
                    self.follow_leader_without_containers(changed, id);
                }
            }
        } else if het.holds {
            self.end_leader_with_component(het.leader, changed);
        }
        self.end_waiting_components(changed.id);
        if self.version >= version::RIGHTS_ON_EVERY_PATH {
            self.cancel_incomplete_job(het.leader);
        }
    }

    /// Cancels a waiting job if one of its components has been cancelled, because it could never start.
    fn cancel_incomplete_job(&mut self, leader: JobId) {
        let components = self.state.components_or_self(leader);
        let is_waiting = components.first().is_some_and(|first| first.id == leader && first.state == JobState::Pending);
        let cancelled = components.iter().find(|job| is_waiting && job.state == JobState::Cancelled);
        let Some((id, Some(uid))) = cancelled.map(|job| (job.id, job.cancelled_by)) else { return };
        let now = self.now;
        self.change_job(leader, |job| {
            job.cancelled_by = Some(uid);
            job.finish(now, JobState::Cancelled, Reason::None);
            job.reason_text = Some(format!("it cannot start without its cancelled component, job {id}"));
        });
    }

    /// Makes a component follow its leader. A running component gets an order, since its nodes have containers to end.
    fn follow_leader(&mut self, leader: &Job, id: JobId) {
        let now = self.now;
        let Some(job) = self.state.job(id) else { return };
        let runs = is_running_without_end_order(job);
        if leader.state.is_final() && !job.state.is_final() {
            self.change_job(id, |job| {
                job.exit = leader.exit;
                job.cancelled_by = leader.cancelled_by;
                job.ended = leader.ended.or(Some(now));
                let reason = if job.state == JobState::Pending { job.reason } else { leader.reason };
                if job.holds_resources() {
                    job.state = leader.state;
                    job.reason = reason;
                    job.end_order.get_or_insert(EndOrder { cause: EndCause::Finished, since: now });
                } else {
                    job.finish(now, leader.state, reason);
                }
            });
        } else if leader.state == JobState::Pending && runs {
            let cause = EndCause::Requeue { hold: leader.reason == Reason::RequeuedHeld };
            self.change_job(id, |job| job.end_order = Some(EndOrder { cause, since: now }));
        } else if leader.state == JobState::Pending && has_ended_with_leader(job) {
            self.change_job(id, |job| job.requeue(now, leader.hold));
        } else if leader.end_order.is_some() && runs {
            self.change_job(id, |job| job.end_order = leader.end_order);
        } else if runs && leader.state != job.state {
            self.copy_suspension(leader, id);
        }
    }

    /// Makes a component from before [`version::HET_CONTAINERS`] follow its leader. Its nodes run nothing, so it
    /// ends at once.
    fn follow_leader_without_containers(&mut self, leader: &Job, id: JobId) {
        let now = self.now;
        let Some(job) = self.state.job(id) else { return };
        let runs = job.holds_resources() && !job.state.is_final();
        let differs_in_suspension = matches!(
            (leader.state, job.state),
            (JobState::Suspended, JobState::Running) | (JobState::Running, JobState::Suspended)
        );
        if leader.is_over() && !job.is_over() {
            self.change_job(id, |job| {
                job.ended = job.ended.or(leader.ended);
                job.exit = leader.exit;
                job.cancelled_by = leader.cancelled_by;
                let reason = if job.state == JobState::Pending { job.reason } else { leader.reason };
                job.finish(now, leader.state, reason);
            });
        } else if leader.state == JobState::Pending && (runs || has_ended_with_leader(job)) {
            self.change_job(id, |job| {
                job.requeue(now, leader.hold);
                if leader.hold == Hold::User && leader.reason == Reason::RequeuedHeld {
                    job.reason = Reason::RequeuedHeld;
                }
            });
        } else if runs && differs_in_suspension {
            self.copy_suspension(leader, id);
        }
    }

    /// Suspends or resumes a component along with its leader.
    fn copy_suspension(&mut self, leader: &Job, id: JobId) {
        self.change_job(id, |job| {
            job.state = leader.state;
            job.suspension = leader.suspension;
        });
    }

    /// Ends a running leader if a later component ends first. The job continues without a component that was cancelled
    /// on its own.
    fn end_leader_with_component(&mut self, leader: JobId, component: &Job) {
        let now = self.now;
        let is_ending = component.end_order.is_some() || !component.holds_resources();
        let leader_runs = self.state.job(leader).is_some_and(|job| is_running_without_end_order(job));
        if !is_ending || !leader_runs || component.attempt.0 == 0 || component.cancelled_by.is_some() {
            return;
        }
        self.change_job(leader, |job| {
            if component.state.is_final() {
                job.state = component.state;
                job.reason = component.reason;
                job.ended = component.ended.or(Some(now));
                job.end_order = Some(EndOrder { cause: EndCause::Finished, since: now });
            } else {
                job.order_requeue_or_fail(now);
            }
        });
    }
}

fn is_running_without_end_order(job: &Job) -> bool {
    job.holds_resources() && !job.state.is_final() && job.end_order.is_none()
}

/// Returns whether a component has run and has ended because its leader did, rather than by being cancelled.
fn has_ended_with_leader(job: &Job) -> bool {
    job.is_over() && job.attempt.0 > 0 && job.cancelled_by.is_none()
}
