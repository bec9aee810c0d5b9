//! Removes from the copy what the depot has removed.
//!
//! An object is removed only by the second pruning that finds it unneeded. A whole pass runs between the two, so no
//! record in the copy names it. The delay also lets the session notice a folder that is just being lost.
//!
//! A file may also be missing from the depot by accident. So the copy keeps each file that a job still needs, and
//! each that a job may need whose lists cannot be read.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    io,
};

use gpun_core::{Digest, State};
use gpun_depot::error::DepotError;

use super::{layout::CopiedObject, pass::UserMemory, remote::in_parallel, session::CopySession};
use crate::{
    Depot,
    jobs::{JobContext, JobKey},
};

/// Tells which of a user's objects a job still needs. Lists are read only when a question depends on them.
struct JobNeeds<'a> {
    depot: &'a Depot,
    state: &'a State,
    sent: Option<NeededNames>,
    contents: BTreeMap<JobKey, NeededNames>,
}

enum NeededNames {
    Only(HashSet<Digest>),
    /// A list cannot be read.
    Any,
}

impl NeededNames {
    fn of(read: Result<HashSet<Digest>, DepotError>) -> Self {
        read.map(Self::Only).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot tell which files a job needs; keeping them all in the depot's copy");
            Self::Any
        })
    }

    fn contains(&self, name: Digest) -> bool {
        match self {
            Self::Only(names) => names.contains(&name),
            Self::Any => true,
        }
    }
}

impl JobNeeds<'_> {
    fn include(&mut self, object: CopiedObject) -> bool {
        let depot = self.depot;
        let state = self.state;
        if let CopiedObject::Sent(uid, name) = object {
            return self.sent.get_or_insert_with(|| NeededNames::of(sent_for_jobs(depot, state, uid))).contains(name);
        }
        let (CopiedObject::Contents(key, _) | CopiedObject::Checkpoint(key)) = object else { return false };
        let context = JobContext::new(state, key, &depot.settings);
        // Only a node knows which objects a checkpoint consists of, and no node removes those of a job that waits.
        if context.job.is_some_and(|job| !job.state.is_final() && !job.holds_resources()) {
            return true;
        }
        let CopiedObject::Contents(_, name) = object else { return false };
        let named = self.contents.entry(key);
        let named =
            named.or_insert_with(|| NeededNames::of(depot.jobs.with(key, |files| files.named_contents(context))));
        named.contains(name)
    }
}

/// Returns the lists and contents that a user has sent for jobs which have not ended.
fn sent_for_jobs(depot: &Depot, state: &State, uid: u32) -> Result<HashSet<Digest>, DepotError> {
    let mut lists = BTreeSet::new();
    for job in state.jobs().filter(|job| job.owner.uid == uid && !job.state.is_final()) {
        lists.extend(job.spec.workspace.as_ref().and_then(|workspace| workspace.list));
        lists.extend(job.spec.image.as_ref().filter(|image| image.is_sent).map(|image| image.digest));
        lists.extend(job.spec.data_folders().iter().map(|folder| folder.list));
    }
    let mut sent = HashSet::new();
    for name in lists {
        sent.insert(name);
        let path = depot.store.file(uid, name);
        depot.store.recall_lost(&path)?;
        depot.store.visit_whole_list(&path, |content| {
            sent.insert(content);
        })?;
    }
    Ok(sent)
}

impl CopySession<'_> {
    /// Prunes a user's objects. A complete pass must have come just before.
    pub fn prune_user(&self, memory: &mut UserMemory) -> io::Result<()> {
        let state = self.depot.cluster.state();
        let mut needs = JobNeeds { depot: self.depot, state: &state, sent: None, contents: BTreeMap::new() };
        let mut unneeded = HashSet::new();
        let mut removable = Vec::new();
        for listed in self.remote.list(&format!("users/{}", memory.uid)) {
            let (key, _) = listed?;
            let Some(object) = CopiedObject::parse(&key) else { continue };
            let path = match object {
                CopiedObject::Output(job) => job.folder(&self.depot.store),
                _ => self.copier.root.join(&key),
            };
            if path.try_exists()? || needs.include(object) {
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
            self.renew_tokens()?;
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
