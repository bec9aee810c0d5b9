//! Receives a job's memory from CRIU, in place of the files of pages that CRIU would write.
//!
//! The memory is hashed on all cores while CRIU sends it, and only what has changed since the last checkpoint reaches
//! the disk (`vault::received`). If the job has to leave, those chunks also go into the vault as soon as a processor is
//! idle, and its next node fetches them from there. The dump never waits for the vault.

use std::fs::{self, File};
use std::io;
use std::net::Shutdown;
use std::num::NonZero;
use std::ops::RangeInclusive;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::{self, JoinHandle};

use gpun_host::log::Discard as _;
use gpun_proto::background::TrafficClass;
use nix::sys::socket::{setsockopt, sockopt};
use parking_lot::Mutex;

use super::ahead::open_ahead;
use super::injected_code::{FrozenJob, KNOWS_PROCESSOR, ProcessMemory};
use super::page_stream::PageStream;
use crate::checkpoint::saving::salt::salt_of_frozen_job;
use crate::checkpoint::saving::save::previous_manifest;
use crate::checkpoint::vault::Vault;
use crate::checkpoint::vault::journal::Journal;
use crate::checkpoint::vault::received::{ArrivingChunks, ChunkIntake, KnownChunks, ReceivedFile};
use crate::checkpoint::{DumpPurpose, criu, memory::live_memory};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::version::{Version, find_version};
use crate::sys::{probe, raw};

/// A smaller job is dumped into files, which are packed into fewer objects.
const MEMORY_BYTES_MIN: u64 = 16 << 20;

/// The versions of CRIU whose protocol `page_stream` knows.
const KNOWN_VERSIONS: RangeInclusive<Version> = (4, 0)..=(4, 2);

/// This file in a job's folder has CRIU write files of pages. It holds the cause, for operators.
const FAILURE_MARK: &str = "page-server.failed";

/// The least number of the descriptor that CRIU inherits. runc reuses low numbers when it starts a program.
const SOCKET_NUMBER_MIN: i32 = 200;

/// How far CRIU may be ahead of the readers.
const SOCKET_BUFFER_BYTES: usize = 2 << 20;

/// Only one thread can read from the socket at a time, which keeps about this many busy.
const WORKERS_MAX: usize = 16;

/// The progress is written after this many chunks.
const CHUNKS_PER_PROGRESS: usize = 32;

/// Returns whether a page server can take the dump of a job with this much memory, and would gain anything.
pub(crate) fn is_suitable(dir: &JobDir, spec: &LaunchSpec, criu: &Path, memory_bytes: u64) -> bool {
    if !KNOWS_PROCESSOR || !spec.moves.cuts_memory || memory_bytes < MEMORY_BYTES_MIN || has_failed(dir) {
        return false;
    }
    let answer = Command::new(criu).arg("--version").stdin(Stdio::null()).output();
    answer.is_ok_and(|answer| is_known_version(&String::from_utf8_lossy(&answer.stdout)))
}

fn is_known_version(answer: &str) -> bool {
    find_version(answer).is_some_and(|(_, version)| KNOWN_VERSIONS.contains(&version))
}

/// Has CRIU dump the job by `run_criu`, and receives its memory. The folder of the images must exist.
///
/// After a failure that may be the page server's own, [`has_failed`] is true for the rest of the attempt.
pub(crate) fn receive_during(
    dir: &JobDir,
    spec: &LaunchSpec,
    purpose: DumpPurpose,
    memory_bytes: u64,
    run_criu: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let note_failure = |error: &io::Error| {
        // Without the mark, the next try uses a page server again.
        fs::write(dir.path().join(FAILURE_MARK), format!("{error}\n")).log_err();
    };
    let server = PageServer::start(dir, spec, purpose, memory_bytes).inspect_err(note_failure)?;
    let dumped = run_criu();
    match (dumped, server.finish()) {
        (Ok(()), Ok(())) => Ok(()),
        (Err(error), received) if !is_fault_of_server(&error, &received) => Err(error),
        (dumped, received) => received.and(dumped).inspect_err(note_failure),
    }
}

pub(crate) fn has_failed(dir: &JobDir) -> bool {
    dir.path().join(FAILURE_MARK).exists()
}

fn is_fault_of_server(criu_failure: &io::Error, received: &io::Result<()>) -> bool {
    // The stream ends early whenever CRIU fails. `page-xfer` is the part of CRIU that sends pages.
    let has_server_failed = received.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::UnexpectedEof);
    has_server_failed || criu_failure.to_string().contains("page-xfer")
}

/// The threads that receive one dump. While it exists, this process may start no program but CRIU's runtime.
struct PageServer {
    /// The end that CRIU inherits.
    criu_socket: UnixStream,
    inherited: File,
    receiver: JoinHandle<io::Result<()>>,
}

