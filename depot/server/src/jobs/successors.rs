//! Hands a job's results on to the later jobs in its folder.

use std::path::Path;

use gpun_core::{
    State,
    job::{Hold, Job},
};
use gpun_depot::{error::DepotError, list, merge::Diversions};
use gpun_proto::pb::{DepotDone, DepotMerged};

use super::JobFiles;
use crate::returned;

/// Returns true if the copy of a job's workspace should be taken now.
///
/// A held job takes it when it is released, and a task of a chained array when the tasks before it have brought their
/// files home.
pub(super) fn is_copy_due(state: &State, job: &Job) -> bool {
    if !job.awaits_copy() || job.hold != Hold::None {
        return false;
    }
    match job.array_id() {
        Some(array) if job.is_chained_array() => {
            state.array_tasks(array).all(|(_, task)| task.id == job.id || task.undelivered.is_none())
        }
        _ => true,
    }
}

impl JobFiles {
    /// Records the paths at home that a delivery has written or deleted. None may be that of a file of the user's own,
    /// which would then be sent to the next lab.
    pub(super) fn remember_for_successors(&self, merged: &DepotMerged) -> Result<(), DepotError> {
        // Without all diversions, it is not known where the job's files are.
        if merged.has_more_diversions {
            return Ok(());
        }
        let mut lists = self.lists();
        let before = lists.get(self.record.delivered_list())?;
        let after = lists.get(&merged.after)?;
        let diversions = Diversions::new(&merged.diversions);
        let mut written = Vec::new();
        for entry in list::with_new_contents(&before, &after) {
            if !diversions.is_shared(&entry.path) {
                written.push(diversions.home_path(&entry.path));
            }
        }
        let remaining = list::by_path(&after);
        let gone = before.entries.iter().filter(|entry| !remaining.contains_key(entry.path.as_slice()));
        let deleted: Vec<Vec<u8>> = gone.map(|entry| diversions.home_path(&entry.path)).collect();
        let folder = crate::desks::folder_key(self.desk(), Path::new(self.record.workspace()));
        Ok(returned::remember(&self.store, self.key.uid, &folder, &written, &deleted)?)
    }

    /// Keeps the sync agent's lines on the files that a copy of the workspace lacks, for the job's last lines.
    pub(super) fn note_gaps_of_copy(&mut self, done: &DepotDone) -> Result<(), DepotError> {
        if done.notes.is_empty() {
            return Ok(());
        }
        for note in &done.notes {
            self.add_note(note);
        }
        Ok(self.save()?)
    }
}
