//! Moves files between the depot and an attempt while its processes run: periodic snapshots, and pushes from home.

use std::{
    fs::{self, File},
    io,
    path::Path,
};

use gpun_host::log::Discard as _;
use gpun_proto::pb::{
    DepotAdmission, DepotNothing, DepotOccasion, DepotPushOrder, DepotPushOutcome, DepotUnsentFile,
    depot_admission::Verdict, depot_ask::Ask,
};
use prost::Message;

use super::{
    AttemptFiles, DepositOutcome, INDEX_FILE, SealedAttempt, is_whole,
    packing::KeepPack,
    round::{RoundNote, RoundReader, RunningJob, changed_paths, fingerprint},
    scan::shown_path_of,
    snapshot::{RoundFacts, SendOrder, SnapshotUpload},
};
use crate::{
    client::{Depot, name},
    error::DepotError,
    list,
    merge::{JobProcesses, PushOrder, WrittenFiles, merge_into_job},
    turn::TransferKind,
};

/// In [`AttemptFiles::notes`]: a [`RoundNote`].
const ROUND_FILE: &str = "round";

/// In [`AttemptFiles::notes`]: paths in the image that hold no results, each ended by a zero byte.
const NO_RESULTS_FILE: &str = "no-results";

/// In [`AttemptFiles::notes`]: the shown paths at which data folders are mounted, each ended by a zero byte.
const MOUNT_POINTS_FILE: &str = "mount-points";

/// A job that cannot be paused. Its rounds are complete only if no file changes while they are read.
pub(super) struct UnpausedJob<'a>(pub(super) &'a JobProcesses<'a>);

impl RunningJob for UnpausedJob<'_> {
    fn processes(&self) -> Vec<i32> {
        self.0()
    }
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

    /// Notes the absolute paths that hold no results if they are in the job's image, such as those of its caches.
    pub fn note_no_results(&self, paths: &[&Path]) -> io::Result<()> {
        let mut note = Vec::new();
        for path in paths.iter().filter(|path| path.is_absolute()) {
            note.extend(path.components().as_path().as_os_str().as_encoded_bytes());
            note.push(0);
        }
        self.write_note(NO_RESULTS_FILE, &note)
    }

    /// Returns the shown paths that a scan leaves out.
    pub(super) fn mount_points(&self) -> Vec<Vec<u8>> {
        let notes =
            [MOUNT_POINTS_FILE, NO_RESULTS_FILE].map(|name| fs::read(self.notes.join(name)).unwrap_or_default());
        notes.concat().split(|byte| *byte == 0).filter(|path| !path.is_empty()).map(<[u8]>::to_vec).collect()
    }

    /// Returns true if the last round has met a file that was changing, so that the next should follow soon.
    pub fn is_round_incomplete(&self) -> bool {
        self.read_note::<RoundNote>(ROUND_FILE).incomplete_since_ms > 0
    }

    /// Waits until no other process sends or changes the attempt's files, and keeps it so while the file is open.
    pub(super) fn lock(&self) -> io::Result<File> {
        let lock = File::open(&self.notes)?;
        lock.lock()?;
        Ok(lock)
    }

    /// Reads a note that only saves work, and so may be missing or torn.
    pub(super) fn read_note<M: Message + Default>(&self, name: &str) -> M {
        M::decode(&*fs::read(self.notes.join(name)).unwrap_or_default()).unwrap_or_default()
    }
}

impl SealedAttempt {
    /// Like [`SealedAttempt::deposit_instant`], for a job that cannot be paused.
    pub fn deposit_round(&self, processes: &JobProcesses<'_>) -> Result<DepositOutcome, DepotError> {
        self.deposit_instant(&UnpausedJob(processes))
    }

    /// Sends a periodic snapshot, which has the job's files as they are at one instant.
    pub fn deposit_instant(&self, job: &dyn RunningJob) -> Result<DepositOutcome, DepotError> {
        Ok(match self.run_round(job, None, None)? {
            RoundEnd::NotWanted => DepositOutcome::Postponed,
            RoundEnd::Unchanged | RoundEnd::Sent { is_whole: true, .. } => DepositOutcome::Complete,
            RoundEnd::Sent { is_whole: false, .. } => DepositOutcome::Partial,
        })
    }

    /// `save` is the shown path of a training's state folder, if the round is for a save in that.
    pub(super) fn run_round(
        &self,
        job: &dyn RunningJob,
        save: Option<&[u8]>,
        keep: Option<&KeepPack<'_>>,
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
        let written = WrittenFiles::of(&job.processes());
        let seen = fingerprint(&upload.scan, &written);
        if save.is_none() && !seen.is_empty() && seen == admission.fingerprint && !job.processes().is_empty() {
            depot.ask(Ask::Unchanged(DepotNothing {}))?;
            return Ok(RoundEnd::Unchanged);
        }
        self.find_bases(&mut upload, &mut depot)?;
        let mut reader =
            RoundReader::new(job, save, self.files.read_note(INDEX_FILE), self.files.read_note(ROUND_FILE));
        reader.prepare(&upload, &written);

        let mut scanned = Ok(Vec::new());
        let was_paused = job.while_paused(&mut || {
            scanned = self.scan(&admission, 0).map(|instant| {
                upload.scan = instant.scan;
                let entries = upload.scan.entries();
                let written = WrittenFiles::of(&job.processes());
                let fingerprint = fingerprint(&upload.scan, &written);
                upload.round = Some(RoundFacts { fingerprint, is_for_save: save.is_some(), ..Default::default() });
                reader.capture(&mut upload, &written);
                entries
            });
        });
        let scanned = scanned?;
        // A job that was killed has closed its files whether they were complete or not.
        if job.processes().is_empty() {
            return Ok(RoundEnd::NotWanted);
        }
        if !was_paused {
            upload.changing.extend(changed_paths(&scanned, &self.scan(&admission, 0)?.scan.entries()));
        }
        drop(scanned);
        reader.read_rest(&mut upload, was_paused)?;
        job.check_files()?;
        self.files.write_note(INDEX_FILE, &upload.index().encode_to_vec()).log_err();
        let queue = self.turn_request(TransferKind::Files, true);
        let order = SendOrder { queue, keep, check_files: &|| job.check_files() };
        let snapshot = self.send_snapshot(&mut upload, &mut depot, &order)?;
        self.note_packs(&upload);
        self.files.write_note(ROUND_FILE, &reader.finish(&upload).encode_to_vec()).log_err();
        Ok(RoundEnd::Sent { upload: Box::new(upload), is_whole: is_whole(&snapshot) })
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
