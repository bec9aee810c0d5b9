//! Sends one snapshot of a job's files.
//!
//! The node hashes the files that it does not know from its index, sends the lists, and learns which contents the depot lacks and
//! how much room there is. It sends those that fit, results before other files, and small before large. A training's save
//! is sent as packs, whole or not at all, and first if the job may start again. The snapshot names only files that the depot has, and counts the others as unsent. So a broken round
//! loses nothing, and the next continues where it stopped. Of a large file that an earlier snapshot has sent, only the
//! changed blocks are sent.

use std::{
    collections::{HashMap, HashSet},
    io::{self, ErrorKind, Read},
    path::PathBuf,
    time::SystemTime,
};

use gpun_proto::pb::{
    DepotNeeds, DepotSnapshot, DepotUnsent, DepotUnsentFile, FileEntry, FileList, depot_ask::Ask, file_entry::Kind,
};
use prost::Message;

use super::{
    blocks::{Blocks, SentVersion, SentVersions, Spool},
    image_layer,
    packing::KeepPack,
    scan::{FileFate, JobFile, JobFolder, JobScan},
};
use crate::{
    client::{Depot, NAMES_MAX},
    error::DepotError,
    folder::{OpenFolder, is_unchanged},
    list::{self, BLOCK_BYTES},
    training::{TRAINING_FOLDER, is_unfinished_save},
    turn::{Turn, TurnRequest},
    upload::{PATCH_BLOCK_BYTES, Upload},
};

/// How many unsent files, and how many environments, a snapshot names.
const NAMED_MAX: usize = 20;

/// A snapshot that is being sent.
pub(super) struct SnapshotUpload {
    pub(super) scan: JobScan,
    pub(super) workspace: OpenFolder,
    /// `None` if the job has no home of its own.
    pub(super) home: Option<OpenFolder>,
    /// The upper folder of the image's overlay, if there is one.
    pub(super) image: Option<OpenFolder>,
    /// The versions against which the depot takes patches.
    pub(super) sent: SentVersions,
    pub(super) spool: Spool,
    /// The attempt's notes, if the depot takes packs.
    pub(super) packs_noted_in: Option<PathBuf>,
    /// The node's copy of the list that was sent from home.
    pub(super) base: Option<Vec<u8>>,
    pub(super) quota: u64,
    /// The attempt has ended, and the job has not.
    pub(super) may_restart: bool,
    pub(super) unsent_output: u64,
    pub(super) has_sent_files: bool,
    /// `None` unless the snapshot is a periodic one.
    pub(super) round: Option<RoundFacts>,
    /// The shown paths that a periodic snapshot does not have as they were at its instant.
    pub(super) changing: Vec<Vec<u8>>,
    /// Those of them that were whole at that instant.
    pub(super) changed_before_read: Vec<Vec<u8>>,
    /// The contents that had no room. [`SnapshotUpload::send`] fills this in.
    pub(super) lacking: HashSet<Vec<u8>>,
    /// Those lack room on the depot's disk, and not in the user's quota.
    pub(super) is_disk_short: bool,
}

/// How a snapshot is sent.
pub(super) struct SendOrder<'a> {
    pub(super) queue: TurnRequest,
    pub(super) keep: Option<&'a KeepPack<'a>>,
    /// See [`super::RunningJob::check_files`].
    pub(super) check_files: &'a dyn Fn() -> io::Result<()>,
}

/// Why a snapshot lacks a file.
pub(super) enum MissingFile<'a> {
    NoRoom,
    /// The file can never be sent, for this reason.
    Refused(&'a str),
    Changing,
}

/// The fields that only a periodic [`DepotSnapshot`] has.
#[derive(Default)]
pub(super) struct RoundFacts {
    pub(super) fingerprint: Vec<u8>,
    pub(super) held: DepotUnsent,
    /// A training waits to hear that its save is in the depot.
    pub(super) is_for_save: bool,
}

/// Names of contents, in the form that entries have.
type ContentNames = HashSet<Vec<u8>>;

