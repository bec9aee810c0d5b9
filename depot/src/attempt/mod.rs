//! A node's side of an attempt of a sealed job: it fetches the job's files, sends its output, and deposits snapshots.
//!
//! All state is in files, so any process may continue what a killed one has begun.

mod blocks;
mod image_layer;
mod open_files;
mod packing;
mod pin;
mod round;
mod running;
mod save_upload;
mod scan;
mod snapshot;
mod training;

use std::{
    collections::HashSet,
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

use gpun_host::{file, log::Discard as _};
use gpun_proto::background::TrafficClass;
use gpun_proto::pb::{
    DepotAdmission, DepotAnswer, DepotAppend, DepotAttempt, DepotBegin, DepotOccasion, DepotSnapshot, DepotStart,
    FileEntry, FileList, depot_admission::Verdict, depot_ask::Ask, file_entry::Kind,
};
use prost::Message;

pub(crate) use self::scan::list_results;
use self::{
    blocks::{SentVersionList, SentVersions, Spool},
    packing::{KeepPack, note_packed_files},
    scan::{FileFate, JobFolder, JobScan, ScanOrder},
    snapshot::{SendOrder, SnapshotUpload},
};
pub use self::{
    image_layer::path_in_image,
    open_files::is_log_name,
    pin::{ContentPin, PINS},
    round::RunningJob,
    training::TrainingFolder,
};
use crate::{
    client::{Depot, name},
    error::{DepotError, if_present},
    folder::{OpenFolder, ScannedEntry},
    list,
    turn::{TransferKind, TurnRequest},
    unpack::{ContentCache, receive_list, unpack_with_cache},
    walk::open_plain,
};

/// In a node's folder: one folder `JOB.ATTEMPT` for each ended attempt whose files the depot does not have yet.
pub const OUTBOX_FOLDER: &str = "outbox";

/// Exists in such a folder once a try to send it has left something. A command that waits for the node's uploads does
/// not wait for such a folder.
pub const WAITS_MARK: &str = "waits";

/// Exists in an attempt's folder from its dump's first wait for the depot, and is removed if the saver fails. It
/// contains the time of the dump, in Unix milliseconds.
pub const DUMP_WAITS_MARK: &str = "dump.waits";

/// Like [`DUMP_WAITS_MARK`], from when a dump that is still being sent has been flushed.
pub const DUMP_FLUSHED_MARK: &str = "dump.flushed";

/// The most output in one request, in bytes.
const OUTPUT_PIECE_BYTES: u64 = 1 << 20;

/// In [`AttemptFiles::notes`]: the [`DepotAttempt`] by which the depot knows the attempt after its end.
const TICKET_FILE: &str = "ticket";

/// In [`AttemptFiles::notes`]: the list that was sent from home. With it a depot that has lost its disk can still take
/// the results.
const BASE_FILE: &str = "base";

/// In [`AttemptFiles::notes`]: the names of the contents of files that were unpacked or hashed, by their stamps.
const INDEX_FILE: &str = "index";

/// In [`AttemptFiles::notes`]: a [`SentVersionList`].
const SENT_FILE: &str = "sent-blocks";

/// The name of [`AttemptFiles::image_layer`].
pub const IMAGE_LAYER: &str = "upper";

/// The paths of an attempt's files on its node.
#[derive(Debug, Clone)]
pub struct AttemptFiles {
    pub workspace: PathBuf,
    /// The job's own home, which may not exist.
    pub home: PathBuf,
    /// Standard output and standard error.
    pub streams: [PathBuf; 2],
    /// A folder for this module's own files, which the job cannot reach.
    pub notes: PathBuf,
}

/// An attempt, and the way to its depot.
#[derive(Debug, Clone)]
pub struct SealedAttempt {
    pub socket: PathBuf,
    pub job_id: u32,
    pub number: u32,
    /// The job's user in the cluster, not the id under which the job runs on this node.
    pub uid: u32,
    pub files: AttemptFiles,
}

/// How far a round of [`SealedAttempt::deposit`] has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DepositOutcome {
    /// The depot has everything on its disk, or wants nothing. The node may remove its copy.
    Complete,
    /// The depot has taken some files, and others are still only on the node.
    Partial,
    /// The depot has no room for more.
    Postponed,
}

