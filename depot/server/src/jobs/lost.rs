//! Has the sync agent send again what a starting job needs and the depot has lost: a data folder, or a part of its
//! image or workspace. A depot that was filled from a copy which lagged may have a list without all of its contents.
//!
//! The job's own files of an earlier attempt cannot be sent again. If some are lost, the job continues as it would
//! after the loss of the whole depot.
//!
//! The messages about lost results are here too. A node removes its files once the depot has confirmed them, and a
//! depot that has lost that fact cannot tell whether the node still has them. A result whose contents are lost is left
//! out of deliveries as if it were still on its node, so the others come home and nothing is deleted there.

use std::{collections::HashSet, io::ErrorKind, sync::Arc};

use gpun_core::{
    Digest,
    depot::{DataFolder, DepotEvent},
    job::{Job, JobState},
};
use gpun_depot::{client::name, error::DepotError, file_count, list};
use gpun_proto::pb::{DepotCopy, DepotDone, FileEntry, FileList};

use super::{
    JobContext, JobFiles,
    contents::{ListReader, lists_of, target_rules},
    status::{LINES_MAX, first_and_more, quoted},
    target::{TargetRules, Targets, targets},
};
use crate::catalog::Catalogs;

/// The files that cannot come home because the depot has lost their contents.
pub(super) struct LostFiles {
    pub lines: Vec<String>,
    pub files: u64,
    /// How many of them would have come home by themselves.
    pub results: u64,
}

fn copy_of(list: Digest) -> DepotCopy {
    DepotCopy { expected: list.0.to_vec(), ..DepotCopy::default() }
}

impl JobFiles {
    /// Returns true if the last snapshot that an ended job waits for may have been in a depot that was lost.
    pub(super) fn may_have_lost_snapshot(&self, context: JobContext<'_>) -> bool {
        let is_recalled = self.record.attempt > 0 && self.record.recalled_attempt == self.record.attempt;
        (is_recalled && self.awaited_node(context).is_some()) || self.node_of_unrecorded_attempt(context).is_some()
    }

    /// Returns why an ended job's files are not at home while it waits for the last snapshot of `node`.
    pub(super) fn why_awaited(&self, context: JobContext<'_>, node: &str) -> String {
        if self.may_have_lost_snapshot(context) {
            format!("they were lost with the depot, unless {node} still has them")
        } else {
            format!("they are still on {node}")
        }
    }

    /// Returns the last line of a job whose files a lost depot may have had.
    pub(super) fn lost_files_line(&self, node: &str) -> String {
        format!(
            "the depot has lost the job's last files, and {node} has not sent them again. If it had sent them before, \
             they are gone: run the job again, or `gpun workspace discard {}` to stop waiting",
            self.label()
        )
    }

    /// Returns the reason if none of the job's files can come home, because a list of them is lost.
    pub(super) fn why_lists_are_lost(&mut self) -> Option<String> {
        let Err(DepotError::Missing(why)) = self.plan() else { return None };
        Some(why)
    }

    /// Returns the last line of a job for which [`Self::why_lists_are_lost`] has given this reason.
    pub(super) fn lost_lists_line(&self, why: &str) -> String {
        format!("{why}: run the job again, or `gpun workspace discard {}` to stop waiting", self.label())
    }

    /// Returns the lines on the lost files that a plan names, and on a waiting job's lost checkpoint.
    pub(super) fn loss_lines(&self, context: JobContext<'_>, lost: Option<&LostFiles>) -> Vec<String> {
        let mut lines = lost.map(|lost| lost.lines.clone()).unwrap_or_default();
        if lost.is_some() && context.has_ended() {
            lines
                .push("unless an operator can put lost files back, only a new run of the job replaces them".to_owned());
        }
        let awaits_restore = context.job.is_some_and(|job| job.checkpoint.is_some() && job.state == JobState::Pending);
        let has_lost_in_vault = |catalogs: &Arc<Catalogs>| catalogs.has_lost_below(&self.folder.join("vault"));
        if awaits_restore && (lost.is_some() || self.store.catalogs.as_ref().is_some_and(has_lost_in_vault)) {
            lines.push(
                "its restore may fail, because the depot has lost some of what it had saved; it then goes back to an \
                 earlier checkpoint, or starts again"
                    .to_owned(),
            );
        }
        lines
    }

    /// Returns true while missing files may still come from a released copy.
    fn is_recalling(&self) -> bool {
        self.store.recall.lock().is_some()
    }

    fn is_lost_content(&self, content: Digest) -> bool {
        !self.is_recalling()
            && self.store.files.metadata(&self.locate(content)).is_err_and(|error| error.kind() == ErrorKind::NotFound)
    }

