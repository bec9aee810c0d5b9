//! Pauses a sealed job for a moment, so that a round sees all its files at one instant.
//!
//! The round asks the supervisor, which alone knows who else needs the job frozen or running. The supervisor ends the
//! pause as soon as anything else is to happen to the job, or the round's connection closes.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use gpun_depot::attempt::RunningJob;
use gpun_disk::{Claim, Need};
use gpun_host::log::Discard as _;
use gpun_node::shimlink::Event;
use gpund_store::room::NodeStores;

use crate::launch::entry::JobEntry;
use crate::launch::folder::{JobDir, read_json, write_json};
use crate::launch::shim_client::ShimClient;
use crate::launch::spec::LaunchSpec;
use crate::sys::cgroup::Cgroups;
use crate::sys::clock::boot_ms;
use crate::sys::{Linux, volume};

/// The two lines that a round sends on the supervisor's socket. Each is answered by an [`Event::Done`].
pub(super) const PAUSE: &[u8] = b"pause";
pub(super) const RESUME: &[u8] = b"resume";

/// The job runs at least this many times as long as a pause has exceeded [`BRIEF_PAUSE`].
const RUN_FACTOR: u32 = 20;
const BRIEF_PAUSE: Duration = Duration::from_secs(1);

/// How long the job's processes may take to stop, and the supervisor to answer.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct PausableJob {
    dir: JobDir,
    cgroups: Cgroups,
    group: String,
    claim: Claim,
}

impl PausableJob {
    pub(super) fn new(dir: &JobDir, spec: &LaunchSpec) -> io::Result<Self> {
        let claim = NodeStores::of_job(spec).fetch_claim(Need::Checkpoint);
        Ok(Self { dir: dir.clone(), cgroups: Cgroups::detect(&Linux)?, group: spec.cgroup(), claim })
    }

    fn next_pause_file(&self) -> PathBuf {
        self.dir.entry(JobEntry::NextPause)
    }

    /// The job stays paused at most until the returned connection is dropped.
    fn pause(&self) -> io::Result<ShimClient> {
        if read_json(&self.next_pause_file()).is_ok_and(|next_ms: u64| boot_ms() < next_ms) {
            return Err(io::Error::other("the last pause was long, and is too recent"));
        }
        let mut supervisor = ShimClient::connect(self.dir.path())?;
        supervisor.set_timeout(ANSWER_TIMEOUT)?;
        ask(&mut supervisor, PAUSE)?;
        let deadline = Instant::now() + FREEZE_TIMEOUT;
        while !self.cgroups.is_frozen(&Linux, &self.group) {
            if Instant::now() >= deadline {
                return Err(io::Error::other("a process of the job does not stop"));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(supervisor)
    }

    fn note_pause(&self, length: Duration) {
        if let Some(excess) = length.checked_sub(BRIEF_PAUSE) {
            let next_ms = boot_ms().saturating_add((excess * RUN_FACTOR).as_millis() as u64);
            write_json(&self.next_pause_file(), &next_ms, false).log_err();
        }
    }
}

fn ask(supervisor: &mut ShimClient, request: &[u8]) -> io::Result<()> {
    supervisor.send_line(request)?;
    loop {
        if let Event::Done { error, .. } = supervisor.next_event()?.ok_or(io::ErrorKind::UnexpectedEof)? {
            return error.map_or(Ok(()), |why| Err(io::Error::other(why)));
        }
    }
}

impl RunningJob for PausableJob {
    fn processes(&self) -> Vec<i32> {
        self.cgroups.processes(&Linux, &self.group)
    }

    fn while_paused(&self, read: &mut dyn FnMut()) -> bool {
        let begun = Instant::now();
        let paused = self.pause();
        read();
        let resumed = paused.and_then(|mut supervisor| {
            self.note_pause(begun.elapsed());
            ask(&mut supervisor, RESUME)
        });
        resumed.inspect_err(|error| tracing::debug!(%error, "the job was not paused while its files were read")).is_ok()
    }

    fn take_room(&self, bytes: u64) -> io::Result<()> {
        self.claim.take(bytes)
    }

    fn check_files(&self) -> io::Result<()> {
        volume::check(self.dir.path())
    }
}
