//! Keeps a job's saved training for its next run, and hands it to a job that resumes it.

use std::{
    collections::HashSet,
    fs::{self, File},
    path::PathBuf,
};

use gpun_core::{Digest, State, job::Job};
use gpun_depot::{
    client::name,
    error::DepotError,
    list,
    training::{TRAINING_FOLDER, only_training, without_training},
};
use gpun_host::file::ignore_not_found;
use gpun_proto::pb::{DepotOccasion, DepotSnapshot, FileList};

use super::{
    DepositTicket, JobContext, JobFiles, JobKey, JobTable,
    contents::{Garbage, ListReader},
    record::JobRecord,
    target::only_in,
};
use crate::{quota::BLOCK_BYTES, settings::CurrentSettings, store::in_folder};

/// The saves of a job that has ended, with the path of each of their contents.
struct Saves {
    list: FileList,
    contents: Vec<(Digest, PathBuf)>,
}

impl ListReader<'_> {
    /// Returns the saves in a job's latest snapshot, without those that were sent from home.
    pub(super) fn saved_training(&mut self, record: &JobRecord) -> Result<FileList, DepotError> {
        match &record.snapshot {
            Some(snapshot) if record.saves_training && !record.has_given_saves => {
                Ok(only_in(&only_training(&*self.get(&snapshot.workspace)?), &[&*self.get(&record.base)?]))
            }
            _ => Ok(FileList::default()),
        }
    }
}

impl JobFiles {
    /// Returns false also if the depot has lost the lists of the job's files.
    pub fn has_saved_training(&self) -> bool {
        self.lists().saved_training(&self.record).is_ok_and(|saves| !saves.entries.is_empty())
    }

    /// Returns how many bytes of a snapshot's `lacking` contents belong to a save that is newer than the job's
    /// checkpoints of memory.
    pub(crate) fn newer_save_bytes(
        &self,
        context: JobContext<'_>,
        ticket: DepositTicket,
        snapshot: &DepotSnapshot,
        lacking: &[(Digest, u64)],
    ) -> Result<u64, DepotError> {
        let Some(job) = context.job else { return Ok(0) };
        let is_running = job.holds_resources() && job.attempt.0 == ticket.attempt;
        let is_training =
            job.training.iter().flat_map(|training| training.parts.values()).any(|part| part.live_fits > 0);
        let is_without_dump = matches!(ticket.occasion, DepotOccasion::Periodic | DepotOccasion::Evicted);
        if !is_running || !is_training || !is_without_dump || job.checkpoint.is_none() {
            return Ok(0);
        }
        let saves = only_training(&*self.lists().get(&snapshot.restart)?);
        let of_saves: HashSet<Digest> = list::contents(&saves).collect();
        let unsent = lacking.iter().filter(|(content, _)| of_saves.contains(content));
        Ok(unsent.map(|(_, size)| BLOCK_BYTES.max(*size)).fold(0, u64::saturating_add))
    }

    /// Returns the job's saves if they are in `folder` of its workspace.
    fn saves_in(&self, folder: &[u8]) -> Option<Saves> {
        let saved = self.lists().saved_training(&self.record);
        let list =
            saved.inspect_err(|error| tracing::warn!(job = self.key.id.0, %error, "cannot read its saves")).ok()?;
        if !list.entries.iter().any(|entry| entry.path == folder) {
            return None;
        }
        let contents = list::contents(&list).map(|content| (content, self.locate(content))).collect();
        Some(Saves { list, contents })
    }

    /// Adds another job's saves to the files with which this one starts, and returns when that is on disk.
    fn take_saves(&mut self, saves: &Saves) -> Result<(), DepotError> {
        for (content, source) in &saves.contents {
            let own = self.own_path(*content);
            if !own.exists() {
                in_folder(&own, || fs::hard_link(source, &own).or_else(|_| fs::copy(source, &own).map(drop)))?;
            }
        }
        ignore_not_found(File::open(self.folder.join("files")).and_then(|folder| folder.sync_all()))?;
        self.record.snapshot = self.snapshot_with_training(name(&self.record.base)?, &saves.list)?;
        self.record.saves_training = true;
        self.record.holds_files = true;
        Ok(self.save()?)
    }

    /// Removes the saves that another job has taken, so that they stop counting against the quota.
    fn drop_saves(&mut self, context: JobContext<'_>) -> Result<(), DepotError> {
        let Some(mut snapshot) = self.record.snapshot.clone() else { return Ok(()) };
        self.record.has_given_saves = true;
        // After a pull of the saves, a list without them would delete them at home.
        if !self.record.wants_all {
            snapshot.workspace = self.store_list(&without_training(&*self.lists().get(&snapshot.workspace)?))?;
            self.record.snapshot = Some(snapshot);
        }
        self.save_and_collect(context, Garbage::All)
    }
}

impl JobTable {
    /// Moves the saves that a job with `--resume` continues into its folder, before its first attempt begins.
    ///
    /// They are with the newest job that has any of that origin. That need not be the job which was named, because one
    /// that fails before its start takes nothing. The caller must not hold a job's lock.
    pub fn hand_over_training(&self, state: &State, settings: &CurrentSettings, job: &Job) -> Result<(), DepotError> {
        let Some(resume) = &job.spec.resume else { return Ok(()) };
        let has_begun = self.with_job(job, |files| Ok(files.record.attempt > 0 || files.record.snapshot.is_some()))?;
        if has_begun {
            return Ok(());
        }
        let folder = format!("{TRAINING_FOLDER}/{}", resume.origin);
        let is_candidate = |key: &JobKey| (resume.origin..=resume.job).contains(&key.id);
        for key in self.keys_of(job.owner.uid)?.into_iter().rev().filter(is_candidate) {
            let Some(saves) = self.with(key, |files| Ok(files.saves_in(folder.as_bytes())))? else { continue };
            self.with_job(job, |files| files.take_saves(&saves))?;
            return self.with(key, |files| files.drop_saves(JobContext::new(state, key, settings)));
        }
        Ok(())
    }
}
