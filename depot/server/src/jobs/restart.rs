//! Keeps the files with which a job starts again after a move, because a program that does not resume overwrites its
//! earlier results.
//!
//! The versions that the new run has replaced or deleted are offered like other files that did not come home. A job
//! that starts again several times keeps those of its longest run.

use std::sync::Arc;

use gpun_core::job::Job;
use gpun_depot::{client::name, error::DepotError, training::without_training};
use gpun_proto::pb::FileList;

use super::{
    JobContext, JobFiles,
    contents::{Garbage, target_rules},
    record::{FilesBeforeRestart, JobRecord},
    target::{JobLists, is_setting, only_in, shown_home_path, targets, with_older_entries},
};

impl JobFiles {
    /// Notes the job's own files among those from which its attempt starts.
    pub(super) fn keep_files_before_restart(&mut self, job: &Job) -> Result<(), DepotError> {
        let (Some(moved), Some(snapshot)) = (&job.moved, &self.record.snapshot) else { return Ok(()) };
        let mut reader = self.lists();
        let (base, workspace) = (reader.get(&self.record.base)?, reader.get(&snapshot.restart)?);
        let mut home = FileList::clone(&*reader.get(&snapshot.home)?);
        home.entries.retain(|entry| !is_setting(&shown_home_path(&entry.path)));
        let lists = JobLists { results: workspace.clone(), workspace, home: Arc::new(home), ..JobLists::default() };
        let mut files = only_in(&targets(&lists, target_rules(&self.record)).complete, &[&base]);
        if self.record.saves_training {
            files = without_training(&files);
        }
        let kept = self.record.before_restart.clone().unwrap_or_default();
        let older = reader.get(&kept.list)?;
        let files = if moved.ran_s >= kept.ran_s {
            with_older_entries(&files, &older)
        } else {
            with_older_entries(&older, &files)
        };
        let ran_s = moved.ran_s.max(kept.ran_s);
        self.record.before_restart = Some(FilesBeforeRestart { list: self.store_list(&files)?, ran_s });
        Ok(())
    }

    /// Removes those files to make room, if the job has run as long as it had then. Returns true if it did.
    pub fn drop_files_before_restart(&mut self, context: JobContext<'_>) -> Result<bool, DepotError> {
        let ran_s = context.job.and_then(|job| job.run_time_since_start_s(context.state.now())).unwrap_or(0);
        let Some(kept) = self.record.before_restart.take_if(|kept| ran_s >= kept.ran_s) else { return Ok(false) };
        self.add_note("the depot was short of room, and has removed the files from before the job started again");
        self.save_and_collect(context, Garbage::NamedIn(name(&kept.list)?))?;
        Ok(true)
    }
}

impl JobRecord {
    /// A training that has resumed replaces nothing that it would not have replaced without the move.
    pub(super) fn drop_files_before_resumption(&mut self, context: JobContext<'_>) {
        if context.job.and_then(|job| job.training_status()?.resumed_step).is_some_and(|step| step > 0) {
            self.before_restart = None;
        }
    }
}
