//! Reads a job's lists, works out which contents the depot must keep for it, and removes the others.
//!
//! While the job may run again, all of its latest snapshot is needed. Once it has ended, only the part that is not at
//! home is. Files that came home before the end count as at home only when a delivery after it has found them there.

use std::{
    collections::{BTreeMap, HashSet},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::Arc,
};

use gpun_core::Digest;
use gpun_depot::{client::name, error::DepotError, list};
use gpun_proto::pb::{DepotSnapshot, FileEntry, FileList, file_entry::Kind};
use prost::Message;

use super::{
    JobContext, JobFiles,
    lost::LostFiles,
    record::JobRecord,
    status::WithheldSummary,
    target::{EarlierRun, JobLists, TargetRules, Targets, only_in, targets},
};
use crate::{
    files::{if_found, if_usable},
    quota::{BLOCK_BYTES, StateKind},
    store::name_of,
};

/// The conclusions from a job's lists. The plan is kept in memory, because a sync agent asks every second.
pub(super) struct DeliveryPlan {
    /// A hash of all that the plan was computed from.
    inputs: blake3::Hash,
    /// A delivery would change nothing.
    pub is_at_home: bool,
    /// The size of the files that a delivery would write.
    pub new_bytes: u64,
    /// The files that `gpun workspace pull --all` would write.
    pub depot_files: u64,
    pub depot_bytes: u64,
    pub withheld: WithheldSummary,
    pub(super) lost: Option<LostFiles>,
    /// A part of the job's saved training is lost.
    pub(super) has_lost_saves: bool,
}

/// Says which of the unneeded contents are removed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Garbage {
    All,
    /// Only the contents that are at home. Others may be the first part of a snapshot that a node is still sending.
    Delivered,
    /// Only the contents of this list of the job's.
    NamedIn(Digest),
}

/// A reader of a job's lists that reads each from disk only once.
pub(super) struct ListReader<'a> {
    files: &'a JobFiles,
    read: BTreeMap<Vec<u8>, Arc<FileList>>,
    /// The lists that the depot has derived and not stored yet.
    derived: Vec<Arc<FileList>>,
}