impl AttemptFiles {
    /// Returns how the attempt was announced to the depot. `None` means that the depot takes its files only before its
    /// end, or has not been asked.
    pub fn ticket(&self) -> Option<DepotAttempt> {
        DepotAttempt::decode(&*fs::read(self.notes.join(TICKET_FILE)).ok()?).ok().filter(|ticket| ticket.job_id > 0)
    }

    /// Returns the upper folder of the overlay of the job's image, which may not exist.
    pub fn image_layer(&self) -> PathBuf {
        self.workspace.with_file_name(IMAGE_LAYER)
    }

    /// Returns true if the job has written more into its image than caches and installed packages.
    pub fn has_results_in_image(&self) -> bool {
        let Ok(top) = OpenFolder::open(&self.image_layer()) else { return false };
        let mut scan = JobScan::without_mount_points(self.mount_points());
        scan.add(&ScanOrder {
            top: &top,
            folder: JobFolder::Image,
            sent: &HashSet::new(),
            last_fate: FileFate::Withheld,
        });
        !scan.files.is_empty()
    }

    fn write_note(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        fs::create_dir_all(&self.notes)?;
        file::replace_unsynced(&self.notes.join(name), bytes, 0o600)
    }

    fn open_streams(&self) -> io::Result<Vec<Option<File>>> {
        self.streams.iter().map(|path| if_present(open_plain(path))).collect()
    }
}

impl SealedAttempt {
    fn connect(&self) -> io::Result<Depot> {
        Depot::for_node(&self.socket, self.job_id, self.number)
    }

    fn new_ticket(&self, submitted_ms: u64) -> DepotAttempt {
        DepotAttempt { job_id: self.job_id, attempt: self.number, uid: self.uid, submitted_ms, occasion: 0 }
    }

    /// Returns the request with which a transfer of this attempt enters the depot's queue.
    pub fn turn_request(&self, kind: TransferKind, is_periodic: bool) -> TurnRequest {
        let ticket = self.files.ticket().unwrap_or_else(|| self.new_ticket(0));
        TurnRequest { socket: self.socket.clone(), notes: self.files.notes.clone(), ticket, kind, is_periodic }
    }

    /// Tells the depot that the attempt begins, with streams of these lengths, and keeps the list that was sent from
    /// home.
    fn announce(
        &self,
        depot: &mut Depot,
        lengths: Vec<u64>,
        cache: Option<&dyn ContentCache>,
    ) -> Result<DepotStart, DepotError> {
        // The depot waits for a last snapshot from now on, so the node must know that even if the answer is lost.
        if self.files.ticket().is_none() {
            self.files.write_note(TICKET_FILE, &self.new_ticket(0).encode_to_vec())?;
        }
        let start: DepotStart = depot.call(Ask::Start(DepotBegin { lengths }))?;
        if !self.files.notes.join(BASE_FILE).exists() {
            self.files.write_note(TICKET_FILE, &self.new_ticket(start.submitted_ms).encode_to_vec())?;
            if let Some(base) = if_present(receive_list(depot, cache, name(&start.base)?))? {
                self.files.write_note(BASE_FILE, &base)?;
            }
        }
        Ok(start)
    }

    /// Begins an attempt that continues from a checkpoint, whose streams have these lengths.
    pub fn resume(&self, lengths: Vec<u64>) -> Result<(), DepotError> {
        self.resume_with_cache(lengths, None)
    }

    /// Like [`SealedAttempt::resume`], on a node that has a cache.
    pub fn resume_with_cache(&self, lengths: Vec<u64>, cache: Option<&dyn ContentCache>) -> Result<(), DepotError> {
        self.announce(&mut self.connect()?, lengths, cache)?;
        Ok(())
    }

