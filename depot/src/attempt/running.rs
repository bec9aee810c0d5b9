//! Moves files between the depot and an attempt while its processes run: periodic snapshots, and pushes from home.

use std::{
    collections::HashSet,
    fs::{self, File},
    io,
    os::unix::ffi::OsStrExt,
    path::Path,
};

use gpun_proto::pb::{
    DepotAdmission, DepotNothing, DepotOccasion, DepotPushOrder, DepotPushOutcome, DepotUnsentFile, FileList,
    depot_admission::Verdict, depot_ask::Ask, file_entry::Kind,
};
use prost::Message;

use super::{
    AttemptFiles, DepositOutcome, INDEX_FILE, SealedAttempt, is_whole,
    round::{RoundReader, Versions, fingerprint},
    scan::{JobFolder, JobScan, shown_path},
    snapshot::RoundFacts,
};
use crate::{
    client::{Depot, name},
    error::DepotError,
    list,
    merge::{JobProcesses, PushOrder, WrittenFiles, merge_into_job},
};

/// In [`AttemptFiles::notes`]: the text files that were busy in the last periodic round, as a [`FileList`].
const BUSY_FILE: &str = "busy";

/// In [`AttemptFiles::notes`]: the shown paths at which data folders are mounted, each ended by a zero byte.
const MOUNT_POINTS_FILE: &str = "mount-points";

impl AttemptFiles {
    /// Notes where data folders are mounted, so that no snapshot has the folders that were made for that. All paths are
    /// those that the job sees.
    pub fn note_mount_points(&self, folders: &[&Path], workspace: &Path, home: &Path) -> io::Result<()> {
        let mut note = Vec::new();
        for folder in folders {
            let shown = match (folder.strip_prefix(workspace), folder.strip_prefix(home)) {
                (Ok(inside), _) => shown_path(JobFolder::Workspace, inside.as_os_str().as_bytes()),
                (_, Ok(inside)) => shown_path(JobFolder::Home, inside.as_os_str().as_bytes()),
                _ => continue,
            };
            note.extend(shown);
            note.push(0);
        }
        if note.is_empty() { Ok(()) } else { self.write_note(MOUNT_POINTS_FILE, &note) }
    }

    pub(super) fn mount_points(&self) -> Vec<Vec<u8>> {
        let note = fs::read(self.notes.join(MOUNT_POINTS_FILE)).unwrap_or_default();
        note.split(|byte| *byte == 0).filter(|path| !path.is_empty()).map(<[u8]>::to_vec).collect()
    }

    /// Waits until no other process sends or changes the attempt's files, and keeps it so while the file is open.
    pub(super) fn lock(&self) -> io::Result<File> {
        let lock = File::open(&self.notes)?;
        lock.lock()?;
        Ok(lock)
    }

    /// Reads a note that only saves work, and so may be missing or torn.
    fn read_list_note(&self, name: &str) -> FileList {
        FileList::decode(&*fs::read(self.notes.join(name)).unwrap_or_default()).unwrap_or_default()
    }
}