impl ListReader<'_> {
    /// Returns a list by its name, or an empty list for an empty name.
    pub(super) fn get(&mut self, list_name: &[u8]) -> Result<Arc<FileList>, DepotError> {
        if list_name.is_empty() {
            return Ok(Arc::default());
        }
        if let Some(list) = self.read.get(list_name) {
            return Ok(list.clone());
        }
        let name = name(list_name)?;
        // Of the user's own files, a node may name only the list that it was given.
        let path =
            if list_name == self.files.record.base { self.files.locate(name) } else { self.files.own_path(name) };
        let list = match self.files.store.read_list(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(DepotError::Missing("the depot has lost a list of the job's files".to_owned()));
            }
            read => Arc::new(read?),
        };
        self.read.insert(list_name.to_vec(), list.clone());
        Ok(list)
    }

    /// Makes a list readable, and returns its name. It is written only by [`ListReader::store_derived`].
    pub(crate) fn add_derived(&mut self, list: FileList) -> Vec<u8> {
        let list_name = blake3::hash(&list.encode_to_vec()).as_bytes().to_vec();
        let list = Arc::new(list);
        self.read.insert(list_name.clone(), list.clone());
        self.derived.push(list);
        list_name
    }

    pub(crate) fn store_derived(&self) -> Result<(), DepotError> {
        for list in &self.derived {
            self.files.store_list(list)?;
        }
        Ok(())
    }

    /// Reads all lists that decide the targets of a record.
    pub(crate) fn job_lists(&mut self, record: &JobRecord) -> Result<JobLists, DepotError> {
        let delivered = self.get(record.delivered_list())?;
        let mut lists = JobLists {
            base: self.get(&record.base)?,
            results: delivered.clone(),
            workspace: delivered.clone(),
            delivered,
            home: Arc::default(),
            earlier: Vec::new(),
            interim: self.get(&record.interim)?,
            lost: self.get(&record.lost)?,
            previous_round: self.get(record.offered_previous_round())?,
            before_restarts: Vec::new(),
        };
        if let Some(snapshot) = &record.snapshot {
            self.put_snapshot(&mut lists, snapshot)?;
        }
        for earlier in &record.earlier {
            let run = EarlierRun { attempt: earlier.attempt, is_round: earlier.is_round };
            lists.earlier.push((run, self.get(&earlier.list)?));
        }
        for kept in &record.before_restarts {
            lists.before_restarts.push((kept.attempt, self.get(&kept.list)?));
        }
        Ok(lists)
    }

    /// Replaces the lists that come from a snapshot with those of `snapshot`.
    pub(crate) fn put_snapshot(&mut self, lists: &mut JobLists, snapshot: &DepotSnapshot) -> Result<(), DepotError> {
        lists.results = self.get(&snapshot.results)?;
        lists.workspace = self.get(&snapshot.workspace)?;
        lists.home = self.get(&snapshot.home)?;
        Ok(())
    }

    pub(super) fn targets(&mut self, record: &JobRecord) -> Result<Targets, DepotError> {
        Ok(targets(&self.job_lists(record)?, target_rules(record)))
    }

    /// Returns the files that the job has written, that have come home, and that `target` has in the same version.
    pub(crate) fn delivered_results(&mut self, record: &JobRecord, target: &FileList) -> Result<FileList, DepotError> {
        let delivered = self.get(record.delivered_list())?;
        let mut results = only_in(&delivered, &[&*self.get(&record.base)?, &only_in(&delivered, &[target])]);
        for push in &record.pushes {
            results = only_in(&results, &[&*self.get(&push.after)?]);
        }
        Ok(results)
    }

    /// Returns the contents that a record needs, with the sizes that its lists claim for them.
    pub(crate) fn needed_contents(
        &mut self,
        record: &JobRecord,
        has_ended: bool,
    ) -> Result<HashSet<(Digest, u64)>, DepotError> {
        let mut needed = HashSet::new();
        if !has_ended {
            let offered_push = record.pushes.last().filter(|push| push.is_in_doubt).map(|push| &push.after);
            for list_name in record.previous_round.iter().map(|previous| &previous.list).chain(offered_push) {
                add_contents(&mut needed, &self.get(list_name)?.entries);
            }
        }
        if record.snapshot.is_none() && record.earlier.is_empty() {
            return Ok(needed);
        }
        let complete = self.targets(record)?.complete;
        let delivered = self.get(record.delivered_list())?;
        add_contents(&mut needed, list::with_new_contents(&delivered, &complete));
        // A pull brings only a copy of the saves home. The job resumes from those in the depot.
        add_contents(&mut needed, &self.saved_training(record)?.entries);
        if let Some(delivery) = &record.delivery {
            let target = self.get(&delivery.target)?;
            add_contents(&mut needed, list::with_new_contents(&delivered, &target));
            add_contents(&mut needed, list::with_new_contents(&target, &complete));
            add_contents(&mut needed, &self.get(&delivery.restorable)?.entries);
        }
        if has_ended && record.has_early_deliveries {
            add_contents(&mut needed, &self.delivered_results(record, &complete)?.entries);
        }
        if !has_ended {
            add_contents(&mut needed, &complete.entries);
            add_contents(&mut needed, &self.get(record.restart_list())?.entries);
        }
        Ok(needed)
    }
}

fn add_contents<'a>(contents: &mut HashSet<(Digest, u64)>, entries: impl IntoIterator<Item = &'a FileEntry>) {
    contents.extend(entries.into_iter().flat_map(list::stored_parts));
}

pub(crate) fn target_rules(record: &JobRecord) -> TargetRules<'_> {
    let of_snapshot = record.find_attempt(record.snapshot_attempt);
    TargetRules {
        root: Path::new(record.workspace()),
        label: record.label(),
        has_unsent: of_snapshot.is_some_and(|attempt| attempt.unsent().next().is_some()),
        is_released: record.is_released,
        saves_training: record.saves_training,
    }
}

/// Returns the names of all lists that a record refers to.
pub(super) fn lists_of(record: &JobRecord) -> Vec<&[u8]> {
    let mut lists = vec![record.base.as_slice(), &record.delivered];
    if let Some(snapshot) = &record.snapshot {
        lists.extend([&snapshot.results, &snapshot.workspace, &snapshot.restart, &snapshot.home].map(Vec::as_slice));
    }
    lists.extend(record.earlier.iter().map(|earlier| earlier.list.as_slice()));
    lists.extend(record.previous_round.iter().map(|previous| previous.list.as_slice()));
    lists.extend(record.before_restarts.iter().map(|kept| kept.list.as_slice()));
    lists.extend(record.pushes.iter().flat_map(|push| [push.before.as_slice(), push.after.as_slice()]));
    lists.extend([&record.interim, &record.lost].map(Vec::as_slice));
    if let Some(delivery) = &record.delivery {
        lists.extend([&delivery.target, &delivery.restorable].map(Vec::as_slice));
    }
    lists
}

/// Returns true if merging from one list to the other would do nothing. Only stamps and the order of entries may
/// differ.
fn is_same_folder(one: &FileList, other: &FileList) -> bool {
    let other = list::by_path(other);
    one.entries.len() == other.len()
        && one.entries.iter().all(|entry| {
            other
                .get(entry.path.as_slice())
                .is_some_and(|twin| list::has_same_contents(entry, twin) && list::has_same_attributes(entry, twin))
        })
}

