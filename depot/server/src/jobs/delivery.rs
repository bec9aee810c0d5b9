//! Hands a job's tasks to a sync agent or a pull, records what they have done, and decides when the job is over.
//!
//! A job that has ended is completing until one of these holds, and its last lines are at home:
//!
//! | what holds | the leader hears | afterwards |
//! | --- | --- | --- |
//! | its results and output are at home | delivered | what was withheld waits for a pull |
//! | its results are too large, or cannot be written for a minute | kept | they wait for a pull |
//! | some have had no room in the depot for a minute, or never can | kept | they come when they fit |
//! | its node or its sync agent has been away for `deliver_within_s` | kept | they come when it is back |

use std::time::{Duration, Instant};

use gpun_core::{
    Digest,
    depot::{DepotEvent, Undelivered},
    job::{Job, JobState},
    run::PartState,
};
use gpun_depot::{client::name, error::DepotError, file_count, list, merge::join_kept_notes, size};
use gpun_proto::pb::{
    DepotCopy, DepotDelivery, DepotDone, DepotJobStatus, DepotMerged, DepotTask, FileList, depot_task::What,
};

use super::{
    JobContext, JobFiles, SyncAgentProblem,
    contents::Garbage,
    output::output_files,
    record::{AttemptRecord, DeliveryRecord},
    successors::is_copy_due,
    unix_ms,
};
use crate::settings;

/// The pause before a task that has failed is handed out again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// How long a job stays completing while nothing advances. After that, failing output is retried only this often.
const PATIENCE_MAX: Duration = Duration::from_secs(60);

/// How long a pull waits for a node to begin sending. Nodes ask at least every 15 seconds.
const NODE_ANSWER_WAIT: Duration = Duration::from_secs(30);

/// The bounds on what sync agents report: how many lines a job keeps, and how many characters of each.
const NOTES_MAX: usize = 120;
const NOTE_MAX_CHARS: usize = 1000;

/// The client that asks for a job's tasks.
#[derive(Clone, Copy)]
pub(crate) struct Claimant {
    /// The user has asked, so neither size nor earlier failures hold anything back.
    pub is_pull: bool,
    /// Whether a pull has proven that it writes to the job's own folder. `None` means that it has not checked.
    pub has_same_folder: Option<bool>,
}

/// The next step for a job.
pub(crate) enum Work {
    /// The job is claimed until [`JobFiles::release_claim`].
    Tasks(Vec<DepotTask>),
    /// The leader must be told this news.
    Tell(DepotEvent),
    Nothing,
}

impl SyncAgentProblem {
    /// Notes a failure, and keeps the time of the first one in the series.
    fn record(slot: &mut Option<Self>, text: &str) {
        let first = slot.take().map_or_else(Instant::now, |problem| problem.first);
        *slot = Some(Self { text: text.chars().take(NOTE_MAX_CHARS).collect(), first, last: Instant::now() });
    }

    fn has_lasted(&self, patience: Duration) -> bool {
        self.last.duration_since(self.first) >= patience
    }

    /// Returns true while the task should not be handed out again.
    fn is_backing_off(&self, patience: Duration) -> bool {
        let pause = if self.has_lasted(patience) { PATIENCE_MAX } else { RETRY_INTERVAL };
        self.last.elapsed() < pause
    }
}

impl JobContext<'_> {
    fn is_rehearsal(&self) -> bool {
        self.job.is_some_and(|job| job.spec.is_rehearsal)
    }

    /// Returns how long a job stays completing while nothing advances.
    fn patience(&self) -> Duration {
        // This stays below `deliver_within_s`, so that a sync agent's own problem is reported before the job is
        // overdue.
        PATIENCE_MAX.min(Duration::from_secs(self.settings.get().deliver_within_s / 2))
    }
}

