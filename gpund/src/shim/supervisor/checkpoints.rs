//! Records a job's periodic checkpoints, and stores the dump with which it leaves.

use std::path::Path;

use gpun_host::log::Discard as _;
use gpun_node::phase::{ExitRecord, Leaving};
use gpun_node::shimlink::Event;

use super::{OWN_PROGRAM, Supervisor, log};
use crate::checkpoint::saving::retention::{self, CHECKPOINTS_KEPT};
use crate::checkpoint::{self, saving::fallback, saving::waiting_dump};
use crate::child_report::ChildReport;
use crate::launch::entry::JobEntry;
use crate::launch::folder::write_json;
use crate::launch::shim_mode::ShimMode;

impl Supervisor<'_> {
    /// Records a checkpoint whose dumper has removed the older ones from the vault.
    pub(super) fn keep_checkpoint(&mut self, saved: Leaving) {
        self.checkpoints.drain(..self.checkpoints.len().saturating_sub(CHECKPOINTS_KEPT - 1));
        self.record_checkpoint(saved);
    }

    /// Keeps what the killed child of a checkpoint has achieved: a stored checkpoint, or a whole dump.
    pub(super) fn keep_interrupted_checkpoint(&mut self) {
        match checkpoint::last_saved(self.sys, &self.dir).filter(|saved| !self.checkpoints.contains(saved)) {
            // No older one is removed now, because that could make the owner wait for the network.
            Some(saved) => self.record_checkpoint(saved),
            None => fallback::set_aside(&self.dir),
        }
    }

    fn record_checkpoint(&mut self, saved: Leaving) {
        self.checkpoints.push_back(saved.clone());
        // gpund reads this list after the attempt's end, to remove these checkpoints from the vault.
        write_json(&self.dir.entry(JobEntry::PeriodicCheckpoints), &self.checkpoints, false)
            .warn_err("cannot record the job's periodic checkpoints");
        self.pending_events.push(Event::Saved(saved));
    }

    /// Moves the dump of an evicted job into the vault, and waits for that. No process of the job may be left.
    ///
    /// If the saver is killed when the dump is safe on the disk, as at a shutdown, this process exits and leaves the dump in place.
    pub(super) fn save_dump(&self, dumped_ms: u64) -> Result<Leaving, String> {
        let saved = self.run_saver(&[ShimMode::Save.word(), self.folder_argument(), dumped_ms.to_string()]);
        if saved.is_err() && waiting_dump::exists(&self.dir) {
            log("the job's dump has not been stored, and is left to gpund");
            std::process::exit(1);
        }
        saved
    }

    /// Stores the periodic dump that an eviction has set aside, if the job has left without a newer one.
    pub(super) fn save_fallback(&mut self, record: &ExitRecord) {
        let has_newer = matches!(record.leaving, Some(Leaving::Saved { .. }));
        if has_newer || !self.supervision.needs_fallback() || !fallback::exists(&self.dir) {
            return;
        }
        match self.run_saver(&[ShimMode::SaveFallback.word(), self.folder_argument()]) {
            Ok(saved) => {
                if let Err(error) = fallback::write_result(&self.dir, &saved) {
                    log(&format!("cannot record the job's last periodic checkpoint: {error}"));
                }
                self.record_checkpoint(saved);
            }
            Err(why) => log(&format!("cannot store the job's last periodic checkpoint: {why}")),
        }
    }

    /// Frees the room that a failed try to save the job has taken in the vault.
    pub(super) fn remove_leftover_chunks(&self, record: &ExitRecord) {
        if (record.leaving == Some(Leaving::Lost) || self.supervision.has_failed_dump())
            && let Err(error) = retention::remove_leftovers(&self.spec)
        {
            log(&format!("cannot remove the chunks of a failed checkpoint: {error}"));
        }
    }

    fn run_saver(&self, arguments: &[String]) -> Result<Leaving, String> {
        let report = ChildReport::new().map_err(|error| error.to_string())?;
        let arguments = [arguments, &[report.argument()]].concat();
        let (has_succeeded, _) = self.sys.run(Path::new(OWN_PROGRAM), &arguments).map_err(|error| error.to_string())?;
        if !has_succeeded {
            return Err(report
                .into_failure()
                .map_or_else(|| "the process that stores it has died".to_owned(), |failure| failure.message));
        }
        checkpoint::last_saved(self.sys, &self.dir).ok_or_else(|| "it is not in the vault".to_owned())
    }
}