/// Returns the files and links of a target that are not at home.
pub(crate) fn not_at_home<'a>(delivered: &FileList, target: &'a FileList) -> Vec<&'a FileEntry> {
    let mut entries = list::with_new_contents(delivered, target);
    entries.retain(|entry| entry.kind() != Kind::Folder);
    entries
}

fn total_size(entries: &[&FileEntry]) -> u64 {
    entries.iter().fold(0, |sum, entry| sum.saturating_add(entry.size))
}

impl JobFiles {
    pub(super) fn lists(&self) -> ListReader<'_> {
        ListReader { files: self, read: BTreeMap::new(), derived: Vec::new() }
    }

    /// Returns the path of contents in the job's own folder.
    pub(crate) fn own_path(&self, name: Digest) -> PathBuf {
        self.folder.join(format!("files/{name}"))
    }

    /// Returns the path of contents in the job's folder, or else among its user's files.
    pub(crate) fn locate(&self, name: Digest) -> PathBuf {
        let own = self.own_path(name);
        if self.store.files.exists(&own) { own } else { self.store.file(self.key.uid, name) }
    }

    /// Returns true if [`Self::locate`] finds the contents.
    pub(super) fn has_content(&self, name: Digest) -> bool {
        self.store.files.exists(&self.locate(name))
    }

    /// Returns the list whose contents, which are among the user's files, the job still needs.
    pub(crate) fn needed_base(&self) -> Option<Digest> {
        if self.record.is_released { None } else { name(&self.record.base).ok() }
    }

    /// Returns the user's files that the job's nodes may read: the list that was sent, and its contents.
    pub(crate) fn sent_contents(&self) -> io::Result<HashSet<Digest>> {
        let base = if_usable(self.lists().get(&self.record.base))?.unwrap_or_default();
        Ok(list::contents(&base).chain(name(&self.record.base)).collect())
    }

    /// Writes a list that the depot has derived, and returns its name.
    pub(super) fn store_list(&self, list: &FileList) -> Result<Vec<u8>, DepotError> {
        let bytes = list.encode_to_vec();
        if bytes.len() as u64 > list::BYTES_MAX || list.entries.len() > list::ENTRIES_MAX {
            return Err(DepotError::Invalid("the job has too many files".to_owned()));
        }
        let name = Digest(blake3::hash(&bytes).into());
        self.store.files.replace(&self.own_path(name), &bytes)?;
        Ok(name.0.to_vec())
    }

    /// Makes one of the user's files the job's too, so that it stays when the user's copy is removed.
    pub(super) fn adopt(&self, name: Digest) -> io::Result<()> {
        let own = self.own_path(name);
        let of_user = self.store.file(self.key.uid, name);
        if self.store.files.exists(&own) || if_found(self.store.files.metadata(&of_user))?.is_none() {
            return Ok(());
        }
        self.store.files.link(&of_user, &own)
    }

    /// Flushes the names of the job's own contents.
    pub(super) fn flush_links(&self) -> io::Result<()> {
        self.store.files.flush(&[self.folder.join("files")])
    }

    /// Returns the plan for the record as it is now, from the cache if its inputs have not changed.
    pub(super) fn plan(&mut self) -> Result<Arc<DeliveryPlan>, DepotError> {
        let rules = target_rules(&self.record);
        let mut hasher = blake3::Hasher::new();
        hasher.update(&lists_of(&self.record).join(&0));
        hasher.update(&[self.record.wants_all, rules.has_unsent, rules.is_released].map(u8::from));
        hasher.update(self.record.offered_previous_round());
        let inputs = hasher.finalize();
        if let Some(plan) = &self.plan
            && plan.inputs == inputs
        {
            return Ok(plan.clone());
        }
        let plan = Arc::new(self.compute_plan(inputs)?);
        self.plan = Some(plan.clone());
        Ok(plan)
    }

    fn compute_plan(&self, inputs: blake3::Hash) -> Result<DeliveryPlan, DepotError> {
        let record = &self.record;
        if record.snapshot.is_none() && record.earlier.is_empty() {
            let withheld = WithheldSummary::default();
            return Ok(DeliveryPlan {
                inputs,
                is_at_home: true,
                new_bytes: 0,
                depot_files: 0,
                depot_bytes: 0,
                withheld,
                lost: None,
                has_lost_saves: false,
            });
        }
        let mut lists = self.lists();
        let delivered = lists.get(record.delivered_list())?;
        let (targets, lost) = self.deliverable(&mut lists)?;
        let target = if record.wants_all { &targets.complete } else { &targets.automatic };
        let in_depot = not_at_home(&delivered, &targets.complete);
        Ok(DeliveryPlan {
            inputs,
            is_at_home: is_same_folder(&delivered, target) && !record.is_restoring(),
            new_bytes: total_size(&not_at_home(&delivered, target)),
            depot_files: in_depot.len() as u64,
            depot_bytes: total_size(&in_depot),
            withheld: WithheldSummary::of(&targets, record),
            lost,
            has_lost_saves: self.has_lost_any(&lists.saved_training(record)?),
        })
    }

    /// Saves the record, and then removes the contents that it does not need. A job that has ended also loses its
    /// checkpoints, and its claim on the files that its user sent.
    pub(super) fn save_and_collect(&mut self, context: JobContext<'_>, garbage: Garbage) -> Result<(), DepotError> {
        self.save_and_collect_beside(context, garbage, &HashSet::new())
    }

    /// Removes what earlier tries have sent for snapshots that were never recorded, unless `snapshot` has it too.
    pub(crate) fn drop_leftovers(
        &mut self,
        context: JobContext<'_>,
        snapshot: &DepotSnapshot,
    ) -> Result<(), DepotError> {
        if self.activity.open_uploads > 1 {
            return Ok(());
        }
        let mut spared: HashSet<Digest> = name(&snapshot.base).into_iter().collect();
        let mut lists = self.lists();
        for list_name in [&snapshot.results, &snapshot.workspace, &snapshot.restart, &snapshot.home] {
            spared.extend(list::stored(&*lists.get(list_name)?).chain(name(list_name)));
        }
        self.save_and_collect_beside(context, Garbage::All, &spared)
    }

    fn save_and_collect_beside(
        &mut self,
        context: JobContext<'_>,
        garbage: Garbage,
        spared: &HashSet<Digest>,
    ) -> Result<(), DepotError> {
        let has_ended = context.has_ended();
        let mut lists = self.lists();
        let needed = lists.needed_contents(&self.record, has_ended)?;
        let mut kept: HashSet<Digest> = needed.into_iter().map(|(content, _)| content).collect();
        let delivered = if_usable(lists.get(&self.record.delivered))?.unwrap_or_default();
        let has_training = !lists.saved_training(&self.record)?.entries.is_empty();
        if has_ended {
            // A file that the job has only moved has its contents among the user's files.
            for content in self.sent_contents()?.intersection(&kept).chain(&name(&self.record.base)) {
                self.adopt(*content)?;
            }
            self.flush_links()?;
        }
        kept.extend(lists_of(&self.record).into_iter().filter_map(|list| name(list).ok()));

        let plan = self.plan()?;
        self.record.holds_files = plan.depot_files > 0 || !plan.is_at_home || plan.lost.is_some() || has_training;
        // A state that does not know the job may only be behind.
        self.record.is_released |= has_ended && context.job.is_some();
        self.save()?;

        let mut removable: HashSet<Digest> = match garbage {
            Garbage::All => self
                .store
                .files
                .read_folder(&self.folder.join("files"))?
                .iter()
                .filter_map(|path| name_of(path))
                .collect(),
            Garbage::Delivered => list::stored(&delivered).collect(),
            Garbage::NamedIn(named) => list::stored(&*self.lists().get(&named.0)?).collect(),
        };
        removable.retain(|content| !kept.contains(content) && !spared.contains(content));
        self.spare_for_damaged_record(&mut removable)?;
        if !self.record.is_released {
            self.spare_pinned(&mut removable);
        }
        for content in removable {
            self.remove_contents(content)?;
        }
        if self.record.is_released {
            self.remove_vault()?;
            self.store.quota.allow_recount(self.key.uid);
        }
        Ok(())
    }

    fn remove_contents(&self, content: Digest) -> io::Result<()> {
        let path = self.own_path(content);
        let Ok(metadata) = self.store.files.metadata(&path) else { return self.store.files.remove(&path) };
        self.store.files.remove(&path)?;
        // An adopted file that its user still has keeps counting.
        if !metadata.is_linked {
            self.store.quota.release(self.key.uid, metadata.size.max(BLOCK_BYTES));
        }
        Ok(())
    }

    /// Removes the job's checkpoints.
    pub(crate) fn remove_vault(&self) -> io::Result<()> {
        let bytes = self.store.files.bytes_below(&self.folder.join("vault"));
        self.store.files.remove(&self.folder.join("vault"))?;
        self.store.quota.release(self.key.uid, bytes);
        self.set_replaced(StateKind::Checkpoint, 0);
        Ok(())
    }
}