impl SealedAttempt {
    /// Sends a periodic snapshot, in which no file is half written. See [`super::round`].
    pub fn deposit_round(&self, processes: &JobProcesses<'_>) -> Result<DepositOutcome, DepotError> {
        let _lock = self.files.lock()?;
        let mut depot = Depot::connect(&self.socket)?;
        let mut ticket = self.files.ticket().unwrap_or_else(|| self.new_ticket(0));
        ticket.set_occasion(DepotOccasion::Periodic);
        let admission: DepotAdmission = depot.call(Ask::Attempt(ticket))?;
        if admission.verdict() != Verdict::Send {
            return Ok(DepositOutcome::Postponed);
        }
        let mut upload = self.scan(&admission, 0)?;
        // A file that was half written during the scan is still open now, or has changed since.
        let written = WrittenFiles::of(&processes());
        // A job that was killed has closed its files whether they were complete or not.
        if processes().is_empty() {
            return Ok(DepositOutcome::Postponed);
        }
        let mut facts = RoundFacts { fingerprint: fingerprint(&upload.scan, &written), ..RoundFacts::default() };
        if !facts.fingerprint.is_empty() && facts.fingerprint == admission.fingerprint {
            depot.ask(Ask::Unchanged(DepotNothing {}))?;
            return Ok(DepositOutcome::Complete);
        }
        facts.may_lack_files = has_new_paths(&upload.scan, &self.scan(&admission, 0)?.scan);
        upload.round = Some(facts);

        let seen_before = self.files.read_list_note(BUSY_FILE).entries.into_iter();
        let mut reader = RoundReader {
            written: &written,
            fetch_deposited: &|| self.fetch_versions(&admission),
            deposited: None,
            seen_before: seen_before.map(|entry| (entry.path.clone(), entry)).collect(),
            seen: FileList::default(),
        };
        reader.read_files(&mut upload, &self.files.read_list_note(INDEX_FILE))?;
        let _ = self.files.write_note(BUSY_FILE, &reader.seen.encode_to_vec());
        let _ = self.files.write_note(INDEX_FILE, &upload.index().encode_to_vec());
        let snapshot = upload.send(&mut depot)?;
        Ok(if is_whole(&snapshot) { DepositOutcome::Complete } else { DepositOutcome::Partial })
    }

    /// Fetches the files of the depot's latest snapshot.
    fn fetch_versions(&self, admission: &DepotAdmission) -> io::Result<Versions> {
        let mut depot = self.connect()?;
        let mut versions = Versions::new();
        for (folder, list_name) in [(JobFolder::Workspace, &admission.restart), (JobFolder::Home, &admission.home)] {
            if list_name.is_empty() {
                continue;
            }
            let entries = list::fetch(&mut depot, name(list_name)?)?.entries.into_iter();
            for entry in entries.filter(|entry| entry.kind() == Kind::File) {
                versions.insert(shown_path(folder, &entry.path), entry);
            }
        }
        Ok(versions)
    }

    /// Merges the changes that the job's user has pushed into the workspace, with the rights of `owner`.
    ///
    /// `is_being_saved` is asked afterwards. A checkpoint that was taken meanwhile may lack the changes, so the depot
    /// is then left to find out from the next snapshot what the job has.
    pub fn take_push(
        &self,
        owner: (u32, u32),
        processes: &JobProcesses<'_>,
        is_being_saved: &dyn Fn() -> bool,
    ) -> Result<(), DepotError> {
        let _lock = self.files.lock()?;
        let mut depot = self.connect()?;
        let order: DepotPushOrder = depot.call(Ask::TakePush(DepotNothing {}))?;
        if order.after.is_empty() {
            return Ok(());
        }
        let mut outcome = DepotPushOutcome::default();
        match self.merge_pushed(&order, owner, processes) {
            Ok(_) if is_being_saved() => "the job is being saved".clone_into(&mut outcome.problem),
            Ok(refused) => outcome.refused = refused,
            Err(error) => outcome.problem = error.to_string(),
        }
        outcome.order = Some(order);
        depot.ask(Ask::PushDone(outcome))?;
        Ok(())
    }

    fn merge_pushed(
        &self,
        order: &DepotPushOrder,
        owner: (u32, u32),
        processes: &JobProcesses<'_>,
    ) -> io::Result<Vec<DepotUnsentFile>> {
        let mut source = self.connect()?;
        let before = list::fetch(&mut source, name(&order.before)?)?;
        let after = list::fetch(&mut source, name(&order.after)?)?;
        let order = PushOrder { workspace: &self.files.workspace, owner, before: &before, after: &after, processes };
        merge_into_job(&order, &mut source)
    }
}

/// True if a second scan has paths that the first lacks. The first may then have missed both names of a renamed file.
fn has_new_paths(first: &JobScan, second: &JobScan) -> bool {
    let known: HashSet<(u8, &[u8])> = first.files.iter().map(|file| (file.folder as u8, file.path_on_disk())).collect();
    second.files.iter().any(|file| !known.contains(&(file.folder as u8, file.path_on_disk())))
}