    /// Begins an attempt that starts from the job's files, and creates its workspace, its home and the layer of its
    /// image for that owner. None of them may exist.
    pub fn start(&self, owner: (u32, u32)) -> Result<(), DepotError> {
        self.start_with_cache(owner, None)
    }

    /// Like [`SealedAttempt::start`], and copies the files from the node's cache if that can take them.
    pub fn start_with_cache(&self, owner: (u32, u32), cache: Option<&dyn ContentCache>) -> Result<(), DepotError> {
        let mut depot = self.connect()?;
        let start = self.announce(&mut depot, Vec::new(), cache)?;
        let mut index = FileList::default();
        if !start.workspace.is_empty() {
            let files = list::decode(&receive_list(&mut depot, cache, name(&start.workspace)?)?)?;
            unpack_with_cache(&mut depot, cache, &files, &self.files.workspace, owner)?;
            add_unpacked(&mut index, &self.files.workspace, &files)?;
        }
        // The home bypasses the cache, because another lab has listed it and the depot checks its names only in a Get.
        if !start.home.is_empty() {
            let lists = image_layer::split(list::fetch(&mut depot, name(&start.home)?)?);
            for (files, into) in lists.iter().zip([&self.files.home, &self.files.image_layer()]) {
                unpack_with_cache(&mut depot, None, files, into, owner)?;
                add_unpacked(&mut index, into, files)?;
            }
        }
        note_packed_files(&self.files.notes, index.entries.iter().map(|entry| (entry, true))).log_err();
        Ok(self.files.write_note(INDEX_FILE, &index.encode_to_vec())?)
    }

