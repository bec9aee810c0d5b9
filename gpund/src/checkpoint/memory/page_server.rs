//! Receives a job's memory from CRIU, in place of the files of pages that CRIU would write. See ADR 0059.
//!
//! The memory is hashed on all cores while CRIU sends it, and only what has changed since the last checkpoint reaches
//! the disk (`vault::received`). If the job has to leave, those chunks also go into the vault at once,
//! and its next node fetches them from there. The dump never waits for the vault.

use std::fs::{self, File};
use std::io;
use std::net::Shutdown;
use std::ops::RangeInclusive;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use gpun_host::log::Discard as _;
use gpun_proto::background::TrafficClass;
use nix::sys::socket::{setsockopt, sockopt};

use super::ahead::open_ahead;
use super::image_server::ImageServer;
use super::injected_code::{FrozenJob, KNOWS_PROCESSOR, ProcessMemory};
use super::page_stream::PageStream;
use crate::checkpoint::saving::in_depot;
use crate::checkpoint::saving::salt::salt_of_frozen_job;
use crate::checkpoint::saving::save::previous_manifest;
use crate::checkpoint::vault::Vault;
use crate::checkpoint::vault::journal::{Journal, JournalKind};
use crate::checkpoint::vault::received::{ArrivingChunks, ChunkIntake, KnownChunks, ReceivedFile};
use crate::checkpoint::{DumpPurpose, criu, memory::live_memory};
use crate::launch::entry::JobEntry;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::version::{Version, find_version};
use crate::sys::{probe, raw};

/// A smaller job is dumped into files, which are packed into fewer objects.
const MEMORY_BYTES_MIN: u64 = 16 << 20;

/// The versions of CRIU whose protocol `page_stream` knows.
const KNOWN_VERSIONS: RangeInclusive<Version> = (4, 0)..=(4, 2);

/// The least number of the descriptor that CRIU inherits. runc reuses low numbers when it starts a program.
const SOCKET_NUMBER_MIN: i32 = 200;

/// How far CRIU may be ahead of the readers.
const SOCKET_BUFFER_BYTES: usize = 2 << 20;

/// Returns whether a page server can take the dump of a job with this much memory, and would gain anything.
pub(crate) fn is_suitable(dir: &JobDir, criu: &Path, memory_bytes: u64) -> bool {
    if !KNOWS_PROCESSOR || memory_bytes < MEMORY_BYTES_MIN || has_failed(dir) {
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
        fs::write(dir.entry(JobEntry::PageServerFailed), format!("{error}\n")).log_err();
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
    dir.entry(JobEntry::PageServerFailed).exists()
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
    image_server: Arc<ImageServer>,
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
        let (mut intake, arriving) = ChunkIntake::create(&images, salt_of_frozen_job(dir)?, known.clone())?;
        // Nobody waits for the threads that use the vault. The store after the dump does what they have not done.
        if let Some(manifest) = previous_manifest(dir, spec) {
            let place = spec.means.vault.clone();
            thread::Builder::new().spawn(move || Vault::open(&place)?.find_chunks(&manifest, &known))?;
        }
        if purpose == DumpPurpose::Leaving {
            intake.announce_places(Journal::begin(dir.path(), JournalKind::Places));
            let dir = dir.clone();
            let spec = spec.clone();
            thread::Builder::new().spawn(move || store_early(&dir, &spec, memory_bytes, arriving))?;
        }
        let job = FrozenJob::new(spec.cgroup());
        let image_server = Arc::new(ImageServer::bind(&images, spec.sealed.is_some())?);
        let served = Arc::clone(&image_server);
        let receiver = thread::Builder::new().spawn(move || serve(&socket, &served, intake, &images, &job))?;
        Ok(Self { criu_socket, inherited, image_server, receiver })
    }

    /// Waits until the memory is on the disk. Call it when CRIU has ended.
    fn finish(self) -> io::Result<()> {
        drop(self.inherited);
        // A program that CRIU has started may still hold the socket.
        self.criu_socket.shutdown(Shutdown::Write)?;
        self.image_server.close()?;
        self.receiver.join().map_err(|_| io::Error::other("the page server has crashed"))?
    }
}

fn store_early(dir: &JobDir, spec: &LaunchSpec, memory_bytes: u64, arriving: ArrivingChunks) -> io::Result<()> {
    in_depot::leave_jobs_network(spec);
    let vault = open_ahead(spec, TrafficClass::Normal, memory_bytes)?;
    let journal = Journal::begin(dir.path(), JournalKind::Names);
    vault.store_arriving(arriving, probe::has_idle_processor, &mut |name| journal.note(&name))
}

fn serve(
    mut socket: &UnixStream,
    image_server: &ImageServer,
    intake: ChunkIntake,
    images: &Path,
    job: &FrozenJob,
) -> io::Result<()> {
    let files = thread::scope(|scope| {
        let other_images = scope.spawn(|| image_server.serve(&intake));
        let pages = receive(socket, &intake, images, job);
        if pages.is_err() {
            // CRIU then fails at its next question, and cleans up. A closed socket could kill it by SIGPIPE.
            socket.shutdown(Shutdown::Write).log_err();
            io::copy(&mut socket, &mut io::sink()).log_err();
        }
        let mut files = pages?;
        files.extend(other_images.join().map_err(|_| io::Error::other("the image server has crashed"))??);
        io::Result::Ok(files)
    })?;
    intake.finish(files)
}

/// Receives all memory, writes the pagemaps among the `images`, and returns the files of pages.
pub(crate) fn receive(
    socket: &UnixStream,
    intake: &ChunkIntake,
    images: &Path,
    processes: &dyn ProcessMemory,
) -> io::Result<Vec<ReceivedFile>> {
    let mut stream = PageStream::new(socket, live_memory::page_bytes()?, processes);
    let next = || Ok(stream.next_chunk()?.map(|(image, chunk)| (Some(image), chunk)));
    let mut names = intake.take_all(next, Ok)?.into_iter().map(|chunk| chunk.name);
    let mut files = Vec::new();
    for area in stream.into_areas() {
        fs::write(images.join(area.pagemap_name), area.pagemap)?;
        let chunks = names.by_ref().take(area.lengths.len()).collect();
        files.push(ReceivedFile { name: area.pages_name, lengths: area.lengths, chunks });
    }
    Ok(files)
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
