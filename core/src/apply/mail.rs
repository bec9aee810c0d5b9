//! Writes the letters that users ask for with `--mail-type`, and the [notices](crate::notice).
//!
//! A letter is stored in its job's record when the event happens, and stays there until the leader takes it to send it.

use super::{Applier, record::WHY_TIME_LIMIT, tick::due_ids};
use crate::{
    JobId, NodeId, Refusal, Shared, TimeMs,
    job::{Hold, Job, JobState},
    mail::{ArraySummary, Letter, MailEvent, MailSnapshot},
    notice::{IdleGpuReport, IdleGpus, Notice},
    version,
};

impl Applier<'_> {
    /// Writes the letters that a change of a job calls for. The job must be out of the indexes at this point.
    ///
    /// New letters change its place in them, and `tally_task` must count only the array's other tasks as open.
    pub(super) fn write_letters(&mut self, job: &mut Shared<Job>, before: MailSnapshot) {
        if !self.state.settings.mail {
            return;
        }
        if self.version >= version::NOTICES {
            carry_over_run_time(job.make_mut(), before);
            self.write_notices(job.make_mut(), before);
        }
        let Some(wanted) = &job.spec.mail else { return };
        let each_task = wanted.each_task;
        for mut letter in self.letters_since(before, job) {
            let occasion = letter.occasion;
            let is_about_one_task = each_task || matches!(occasion, MailEvent::Time | MailEvent::InvalidDependency);
            if !is_about_one_task && let Some(array) = job.array_id() {
                let Some(tally) = self.tally_task(array, job, occasion) else { continue };
                if occasion != MailEvent::Begin {
                    letter.occasion = if tally.failed { MailEvent::Fail } else { MailEvent::End };
                }
                letter.array = Some(tally);
            }
            if let Some(occasion) = job.wants_letter(letter.occasion) {
                job.make_mut().post.write(Letter { occasion, ..letter });
            }
        }
    }

    /// Returns a letter for each event that `--mail-type` can ask for. To its user, a job that keeps its work has one
    /// beginning and one run time, however many runs it takes.
    fn letters_since(&self, before: MailSnapshot, job: &Job) -> Vec<Letter> {
        let mut events = before.until(job, self.now);
        if self.version < version::NOTICES {
            return events.into_iter().map(|(occasion, seconds)| Letter::new(job, occasion, seconds)).collect();
        }
        let notice = job.move_notice();
        let has_new_course = notice != before.move_notice;
        // A job that loses its checkpoint in the queue does not continue as its user was told.
        if before.is_pending && job.state == JobState::Pending && has_new_course {
            events.push((MailEvent::Requeue, 0));
        }
        let mut letters = Vec::new();
        for (occasion, seconds) in events {
            let letter = Letter::new(job, occasion, seconds.saturating_add(before.earlier_run_s));
            match (occasion, &job.moved) {
                (MailEvent::Begin, _) if notice.is_some() => {}
                (MailEvent::Begin, _) => letters.push(Letter { seconds, ..letter }),
                (MailEvent::Requeue, Some(moved)) if notice.is_some() && moved.why != WHY_TIME_LIMIT => {
                    let has_run = moved.attempt == job.attempt && moved.failed_on.is_empty();
                    if (has_run || has_new_course) && !job.is_asleep() {
                        letters.push(Letter { notice, ..letter });
                    }
                }
                _ => letters.push(letter),
            }
        }
        letters
    }

    /// Tells the user of a job that has fallen asleep, or that waits under somebody else's hold.
    fn write_notices(&self, job: &mut Job, before: MailSnapshot) {
        let hold = job.ordered_hold();
        if hold != before.hold {
            job.post.is_hold_untold = hold != Hold::None && self.actor != Some(job.owner.uid);
        }
        if job.post.is_hold_untold && job.state == JobState::Pending {
            job.post.is_hold_untold = false;
            write_notice(job, Notice::Held, self.now);
        }
        if job.is_asleep() && !before.is_asleep {
            write_notice(job, Notice::Asleep, self.now);
        }
    }

    /// Records whether a job uses its GPUs on `node`. Its user is told only if matters have become worse.
    pub(super) fn apply_idle_gpus(&mut self, id: JobId, node: NodeId, report: Option<IdleGpuReport>) {
        let now = self.now;
        let known = self.state.job(id).and_then(|job| job.idle_gpu_notice());
        self.change_job_unindexed(id, |job| {
            let Some(run) = &mut job.run else { return };
            run.idle_gpus.retain(|idle| idle.node != node);
            if let Some(report) = report {
                let since = TimeMs(now.0.saturating_sub(u64::from(report.idle_s) * 1000)).max(run.placed);
                let ends = report.ends_in_s.map(|seconds| now.plus_s(seconds.into()));
                run.idle_gpus.push(IdleGpus { node, since, ends });
            }
        });
        if let Some(notice) = self.state.job(id).and_then(|job| job.idle_gpu_notice())
            && Some(notice) > known
            && self.state.settings.mail
        {
            self.change_job(id, |job| write_notice(job, notice, now));
        }
    }

    /// Adds a task to its array's tally. Returns the tally if a letter about the array is due, which is when its first
    /// task starts and when its last task ends.
    fn tally_task(&mut self, array: JobId, job: &Job, occasion: MailEvent) -> Option<ArraySummary> {
        if occasion == MailEvent::Requeue {
            return None;
        }
        self.dirty.array_tallies.insert(array);
        let known = self.state.array_tallies.get(&array).copied();
        if occasion == MailEvent::Begin {
            let tally = known.unwrap_or_default();
            self.state.array_tallies.insert(array, tally);
            return known.is_none().then_some(tally);
        }
        let tally = known.unwrap_or_default().with(job);
        if self.state.array_counts(array).open > 0 {
            self.state.array_tallies.insert(array, tally);
            return None;
        }
        self.state.array_tallies.remove(&array);
        Some(tally)
    }

    /// Writes the letters which say that a share of a job's time limit has passed. Returns how many jobs were due.
    pub(super) fn write_time_letters(&mut self) -> usize {
        let now = self.now;
        let version = self.state.entry_version();
        let sends_mail = self.state.settings.mail;
        let due = due_ids(&self.state.derived.letters_due, usize::MAX, |due| due <= now);
        for &id in &due {
            self.change_job(id, |job| {
                let Some((_, occasion)) = job.letter_due_under(version) else { return };
                // This is set even if mail is off. Otherwise the job would be due again at every tick.
                job.post.told = Some(occasion);
                let earlier_s = if version >= version::NOTICES { job.earlier_run_s() } else { 0 };
                if sends_mail {
                    job.post.write(Letter::new(job, occasion, earlier_s.saturating_add(current_run_s(job, now))));
                }
            });
        }
        due.len()
    }

    /// Removes a job's letters up to the number `through`, and returns how many there were.
    pub(super) fn take_letters(&mut self, id: JobId, through: u32) -> Result<u32, Refusal> {
        let count = self.change_job(id, |job| job.post.take(through)).ok_or(Refusal::UnknownJob)?;
        Ok(count as u32)
    }
}

/// Writes a notice that a job gets without asking.
fn write_notice(job: &mut Job, notice: Notice, now: TimeMs) {
    if job.spec.is_rehearsal || job.spec.mail.as_ref().is_some_and(|mail| mail.is_off) {
        return;
    }
    let seconds = job.earlier_run_s().saturating_add(current_run_s(job, now));
    job.post.write(Letter { notice: Some(notice), ..Letter::new(job, MailEvent::Requeue, seconds) });
}

fn current_run_s(job: &Job, now: TimeMs) -> u64 {
    job.run.as_ref().map_or(0, |run| now.since_s(run.placed))
}

/// Keeps the run time of a job whose script starts again to resume its training. No checkpoint holds that time.
fn carry_over_run_time(job: &mut Job, before: MailSnapshot) {
    if job.attempt.0 > before.attempt && job.checkpoint.is_none() {
        job.post.trained_s = job.move_notice().is_some().then_some(before.earlier_run_s);
    }
}