    /// Returns the paths of the plain files that the snapshot of a checkpoint has: those in the workspace, the home
    /// and the image, without caches, environments and the saves that it has as packs.
    pub fn snapshot_paths(&self) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        let image_layer = self.files.image_layer();
        let scan = self.scan(&DepotAdmission::default(), 0)?.scan;
        for file in scan.files.iter().filter(|file| !scan.is_training(file.folder, &file.entry.path)) {
            let top = match file.folder {
                JobFolder::Workspace => &self.files.workspace,
                JobFolder::Home => &self.files.home,
                JobFolder::Image => &image_layer,
            };
            if file.entry.kind() == Kind::File {
                paths.push(top.join(list::as_path(file.path_on_disk())));
            }
        }
        Ok(paths)
    }

    /// Connects to send the output of a running job.
    pub fn open_output(&self) -> Result<OutputUploader, DepotError> {
        let mut depot = self.connect()?;
        // A depot that has lost its disk hears of the attempt again.
        self.announce(&mut depot, Vec::new(), None)?;
        Ok(OutputUploader { depot, streams: self.files.open_streams()? })
    }

    /// Sends the rest of the output and a snapshot of the files, as far as they fit.
    pub fn deposit(&self, occasion: DepotOccasion) -> Result<DepositOutcome, DepotError> {
        self.deposit_keeping_packs(occasion, None)
    }

    /// Like [`SealedAttempt::deposit`], and passes each pack that it sends to `keep`.
    pub fn deposit_keeping_packs(
        &self,
        occasion: DepotOccasion,
        keep: Option<&KeepPack<'_>>,
    ) -> Result<DepositOutcome, DepotError> {
        // Two rounds at once would each make the depot remove what the other has sent.
        let _lock = self.files.lock()?;
        self.deposit_under_lock(occasion, keep)
    }

    fn deposit_under_lock(
        &self,
        occasion: DepotOccasion,
        keep: Option<&KeepPack<'_>>,
    ) -> Result<DepositOutcome, DepotError> {
        let mut depot = Depot::connect(&self.socket)?.with_store_access(TrafficClass::Normal);
        let mut ticket = self.files.ticket().unwrap_or_else(|| self.new_ticket(0));
        ticket.set_occasion(occasion);
        let admission: DepotAdmission = depot.call(Ask::Attempt(ticket))?;
        match admission.verdict() {
            Verdict::Done => return Ok(DepositOutcome::Complete),
            Verdict::Later => return Ok(DepositOutcome::Postponed),
            Verdict::Send => {}
        }
        let output = send_output(&mut depot, &self.files.open_streams()?, &admission.lengths)?;
        let mut upload = self.scan(&admission, output.unsent)?;
        self.find_bases(&mut upload, &mut depot)?;
        upload.hash_files(&self.files.read_note(INDEX_FILE));
        // A checkpoint's files are a copy, whose stamps are of no use later. A job that is pulled may go on writing
        // through a mapping, which changes no stamp. A failed write is ignored, because the index only saves hashing.
        let has_lasting_stamps = !matches!(occasion, DepotOccasion::Checkpoint | DepotOccasion::Requested);
        if has_lasting_stamps {
            self.files.write_note(INDEX_FILE, &upload.index().encode_to_vec()).log_err();
        }
        let queue = self.turn_request(TransferKind::Files, occasion == DepotOccasion::Checkpoint);
        let snapshot =
            self.send_snapshot(&mut upload, &mut depot, &SendOrder { queue, keep, check_files: &|| Ok(()) })?;
        if has_lasting_stamps {
            self.note_packs(&upload);
        }
        Ok(if is_whole(&snapshot) {
            DepositOutcome::Complete
        } else if upload.has_sent_files || output.sent > 0 {
            DepositOutcome::Partial
        } else {
            DepositOutcome::Postponed
        })
    }

    fn find_bases(&self, upload: &mut SnapshotUpload, depot: &mut Depot) -> Result<(), DepotError> {
        upload.find_bases(depot, self.files.read_note::<SentVersionList>(SENT_FILE).versions)
    }

    /// Notes which packs a snapshot that was sent has. Without the note, the next one sends them again.
    fn note_packs(&self, upload: &SnapshotUpload) {
        let files = upload.scan.files.iter().map(|file| (&file.entry, file.is_settled && !file.is_planned));
        note_packed_files(&self.files.notes, files).log_err();
    }

    fn send_snapshot(
        &self,
        upload: &mut SnapshotUpload,
        depot: &mut Depot,
        order: &SendOrder<'_>,
    ) -> Result<DepotSnapshot, DepotError> {
        let snapshot = upload.send(depot, order)?;
        let sent = SentVersionList { versions: upload.take_sent_versions() };
        // Without the note, the next snapshot sends whole files.
        self.files.write_note(SENT_FILE, &sent.encode_to_vec()).log_err();
        Ok(snapshot)
    }

    fn scan(&self, admission: &DepotAdmission, unsent_output: u64) -> io::Result<SnapshotUpload> {
        let workspace = OpenFolder::open(&self.files.workspace)?;
        let home = if_present(OpenFolder::open(&self.files.home))?;
        let image = if_present(OpenFolder::open(&self.files.image_layer()))?;
        // A power cut may have left the copy empty or torn.
        let base = fs::read(self.files.notes.join(BASE_FILE)).ok().filter(|base| list::decode(base).is_ok());
        let base_list = list::decode(base.as_deref().unwrap_or_default())?;
        let sent = scan::paths_of(&base_list);
        let last_fate = if admission.may_restart { FileFate::Regenerable } else { FileFate::Withheld };
        let mut scan = JobScan::without_mount_points(self.files.mount_points());
        scan.training_state = self.files.training_state();
        scan.add(&ScanOrder { top: &workspace, folder: JobFolder::Workspace, sent: &sent, last_fate });
        if admission.is_save_obsolete {
            scan.files.retain(|file| !crate::training::is_training_path(&file.entry.path));
        }
        for (top, folder) in [(&home, JobFolder::Home), (&image, JobFolder::Image)] {
            if let Some(top) = top {
                scan.add(&ScanOrder { top, folder, sent: &HashSet::new(), last_fate: FileFate::Withheld });
            }
        }
        Ok(SnapshotUpload {
            packs_noted_in: admission.takes_packs.then(|| self.files.notes.clone()),
            scan,
            workspace,
            home,
            image,
            sent: SentVersions::new(),
            spool: Spool::in_folder(&self.files.notes),
            base,
            quota: admission.quota,
            may_restart: admission.may_restart,
            unsent_output,
            has_sent_files: false,
            round: None,
            changing: Vec::new(),
            changed_before_read: Vec::new(),
            lacking: HashSet::new(),
            is_disk_short: false,
        })
    }
}