impl SnapshotUpload {
    /// Fills in the names of the files' contents. A file that is larger than the quota is not read, and gets no name.
    pub(super) fn hash_files(&mut self, index: &FileList) {
        let known: HashMap<u64, &FileEntry> = index.entries.iter().map(|entry| (entry.stamp, entry)).collect();
        for mut file in std::mem::take(&mut self.scan.files) {
            if file.entry.kind() == Kind::File {
                match known.get(&file.entry.stamp) {
                    Some(old) if is_unchanged(old, &file.entry) => file.entry.content = old.content.clone(),
                    _ if file.entry.size > self.quota || self.is_for_packs(&file) => {}
                    _ => match self.hash(&mut file) {
                        Ok(()) => {}
                        Err(error) if error.kind() == ErrorKind::NotFound => continue,
                        Err(error) => {
                            self.scan.refused.push((file.fate, unsent_file(&file, &error.to_string())));
                            continue;
                        }
                    },
                }
            }
            self.scan.files.push(file);
        }
    }

    fn hash(&self, file: &mut JobFile) -> io::Result<()> {
        let opened = self.open(file)?;
        if file.entry.size > PATCH_BLOCK_BYTES
            && let Ok(blocks) = Blocks::read(&opened, file.entry.size)
        {
            file.set_blocks(blocks);
            return Ok(());
        }
        let mut hasher = blake3::Hasher::new();
        // A running job may append or truncate meanwhile, and the size must be that of the hashed bytes.
        hasher.update_reader(opened.take(file.entry.size))?;
        file.entry.size = hasher.count();
        file.entry.content = hasher.finalize().as_bytes().to_vec();
        Ok(())
    }

    pub(super) fn open(&self, file: &JobFile) -> io::Result<std::fs::File> {
        let top = match file.folder {
            JobFolder::Workspace => &self.workspace,
            JobFolder::Home => self.home.as_ref().ok_or(ErrorKind::NotFound)?,
            JobFolder::Image => self.image.as_ref().ok_or(ErrorKind::NotFound)?,
        };
        top.open_file(file.path_on_disk())
    }

    /// Notes that a periodic snapshot lacks a file which the job is writing. The caller leaves it out of the scan.
    pub(super) fn hold_back(&mut self, file: &JobFile) {
        if let Some(round) = &mut self.round {
            count_unsent(&mut round.held, unsent_file(file, ""));
            self.changing.push(file.shown_path());
        }
    }

    pub(super) fn hold_back_changed(&mut self, file: &JobFile) {
        self.hold_back(file);
        self.changed_before_read.push(file.shown_path());
    }

    /// Asks the depot which of the versions that earlier snapshots have sent it still has.
    pub(super) fn find_bases(&mut self, depot: &mut Depot, versions: Vec<SentVersion>) -> Result<(), DepotError> {
        if versions.is_empty() {
            return Ok(());
        }
        let asked = versions.iter().take(NAMES_MAX).flat_map(|version| version.content.clone()).collect();
        let found = content_names(&depot.ask(Ask::FindBases(asked))?.names);
        for version in versions.into_iter().filter(|version| found.contains(&version.content)) {
            self.sent.insert(version.shown_path.clone(), version);
        }
        Ok(())
    }

    /// Returns the versions of large files that the depot has after the snapshot was sent.
    pub(super) fn take_sent_versions(&mut self) -> Vec<SentVersion> {
        let mut versions: Vec<SentVersion> = self.changing.iter().filter_map(|path| self.sent.remove(path)).collect();
        for file in self.scan.files.iter().filter(|file| file.entry.size > PATCH_BLOCK_BYTES) {
            let path = file.shown_path();
            let earlier = self.sent.remove(&path);
            let latest = file.blocks.as_ref().and_then(|blocks| blocks.as_sent(path));
            let has_arrived =
                |sent: &SentVersion| sent.content == file.entry.content && !is_unsent(file, &self.lacking);
            versions.extend(latest.filter(has_arrived).or(earlier));
        }
        versions
    }

