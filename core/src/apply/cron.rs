//! Installs users' tables of recurring jobs, and returns each such job to the queue after its run.
//!
//! Only entries of [`crate::version::REQUEST_RULES`] create tables and recurring jobs, so nothing here needs the version.

use std::collections::BTreeSet;

use super::{Applier, lifecycle::RequeueMode};
use crate::{
    JobId, Outcome, Refusal, Shared, TimeMs,
    command::{Identity, Submit},
    cron::{CronEntry, CronUser, Crontab, NewCronEntry, NewCrontab, Recurrence, ZoneOffsets},
    dependency::{Condition, Dependency, DependencyKind},
    job::Job,
    mirror::Discard,
};

impl Applier<'_> {
    /// Replaces a user's table. If one of its jobs is refused, nothing changes.
    pub(super) fn set_crontab(&mut self, new: &NewCrontab) -> Outcome {
        // Whether a job is accepted depends on those that are cancelled and submitted before it.
        let mut trial_state = self.state.clone();
        let trial = Applier::new(&mut trial_state, &mut Discard, self.version).replace_crontab(new);
        if matches!(trial, Outcome::Done { .. }) { self.replace_crontab(new) } else { trial }
    }

    /// Replaces a user's table, and stops halfway if a job is refused.
    fn replace_crontab(&mut self, new: &NewCrontab) -> Outcome {
        let old_table = self.state.crontabs.remove(&new.uid);
        self.dirty.crontabs.insert(new.uid);
        let mut old_entries = old_table.map(|table| table.entries.clone()).unwrap_or_default();
        let mut kept_jobs = Vec::new();
        for entry in &new.entries {
            let position = old_entries.iter().position(|old| old.digest == entry.digest);
            kept_jobs.push(position.map(|position| old_entries.remove(position).job));
        }
        for old in old_entries {
            self.retire_cron_job(&new.who, old.job);
        }

        let last_runs = self.last_runs_of(new.uid);
        let mut entries = Vec::new();
        for (entry, kept_job) in new.entries.iter().zip(kept_jobs) {
            let job = match kept_job {
                Some(job) => Ok(job),
                None => self.submit_cron_entry(entry, &new.zone, &last_runs),
            };
            match job {
                Ok(job) => entries.push(CronEntry { job, lines: entry.lines.clone(), digest: entry.digest }),
                Err(refusal) => return Outcome::EntryRefused { entry: entries.len() as u32, refusal },
            }
        }
        let count = entries.len() as u32;
        if count > 0 || !new.text.is_empty() {
            let zone = new.zone.clone();
            let user = new.entries.first().map(|entry| CronUser { owner: entry.submit.owner.clone(), is_gone: false });
            let table = Crontab { text: new.text.clone(), zone, entries, disabled_lines: BTreeSet::new(), user };
            self.state.crontabs.insert(new.uid, Shared::new(table));
            self.update_waiting_cron_jobs(new.uid);
        }
        Outcome::Done { count }
    }

    /// Stores the present user and zone of a table. Returns the number of tables that have changed.
    pub(super) fn refresh_crontab(&mut self, user: CronUser, zone: ZoneOffsets) -> u32 {
        let uid = user.owner.uid;
        let Some(table) = self.state.crontabs.get_mut(&uid) else { return 0 };
        let table = table.make_mut();
        table.user = Some(user);
        table.zone = zone;
        self.dirty.crontabs.insert(uid);
        self.update_waiting_cron_jobs(uid);
        1
    }

    /// Applies a table's user and zone to its jobs that are between runs. The others follow when their run is over.
    fn update_waiting_cron_jobs(&mut self, uid: u32) {
        let Some(table) = self.state.crontabs.get(&uid).cloned() else { return };
        let Some(user) = &table.user else { return };
        let now = self.now;
        for entry in &table.entries {
            if self.state.job(entry.job).is_some_and(|job| job.is_between_runs()) {
                self.change_job(entry.job, |job| {
                    let old_hold = job.hold;
                    job.follow_user(user);
                    if job.hold != old_hold {
                        job.refresh_queueing(now);
                    }
                });
            }
        }
        self.reschedule_cron_jobs(uid);
    }

    /// Returns a user's jobs that no longer recur, but have a run to finish.
    fn last_runs_of(&self, uid: u32) -> Vec<Shared<Job>> {
        let cron_jobs = self.state.jobs().filter(|job| job.spec.cron.is_some() && job.owner.uid == uid);
        cron_jobs.filter(|job| !job.recurs() && !job.is_over()).cloned().collect()
    }

    fn submit_cron_entry(
        &mut self,
        entry: &NewCronEntry,
        zone: &ZoneOffsets,
        last_runs: &[Shared<Job>],
    ) -> Result<JobId, Refusal> {
        let mut submit = entry.submit.clone();
        check_may_recur(&submit)?;
        // A known request would return an existing job, which may be another user's.
        if self.state.request(submit.request).is_some() {
            return Err(Refusal::Invalid { what: "a request id that was used before".to_owned() });
        }
        let begin = entry.schedule.next_after(self.now, zone).ok_or(Refusal::Time)?;
        submit.spec.begin = Some(begin);
        submit.spec.cron = Some(Box::new(Recurrence { schedule: entry.schedule, is_active: true }));
        // A command must not overlap itself just because its times or options were edited during a run.
        for earlier in last_runs.iter().filter(|job| job.script == entry.submit.script) {
            let dependency = submit.spec.dependency.get_or_insert_default();
            dependency.conditions.push(Condition::new(DependencyKind::AfterAny, earlier.id));
        }
        self.submit(submit)
    }

    /// Ends the recurrence of a job whose entry was removed or changed. A run that has begun continues.
    fn retire_cron_job(&mut self, who: &Identity, id: JobId) {
        self.change_job(id, end_recurrence);
        if self.state.job(id).is_some_and(|job| job.is_between_runs()) {
            // Cancelling fails only for a job that does not exist.
            let _ = self.cancel(who, id);
        }
    }

    /// Ends the recurrence of a job, and marks its lines in the table. Does nothing for a job that does not recur.
    pub(super) fn disable_cron_entry(&mut self, id: JobId) {
        let Some(uid) = self.state.job(id).filter(|job| job.recurs()).map(|job| job.owner.uid) else { return };
        self.change_job(id, end_recurrence);
        let Some(table) = self.state.crontabs.get_mut(&uid) else { return };
        let table = table.make_mut();
        if let Some(position) = table.entries.iter().position(|entry| entry.job == id) {
            table.disabled_lines.extend(table.entries.remove(position).lines);
        }
        self.dirty.crontabs.insert(uid);
    }

    /// Returns a recurring job that is over to the queue, or disables its entry if it cannot run again.
    pub(super) fn begin_next_turn(&mut self, id: JobId) {
        let Some(mut job) = self.state.job(id).filter(|job| job.recurs() && job.is_over()).cloned() else { return };
        if let Some(user) = self.state.crontab(job.owner.uid).and_then(|table| table.user.as_ref()) {
            job.make_mut().follow_user(user);
        }
        // Whatever has ended a job that was waiting, such as a deadline, would end it again.
        let may_run_again = job.run.is_some() && self.state.update_charge(job.make_mut()).is_ok();
        if !may_run_again {
            return self.disable_cron_entry(id);
        }
        let Some(begin) = self.next_start(&job) else { return self.disable_cron_entry(id) };

        let next = job.make_mut();
        next.spec.make_mut().begin = Some(begin);
        next.launch_faults = 0;
        next.reason_text = None;
        next.home = None;
        if next.spec.dependency.as_ref().is_some_and(Dependency::has_singleton) {
            let conditions = vec![Condition::new(DependencyKind::Singleton, JobId(0))];
            next.dependency = Some(Shared::new(Dependency { conditions, any: false }));
        }
        next.restart(self.now, RequeueMode::Plain);
        self.change_job(id, |stored| stored.clone_from(&job));
        self.review_new_dependency(id);
    }

    /// Sets the begin time of a recurring job to its next start. Does nothing for any other job.
    pub(super) fn move_to_next_start(&mut self, id: JobId) {
        let Some(begin) = self.state.job(id).and_then(|job| self.next_start(job)) else { return };
        let now = self.now;
        self.change_job(id, |job| {
            job.spec.make_mut().begin = Some(begin);
            if job.is_between_runs() {
                job.refresh_queueing(now);
            }
        });
    }

    /// Computes anew the starts that a user's recurring jobs wait for, after the zone or the log's time has changed.
    pub(super) fn reschedule_cron_jobs(&mut self, uid: u32) {
        let Some(table) = self.state.crontabs.get(&uid).cloned() else { return };
        for entry in &table.entries {
            if self.state.job(entry.job).is_some_and(|job| job.spec.begin > Some(self.now)) {
                self.move_to_next_start(entry.job);
            }
        }
    }

    fn next_start(&self, job: &Job) -> Option<TimeMs> {
        let cron = job.spec.cron.as_ref().filter(|cron| cron.is_active)?;
        cron.schedule.next_after(self.now, &self.state.crontab(job.owner.uid)?.zone)
    }
}

/// Refuses the kinds of job that cannot start again as they were submitted.
fn check_may_recur(submit: &Submit) -> Result<(), Refusal> {
    let spec = &submit.spec;
    if spec.is_sealed() {
        let why = "a recurring job cannot have --workspace=sync, because nobody would copy its folder for each run";
        return Err(Refusal::Sealing { why: why.to_owned() });
    }
    if spec.resume.is_some() {
        return Err(Refusal::Resume { why: "a recurring job cannot have --resume".to_owned() });
    }
    let has_alternatives = spec.dependency.as_ref().is_some_and(|dependency| dependency.any);
    if has_alternatives {
        return Err(Refusal::Dependency);
    }
    if spec.array.is_some() || spec.client.is_some() || spec.session || !submit.components.is_empty() {
        return Err(Refusal::Invalid { what: "a recurring job that is not a single batch job".to_owned() });
    }
    Ok(())
}

fn end_recurrence(job: &mut Job) {
    if let Some(cron) = &mut job.spec.make_mut().cron {
        cron.is_active = false;
    }
}
