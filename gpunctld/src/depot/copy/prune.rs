//! Removes from the copy what the depot has removed.
//!
//! An object is removed only by the second pruning that finds it unneeded. A whole pass runs between the two, so no
//! record in the copy names it. The delay also lets the session notice a folder that is just being lost.

use std::{collections::HashSet, io};

use super::{layout::CopiedObject, pass::UserMemory, remote::in_parallel, session::CopySession};
use crate::depot::jobs::JobContext;

impl CopySession<'_> {
    /// Prunes a user's objects. A complete pass must have come just before.
    pub fn prune_user(&self, memory: &mut UserMemory) -> io::Result<()> {
        let state = self.depot.cluster.state();
        let mut unneeded = HashSet::new();
        let mut removable = Vec::new();
        for listed in self.remote.list(&format!("users/{}", memory.uid)) {
            let (key, _) = listed?;
            let Some(object) = CopiedObject::parse(&key) else { continue };
            let path = match object {
                CopiedObject::Output(job) => job.folder(&self.depot.store),
                _ => self.copier.root.join(&key),
            };
            if path.try_exists()? {
                continue;
            }
            // The depot never removes the record of a job that the state has.
            if let CopiedObject::Record(job) = object
                && JobContext::new(&state, job, &self.depot.settings).job.is_some()
            {
                tracing::warn!(job = %job.id, "the depot has lost a job's record; reading the copy again");
                return self.end_for_recall();
            }
            let hash = blake3::hash(key.as_bytes());
            if memory.unneeded.contains(&hash) {
                removable.push((key, object));
            } else {
                unneeded.insert(hash);
            }
        }
        if !removable.is_empty() {
            self.renew_marks()?;
        }
        // The records are removed first, so that none is left without its files.
        let (records, files): (Vec<_>, Vec<_>) =
            removable.into_iter().partition(|(_, object)| matches!(object, CopiedObject::Record(_)));
        for objects in [records, files] {
            in_parallel(objects.iter(), |(key, _)| self.check().and_then(|()| self.remote.delete(key)))?;
        }
        memory.unneeded = unneeded;
        Ok(())
    }
}