    /// Returns the files whose contents the next round need not read again. Stamps identify them, so paths are left out.
    pub(super) fn index(&self) -> FileList {
        let mut index = FileList::default();
        for file in &self.scan.files {
            if file.is_settled && file.entry.kind() == Kind::File && !file.entry.content.is_empty() {
                index.entries.push(FileEntry { path: Vec::new(), ..file.entry.clone() });
            }
        }
        index
    }

    /// Sends what fits, and returns the snapshot that the depot has recorded.
    pub(super) fn send(&mut self, depot: &mut Depot, order: &SendOrder<'_>) -> Result<DepotSnapshot, DepotError> {
        self.plan_packs(depot)?;
        let mut sent_lists = ContentNames::new();
        let candidate = self.put_lists(depot, &ContentNames::new(), &mut sent_lists)?;
        let needs: DepotNeeds = depot.call(Ask::Needs(candidate.clone()))?;
        let mut lacking = self.lacking_of(&needs);
        self.is_disk_short = needs.is_disk_short;
        let chosen = choose(&self.scan, &lacking, &needs, self.quota, self.may_restart || self.round.is_some());
        match self.put_chosen(depot, order, &chosen, &mut lacking) {
            // Another job has taken the room.
            Err(DepotError::NoRoom(_)) => {
                let candidate = self.put_lists(depot, &ContentNames::new(), &mut sent_lists)?;
                let needs: DepotNeeds = depot.call(Ask::Needs(candidate))?;
                let before = std::mem::replace(&mut lacking, self.lacking_of(&needs));
                self.has_sent_files |= lacking.len() < before.len();
                self.is_disk_short = needs.is_disk_short;
            }
            sent => sent?,
        }
        (order.check_files)()?;
        let mut snapshot = self.put_lists(depot, &lacking, &mut sent_lists)?;
        // The snapshot shows the files as they were before the upload, however long that has taken.
        snapshot.taken_ms = candidate.taken_ms;
        snapshot.unsent_results = self.unsent(FileFate::Returned, &lacking);
        snapshot.unsent_others = self.unsent(FileFate::Withheld, &lacking);
        snapshot.unsent_output = self.unsent_output;
        snapshot.environments = self.scan.environments.iter().take(NAMED_MAX).cloned().collect();
        self.lacking = lacking;
        if let Some(round) = self.round.take() {
            snapshot.has_whole_training = round.is_for_save && self.has_whole_training();
            snapshot.may_lack_files = !self.changing.is_empty();
            if !snapshot.may_lack_files {
                snapshot.fingerprint = round.fingerprint;
            }
            snapshot.held = (round.held.files > 0).then_some(round.held);
        }
        depot.ask(Ask::Deposit(snapshot.clone()))?;
        Ok(snapshot)
    }

    /// Returns the contents and packs that the depot lacks. A planned file counts as lacking until it has been read.
    fn lacking_of(&self, needs: &DepotNeeds) -> ContentNames {
        let mut lacking = content_names(&needs.names);
        lacking.extend(self.scan.files.iter().filter(|file| file.is_planned).map(|file| file.entry.content.clone()));
        lacking
    }

    /// True if the job saves its training, and the snapshot that was sent lacks nothing of a committed save.
    fn has_whole_training(&self) -> bool {
        let Some(state) = &self.scan.training_state else { return false };
        self.first_missing_in(state).is_none() && self.first_missing_in(TRAINING_FOLDER.as_bytes()).is_none()
    }

