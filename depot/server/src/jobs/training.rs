//! Keeps a job's saved training for its next run, and hands it to a job that resumes it.

use std::{
    collections::{HashMap, HashSet},
    io,
    path::PathBuf,
};

use gpun_core::{Digest, State, job::Job};
use gpun_depot::{
    client::name,
    error::DepotError,
    list,
    training::{TRAINING_FOLDER, only_training, without_training},
};
use gpun_proto::pb::{DepotOccasion, DepotSnapshot, FileList};

use super::{
    DepositTicket, JobContext, JobFiles, JobKey, JobTable,
    contents::{Garbage, ListReader},
    record::JobRecord,
    target::only_in,
};
use crate::{files::if_usable, quota::BLOCK_BYTES, settings::CurrentSettings};

/// The saves of a job that has ended, with the path of each of their contents.
struct Saves {
    list: FileList,
    contents: Vec<(Digest, PathBuf)>,
}

/// The save in a snapshot that is being sent.
pub(crate) struct NextSave {
    /// The size of its contents that the depot lacks.
    pub lacking_bytes: u64,
    /// The size of the contents of earlier saves that it does not share.
    pub replaced_bytes: u64,
    /// It is newer than the job's checkpoints of memory.
    pub outdates_checkpoints: bool,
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
    pub(crate) fn has_saved_training(&self) -> io::Result<bool> {
        Ok(if_usable(self.lists().saved_training(&self.record))?.is_some_and(|saves| !saves.entries.is_empty()))
    }

    /// Returns the save in a snapshot of which the depot lacks these contents, if the job would continue from that.
    pub(crate) fn next_save(
        &self,
        context: JobContext<'_>,
        ticket: DepositTicket,
        snapshot: &DepotSnapshot,
        lacking: &[(Digest, u64)],
    ) -> Result<Option<NextSave>, DepotError> {
        if !self.record.saves_training || !self.record.is_latest_state(ticket.attempt, ticket.occasion) {
            return Ok(None);
        }
        let mut lists = self.lists();
        let of_save: HashSet<Digest> = list::stored(&only_training(&*lists.get(&snapshot.restart)?)).collect();
        if of_save.is_empty() {
            return Ok(None);
        }
        let earlier = [lists.saved_training(&self.record)?, only_training(&*lists.get(self.record.restart_list())?)];
        let replaced: HashMap<Digest, u64> = earlier
            .iter()
            .flat_map(list::stored)
            .filter(|content| !of_save.contains(content))
            .map(|content| (content, self.store.files.bytes_below(&self.own_path(content))))
            .collect();
        let unsent = lacking.iter().filter(|(content, _)| of_save.contains(content));
        let is_without_dump = matches!(ticket.occasion, DepotOccasion::Periodic | DepotOccasion::Evicted);
        Ok(Some(NextSave {
            lacking_bytes: unsent.map(|(_, size)| BLOCK_BYTES.max(*size)).fold(0, u64::saturating_add),
            replaced_bytes: replaced.into_values().sum(),
            outdates_checkpoints: is_without_dump && context.job.is_some_and(|job| is_training(job, ticket.attempt)),
        }))
    }

    /// Returns the job's saves if they are in `folder` of its workspace, and whole.
    fn saves_in(&self, folder: &[u8]) -> io::Result<Option<Saves>> {
        let saved = self.lists().saved_training(&self.record);
        let saved = saved.inspect_err(|error| tracing::warn!(job = self.key.id.0, %error, "cannot read its saves"));
        let list = if_usable(saved)?.unwrap_or_default();
        if !list.entries.iter().any(|entry| entry.path == folder) || self.has_lost_any(&list) {
            return Ok(None);
        }
        let contents = list::stored(&list).map(|content| (content, self.locate(content))).collect();
        Ok(Some(Saves { list, contents }))
    }

    /// Adds another job's saves to the files with which this one starts, and returns when that is on disk.
    fn take_saves(&mut self, saves: &Saves) -> Result<(), DepotError> {
        for (content, source) in &saves.contents {
            let own = self.own_path(*content);
            if !self.store.files.exists(&own) {
                self.store.files.link(source, &own)?;
            }
        }
        self.flush_links()?;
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

fn is_training(job: &Job, attempt: u32) -> bool {
    let mut parts = job.training.iter().flat_map(|training| training.parts.values());
    job.holds_resources() && job.attempt.0 == attempt && parts.any(|part| part.live_fits > 0)
}

impl JobTable {
    /// Moves the saves that a job with `--resume` continues into its folder, before its first attempt begins.
    ///
    /// They are with the newest job that has any of that origin. That need not be the job which was named, because one
    /// that fails before its start takes nothing. The caller must not hold a job's lock.
    pub(crate) fn hand_over_training(
        &self,
        state: &State,
        settings: &CurrentSettings,
        job: &Job,
    ) -> Result<(), DepotError> {
        let Some(resume) = &job.spec.resume else { return Ok(()) };
        let has_begun = self.with_job(job, |files| Ok(files.record.attempt > 0 || files.record.snapshot.is_some()))?;
        if has_begun {
            return Ok(());
        }
        let folder = format!("{TRAINING_FOLDER}/{}", resume.origin);
        let is_candidate = |key: &JobKey| (resume.origin..=resume.job).contains(&key.id);
        for key in self.keys_of(job.owner.uid)?.into_iter().rev().filter(is_candidate) {
            let Some(saves) = self.with(key, |files| Ok(files.saves_in(folder.as_bytes())?))? else { continue };
            self.with_job(job, |files| files.take_saves(&saves))?;
            return self.with(key, |files| files.drop_saves(JobContext::new(state, key, settings)));
        }
        Ok(())
    }
}
