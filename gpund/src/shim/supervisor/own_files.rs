//! Lets a job save its own work where that beats a checkpoint, and finds out how it uses its own files.

use std::io;
use std::time::{Duration, SystemTime};

use gpun_host::log::Discard as _;
use gpun_node::agent::Cause;
use gpun_node::ledger::Record;
use gpun_node::phase::{FileFindings, Phase};
use gpun_node::shimlink::Event;

use super::{Supervisor, log};
use crate::checkpoint::files::own_files::{FileWatch, PreparedWatch, Sought};
use crate::checkpoint::handlers::{Handler, find_handler};
use crate::claims;
use crate::launch::attempts::read_record;

const RESUMPTION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct FileWatches {
    /// This becomes `reads` when the container runs.
    prepared_reads: Option<PreparedWatch>,
    reads: Option<FileWatch>,
    writes: Option<FileWatch>,
    writes_after_signal: Option<FileWatch>,
    pub(super) has_resumed: bool,
}

impl FileWatches {
    pub(super) fn finish(self) -> FileFindings {
        FileFindings {
            has_resumed: self.has_resumed || self.reads.is_some_and(FileWatch::finish),
            has_written: self.writes.is_some_and(FileWatch::finish),
            has_saved_on_signal: self.writes_after_signal.is_some_and(FileWatch::finish),
        }
    }
}

fn or_log<T>(result: io::Result<T>, what: &str) -> Option<T> {
    result.inspect_err(|error| log(&format!("{what}: {error}"))).ok()
}

fn time_of(unix_ms: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(unix_ms)
}

impl Supervisor<'_> {
    /// Call this just before the container is created.
    pub(super) fn prepare_file_watches(&mut self) {
        let Some((from_ms, until_ms)) = self.spec.moves.earlier_runs_ms else { return };
        self.file_watches.prepared_reads = self.prepare_watch(Sought::Read(time_of(from_ms)..time_of(until_ms)));
        if let Some(watch) = self.file_watches.prepared_reads.as_ref().filter(|_| !self.is_restore()) {
            watch.cover_start(&self.dir, &self.spec).warn_err("cannot watch the job's first reads");
        }
    }

    pub(super) fn start_file_watches(&mut self) {
        let prepared = self.file_watches.prepared_reads.take();
        self.file_watches.reads = self.start_watch(prepared);
        if self.spec.moves.watches_writes {
            // Any file counts that the job closes after writing, whatever the clock of its server says.
            self.file_watches.writes = self.start_watch(self.prepare_watch(Sought::Write(SystemTime::UNIX_EPOCH)));
        }
    }

    /// Call this before a signal. If that tells the job to leave, what its handler writes outdates its checkpoints.
    pub(super) fn watch_signal_handlers(&mut self) {
        let is_batch_job = !self.spec.hold && !self.spec.moves.session;
        if !is_batch_job || self.spec.moves.by_itself || self.file_watches.writes_after_signal.is_some() {
            return;
        }
        let Some(record) = read_record(&self.dir) else { return };
        let passes_limit = self.spec.moves.watches_writes && record.done.cause == Some(Cause::TimeLimit);
        if (self.supervision.eviction_failure().is_some() || passes_limit) && self.handler(&record) != Handler::None {
            let prepared = self.prepare_watch(Sought::Write(SystemTime::now()));
            self.file_watches.writes_after_signal = self.start_watch(prepared);
        }
    }

    /// Tells the daemon when the job has resumed. Returns the time until the next check.
    pub(in crate::shim) fn check_resumption(&mut self) -> Duration {
        let Some(watch) = &self.file_watches.reads else { return Duration::MAX };
        if let Some(has_resumed) = watch.try_result() {
            self.file_watches.reads = None;
            self.file_watches.has_resumed = has_resumed;
            self.pending_events.extend(has_resumed.then_some(Event::Resumed));
        }
        RESUMPTION_CHECK_INTERVAL
    }

    /// Returns the reason if a job that has to leave had better get its signals than be dumped.
    pub(super) fn reason_to_signal(&self) -> Option<String> {
        let record = self.spec.moves.may_start_again.then(|| read_record(&self.dir))??;
        // The job's own machine can still restore it in these cases.
        if record.wish.returns || record.done.is_dumped_at_limit() || self.is_lent_again_soon() {
            return None;
        }
        let why = match self.handler(&record) {
            Handler::None => return None,
            _ if self.spec.moves.prefers_signal => {
                "no other machine could restore its memory, so it was told to save its own work"
            }
            Handler::Program => return None,
            Handler::CleanUp => "it may have to start again on another kind of machine, so it was told to clean up",
        };
        Some(why.to_owned())
    }

    fn handler(&self, record: &Record) -> Handler {
        let found = find_handler(&self.cgroups.processes(self.sys, &self.spec.cgroup()));
        if record.warning.is_some() { found.max(Handler::Program) } else { found }
    }

    /// Returns true if the owner will lend the machine again before the job could repeat this run.
    fn is_lent_again_soon(&self) -> bool {
        let Phase::Running(running) = &self.phase else { return false };
        let until = claims::read(self.spec.node_dir()).notice().and_then(|notice| notice.until);
        let now_ms = self.sys.now_ms();
        let ran_ms = now_ms.saturating_sub(running.started_ms);
        until.is_some_and(|until| until.0.saturating_sub(now_ms) <= ran_ms)
    }

    fn prepare_watch(&self, sought: Sought) -> Option<PreparedWatch> {
        or_log(PreparedWatch::new(&self.dir, &self.spec, sought), "cannot watch the job's files")
    }

    fn start_watch(&self, prepared: Option<PreparedWatch>) -> Option<FileWatch> {
        or_log(prepared?.start(self.init_pid()?), "cannot watch the job's files")
    }
}