    /// Returns why the snapshot that was sent lacks a file of a committed save in the folder with this shown path.
    pub(super) fn first_missing_in(&self, folder: &[u8]) -> Option<MissingFile<'_>> {
        let mut unsent = self.scan.files.iter().filter(|file| is_unsent(file, &self.lacking));
        if unsent.any(|file| is_committed_in(folder, &file.shown_path())) {
            return Some(MissingFile::NoRoom);
        }
        if let Some((_, file)) = self.scan.refused.iter().find(|(_, file)| is_committed_in(folder, &file.path)) {
            return Some(MissingFile::Refused(&file.problem));
        }
        self.changing.iter().any(|path| is_committed_in(folder, path)).then_some(MissingFile::Changing)
    }

    /// Sends the chosen files when it is their turn, and the packs among them first.
    fn put_chosen(
        &mut self,
        depot: &mut Depot,
        order: &SendOrder<'_>,
        chosen: &[usize],
        lacking: &mut ContentNames,
    ) -> Result<(), DepotError> {
        let files = &self.scan.files;
        let (planned, plain): (Vec<usize>, Vec<usize>) = chosen.iter().partition(|index| files[**index].is_planned);
        let left_bytes: u64 = chosen.iter().map(|index| self.bytes_to_send(&files[*index], lacking)).sum();
        let packs = planned.iter().flat_map(|index| &files[*index].entry.packs);
        let sent_bytes: u64 = packs.filter(|pack| !lacking.contains(&pack.name)).map(|pack| pack.size).sum();
        let turn = order.queue.enter_rest(left_bytes, left_bytes + sent_bytes);
        let failed = self.put_packs(depot, &turn, &planned, order.keep)?;
        // The scan changes while the other files are sent, so these are found again by their random names.
        let failed: HashMap<Vec<u8>, io::Error> =
            failed.into_iter().map(|(index, error)| (self.scan.files[index].entry.content.clone(), error)).collect();
        let sent = self.put_contents(depot, &turn, &plain, lacking);
        for file in std::mem::take(&mut self.scan.files) {
            match failed.get(&file.entry.content) {
                Some(error) => self.give_up_packing(&file, error),
                None => self.scan.files.push(file),
            }
        }
        sent
    }

    fn bytes_to_send(&self, file: &JobFile, lacking: &ContentNames) -> u64 {
        let patch = match &file.blocks {
            Some(blocks) if !file.is_planned => blocks.to_send(None, self.sent.get(&file.shown_path()), &self.spool).0,
            _ => None,
        };
        patch.map_or_else(|| lacking_sizes(file, lacking).sum(), |patch| patch.size)
    }

    /// Sends the chosen files, and then the other files that had the same contents as one that has changed meanwhile.
    fn put_contents(
        &mut self,
        depot: &mut Depot,
        turn: &Turn,
        chosen: &[usize],
        lacking: &mut ContentNames,
    ) -> Result<(), DepotError> {
        let mut missed: ContentNames =
            chosen.iter().map(|index| self.scan.files[*index].entry.content.clone()).collect();
        self.put_files(depot, turn, chosen, lacking)?;
        missed.retain(|content| lacking.contains(content));
        let files = &self.scan.files;
        let equals: Vec<usize> = (0..files.len())
            .filter(|index| is_unsent(&files[*index], &missed) && !files[*index].entry.content.is_empty())
            .collect();
        if equals.is_empty() {
            return Ok(());
        }
        self.put_files(depot, turn, &equals, lacking)?;
        for file in std::mem::take(&mut self.scan.files) {
            let is_deleted = || self.open(&file).is_err_and(|error| error.kind() == ErrorKind::NotFound);
            if !(is_unsent(&file, lacking) && is_deleted()) {
                self.scan.files.push(file);
            }
        }
        Ok(())
    }

    /// Sends files that a running job may have changed or deleted since they were hashed. A periodic snapshot holds
    /// those back. Any other takes a changed file as it is read, and skips a deleted one.
    fn put_files(
        &mut self,
        depot: &mut Depot,
        turn: &Turn,
        chosen: &[usize],
        lacking: &mut ContentNames,
    ) -> Result<(), DepotError> {
        let is_periodic = self.round.is_some();
        let mut changed = ContentNames::new();
        let mut upload = Upload::new(depot);
        for &index in chosen {
            let file = &self.scan.files[index];
            if is_periodic {
                changed.insert(file.entry.content.clone());
            }
            let opened = self.open(file).ok();
            let size = match &opened {
                _ if is_periodic => file.entry.size,
                Some(opened) => file.entry.size.min(opened.metadata()?.len()),
                None => continue,
            };
            if let Some(blocks) = file.blocks.as_ref().filter(|_| size == file.entry.size) {
                match blocks.to_send(opened, self.sent.get(&file.shown_path()), &self.spool) {
                    (Some(patch), bytes) => upload.put_patch((index, size), patch, turn.reader(bytes))?,
                    (None, bytes) => upload.put((index, size), size, turn.reader(bytes))?,
                }
            } else if let Some(opened) = opened {
                // The zeros keep the connection usable if the job truncates the file. Its name then differs.
                let padding = io::repeat(0).take(if is_periodic { size } else { 0 });
                upload.put((index, size), size, turn.reader(opened.chain(padding)))?;
            }
        }
        for ((index, size), name) in upload.finish()? {
            let entry = &mut self.scan.files[index].entry;
            if !is_periodic || entry.content == name.0 {
                entry.size = size;
                entry.content = name.0.to_vec();
                changed.remove(&entry.content);
                lacking.remove(&entry.content);
                self.has_sent_files = true;
            }
        }
        for file in std::mem::take(&mut self.scan.files) {
            if file.entry.kind() == Kind::File && file.entry.packs.is_empty() && changed.contains(&file.entry.content) {
                self.hold_back_changed(&file);
            } else {
                self.scan.files.push(file);
            }
        }
        Ok(())
    }

    /// Sends the snapshot's lists without the files that the depot lacks, unless it already has these lists.
    fn put_lists(
        &self,
        depot: &mut Depot,
        lacking: &ContentNames,
        sent: &mut ContentNames,
    ) -> io::Result<DepotSnapshot> {
        let mut upload = Upload::new(depot);
        let workspace = |last_fate| self.list(JobFolder::Workspace, last_fate, lacking).encode_to_vec();
        let [home, image] = [JobFolder::Home, JobFolder::Image].map(|top| self.list(top, FileFate::Withheld, lacking));
        let mut snapshot = DepotSnapshot {
            results: put_list(&mut upload, &workspace(FileFate::Returned), sent)?,
            workspace: put_list(&mut upload, &workspace(FileFate::Withheld), sent)?,
            restart: put_list(&mut upload, &workspace(FileFate::Regenerable), sent)?,
            home: put_list(&mut upload, &image_layer::join(home, image).encode_to_vec(), sent)?,
            taken_ms: unix_ms(),
            ..DepotSnapshot::default()
        };
        if let Some(base) = &self.base {
            snapshot.base = put_list(&mut upload, base, sent)?;
        }
        upload.finish()?;
        Ok(snapshot)
    }

    /// Returns the list of one folder, up to a fate.
    fn list(&self, folder: JobFolder, last_fate: FileFate, lacking: &ContentNames) -> FileList {
        let mut list = FileList::default();
        for file in &self.scan.files {
            if file.folder == folder && file.fate <= last_fate && !is_unsent(file, lacking) {
                list.entries.push(file.entry.clone());
            }
        }
        list
    }

    fn unsent(&self, fate: FileFate, lacking: &ContentNames) -> Option<DepotUnsent> {
        let mut unsent = DepotUnsent::default();
        for file in self.scan.files.iter().filter(|file| file.fate == fate && is_unsent(file, lacking)) {
            unsent.smallest = Some(unsent.smallest.unwrap_or(u64::MAX).min(file.entry.size));
            count_unsent(&mut unsent, unsent_file(file, ""));
        }
        for (_, file) in self.scan.refused.iter().filter(|(of_file, _)| *of_file == fate) {
            count_unsent(&mut unsent, file.clone());
        }
        (unsent.files > 0).then_some(unsent)
    }
}