impl JobFiles {
    /// Claims and returns the job's next tasks. If an ended job has none left, this writes its last lines, and once
    /// those are at home returns the news for the leader.
    pub(crate) fn next_work(&mut self, context: JobContext<'_>, claimant: Claimant) -> Result<Work, DepotError> {
        if self.activity.is_claimed {
            return Ok(Work::Nothing);
        }
        if context.is_rehearsal()
            && context.has_ended()
            && !self.record.is_discarded
            && self.awaited_node(context).is_none()
        {
            self.drop_files(context)?;
        }
        let mut tasks = Vec::new();
        if claimant.is_pull {
            self.note_folder_of_pull(context, claimant)?;
            // A pull does not report its failures, and an operator may have put back what was lost.
            self.plan.take_if(|plan| plan.lost.is_some());
            self.drop_delivery_of_lost()?;
        } else {
            tasks.extend(self.copy_task(context));
        }
        let kept = context.job.filter(|job| !claimant.is_pull && matches!(job.undelivered, Some(Undelivered::Kept(_))));
        let lost = kept.and_then(|job| Some((job, self.why_lists_are_lost()?)));
        if let Some((_, why)) = &lost {
            self.tell_lost_lists(why)?;
        }
        tasks.extend(self.output_tasks(context, claimant)?);
        match lost {
            None => tasks.extend(self.delivery_task(context, claimant)?),
            Some((job, why)) if tasks.is_empty() => {
                return Ok(self.news_of_kept(job, why).map_or(Work::Nothing, Work::Tell));
            }
            // The output does not depend on those lists.
            Some(_) => {}
        }
        if tasks.is_empty()
            && let Some(job) = context.job
            && context.has_ended()
            && job.undelivered.is_some()
        {
            if self.has_more_coming(context, job)? {
                return Ok(Work::Nothing);
            }
            self.write_last_lines(context)?;
            tasks = self.output_tasks(context, claimant)?;
            if tasks.is_empty() {
                return Ok(self.verdict(context, job)?.map_or(Work::Nothing, Work::Tell));
            }
        }
        if tasks.is_empty() {
            return Ok(Work::Nothing);
        }
        self.activity.is_claimed = true;
        Ok(Work::Tasks(tasks))
    }

    pub(crate) fn is_claimed(&self) -> bool {
        self.activity.is_claimed
    }

    /// Returns true if a delivery is unfinished, or a new one would change the user's folder.
    pub(crate) fn has_delivery_due(&mut self) -> Result<bool, DepotError> {
        Ok(self.record.delivery.is_some() || !self.plan()?.is_at_home)
    }

    pub(crate) fn release_claim(&mut self) {
        self.activity.is_claimed = false;
    }

    fn task(&self, path: &str, what: What) -> DepotTask {
        let umask = self.record.home.as_ref().map_or(0o022, |home| home.umask);
        DepotTask { job_id: self.key.id.0, path: path.into(), umask, what: Some(what) }
    }

    /// Returns the task that sends the job's workspace or image to the depot, if the job waits for one of them.
    fn copy_task(&self, context: JobContext<'_>) -> Option<DepotTask> {
        let job = context.job?;
        let job_folders = job.spec.data_folders().iter().map(|folder| folder.path.clone()).collect();
        let copy = DepotCopy { job_folders, ..self.wanted_copy(context, job)? };
        let path = if copy.is_image { job.spec.container_image.as_deref()? } else { &job.spec.work_dir };
        Some(self.task(path, What::Send(copy)))
    }

    /// Returns the copy that the job waits for. The default value means the workspace as it is now.
    fn wanted_copy(&self, context: JobContext<'_>, job: &Job) -> Option<DepotCopy> {
        if is_copy_due(context.state, job) {
            return Some(DepotCopy::default());
        }
        if let Some(lost) = &self.activity.lost_copy
            && job.holds_resources()
        {
            return Some(lost.clone());
        }
        self.awaits_refresh(job).then(DepotCopy::default)
    }

    fn output_tasks(&self, context: JobContext<'_>, claimant: Claimant) -> Result<Vec<DepotTask>, DepotError> {
        let is_backing_off =
            self.activity.output_problem.as_ref().is_some_and(|problem| problem.is_backing_off(context.patience()));
        // While the job has not ended, only the sync agent writes its output.
        let is_due = if claimant.is_pull { context.has_ended() } else { !is_backing_off };
        if !is_due {
            return Ok(Vec::new());
        }
        let pieces = self.output_pieces()?.into_iter();
        Ok(pieces.map(|(path, piece)| self.task(&path, What::Output(piece))).collect())
    }