impl PageServer {
    /// Starts the server, and has the next run of CRIU use it.
    fn start(dir: &JobDir, spec: &LaunchSpec, purpose: DumpPurpose, memory_bytes: u64) -> io::Result<Self> {
        raw::keep_freed_memory();
        let (socket, criu_socket) = UnixStream::pair()?;
        // A small buffer only costs time.
        setsockopt(&criu_socket, sockopt::SndBufForce, &SOCKET_BUFFER_BYTES).log_err();
        let inherited = raw::inheritable_copy(&criu_socket, SOCKET_NUMBER_MIN)?;
        criu::add_options(dir, &format!("page-server\nps-socket {}\n", inherited.as_raw_fd()))?;

        let images = dir.images();
        let known = KnownChunks::default();
        let (intake, arriving) = ChunkIntake::create(&images, salt_of_frozen_job(dir)?, known.clone())?;
        // Nobody waits for the threads that use the vault. The store after the dump does what they have not done.
        if let Some(manifest) = previous_manifest(dir, spec) {
            let place = spec.means.vault.clone();
            thread::Builder::new().spawn(move || Vault::open(&place)?.find_chunks(&manifest, &known))?;
        }
        if purpose == DumpPurpose::Leaving {
            let dir = dir.clone();
            let spec = spec.clone();
            thread::Builder::new().spawn(move || store_early(&dir, &spec, memory_bytes, arriving))?;
        }
        let job = FrozenJob::new(spec.cgroup());
        let receiver = thread::Builder::new().spawn(move || serve(&socket, intake, &images, &job))?;
        Ok(Self { criu_socket, inherited, receiver })
    }

    /// Waits until the memory is on the disk. Call it when CRIU has ended.
    fn finish(self) -> io::Result<()> {
        drop(self.inherited);
        // A program that CRIU has started may still hold the socket.
        self.criu_socket.shutdown(Shutdown::Write)?;
        self.receiver.join().map_err(|_| io::Error::other("the page server has crashed"))?
    }
}

fn store_early(dir: &JobDir, spec: &LaunchSpec, memory_bytes: u64, arriving: ArrivingChunks) -> io::Result<()> {
    let vault = open_ahead(spec, TrafficClass::Normal, memory_bytes)?;
    let journal = Journal::begin(dir.path());
    vault.store_arriving(arriving, probe::has_idle_processor, &mut |name| journal.note(&name))
}

fn serve(mut socket: &UnixStream, intake: ChunkIntake, images: &Path, job: &FrozenJob) -> io::Result<()> {
    let received = receive(socket, intake, images, job);
    if received.is_err() {
        // CRIU then fails at its next question, and cleans up. A closed socket could kill it by SIGPIPE.
        socket.shutdown(Shutdown::Write).log_err();
        io::copy(&mut socket, &mut io::sink()).log_err();
    }
    received
}

/// The stream as the workers share it.
struct SharedStream<'a> {
    stream: PageStream<'a, &'a UnixStream>,
    /// The name of each chunk that has been read. It is empty until a worker has hashed that chunk.
    names: Vec<String>,
    has_failed: bool,
}

/// Receives all memory, and writes the pagemaps among the `images`.
pub(crate) fn receive(
    socket: &UnixStream,
    intake: ChunkIntake,
    images: &Path,
    processes: &dyn ProcessMemory,
) -> io::Result<()> {
    let stream = PageStream::new(socket, live_memory::page_bytes()?, processes);
    let shared = Mutex::new(SharedStream { stream, names: Vec::new(), has_failed: false });
    let count = thread::available_parallelism().map_or(1, NonZero::get).clamp(2, WORKERS_MAX);
    thread::scope(|scope| {
        let workers: Vec<_> = (0..count).map(|_| scope.spawn(|| work(&shared, &intake))).collect();
        workers
            .into_iter()
            .try_for_each(|worker| worker.join().map_err(|_| io::Error::other("a worker has crashed"))?)
    })?;

    let SharedStream { stream, names, .. } = shared.into_inner();
    let mut names = names.into_iter();
    let mut files = Vec::new();
    for area in stream.into_areas() {
        fs::write(images.join(area.pagemap_name), area.pagemap)?;
        let chunks = names.by_ref().take(area.lengths.len()).collect();
        files.push(ReceivedFile { name: area.pages_name, lengths: area.lengths, chunks });
    }
    intake.finish(files)
}

/// Reads chunks and hands them to the intake, until the stream ends or any worker fails.
fn work(shared: &Mutex<SharedStream<'_>>, intake: &ChunkIntake) -> io::Result<()> {
    loop {
        let Some((index, chunk)) = shared.lock().read_chunk(intake)? else { return Ok(()) };
        let taken = intake.take(&chunk);
        let mut shared = shared.lock();
        shared.has_failed |= taken.is_err();
        shared.names[index] = taken?;
    }
}

impl SharedStream<'_> {
    /// Returns the next chunk, with its index in `names`.
    fn read_chunk(&mut self, intake: &ChunkIntake) -> io::Result<Option<(usize, Vec<u8>)>> {
        if self.has_failed {
            return Ok(None);
        }
        let next = self.stream.next_chunk();
        self.has_failed = next.is_err();
        let Some(chunk) = next? else { return Ok(None) };
        self.names.push(String::new());
        if self.names.len().is_multiple_of(CHUNKS_PER_PROGRESS) {
            // The figure is only shown to the machine's owner.
            intake.note_progress().log_err();
        }
        Ok(Some((self.names.len() - 1, chunk)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_versions_of_criu_get_a_page_server() {
        let rows = [
            ("Version: 4.1.1\n", true),
            ("Version: 4.2\nGitID: v4.2-12-gabc\n", true),
            ("Version: 4.20\n", false),
            ("Version: 4.3\n", false),
            ("Version: 3.19\n", false),
            ("", false),
        ];
        for (answer, is_known) in rows {
            assert_eq!(is_known_version(answer), is_known, "{answer}");
        }
    }
}