/// True if a path is in a training's state folder, and no part of an unfinished save.
fn is_committed_in(folder: &[u8], path: &[u8]) -> bool {
    let Ok(inside) = list::as_path(path).strip_prefix(list::as_path(folder)) else { return false };
    !is_unfinished_save(inside.as_os_str().as_encoded_bytes())
}

pub(super) fn unix_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
}

fn content_names(packed: &[u8]) -> ContentNames {
    crate::client::names(packed).map(|name| name.0.to_vec()).collect()
}

fn put_list(upload: &mut Upload<'_, ()>, encoded: &[u8], sent: &mut ContentNames) -> io::Result<Vec<u8>> {
    let name = blake3::hash(encoded).as_bytes().to_vec();
    if sent.insert(name.clone()) {
        upload.put_list((), encoded)?;
    }
    Ok(name)
}

fn is_unsent(file: &JobFile, lacking: &ContentNames) -> bool {
    // Another file may have the contents of one that is in the depot as packs.
    let is_packed = !file.entry.packs.is_empty() && !file.is_planned;
    let is_lacking = file.entry.content.is_empty() || lacking.contains(&file.entry.content);
    file.entry.kind() == Kind::File && is_lacking && !is_packed
}

/// Returns the sizes of what the depot has to store for an unsent file.
fn lacking_sizes(file: &JobFile, lacking: &ContentNames) -> impl Iterator<Item = u64> {
    let packs = file.entry.packs.iter().filter(|pack| lacking.contains(&pack.name)).map(|pack| pack.size);
    packs.chain(file.entry.packs.is_empty().then_some(file.entry.size))
}

