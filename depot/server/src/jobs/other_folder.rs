//! Serves a pull into a folder that is not proven to be the job's own, as after the loss of the submitting machine.
//!
//! Such a folder may be empty, restored or unrelated. So it gets all that the depot still has, and loses nothing.

use std::io;

use gpun_depot::size;

use super::{Claimant, JobContext, JobFiles, output::JOB_STREAMS};

impl JobFiles {
    /// Records which folder a pull writes to. Once the state has forgotten the job, the last finding stays.
    pub(super) fn note_folder_of_pull(&mut self, context: JobContext<'_>, claimant: Claimant) -> io::Result<()> {
        let Some(job) = context.job.filter(|_| self.record.attempt > 0) else { return Ok(()) };
        let Some(workspace) = &job.spec.workspace else { return Ok(()) };
        let earlier = self.record.other_folder.take();
        if !claimant.has_same_folder.unwrap_or_else(|| context.state.delivery_absence(job).is_none()) {
            let machine = &workspace.porter;
            let mut other = earlier.clone().unwrap_or_default();
            if earlier.is_none() {
                other.lines.push(format!(
                    "{:?} here may be another folder than on {machine}, so a pull replaces and deletes nothing in it",
                    job.spec.work_dir
                ));
            }
            if context.has_ended() && !job.is_settled() && other.rewound_attempt != self.record.attempt {
                other.rewound_attempt = self.record.attempt;
                for line in self.rewind_output(machine) {
                    self.add_note(&line);
                    other.lines.push(line);
                }
            }
            self.record.other_folder = Some(other);
        }
        if self.record.other_folder == earlier { Ok(()) } else { self.save() }
    }

    /// Makes all output that the depot has due again, and returns lines on how the files will differ from the job's.
    fn rewind_output(&mut self, machine: &str) -> Vec<String> {
        self.forget_last_lines();
        let appends = self.appends();
        let mut lines = Vec::new();
        for stream in self.record.streams.iter_mut().take(JOB_STREAMS) {
            let path = &stream.path;
            if stream.freed > 0 {
                let lost = size(stream.freed);
                lines.push(format!("the first {lost} of {path:?} went to {machine}, and are no longer in the depot"));
            }
            if appends && stream.delivered > stream.freed {
                lines.push(format!("{path:?} has some output twice if it already had the part that went to {machine}"));
            }
            // The pull skips what a restored file already has, and appends to any other.
            stream.delivered = stream.freed;
            stream.cut = false;
            stream.tried_at = None;
            stream.is_displaced = false;
        }
        lines
    }

    pub(super) fn is_output_rewound(&self) -> bool {
        self.record.other_folder.as_ref().is_some_and(|other| other.rewound_attempt == self.record.attempt)
    }
}