    pub(super) fn is_lost(&self, entry: &FileEntry) -> bool {
        list::stored_parts(entry).any(|(content, _)| self.is_lost_content(content))
    }

    pub(super) fn has_lost_any(&self, files: &FileList) -> bool {
        files.entries.iter().any(|entry| self.is_lost(entry))
    }

    /// Returns the entries of a target that are neither at home nor in the depot.
    fn lost_entries<'a>(&self, delivered: &FileList, target: &'a FileList) -> Vec<&'a FileEntry> {
        let mut entries = list::with_new_contents(delivered, target);
        entries.retain(|entry| self.is_lost(entry));
        entries
    }

    /// Returns true if a list is lost that the record names. The base does not count, because it can be sent again.
    pub(super) fn has_lost_lists(&self) -> bool {
        let mut lists = self.lists();
        let mut own = lists_of(&self.record).into_iter().filter(|list| *list != self.record.base);
        !self.is_recalling() && own.any(|list| matches!(lists.get(list), Err(DepotError::Missing(_))))
    }

    /// Lets an attempt start from the files that were sent from home, if some of the job's own are lost.
    pub(super) fn give_up_lost_start(&mut self, attempt: u32) -> Result<(), DepotError> {
        self.store.scrub_below(&self.folder.join("files"))?;
        if !self.has_lost_lists() && !self.has_lost_start_contents()? {
            return Ok(());
        }
        self.give_up_own_files()?;
        self.record.attempt_after_loss = attempt;
        Ok(self.save()?)
    }

    pub(super) fn start_after_loss_line(&self) -> Option<String> {
        let attempt = self.record.attempt_after_loss;
        (attempt > 0).then(|| {
            format!(
                "attempt {attempt} started with the submitted files, because the depot had lost some of the job's own"
            )
        })
    }

    fn has_lost_start_contents(&self) -> Result<bool, DepotError> {
        let Some(snapshot) = &self.record.snapshot else { return Ok(false) };
        let mut lists = self.lists();
        let workspace = lists.get(&snapshot.restart)?;
        let home = lists.get(&snapshot.home)?;
        // A list of the job's may name contents that came from home, and the sync agent can send those again.
        let sent = self.sent_contents()?;
        let mut contents = list::stored(&workspace).chain(list::stored(&home));
        Ok(contents.any(|content| !sent.contains(&content) && self.is_lost_content(content)))
    }

    /// Lets a node that has the job's latest files send them all again, if a list of earlier ones is lost.
    pub(super) fn give_up_lost_lists(&mut self) -> Result<(), DepotError> {
        if !self.has_lost_lists() {
            return Ok(());
        }
        self.give_up_own_files()?;
        self.add_note("the depot lost the job's earlier files, so it got only those that its node still had");
        Ok(self.save()?)
    }

    fn give_up_own_files(&mut self) -> Result<(), DepotError> {
        let notes = self.record.notes.clone();
        self.reset_record(name(&self.record.base)?)?;
        self.record.notes = notes;
        Ok(())
    }

    /// Returns true if the depot has lost results of an ended job that have not come home.
    pub(super) fn has_lost_results(&mut self, context: JobContext<'_>) -> bool {
        let has_lost_contents = self.plan().is_ok_and(|plan| plan.lost.as_ref().is_some_and(|lost| lost.results > 0));
        has_lost_contents || self.why_lists_are_lost().is_some() || self.may_have_lost_snapshot(context)
    }

    /// Drops a delivery that can never succeed, and returns true if it was one. A merge fetches all contents
    /// before it changes anything.
    pub(super) fn drop_delivery_of_lost(&mut self) -> Result<bool, DepotError> {
        let Some(delivery) = self.record.delivery.as_ref().filter(|delivery| !delivery.is_merged) else {
            return Ok(false);
        };
        let mut lists = self.lists();
        let (delivered, target) = (lists.get(self.record.delivered_list())?, lists.get(&delivery.target)?);
        let restorable = lists.get(&delivery.restorable)?;
        if self.lost_entries(&delivered, &target).is_empty() && !self.has_lost_any(&restorable) {
            return Ok(false);
        }
        self.record.delivery = None;
        self.plan = None;
        self.save()?;
        Ok(true)
    }

    /// Returns the targets of the job's deliveries, and the files that they leave out because those are lost.
    pub(super) fn deliverable(&self, lists: &mut ListReader<'_>) -> Result<(Targets, Option<LostFiles>), DepotError> {
        let whole = lists.targets(&self.record)?;
        let delivered = lists.get(self.record.delivered_list())?;
        let lost = self.lost_entries(&delivered, &whole.complete);
        if lost.is_empty() {
            return Ok((whole, None));
        }
        let files = lost.len() as u64;
        let named = lost.iter().take(LINES_MAX).map(|entry| format!("the depot has lost {}", quoted(&entry.path)));
        let mut lines: Vec<String> = named.collect();
        if lost.len() > LINES_MAX {
            lines.push(format!("in total, the depot has lost {}", file_count(files)));
        }
        let results = self.lost_entries(&delivered, &whole.automatic).len() as u64;

        let contents: HashSet<&[u8]> = lost.iter().map(|entry| entry.content.as_slice()).collect();
        let mut rest = lists.job_lists(&self.record)?;
        for list in rest.offered_mut() {
            Arc::make_mut(list).entries.retain(|entry| !contents.contains(entry.content.as_slice()));
        }
        let rules = TargetRules { has_unsent: true, ..target_rules(&self.record) };
        let mut targets = targets(&rest, rules);
        let postponed = std::mem::take(&mut targets.postponed);
        if let Some(first) = postponed.first() {
            let files = first_and_more(first, postponed.len() as u64);
            lines.push(format!("it deleted or changed {files}, but nothing is deleted here while files are lost"));
        }
        Ok((targets, Some(LostFiles { lines, files, results })))
    }

    /// Asks the sync agent for the folder to which the missing file `wanted` belongs. Returns false if it belongs to
    /// none.
    pub(crate) fn request_lost(&mut self, job: &Job, wanted: Digest) -> bool {
        let Some(copy) = self.copy_with(job, wanted) else { return false };
        self.activity.lost_copy.get_or_insert(copy);
        true
    }

    fn copy_with(&self, job: &Job, wanted: Digest) -> Option<DepotCopy> {
        // A job that continues from a checkpoint asks for this list, and does without it.
        if self.record.base == wanted.0 {
            return None;
        }
        let mut copies: Vec<DepotCopy> = Vec::new();
        for folder in job.spec.data_folders() {
            copies.push(DepotCopy { data_folder: folder.path.clone(), ..copy_of(folder.list) });
        }
        if let Some(image) = job.spec.image.as_ref().filter(|image| image.is_sent) {
            copies.push(DepotCopy { is_image: true, ..copy_of(image.digest) });
        }
        copies.extend(name(&self.record.base).map(copy_of));

        // The node may have a data folder's list in its cache, and ask for contents that the depot can no longer place.
        let mut without_list = None;
        for copy in copies {
            let list_name = name(&copy.expected).ok()?;
            if list_name == wanted {
                return Some(copy);
            }
            match self.store.read_list(&self.store.file(self.key.uid, list_name)) {
                Ok(files) if list::contents(&files).any(|content| content == wanted) => return Some(copy),
                Err(error) if error.kind() == ErrorKind::NotFound && !copy.data_folder.is_empty() => {
                    without_list.get_or_insert(copy);
                }
                _ => {}
            }
        }
        without_list
    }

    /// Handles the sync agent's answer about a data folder. If that is not as it was submitted, the job is held.
    pub(super) fn folder_sent(
        &mut self,
        context: JobContext<'_>,
        copy: &DepotCopy,
        done: &DepotDone,
    ) -> Result<Option<DepotEvent>, DepotError> {
        self.activity.lost_copy.take_if(|lost| lost.data_folder == copy.data_folder);
        let Some(job) = context.job else { return Ok(None) };
        let Some(folder) = job.spec.data_folders().iter().find(|folder| folder.path == copy.data_folder) else {
            return Ok(None);
        };
        // The path and the sync agent's words come last, because a long reason is cut.
        let lost = "the depot no longer has its data folder";
        let release = format!("`scontrol release {}`", self.label());
        let path = &folder.path;
        if !done.problem.is_empty() {
            let why = format!("{lost}; put it back, then run {release}: {path} cannot be sent: {}", done.problem);
            return Ok(Some(DepotEvent::FolderLost(job.id, folder.clone(), why)));
        }
        let sent = name(&done.list)?;
        if sent == folder.list {
            return Ok(None);
        }
        let bytes = list::bytes(&self.store.read_list(&self.store.file(self.key.uid, sent))?);
        let why =
            format!("{lost}, which has changed since the submission; {release} runs it on the new contents of {path}");
        Ok(Some(DepotEvent::FolderLost(job.id, DataFolder { list: sent, bytes, ..folder.clone() }, why)))
    }
}
