//! Moves files between the depot and an attempt while its processes run: periodic snapshots, and pushes from home.

use std::{
    collections::HashSet,
    fs::{self, File},
    io,
    path::Path,
};

use gpun_host::log::Discard as _;
use gpun_proto::pb::{
    DepotAdmission, DepotNothing, DepotOccasion, DepotPushOrder, DepotPushOutcome, DepotUnsentFile, FileList,
    depot_admission::Verdict, depot_ask::Ask, file_entry::Kind,
};
use prost::Message;

use super::{
    AttemptFiles, DepositOutcome, INDEX_FILE, SealedAttempt, is_whole,
    round::{RoundReader, Versions, fingerprint},
    scan::{JobFile, JobFolder, JobScan, shown_path, shown_path_of},
    snapshot::{RoundFacts, SnapshotUpload},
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

/// Whether a round sends its snapshot although no file has changed since the last.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum UnchangedFiles {
    Skip,
    Send,
}

/// How a round has ended.
pub(super) enum RoundEnd {
    /// The attempt is over.
    NotWanted,
    Unchanged,
    Sent {
        upload: Box<SnapshotUpload>,
        is_whole: bool,
    },
}

impl AttemptFiles {
    /// Notes where data folders are mounted, so that no snapshot has the folders that were made for that. All paths are
    /// those that the job sees.
    pub fn note_mount_points(&self, folders: &[&Path], workspace: &Path, home: &Path) -> io::Result<()> {
        let mut note = Vec::new();
        for folder in folders {
            let Some(shown) = shown_path_of(folder, workspace, home) else { continue };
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
        Ok(match self.run_round(processes, UnchangedFiles::Skip)? {
            RoundEnd::NotWanted => DepositOutcome::Postponed,
            RoundEnd::Unchanged | RoundEnd::Sent { is_whole: true, .. } => DepositOutcome::Complete,
            RoundEnd::Sent { is_whole: false, .. } => DepositOutcome::Partial,
        })
    }

    pub(super) fn run_round(
        &self,
        processes: &JobProcesses<'_>,
        unchanged: UnchangedFiles,
    ) -> Result<RoundEnd, DepotError> {
        let _lock = self.files.lock()?;
        let mut depot = Depot::connect(&self.socket)?;
        let mut ticket = self.files.ticket().unwrap_or_else(|| self.new_ticket(0));
        ticket.set_occasion(DepotOccasion::Periodic);
        let admission: DepotAdmission = depot.call(Ask::Attempt(ticket))?;
        if admission.verdict() != Verdict::Send {
            return Ok(RoundEnd::NotWanted);
        }
        let mut upload = self.scan(&admission, 0)?;
        // A file that was half written during the scan is still open now, or has changed since.
        let written = WrittenFiles::of(&processes());
        // A job that was killed has closed its files whether they were complete or not.
        if processes().is_empty() {
            return Ok(RoundEnd::NotWanted);
        }
        let mut facts = RoundFacts { fingerprint: fingerprint(&upload.scan, &written), ..RoundFacts::default() };
        let is_unchanged = !facts.fingerprint.is_empty() && facts.fingerprint == admission.fingerprint;
        if is_unchanged && unchanged == UnchangedFiles::Skip {
            depot.ask(Ask::Unchanged(DepotNothing {}))?;
            return Ok(RoundEnd::Unchanged);
        }
        upload.changing = new_paths(&upload.scan, &self.scan(&admission, 0)?.scan);
        facts.may_lack_files = !upload.changing.is_empty();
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
        self.files.write_note(BUSY_FILE, &reader.seen.encode_to_vec()).log_err();
        self.files.write_note(INDEX_FILE, &upload.index().encode_to_vec()).log_err();
        let snapshot = upload.send(&mut depot)?;
        Ok(RoundEnd::Sent { upload: Box::new(upload), is_whole: is_whole(&snapshot) })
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

/// Returns the shown paths that only the second scan has. The first may then have missed both names of a renamed file.
fn new_paths(first: &JobScan, second: &JobScan) -> Vec<Vec<u8>> {
    let known: HashSet<(u8, &[u8])> = first.files.iter().map(|file| (file.folder as u8, file.path_on_disk())).collect();
    let new = second.files.iter().filter(|file| !known.contains(&(file.folder as u8, file.path_on_disk())));
    new.map(JobFile::shown_path).collect()
}
