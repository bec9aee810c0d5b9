//! A sender's side of the depot's queue of transfers ([`gpun_core::transfer`]).
//!
//! A thread reports how far the transfer is, on a connection of its own, and learns whether it may go on. It writes
//! both into a file, for the machine's owner. The queue is only advice: while it does not answer, the transfer runs.

use std::{
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use gpun_core::{Digest, prefetch::ATTEMPT_AHEAD, transfer::QUEUED_BYTES_MIN};
use gpun_host::{file, log::Discard as _};
use gpun_proto::pb::{DepotAttempt, DepotTransfer, DepotTurn, DepotTurnRequest, depot_ask::Ask};
use parking_lot::{Condvar, Mutex};
use prost::Message;

use crate::{
    client::{Depot, Each, Source, is_passing},
    size,
};

/// The time between two reports of a transfer that runs.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// After this time without a report, the sender does not reach the depot, or has died.
pub const STALLED_AFTER: Duration = Duration::from_secs(5);

/// The progress of a stalled transfer is shown for this long.
const PROGRESS_AGE_MAX: Duration = Duration::from_secs(60);

/// In an attempt's notes: the node's daemon writes this file when the machine begins to shut down.
pub const SHUTDOWN_MARK: &str = "shutdown";

/// An older mark is of an earlier shutdown.
const SHUTDOWN_AGE_MAX: Duration = Duration::from_secs(600);

/// What a transfer carries. An attempt can have one of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferKind {
    Files,
    Dump,
    Download,
}

impl TransferKind {
    fn progress_file(self, notes: &Path) -> PathBuf {
        notes.join(match self {
            Self::Files => "sending-files",
            Self::Dump => "sending-dump",
            Self::Download => "fetching",
        })
    }
}

/// Says where and for what a turn is requested.
#[derive(Clone, Debug)]
pub struct TurnRequest {
    pub(crate) socket: PathBuf,
    pub(crate) notes: PathBuf,
    pub(crate) ticket: DepotAttempt,
    pub(crate) kind: TransferKind,
    pub(crate) is_periodic: bool,
}

/// A transfer's place in the queue, which it leaves when this is dropped. The default never waits.
#[derive(Debug, Default)]
pub struct Turn(Option<Arc<SharedTurn>>);

#[derive(Debug)]
struct SharedTurn {
    state: Mutex<TurnState>,
    changed: Condvar,
}

#[derive(Debug)]
struct TurnState {
    left_bytes: u64,
    may_send: bool,
    is_over: bool,
}

impl TurnRequest {
    /// Returns the request of a node that fetches a job's state ahead. Its progress is written into the folder `notes`.
    pub fn for_download(socket: PathBuf, job_id: u32, notes: PathBuf) -> Self {
        let ticket = DepotAttempt { job_id, attempt: ATTEMPT_AHEAD.0, ..DepotAttempt::default() };
        Self { socket, notes, ticket, kind: TransferKind::Download, is_periodic: false }
    }

    /// Connects to the depot for the job and the attempt of this request.
    pub fn connect(&self) -> io::Result<Depot> {
        Depot::for_node(&self.socket, self.ticket.job_id, self.ticket.attempt)
    }

    /// Enters a transfer of this size into the queue.
    pub fn enter(&self, bytes: u64) -> Turn {
        self.enter_rest(bytes, bytes)
    }

    /// Enters a transfer of which an earlier try has sent a part.
    pub(crate) fn enter_rest(&self, left_bytes: u64, total_bytes: u64) -> Turn {
        if left_bytes < QUEUED_BYTES_MIN {
            return Turn::default();
        }
        let state = Mutex::new(TurnState { left_bytes, may_send: false, is_over: false });
        let shared = Arc::new(SharedTurn { state, changed: Condvar::new() });
        let (request, reported) = (self.clone(), Arc::clone(&shared));
        match std::thread::Builder::new().spawn(move || request.keep_reporting(&reported, total_bytes)) {
            Ok(_) => Turn(Some(shared)),
            Err(error) => {
                tracing::warn!(%error, "cannot ask the depot for a turn; sending without one");
                Turn::default()
            }
        }
    }

    fn keep_reporting(&self, shared: &SharedTurn, total_bytes: u64) {
        while let Err(error) = self.report_until_over(shared, total_bytes) {
            tracing::debug!(%error, "the depot's queue does not answer; sending without a turn");
            shared.set_may_send(true);
            if !is_passing(&error) || shared.wait_for_end() {
                return;
            }
        }
    }

    fn report_until_over(&self, shared: &SharedTurn, total_bytes: u64) -> io::Result<()> {
        let mut depot = Depot::connect(&self.socket)?;
        let progress_file = self.kind.progress_file(&self.notes);
        let mut transfer = DepotTransfer {
            job_id: self.ticket.job_id,
            total_bytes,
            is_periodic: self.is_periodic,
            is_dump: self.kind == TransferKind::Dump,
            is_download: self.kind == TransferKind::Download,
            ..DepotTransfer::default()
        };
        loop {
            transfer.left_bytes = shared.state.lock().left_bytes;
            let is_shutdown = is_younger(&self.notes.join(SHUTDOWN_MARK), SHUTDOWN_AGE_MAX);
            let request = DepotTurnRequest { attempt: Some(self.ticket), transfer: Some(transfer), is_shutdown };
            // The depot delays its answer to a transfer that goes on waiting.
            let turn: DepotTurn = depot.call(Ask::Turn(request))?;
            transfer.turn = Some(turn);
            file::replace_unsynced(&progress_file, &transfer.encode_to_vec(), 0o600).log_err();
            shared.set_may_send(turn.may_send);
            let is_over = if turn.may_send { shared.wait_for_end() } else { shared.state.lock().is_over };
            if is_over {
                // `last_answer` needs the file's time.
                return file::ignore_not_found(fs::write(progress_file, ""));
            }
        }
    }
}