/// True if nothing of a snapshot is only on its node.
fn is_whole(snapshot: &DepotSnapshot) -> bool {
    snapshot.unsent_results.is_none() && snapshot.unsent_others.is_none() && snapshot.unsent_output == 0
}

/// Adds files that were just unpacked to the index. No process of the job runs yet, so their stamps can be trusted at
/// once.
fn add_unpacked(index: &mut FileList, folder: &Path, unpacked: &FileList) -> io::Result<()> {
    for entry in list::files(unpacked) {
        let path = folder.join(list::path(entry));
        if let Some(scanned) = ScannedEntry::new(Vec::new(), &path, &fs::symlink_metadata(&path)?)? {
            index.entries.push(FileEntry {
                content: entry.content.clone(),
                packs: entry.packs.clone(),
                ..scanned.entry
            });
        }
    }
    Ok(())
}

/// Sends a running job's output.
pub struct OutputUploader {
    depot: Depot,
    streams: Vec<Option<File>>,
}

impl OutputUploader {
    /// Sends what the job has written since the last call. Returns true if its user waits for a snapshot of its files.
    pub fn send(&mut self) -> Result<bool, DepotError> {
        Ok(self.send_and_ask()?.wants_files)
    }

    /// Like [`OutputUploader::send`], and returns all that the depot wants of the node.
    pub fn send_and_ask(&mut self) -> Result<DepotRequests, DepotError> {
        // An empty append only asks how much of each stream the depot has.
        let answer = self.depot.ask(Ask::Append(DepotAppend::default()))?;
        send_output(&mut self.depot, &self.streams, &answer.lengths)?;
        let every = (answer.every_s > 0).then(|| Duration::from_secs(answer.every_s));
        Ok(DepotRequests { wants_files: answer.wanted, has_push: answer.has_push, every })
    }
}

/// The work that the depot has for a running job's node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DepotRequests {
    /// The job's user waits for a snapshot.
    pub wants_files: bool,
    /// The job's user waits for [`SealedAttempt::take_push`].
    pub has_push: bool,
    /// The time between two calls of [`SealedAttempt::deposit_round`], if the job gets any.
    pub every: Option<Duration>,
}

/// How many bytes of output were sent, and how many had no room.
#[derive(Default)]
struct OutputCount {
    sent: u64,
    unsent: u64,
}

/// Sends the streams from the lengths that the depot has.
fn send_output(depot: &mut Depot, streams: &[Option<File>], lengths: &[u64]) -> Result<OutputCount, DepotError> {
    let mut count = OutputCount::default();
    for (number, (file, in_depot)) in streams.iter().zip(lengths).enumerate() {
        let Some(file) = file else { continue };
        let length = file.metadata()?.len();
        let mut offset = *in_depot;
        while offset < length {
            match send_piece(depot, file, number, offset..length) {
                Ok(Some(answer)) => offset = answer.lengths.get(number).copied().unwrap_or(length),
                Ok(None) => break,
                Err(DepotError::NoRoom(_)) => {
                    count.unsent += length - offset;
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        count.sent += offset.saturating_sub(*in_depot);
    }
    Ok(count)
}

/// Sends the first piece of a range. Returns `None` if the job has truncated the file.
fn send_piece(
    depot: &mut Depot,
    file: &File,
    stream: usize,
    range: std::ops::Range<u64>,
) -> Result<Option<DepotAnswer>, DepotError> {
    let mut bytes = vec![0; (range.end - range.start).min(OUTPUT_PIECE_BYTES) as usize];
    let read = file.read_at(&mut bytes, range.start)?;
    if read == 0 {
        return Ok(None);
    }
    bytes.truncate(read);
    Ok(Some(depot.ask(Ask::Append(DepotAppend { stream: stream as u32, offset: range.start, bytes }))?))
}
