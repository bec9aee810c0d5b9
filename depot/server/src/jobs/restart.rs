//! Keeps the files with which a job starts again after a move, because a program that does not resume overwrites its
//! earlier results.
//!
//! The versions that the new run has replaced or deleted are offered like other files that did not come home.

use std::sync::Arc;

use gpun_core::job::Job;
use gpun_depot::{client::name, error::DepotError, training::without_training};
use gpun_proto::pb::FileList;

use super::{
    JobContext, JobFiles,
    contents::{Garbage, target_rules},
    record::{FilesBeforeRestart, JobRecord},
    target::{JobLists, is_setting, only_in, shown_home_path, targets},
};

/// The most runs whose files are kept. Those of the shortest give way.
const RUNS_MAX: usize = 10;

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
        for kept in &self.record.before_restarts {
            files = only_in(&files, &[&*reader.get(&kept.list)?]);
        }
        if files.entries.is_empty() {
            return Ok(());
        }
        let list = self.store_list(&files)?;
        let runs = &mut self.record.before_restarts;
        runs.push(FilesBeforeRestart { list, ran_s: moved.ran_s, attempt: self.record.snapshot_attempt });
        if runs.len() > RUNS_MAX {
            runs.sort_by_key(|kept| kept.ran_s);
            let shortest = runs.remove(0).attempt;
            self.note_removal(shortest, &format!("it keeps those of the {RUNS_MAX} longest runs"));
        }
        Ok(())
    }

    /// Removes the files of the runs that the present one has outlasted, to make room. Returns false if there are none.
    pub(crate) fn drop_outlasted_files(&mut self, context: JobContext<'_>) -> Result<bool, DepotError> {
        let ran_s = context.job.and_then(|job| job.run_time_since_start_s(context.state.now())).unwrap_or(0);
        let mut has_dropped = false;
        while let Some(index) = self.record.before_restarts.iter().position(|kept| kept.ran_s <= ran_s) {
            let kept = self.record.before_restarts.remove(index);
            self.note_removal(kept.attempt, "it was short of room");
            self.save_and_collect(context, Garbage::NamedIn(name(&kept.list)?))?;
            has_dropped = true;
        }
        Ok(has_dropped)
    }

    fn note_removal(&mut self, attempt: u32, why: &str) {
        self.add_note(&format!(
            "the depot no longer keeps the earlier versions of files from attempt {attempt}: {why}"
        ));
    }
}

impl JobRecord {
    /// A training that has resumed replaces nothing that it would not have replaced without the move.
    pub(super) fn drop_files_before_resumption(&mut self, context: JobContext<'_>) {
        if context.job.and_then(|job| job.training_status()?.resumed_step).is_some_and(|step| step > 0) {
            self.before_restarts.clear();
        }
    }
}