impl SharedTurn {
    fn set_may_send(&self, may_send: bool) {
        self.state.lock().may_send = may_send;
        self.changed.notify_all();
    }

    /// Waits until the next report is due. Returns true as soon as the transfer is over.
    fn wait_for_end(&self) -> bool {
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, |state| !state.is_over, REPORT_INTERVAL);
        state.is_over
    }
}

impl Turn {
    pub fn may_send(&self) -> bool {
        self.0.as_ref().is_none_or(|shared| shared.state.lock().may_send)
    }

    /// Waits until the transfer may send, and then counts `bytes` as done.
    pub fn take(&self, bytes: u64) {
        let Some(shared) = &self.0 else { return };
        shared.changed.wait_while(&mut shared.state.lock(), |state| !state.may_send);
        self.count(bytes);
    }

    fn count(&self, bytes: u64) {
        let Some(shared) = &self.0 else { return };
        let mut state = shared.state.lock();
        state.left_bytes = state.left_bytes.saturating_sub(bytes);
    }

    /// Returns a source that counts each content as done. It never waits, because its reader may hold a lock.
    pub fn counting<'a>(&'a self, inner: &'a mut dyn Source) -> impl Source {
        CountedSource { turn: self, inner }
    }

    /// Returns a reader that [takes](Self::take) all that it reads.
    pub(crate) fn reader<R: Read>(&self, inner: R) -> impl Read {
        TurnReader { turn: self, inner }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some(shared) = &self.0 {
            shared.state.lock().is_over = true;
            shared.changed.notify_all();
        }
    }
}

struct CountedSource<'a> {
    turn: &'a Turn,
    inner: &'a mut dyn Source,
}

impl Source for CountedSource<'_> {
    fn get(&mut self, names: &[Digest], each: &mut Each<'_>) -> io::Result<()> {
        self.inner.get(names, &mut |index, size, bytes| each(index, size, bytes).map(|()| self.turn.count(size)))
    }
}

struct TurnReader<'a, R> {
    turn: &'a Turn,
    inner: R,
}

impl<R: Read> Read for TurnReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.turn.take(count as u64);
        Ok(count)
    }
}

fn modified(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|metadata| metadata.modified()).ok()
}

fn is_younger(path: &Path, age: Duration) -> bool {
    modified(path).is_some_and(|time| time.elapsed().unwrap_or_default() < age)
}

/// Returns when the queue last answered about the files of the attempt that has these notes.
pub fn last_answer(notes: &Path) -> Option<SystemTime> {
    modified(&TransferKind::Files.progress_file(notes))
}

/// Returns the transfers that are under way for the attempt that has these notes.
pub fn transfers_in(notes: &Path) -> impl Iterator<Item = DepotTransfer> + use<> {
    let files = [TransferKind::Dump, TransferKind::Files, TransferKind::Download].map(|kind| kind.progress_file(notes));
    files.into_iter().filter(|file| is_younger(file, PROGRESS_AGE_MAX)).filter_map(|file| {
        let transfer = DepotTransfer::decode(&*fs::read(&file).ok()?).ok().filter(|known| known.total_bytes > 0)?;
        Some(DepotTransfer { turn: transfer.turn.filter(|_| is_younger(&file, STALLED_AFTER)), ..transfer })
    })
}

/// Says how far a transfer is, such as `2.0 GiB of 30.0 GiB sent, about 4 min left`.
pub fn describe(transfer: &DepotTransfer) -> String {
    let sent = size(transfer.total_bytes.saturating_sub(transfer.left_bytes));
    let verb = if transfer.is_download { "received" } else { "sent" };
    let mut text = format!("{sent} of {} {verb}", size(transfer.total_bytes));
    let Some(turn) = transfer.turn else { return text + ", and no progress at present" };
    match turn.ahead {
        _ if turn.may_send => {}
        1 => text += ", waiting behind 1 other transfer",
        count => text += &format!(", waiting behind {count} other transfers"),
    }
    match turn.remaining_s {
        Some(seconds @ 0..120) => text += &format!(", about {} s left", seconds.max(1)),
        Some(seconds) => text += &format!(", about {} min left", seconds.div_ceil(60)),
        None => {}
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_is_described_as_far_as_it_is_known() {
        let rows = [
            (true, 2, None, ""),
            (true, 0, Some(0), ", about 1 s left"),
            (false, 1, Some(121), ", waiting behind 1 other transfer, about 3 min left"),
            (false, 9, None, ", waiting behind 9 other transfers"),
        ];
        for (may_send, ahead, remaining_s, expected) in rows {
            let turn = Some(DepotTurn { may_send, ahead, remaining_s });
            let transfer = DepotTransfer { total_bytes: 3 << 30, left_bytes: 2 << 30, turn, ..Default::default() };
            assert_eq!(describe(&transfer), format!("1.0 GiB of 3.0 GiB sent{expected}"));
        }
        assert!(describe(&DepotTransfer::default()).ends_with("no progress at present"));
    }
}
