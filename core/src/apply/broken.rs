//! Holds a job whose record a bug has broken, so that the bug costs no more than that job.

use super::Applier;
use crate::{
    Command, JobId, State, TimeMs,
    job::{Hold, Job, JobState},
};

const TEXT_END: &str = ", which is a bug in gpunion; an operator can release it";

impl State {
    /// Returns a command for each job with a broken record that is not held for it yet.
    pub fn holds_for_broken_jobs(&self) -> Vec<Command> {
        let mut commands = Vec::new();
        for (job, what) in self.broken_jobs() {
            let fault = format!("its record was inconsistent (it {what})");
            let mut held = job.clone();
            held.hold_as_broken(&fault, self.now());
            if held != *job {
                commands.push(Command::HoldBrokenJob { job: job.id, fault });
            }
        }
        commands
    }
}

impl Applier<'_> {
    /// Returns the number of jobs that were found.
    pub(super) fn hold_broken_job(&mut self, id: JobId, fault: &str) -> u32 {
        let now = self.now;
        self.change_job(id, |job| job.hold_as_broken(fault, now)).map_or(0, |()| 1)
    }
}

impl Job {
    pub(super) fn is_held_as_broken(&self) -> bool {
        self.hold == Hold::Admin && self.reason_text.as_ref().is_some_and(|text| text.ends_with(TEXT_END))
    }

    /// A job that runs keeps running, and does not start again.
    fn hold_as_broken(&mut self, fault: &str, now: TimeMs) {
        // An update could forbid the requeue of a training before `version::SOUND_REPLICAS`.
        if self.spec.check_training().is_err() {
            self.spec.make_mut().requeue = None;
        }
        if self.state.is_final() {
            return;
        }
        self.hold = Hold::Admin;
        self.reason_text = Some(format!("{fault}{TEXT_END}"));
        if self.state == JobState::Pending {
            self.refresh_queueing(now);
        }
    }
}
