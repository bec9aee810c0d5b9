//! Begins a job's attempts: decides from which files each starts, and what becomes of those of the attempt before.

use std::{
    io,
    time::{Duration, Instant},
};

use gpun_core::{Digest, job::Job};
use gpun_depot::{client::name, error::DepotError, list, training::without_training};
use gpun_proto::pb::{DepotAnswer, DepotCopy, DepotOccasion, DepotSnapshot, DepotStart, FileList, file_entry::Kind};

use super::{
    JobContext, JobFiles,
    output::output_files,
    record::{AttemptRecord, EarlierFiles, JobRecord, is_last, snapshot_of_results},
    snapshots::add_earlier,
    target::{only_in, with_older_entries},
    unix_ms,
};

/// How long an attempt waits for the files of the one before, unless they are being sent.
const EARLIER_FILES_WAIT: Duration = Duration::from_secs(60);

/// How many attempts a record remembers.
const ATTEMPTS_MAX: usize = 50;

fn unavailable(text: &str) -> DepotError {
    DepotError::Unavailable(text.to_owned())
}

impl JobFiles {
    /// Begins the job's present attempt, unless it has begun. `lengths` are those of the streams in the checkpoint from
    /// which it continues, and empty if it starts from its files.
    ///
    /// # Errors
    /// [`DepotError::Unavailable`] while the files from which it starts are on their way. The node asks again.
    pub(crate) fn begin(&mut self, context: JobContext<'_>, job: &Job, lengths: &[u64]) -> Result<(), DepotError> {
        if self.record.attempt >= job.attempt.0 {
            return Ok(());
        }
        self.plan.take_if(|plan| plan.lost.is_some());
        let is_resumed = !lengths.is_empty();
        // An attempt that already runs is announced again after the depot has lost its record.
        let has_launched = job.run.as_ref().is_some_and(|run| run.launched.is_some());
        let starts_from_files = !is_resumed && !has_launched;
        if starts_from_files {
            self.await_earlier_attempt(context)?;
            self.await_workspace(job)?;
            self.give_up_lost_start(job.attempt.0)?;
            self.refresh_workspace(job)?;
        } else {
            self.give_up_lost_lists()?;
        }
        // An older checkpoint lacks the latest snapshot.
        let has_latest_state = if is_resumed { job.continues() } else { !self.record.restarts_from_older };
        if !has_latest_state {
            self.record.has_gone_back |= is_resumed && !self.record.delivered.is_empty();
            self.archive_snapshot()?;
            // The versions at home are newer than the job's, so those that it replaces get a copy.
            self.record.interim.clear();
            self.note_lost_files()?;
        }
        if starts_from_files {
            self.keep_files_before_restart(job)?;
            self.record.notes.extend(self.restart_line(job.attempt.0));
            self.record.notes.extend(self.incomplete_start_line(job.attempt.0));
        }
        if let Some(previous) = self.record.attempts.last_mut() {
            previous.is_continued = is_resumed && job.continues();
        }
        self.activity.awaits_earlier = None;
        self.record.attempt = job.attempt.0;
        self.record.needs_pull = None;
        self.record.has_saved_itself = false;
        self.record.is_discarded = false;
        self.record.has_discarded_files = false;
        self.record.has_discarded_loss = false;
        if has_launched {
            self.note_repeated_output(job);
        }
        self.add_attempt(context);
        self.begin_streams(job, lengths, output_files(context.state, job))?;
        self.remove_pins(job)?;
        Ok(self.save_lazily()?)
    }

    /// Notes the files that the job has added at home, because it goes back to a state that may lack them.
    fn note_lost_files(&mut self) -> Result<(), DepotError> {
        if self.record.delivered.is_empty() {
            return Ok(());
        }
        let mut lists = self.lists();
        let (base, delivered) = (lists.get(&self.record.base)?, lists.get(&self.record.delivered)?);
        let sent = list::by_path(&base);
        let mut added = lists.delivered_results(&self.record, &delivered)?;
        added.entries.retain(|entry| entry.kind() == Kind::Folder || !sent.contains_key(entry.path.as_slice()));
        self.record.lost = self.store_list(&added)?;
        Ok(())
    }

    /// Removes the marks that kept the job's workspace and image from the collector until the job started.
    fn remove_pins(&self, job: &Job) -> io::Result<()> {
        let image = job.spec.image.as_ref().map(|image| image.digest);
        for list in name(&self.record.base).into_iter().chain(image) {
            self.store.files.remove(&self.store.pin(self.key.uid, list))?;
        }
        Ok(())
    }

    /// Records the present attempt. If the record is full, it forgets the oldest attempt that is closed, or else the
    /// oldest.
    pub(super) fn add_attempt(&mut self, context: JobContext<'_>) {
        self.record.saves_training |= context.job.is_some_and(|job| job.spec.saves_training());
        let attempts = &mut self.record.attempts;
        if attempts.len() >= ATTEMPTS_MAX {
            attempts.remove(attempts.iter().position(|attempt| !attempt.is_open()).unwrap_or(0));
        }
        let node = context.node().unwrap_or_default().to_owned();
        attempts.push(AttemptRecord {
            number: self.record.attempt,
            node,
            owes_snapshot: true,
            ..AttemptRecord::default()
        });
    }

    /// Fails with `Unavailable` while the last snapshot of the attempt before can be expected soon.
    fn await_earlier_attempt(&mut self, context: JobContext<'_>) -> Result<(), DepotError> {
        let earlier = self.record.attempts.last().filter(|attempt| attempt.owes_snapshot);
        if earlier.is_some_and(|attempt| context.is_node_up(&attempt.node)) {
            let since = *self.activity.awaits_earlier.get_or_insert_with(Instant::now);
            if self.activity.open_uploads > 0 || since.elapsed() < EARLIER_FILES_WAIT {
                return Err(unavailable("the files of the job's last attempt are still on their way to the depot"));
            }
        }
        Ok(())
    }