fn charged_size(file: &JobFile, lacking: &ContentNames) -> u64 {
    lacking_sizes(file, lacking).map(|size| size.max(BLOCK_BYTES)).fold(0, u64::saturating_add)
}

pub(super) fn unsent_file(file: &JobFile, problem: &str) -> DepotUnsentFile {
    DepotUnsentFile { path: file.shown_path(), size: file.entry.size, problem: problem.to_owned() }
}

fn count_unsent(unsent: &mut DepotUnsent, file: DepotUnsentFile) {
    unsent.files += 1;
    unsent.bytes = unsent.bytes.saturating_add(file.size);
    if unsent.first.len() < NAMED_MAX {
        unsent.first.push(file);
    }
}

/// Returns the indexes of the files to send in this round, one for each content.
fn choose(scan: &JobScan, lacking: &ContentNames, needs: &DepotNeeds, quota: u64, is_save_first: bool) -> Vec<usize> {
    let files = &scan.files;
    let mut wanted: Vec<usize> =
        (0..files.len()).filter(|index| lacking.contains(&files[*index].entry.content)).collect();
    wanted.retain(|index| is_unsent(&files[*index], lacking));
    let is_of_save = |file: &JobFile| scan.is_training(file.folder, &file.entry.path);
    let of_save = files.iter().filter(|file| is_of_save(file) && is_unsent(file, lacking));
    let sizes: HashMap<_, _> = of_save.map(|file| (&file.entry.content, charged_size(file, lacking))).collect();
    // A part of a save is of no use, and would take the room of the next one.
    if sizes.into_values().fold(0, u64::saturating_add) > needs.room_for_others {
        wanted.retain(|index| !is_of_save(&files[*index]));
    }
    wanted.sort_by_key(|index| {
        let file = &files[*index];
        (!(is_save_first && is_of_save(file)), file.fate, !is_of_save(file), file.entry.size)
    });
    let mut chosen = Vec::new();
    let mut chosen_contents = HashSet::new();
    let mut used = 0_u64;
    for index in wanted {
        let file = &files[index];
        if file.entry.size > quota || chosen_contents.contains(&file.entry.content) {
            continue;
        }
        let room = if file.fate == FileFate::Returned { needs.room } else { needs.room_for_others };
        let with_file = used.saturating_add(charged_size(file, lacking));
        if with_file <= room {
            used = with_file;
            chosen_contents.insert(&file.entry.content);
            chosen.push(index);
        } else if file.fate == FileFate::Returned {
            // Other files must not take the room for which this result waits.
            break;
        }
    }
    chosen
}