    /// Returns the task that merges the job's files into the user's folder. An unfinished delivery is handed out again.
    /// A new one begins for a pull, after a periodic snapshot that is to come home, or once the job has ended and its
    /// node has deposited.
    fn delivery_task(&mut self, context: JobContext<'_>, claimant: Claimant) -> Result<Option<DepotTask>, DepotError> {
        let is_backing_off =
            self.activity.files_problem.as_ref().is_some_and(|problem| problem.last.elapsed() < RETRY_INTERVAL);
        if !claimant.is_pull && (self.record.needs_pull.is_some() || is_backing_off) {
            return Ok(None);
        }
        if self.record.delivery.is_none() {
            if !self.may_begin_delivery(context, claimant) {
                return Ok(None);
            }
            self.begin_delivery(context, claimant)?;
        }
        let Some(delivery) = &self.record.delivery else { return Ok(None) };
        let before = self.record.delivered_list().to_vec();
        let after = delivery.target.clone();
        let is_other_folder = claimant.is_pull && self.record.other_folder.is_some();
        let what = What::Delivery(DepotDelivery {
            before,
            after,
            sent: self.record.base.clone(),
            copied_ms: self.record.copied_ms,
            is_other_folder,
            label: self.label().to_owned(),
            diversions: self.record.diversions.clone(),
            is_merged: delivery.is_merged,
            interim: if delivery.is_periodic { self.record.interim.clone() } else { Vec::new() },
            is_periodic: delivery.is_periodic,
            restorable: delivery.restorable.clone(),
        });
        Ok(Some(self.task(self.record.workspace(), what)))
    }

    fn may_begin_delivery(&self, context: JobContext<'_>, claimant: Claimant) -> bool {
        if context.is_rehearsal() {
            return false;
        }
        if context.has_ended() {
            let awaits_node = context.job.is_some_and(Job::is_returning) && self.awaited_node(context).is_some();
            return claimant.is_pull || !awaits_node;
        }
        if claimant.is_pull {
            return !self.is_push_with_node();
        }
        // A push and a refresh each compare the folder with the list that was last at home.
        let is_refreshing = context.job.is_some_and(|job| job.attempt.0 > self.record.attempt);
        self.is_round_due_at_home(context) && !self.is_pushing() && !is_refreshing
    }

    /// Records the target of a new delivery, or else that the results are too large to come without a pull.
    fn begin_delivery(&mut self, context: JobContext<'_>, claimant: Claimant) -> Result<(), DepotError> {
        self.align_with_pushes()?;
        let plan = self.plan()?;
        let has_ended = context.has_ended();
        let is_asked = claimant.is_pull && std::mem::take(&mut self.activity.wants_restore);
        let restores = self.record.has_early_deliveries && (has_ended || is_asked);
        if plan.is_at_home && !restores {
            return Ok(());
        }
        let limit = settings::bytes(context.settings.get().results_gib);
        if plan.new_bytes > limit && !claimant.is_pull {
            let why =
                format!("they total {}, but at most {} come back automatically", size(plan.new_bytes), size(limit));
            self.record.needs_pull = Some(why);
        } else {
            let (targets, _) = self.deliverable(&mut self.lists())?;
            let target = if self.record.wants_all { &targets.complete } else { &targets.automatic };
            let restorable = if restores { self.store_restorable(target)? } else { Vec::new() };
            // `pull --all` also brings files of earlier attempts, which no round would bring again.
            let is_like_round = !self.record.wants_all && context.brings_rounds_home();
            let is_periodic = !has_ended && (!claimant.is_pull || is_like_round);
            let target = self.store_list(target)?;
            self.record.delivery = Some(DeliveryRecord { target, is_merged: false, is_periodic, restorable });
            self.record.has_early_deliveries = !has_ended;
            self.record.holds_files |= self.record.is_restoring();
        }
        Ok(self.save()?)
    }

    /// Stores the list for [`DeliveryRecord::restorable`], and returns its name.
    fn store_restorable(&self, target: &FileList) -> Result<Vec<u8>, DepotError> {
        let mut results = self.lists().delivered_results(&self.record, target)?;
        // A file that the depot has lost would make the whole delivery fail.
        results.entries.retain(|entry| list::stored_parts(entry).all(|(content, _)| self.has_content(content)));
        if results.entries.is_empty() { Ok(Vec::new()) } else { self.store_list(&results) }
    }

    /// Returns why the job's files do not get home at present.
    pub(super) fn delivery_problem(&self) -> Option<&str> {
        let failure = self.activity.files_problem.as_ref().map(|problem| problem.text.as_str());
        self.record.needs_pull.as_deref().or(failure)
    }