    /// Fails with `Unavailable` unless the depot has the workspace. If it has lost it, or has given it up when the job
    /// ended, it asks the sync agent to send it again.
    fn await_workspace(&mut self, job: &Job) -> Result<(), DepotError> {
        let is_named = job.spec.workspace.as_ref().is_some_and(|workspace| workspace.list.is_some());
        if !is_named {
            return Err(unavailable("the job is waiting for a new copy of its workspace"));
        }
        if self.record.is_released {
            self.activity.lost_copy = Some(DepotCopy::default());
        } else if !self.has_content(name(&self.record.base)?) {
            self.activity.lost_copy = Some(DepotCopy { expected: self.record.base.clone(), ..DepotCopy::default() });
        } else {
            return Ok(());
        }
        Err(unavailable("the job's workspace is being sent to the depot again"))
    }

    /// Asks the sync agent to send the job's image again, because the depot has lost it.
    pub(crate) fn request_image(&mut self, image: Digest) {
        self.activity.lost_copy =
            Some(DepotCopy { expected: image.0.to_vec(), is_image: true, ..DepotCopy::default() });
    }

    /// Makes a new copy of the workspace the job's base.
    pub(super) fn take_copy(&mut self, list: Digest) -> Result<(), DepotError> {
        self.reset_record(list)?;
        // A merge compares this time with those of the files at home, to tell which were changed after the copy.
        self.record.copied_ms = unix_ms();
        Ok(self.save()?)
    }

    /// Makes the job start from the files in `list`, and does not save the record. Files of earlier runs that are not at
    /// home stay for a pull, except a saved training, from which the job resumes.
    pub(super) fn reset_record(&mut self, list: Digest) -> Result<(), DepotError> {
        self.adopt_pinned()?;
        let mut earlier = Vec::new();
        let mut training = FileList::default();
        if self.record.holds_files && !self.has_lost_lists() {
            let mut lists = self.lists();
            let delivered = lists.get(self.record.delivered_list())?;
            let mut left = only_in(&lists.targets(&self.record)?.complete, &[&delivered]);
            left.entries.retain(|entry| !self.is_lost(entry));
            let saves = lists.saved_training(&self.record)?;
            if self.record.saves_training && !self.has_lost_any(&saves) {
                training = saves;
                left = without_training(&left);
            }
            earlier.push(EarlierFiles { attempt: self.record.attempt, list: self.store_list(&left)?, is_round: false });
        }
        let snapshot = self.snapshot_with_training(list, &training)?;
        let old = std::mem::take(&mut self.record);
        self.record = JobRecord::default();
        self.record.attempt = old.attempt;
        self.record.attempts = old.attempts;
        self.record.streams = old.streams;
        self.record.home = old.home;
        self.record.holds_files = old.holds_files;
        self.record.saves_training = old.saves_training;
        self.record.earlier = earlier;
        self.record.snapshot = snapshot;
        self.record.base = list.0.to_vec();
        self.record.copied_ms = old.copied_ms;
        self.forget_last_lines();
        Ok(())
    }

    /// Returns the snapshot of a new copy of the workspace together with a saved training, if there is one.
    pub(super) fn snapshot_with_training(
        &self,
        copy: Digest,
        training: &FileList,
    ) -> Result<Option<DepotSnapshot>, DepotError> {
        if training.entries.is_empty() {
            return Ok(None);
        }
        let workspace = self.store_list(&with_older_entries(&self.store.read_list(&self.locate(copy))?, training))?;
        Ok(Some(DepotSnapshot { results: copy.0.to_vec(), ..snapshot_of_results(workspace, unix_ms()) }))
    }

    /// Returns when the workspace was copied, if `list` is this job's copy. The tasks of an array ask the array's own
    /// record.
    pub(crate) fn copy_time(&self, list: Digest) -> Option<u64> {
        (self.record.base == list.0).then_some(self.record.copied_ms)
    }

    pub(crate) fn set_copy_time(&mut self, copied_ms: u64) {
        self.record.copied_ms = self.record.copied_ms.max(copied_ms);
    }

    /// Keeps the latest snapshot as [`EarlierFiles`], because the job does not continue from it. The files of a
    /// checkpoint's snapshot need no such copy.
    fn archive_snapshot(&mut self) -> Result<(), DepotError> {
        let Some(snapshot) = self.record.snapshot.clone() else { return Ok(()) };
        if is_last(self.record.snapshot_occasion()) {
            let mut record = self.record.clone();
            let mut lists = self.lists();
            add_earlier(&mut lists, &mut record, self.record.snapshot_attempt, &snapshot)?;
            lists.store_derived()?;
            self.record = record;
        } else if self.record.round_ms > 0 && self.record.snapshot_occasion() != DepotOccasion::Checkpoint {
            self.archive_round()?;
        }
        Ok(())
    }

    /// Returns the answer to Start: the lists from which the node builds the attempt's folders.
    pub(crate) fn start_reply(&self) -> DepotStart {
        DepotStart {
            submitted_ms: self.key.submitted.0,
            base: self.record.base.clone(),
            workspace: self.record.restart_list().to_vec(),
            home: self.record.snapshot.as_ref().map(|snapshot| snapshot.home.clone()).unwrap_or_default(),
        }
    }

    /// Returns the answer to Begin and Append.
    pub(crate) fn running_answer(&self) -> DepotAnswer {
        DepotAnswer {
            names: self.record.restart_list().to_vec(),
            lengths: self.node_lengths(),
            wanted: self.activity.requested.is_some(),
            has_push: self.is_push_offered(),
            ..DepotAnswer::default()
        }
    }
}