    /// Returns the node of a run that the state knows and the record does not, because the depot has lost its files.
    pub(super) fn node_of_unrecorded_attempt<'a>(&self, context: JobContext<'a>) -> Option<&'a str> {
        let job = context.job?;
        let has_run = job.run.as_ref()?.launched.is_some() && context.has_ended() && job.undelivered.is_some();
        let is_unrecorded = job.attempt.0 > self.record.attempt && !self.record.is_discarded;
        if has_run && is_unrecorded { context.node() } else { None }
    }

    /// Returns the node whose last snapshot an ended job waits for.
    ///
    /// A node that has reported the end has the job's results, so the job waits for it. A node that was lost can only
    /// have files to rescue, so the job waits for it briefly, and only if it is back.
    pub(crate) fn awaited_node(&self, context: JobContext<'_>) -> Option<String> {
        let job = context.job?;
        let owing = self.record.attempts.last().filter(|attempt| attempt.owes_snapshot && !attempt.is_abandoned);
        let node = self.node_of_unrecorded_attempt(context).or(owing.map(|attempt| attempt.node.as_str()))?;
        let has_reported = job.run.as_ref().is_some_and(|run| matches!(run.parts.first(), Some(PartState::Ended(_))));
        let is_last_run = job.attempt.0 == self.record.attempt || self.node_of_unrecorded_attempt(context).is_some();
        if has_reported && is_last_run && job.state != JobState::NodeFail {
            return Some(node.to_owned());
        }
        let ended_ms = job.ended.map_or(0, |ended| ended.0);
        let is_recent = Duration::from_millis(unix_ms().saturating_sub(ended_ms)) < context.patience();
        (context.is_node_up(node) && (is_recent || self.activity.open_uploads > 0)).then(|| node.to_owned())
    }

    /// Returns true if more of an ended job's files can be expected at home soon, so that its last lines must wait.
    fn has_more_coming(&mut self, context: JobContext<'_>, job: &Job) -> Result<bool, DepotError> {
        if job.is_returning() && self.awaited_node(context).is_some() {
            return Ok(true);
        }
        if self.record.needs_pull.is_none() && self.has_delivery_due()? {
            return Ok(true);
        }
        let Some(attempt) = self.record.attempt_with_unsent_results().filter(|attempt| attempt.is_open()) else {
            return Ok(false);
        };
        let smallest = attempt.unsent_results.as_ref().and_then(|unsent| unsent.smallest);
        let may_fit = attempt.unsent_output > 0 || smallest.is_some_and(|size| size <= self.store.quota.limit());
        let last_progress = *self.activity.last_progress.get_or_insert_with(Instant::now);
        let is_advancing = self.activity.open_uploads > 0 || last_progress.elapsed() < context.patience();
        Ok(may_fit && is_advancing && self.record.needs_pull.is_none())
    }

    /// Adds to the job's errors the notes of deliveries, and what is not at home if that has changed.
    fn write_last_lines(&mut self, context: JobContext<'_>) -> Result<(), DepotError> {
        if let Some(job) = context.job
            && self.node_of_unrecorded_attempt(context).is_some()
        {
            self.name_streams(output_files(context.state, job));
        }
        let status = self.status_lines(context)?;
        let mut lines: Vec<String> = self.record.notes.iter().skip(self.record.notes_told as usize).cloned().collect();
        if status != self.record.status_told {
            if status.is_empty() && !self.record.is_discarded {
                lines.push("all of its files have now come home".to_owned());
            }
            lines.extend(status.iter().cloned());
        } else if lines.is_empty() && self.record.is_released {
            return Ok(());
        }
        self.add_last_lines(&lines);
        self.record.notes_told = self.record.notes.len() as u32;
        self.record.status_told = status;
        self.save_and_collect(context, Garbage::Delivered)
    }

    /// Adds to the job's errors that its lists are lost, unless they end with that.
    fn tell_lost_lists(&mut self, why: &str) -> Result<(), DepotError> {
        let status = vec![self.lost_lists_line(why)];
        if status != self.record.status_told {
            self.add_last_lines(&status);
            self.record.status_told = status;
            self.save()?;
        }
        Ok(())
    }

    /// Returns the news about an ended job for which nothing can be done now, or `None` if there is nothing new.
    fn verdict(&mut self, context: JobContext<'_>, job: &Job) -> Result<Option<DepotEvent>, DepotError> {
        let plan = self.plan()?;
        let lost = plan.lost.as_ref().filter(|lost| lost.results > 0 && plan.is_at_home);
        let lost = lost.map(|lost| format!("the depot has lost {} of its results", file_count(lost.results)));
        let discarded = self.record.has_discarded_loss.then(|| "the depot has lost its results".to_owned());
        if job.state == JobState::Completed
            && let Some(why) = self.why_results_are_lost(context).or(lost).or(discarded)
        {
            return Ok(Some(DepotEvent::Failed(job.id, why)));
        }
        let why = if let Some(why) = &self.record.needs_pull
            && !plan.is_at_home
        {
            why.clone()
        } else if let Some(node) = self.awaited_node(context) {
            self.why_awaited(context, &node)
        } else if let Some(attempt) = self.record.attempt_with_unsent_results()
            && attempt.is_open()
        {
            self.unsent_reason(attempt)
        } else if self.has_undelivered_output() {
            match &self.activity.output_problem {
                Some(problem) if problem.has_lasted(context.patience()) => problem.text.clone(),
                _ => return Ok(None),
            }
        } else {
            return Ok(Some(DepotEvent::Delivered(job.id)));
        };
        Ok(self.news_of_kept(job, why))
    }

    fn news_of_kept(&mut self, job: &Job, why: String) -> Option<DepotEvent> {
        // This is reached at each of the sync agent's checks, and each piece of news costs an entry in the log.
        let is_known =
            matches!(&job.undelivered, Some(Undelivered::Kept(_))) && self.activity.told_kept.as_ref() == Some(&why);
        self.activity.told_kept = Some(why.clone());
        (!is_known).then_some(DepotEvent::Kept(job.id, why))
    }

    /// Returns the reason if the last attempt's node had results that it will never send.
    fn why_results_are_lost(&self, context: JobContext<'_>) -> Option<String> {
        let last = self.record.attempts.last()?;
        if !last.owes_snapshot && self.record.attempt_with_unsent_results().is_none() {
            return None;
        }
        let node = &last.node;
        if context.state.node_named(node).is_some_and(|node| node.is_gone()) {
            Some(format!("{node} has left the cluster with results that it could not send"))
        } else if last.is_abandoned {
            Some(format!("{node} has removed results that it could not send"))
        } else {
            None
        }
    }

    /// Returns why a job is still completing after `deliver_within_s`.
    pub(crate) fn why_overdue(&mut self, context: JobContext<'_>) -> Result<String, DepotError> {
        // If a list cannot be read, that error is the reason.
        self.plan()?;
        let workspace = context.job.and_then(|job| job.spec.workspace.as_ref());
        Ok(match self.awaited_node(context) {
            Some(node) => self.why_awaited(context, &node),
            None => format!("{} has not fetched them", workspace.map_or("", |workspace| &workspace.porter)),
        })
    }

    fn unsent_reason(&self, attempt: &AttemptRecord) -> String {
        let node = &attempt.node;
        let (what, smallest) = match &attempt.unsent_results {
            Some(unsent) => {
                let Some(smallest) = unsent.smallest else {
                    return format!("{node} cannot send {}", file_count(unsent.files));
                };
                (format!("{} ({})", file_count(unsent.files), size(unsent.bytes)), smallest)
            }
            None => ("its output".to_owned(), attempt.unsent_output),
        };
        let why = if self.is_disk_short(smallest) {
            "its disk is full".to_owned()
        } else {
            format!("your quota, `user_gib`, was {} at the last try", size(self.store.quota.limit()))
        };
        format!("the depot has no room for {what} on {node}; {why}")
    }

    /// Keeps a line for the end of the job's errors.
    pub(super) fn add_note(&mut self, note: &str) {
        // Notes name paths that another lab has written, and end up on the user's terminal.
        let note: String = note.chars().filter(|character| !character.is_control()).take(NOTE_MAX_CHARS).collect();
        for untold in self.record.notes.iter_mut().skip(self.record.notes_told as usize) {
            if let Some(joined) = join_kept_notes(untold, &note).filter(|joined| joined.len() <= NOTE_MAX_CHARS) {
                *untold = joined;
                return;
            }
        }
        if self.record.notes.len() < NOTES_MAX && !self.record.notes.contains(&note) {
            self.record.notes.push(note);
        }
    }

    /// Records that a delivery is on disk at home. Its contents then stop counting against the quota.
    pub(crate) fn merged(&mut self, context: JobContext<'_>, merged: DepotMerged) -> Result<(), DepotError> {
        let Some(delivery) = &self.record.delivery else { return Ok(()) };
        if delivery.target != merged.after || delivery.is_merged {
            return Ok(());
        }
        let is_periodic = delivery.is_periodic;
        if is_periodic {
            self.note_interim_files(&merged.after)?;
        }
        self.remember_for_successors(&merged)?;
        for note in &merged.notes {
            self.add_note(note);
        }
        self.record.diversions = merged.diversions;
        self.record.delivered.clone_from(&merged.after);
        self.record.delivery =
            Some(DeliveryRecord { target: merged.after, is_merged: true, is_periodic, restorable: Vec::new() });
        self.record.needs_pull = None;
        self.activity.files_problem = None;
        self.activity.last_progress = Some(Instant::now());
        self.save_and_collect(context, Garbage::Delivered)
    }

    /// Records the end of a task, which the job's own user reports, and returns any news for the leader.
    pub(crate) fn done(
        &mut self,
        context: JobContext<'_>,
        what: What,
        done: DepotDone,
    ) -> Result<Option<DepotEvent>, DepotError> {
        match what {
            What::Send(copy) if !copy.data_folder.is_empty() => return self.folder_sent(context, &copy, &done),
            What::Send(_) => return self.copy_done(context, &done),
            What::Output(_) if !done.problem.is_empty() => {
                SyncAgentProblem::record(&mut self.activity.output_problem, &done.problem);
            }
            What::Output(piece) => {
                if !done.begun {
                    self.activity.output_problem = None;
                }
                self.piece_done(&piece, &done)?;
            }
            What::Delivery(_) if !done.problem.is_empty() => {
                if self.drop_delivery_of_lost()? {
                    return Ok(None);
                }
                SyncAgentProblem::record(&mut self.activity.files_problem, &done.problem);
                if let Some(problem) =
                    self.activity.files_problem.take_if(|problem| problem.has_lasted(context.patience()))
                {
                    self.record.needs_pull = Some(problem.text);
                    self.save()?;
                }
            }
            What::Delivery(_) => self.finish_delivery()?,
            What::Verify(_) => {}
        }
        Ok(None)
    }

    fn finish_delivery(&mut self) -> Result<(), DepotError> {
        if self.record.delivery.take_if(|delivery| delivery.is_merged).is_some() {
            self.save()?;
        }
        Ok(())
    }

    /// Handles the sync agent's answer to [`JobFiles::copy_task`]. The copy is the job's first, a refresh, or replaces
    /// a lost one.
    fn copy_done(&mut self, context: JobContext<'_>, done: &DepotDone) -> Result<Option<DepotEvent>, DepotError> {
        let Some(job) = context.job else { return Ok(None) };
        let list: Option<Digest> = if done.problem.is_empty() { Some(name(&done.list)?) } else { None };
        let lost = self.activity.lost_copy.take();
        if job.awaits_copy() {
            let Some(list) = list else { return Ok(Some(DepotEvent::Failed(job.id, done.problem.clone()))) };
            self.take_copy(list)?;
            self.note_gaps_of_copy(done)?;
            return Ok(Some(DepotEvent::Copied(job.id, list, done.bytes)));
        }
        let Some(lost) = lost else {
            self.refresh_sent(list.ok_or_else(|| done.problem.clone()), !done.notes.is_empty());
            self.note_gaps_of_copy(done)?;
            return Ok(None);
        };
        let problem = match list {
            Some(list) if lost.expected.is_empty() => {
                self.take_copy(list)?;
                return Ok(None);
            }
            Some(list) if lost.expected == list.0 => return Ok(None),
            Some(_) => "has changed since the job was submitted".to_owned(),
            None => format!("cannot be sent: {}", done.problem),
        };
        let release = format!("`scontrol release {}` runs it on the folder's current contents", self.label());
        let why = if lost.is_image {
            format!("the depot no longer has its image, and that file {problem}; once it is restored, {release}")
        } else {
            format!("the depot no longer has its workspace, and the folder {problem}; {release}")
        };
        Ok(Some(DepotEvent::Held(job.id, why)))
    }

    /// Returns the node that may have newer or further files for a pull.
    fn node_with_files(&self, context: JobContext<'_>) -> Option<String> {
        if let Some(job) = context.job
            && job.holds_resources()
            && let Some(run) = &job.run
        {
            return if run.launched.is_some() { context.node().map(str::to_owned) } else { None };
        }
        match self.record.attempts.iter().rfind(|attempt| self.has_files_for_pull(attempt)) {
            Some(attempt) => Some(attempt.node.clone()),
            None => self.node_of_unrecorded_attempt(context).map(str::to_owned),
        }
    }

    /// Returns true if an attempt's node still has files that a pull would bring.
    fn has_files_for_pull(&self, attempt: &AttemptRecord) -> bool {
        let record = &self.record;
        let is_last = attempt.number == record.attempt;
        let has_results = is_last && (attempt.owes_snapshot || record.attempt_with_unsent_results().is_some());
        attempt.is_open() && (record.wants_all || has_results)
    }

    /// Notes that the user wants all files from now on.
    pub(crate) fn want_all(&mut self) -> Result<(), DepotError> {
        if self.record.attempt > 0 && !self.record.wants_all {
            self.record.wants_all = true;
            self.save()?;
        }
        Ok(())
    }

    /// Asks the job's node for a new snapshot, for a pull.
    pub(crate) fn request_snapshot(&mut self, context: JobContext<'_>) {
        self.activity.wants_restore = true;
        if self.node_with_files(context).is_some() {
            self.activity.requested.get_or_insert_with(Instant::now);
        }
    }

    /// Returns the node whose snapshot a pull is still waiting for.
    pub(crate) fn answering_node(&self, context: JobContext<'_>) -> Option<String> {
        let node = self.node_with_files(context)?;
        let requested = self.activity.requested?;
        let is_answering = self.activity.open_uploads > 0 || requested.elapsed() < NODE_ANSWER_WAIT;
        (is_answering && context.is_node_up(&node)).then_some(node)
    }

    /// Returns the status with which a pull ends.
    pub(crate) fn pull_status(&mut self, context: JobContext<'_>) -> Result<DepotJobStatus, DepotError> {
        let mut status = self.status(context)?;
        let wants_all = self.record.wants_all;
        status.is_incomplete = self.plan()?.lost.as_ref().is_some_and(|lost| wants_all || lost.results > 0);
        status.lines.extend(self.record.other_folder.iter().flat_map(|other| other.lines.clone()));
        let Some(node) = self.node_with_files(context) else { return Ok(status) };
        if context.job.is_some_and(Job::holds_resources) {
            let is_silent = self.activity.requested.is_some();
            if is_silent {
                status.lines.push(format!("{node} is not responding, so the job's current files could not be fetched"));
            }
            status.is_incomplete |= is_silent || self.record.attempt_with_unsent_results().is_some();
        } else {
            status.is_incomplete = true;
        }
        Ok(status)
    }

    /// Discards all of an ended job's files that are not at home. Its nodes remove theirs when they next ask.
    pub(crate) fn discard(&mut self, context: JobContext<'_>) -> Result<(), DepotError> {
        if !context.has_ended() {
            return Err(DepotError::Denied(format!("job {} has not ended", self.label())));
        }
        if self.activity.is_claimed {
            return Err(DepotError::Unavailable(format!("the files of job {} are being delivered", self.label())));
        }
        self.record.has_discarded_loss |= self.has_lost_results(context);
        // After a pull, the depot may hold nothing but its own copy of a training's saves.
        let is_all_at_home = self.plan().is_ok_and(|plan| plan.is_at_home && plan.depot_files == 0);
        self.record.has_discarded_files |=
            (self.record.holds_files && !is_all_at_home) || self.record.attempts.iter().any(AttemptRecord::is_open);
        self.record.notes.extend(self.undone_deletions_line());
        self.drop_files(context)
    }

    fn drop_files(&mut self, context: JobContext<'_>) -> Result<(), DepotError> {
        self.record.is_discarded = true;
        self.record.snapshot = None;
        self.record.earlier.clear();
        self.record.previous_round = None;
        self.record.before_restarts.clear();
        self.record.delivery = None;
        self.record.has_early_deliveries = false;
        self.record.needs_pull = None;
        for attempt in &mut self.record.attempts {
            attempt.close();
        }
        self.save_and_collect(context, Garbage::All)
    }
}
