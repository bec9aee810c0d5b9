//! Stores a job's output, and hands it to the sync agent piece by piece.
//!
//! Streams 0 and 1 are the job's output and errors, in files that mirror the node's. Stream 2 is the depot's own *last
//! lines*, which tell the user about the job's files. It is kept in the record, and is appended to the job's errors at
//! home once the other two have arrived.

use std::{
    io::{self, Read, Seek, SeekFrom},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use gpun_compat::submit::streams::{StreamPaths, appends_output, stream_paths};
use gpun_core::job::Job;
use gpun_depot::error::DepotError;
use gpun_proto::pb::{DepotAppend, DepotDone, DepotOutput};

use super::{
    JobFiles,
    record::{StreamRecord, has_last_snapshot},
};

const STREAM_PREFIX: &str = "stream-";

/// How many streams the job writes.
pub(super) const JOB_STREAMS: usize = 2;

/// The stream of the last lines follows the job's own.
const LAST_LINES_STREAM: usize = JOB_STREAMS;

/// The most output in one task, in bytes.
const PIECE_BYTES: u64 = 1 << 20;

/// Delivered output is freed when this many bytes have gathered.
const FREED_FROM_BYTES: u64 = 256 << 10;

/// The most bytes of last lines. Only a node that keeps changing its reports causes that many.
const LAST_LINES_MAX_BYTES: usize = 256 << 10;

/// Returns true if a path in a job's folder is the file of a stream.
pub(crate) fn is_stream(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_bytes().starts_with(STREAM_PREFIX.as_bytes()))
}

/// Returns the paths of a running job's standard output and standard error.
///
/// A path is empty if it names a device. The second is also empty if errors go to the same file as the output.
pub(super) fn output_files(state: &gpun_core::State, job: &Job) -> [String; 2] {
    let script_node = job.run.as_ref().and_then(|run| state.node(run.script_node()?));
    let Some(node) = script_node else { return Default::default() };
    let StreamPaths { std_out, std_err, .. } = stream_paths(job, node);
    let std_err = if std_err == std_out { String::new() } else { std_err };
    [std_out, std_err].map(|path| if gpun_proto::is_device(path.as_bytes()) { String::new() } else { path })
}

impl JobFiles {
    pub(super) fn stream_path(&self, number: usize) -> PathBuf {
        self.folder.join(format!("{STREAM_PREFIX}{number}"))
    }

    pub(super) fn stream_length(&self, number: usize) -> u64 {
        if number == LAST_LINES_STREAM {
            return self.record.last_lines.len() as u64;
        }
        self.store.files.size(&self.stream_path(number)).unwrap_or(0)
    }

    pub(super) fn appends(&self) -> bool {
        self.record.home.as_ref().is_some_and(|home| home.appends)
    }

    /// Returns true if a stream is written at the end of its file at home, and not at its own offsets.
    fn is_appended(&self, number: usize) -> bool {
        self.appends()
            || number == LAST_LINES_STREAM
            || self.record.streams.get(number).is_some_and(|stream| stream.is_displaced)
    }

    /// Returns the stream whose file at home gets the last lines.
    pub(super) fn errors_stream(&self) -> Option<usize> {
        self.record.streams.iter().take(JOB_STREAMS).rposition(|stream| !stream.path.is_empty())
    }

    /// Returns how much of each of the node's streams is in the depot.
    pub(crate) fn node_lengths(&self) -> Vec<u64> {
        let streams = self.record.streams.iter().take(JOB_STREAMS).enumerate();
        streams.map(|(number, stream)| self.stream_length(number).saturating_sub(stream.base)).collect()
    }

    /// Notes the files at home that get the job's output and errors, unless the record has them.
    pub(super) fn name_streams(&mut self, paths: [String; 2]) {
        if self.record.streams.is_empty() {
            self.record.streams = paths.map(|path| StreamRecord { path, ..StreamRecord::default() }).into();
        }
    }

    /// Truncates the streams to those with which an attempt begins. No lengths means that it starts from its beginning.
    pub(super) fn begin_streams(&mut self, job: &Job, lengths: &[u64], paths: [String; 2]) -> io::Result<()> {
        self.name_streams(paths);
        let had_last_lines = !self.record.last_lines.is_empty();
        self.forget_last_lines();
        for number in 0..JOB_STREAMS {
            self.begin_stream(job, number, lengths, had_last_lines)?;
        }
        Ok(())
    }

    /// Truncates one stream in the depot, and notes whether its file at home must be truncated too.
    fn begin_stream(&mut self, job: &Job, number: usize, lengths: &[u64], had_last_lines: bool) -> io::Result<()> {
        let appends = self.appends();
        // A training's file is still written at the stream's offsets, so that a checkpoint can go back in it.
        let keeps_output = appends_output(job);
        let old_length = self.stream_length(number);
        let path = self.stream_path(number);
        let stream = &mut self.record.streams[number];
        let mut kept_length = lengths.get(number).copied().unwrap_or(0);
        if lengths.is_empty() || job.has_gone_back() {
            // A later run has overwritten the output of a spare unless it appends, and the node then sends all of it.
            kept_length = if keeps_output { kept_length } else { 0 };
            stream.base = if keeps_output { old_length.saturating_sub(kept_length) } else { 0 };
        }
        let length = old_length.min(stream.base.saturating_add(kept_length));
        self.store.files.append(&path, length)?;
        stream.freed = stream.freed.min(length);
        if stream.is_displaced && length == 0 && !keeps_output {
            stream.is_displaced = false;
            stream.tried_at = None;
        }
        // The file at home may have earlier output of which the depot has lost its record.
        if keeps_output && !appends && old_length == 0 {
            stream.is_displaced = true;
        }
        let has_delivered_more = stream.delivered > length;
        let repeats_output = (appends || stream.is_displaced) && has_delivered_more;
        let may_have_more_at_home = length < old_length || had_last_lines;
        if has_delivered_more || stream.delivered == 0 || (may_have_more_at_home && !appends) {
            stream.delivered = stream.delivered.min(length);
            stream.cut = true;
            if length != old_length {
                stream.tried_at = None;
            }
        }
        if repeats_output {
            self.note_stream(number, "can only be appended to, so it contains the output after the checkpoint twice");
        }
        Ok(())
    }

    fn note_stream(&mut self, number: usize, text: &str) {
        self.add_note(&format!("{:?} {text}", self.record.streams[number].path));
    }

    /// Tells the user of a job that appends that the depot no longer knows how much of its output is at home.
    pub(super) fn note_repeated_output(&mut self, job: &Job) {
        if appends_output(job) {
            let note = "the depot lost its record of the job, so output that had already arrived was appended again";
            self.record.notes.push(note.to_owned());
        }
    }

    pub(super) fn forget_last_lines(&mut self) {
        self.record.streams.truncate(JOB_STREAMS);
        self.record.last_lines.clear();
        self.record.status_told.clear();
        self.record.notes_told = 0;
    }

    /// Adds to a stream of an attempt. Bytes that the depot has are skipped, and so are those behind a gap: the node
    /// learns from [`JobFiles::node_lengths`] where to continue.
    pub(crate) fn append_output(&mut self, attempt: u32, more: &DepotAppend) -> Result<(), DepotError> {
        if self.record.attempt != attempt {
            return Err(DepotError::Denied("this attempt of the job has not begun, or is over".to_owned()));
        }
        let number = more.stream as usize;
        let Some(in_depot) = self.node_lengths().get(number).copied() else {
            return Err(DepotError::Invalid(format!("a job has no stream {number}")));
        };
        let Some(known_bytes) = in_depot.checked_sub(more.offset) else { return Ok(()) };
        let new = more.bytes.get(known_bytes as usize..).unwrap_or_default();
        if new.is_empty() {
            return Ok(());
        }
        // Output that had no room before would overwrite the last lines at home. They are cut off, and written again
        // later.
        if !self.record.last_lines.is_empty() && !self.is_appended(number) && self.errors_stream() == Some(number) {
            self.forget_last_lines();
            self.record.streams[number].cut = true;
            self.save()?;
        }
        Ok(self.store.files.append_bytes(&self.stream_path(number), self.stream_length(number), new)?)
    }

    pub(super) fn flush_output(&self) -> io::Result<()> {
        self.store.files.flush(&[0, 1].map(|number| self.stream_path(number)))
    }

    fn is_stream_pending(&self, number: usize) -> bool {
        let stream = &self.record.streams[number];
        !stream.path.is_empty() && (stream.cut || self.stream_length(number) > stream.delivered)
    }

    pub(super) fn has_undelivered_output(&self) -> bool {
        (0..self.record.streams.len()).any(|number| self.is_stream_pending(number))
    }

    /// Returns the next piece of each stream, with its file at home.
    pub(super) fn output_pieces(&self) -> io::Result<Vec<(String, DepotOutput)>> {
        let mut pieces = Vec::new();
        for (number, stream) in self.record.streams.iter().enumerate() {
            let waits_for_job_streams = number == LAST_LINES_STREAM && !pieces.is_empty();
            if self.is_stream_pending(number) && !waits_for_job_streams {
                pieces.push((stream.path.clone(), self.next_piece(number, stream)?));
            }
        }
        Ok(pieces)
    }

    /// Returns the next undelivered bytes of a stream. A piece that a sync agent has begun is repeated with the same
    /// length.
    fn next_piece(&self, number: usize, stream: &StreamRecord) -> io::Result<DepotOutput> {
        // The sync agent compares a repeated piece with the file, in which others may have appended behind it.
        let longest = if stream.tried_at.is_some() { stream.tried.min(PIECE_BYTES) } else { PIECE_BYTES };
        let length = self.stream_length(number).saturating_sub(stream.delivered).min(longest) as usize;
        let bytes = if number == LAST_LINES_STREAM {
            self.record.last_lines[stream.delivered as usize..][..length].to_vec()
        } else {
            let mut bytes = vec![0; length];
            if length > 0 {
                let mut file = self.store.files.open(&self.stream_path(number))?;
                file.seek(SeekFrom::Start(stream.delivered))?;
                file.read_exact(&mut bytes)?;
            }
            bytes
        };
        Ok(DepotOutput {
            stream: number as u32,
            round: self.record.attempt,
            offset: stream.delivered,
            bytes,
            cut: stream.cut,
            append: self.is_appended(number),
            tried_at: stream.tried_at,
        })
    }

    /// Records a sync agent's report on a piece. With `done.begun`, the sync agent has written nothing yet and only
    /// announces where it will append.
    pub(super) fn piece_done(&mut self, piece: &DepotOutput, done: &DepotDone) -> io::Result<()> {
        let number = piece.stream as usize;
        // An earlier attempt's piece has been cut off again, unless it was appended.
        let is_appended = self.is_appended(number);
        let is_current = piece.round == self.record.attempt || is_appended;
        let length = self.stream_length(number);
        // A store has the record and the stream of one instant, and a piece that is written at its offset may come twice.
        let may_repeat =
            self.store.catalogs.is_some() && !is_appended && !piece.cut && !has_last_snapshot(&self.record);
        let Some(stream) = self.record.streams.get_mut(number) else { return Ok(()) };
        if !is_current || stream.delivered != piece.offset {
            return Ok(());
        }
        if done.begun {
            stream.tried_at = piece.tried_at;
            stream.tried = done.bytes;
            stream.is_displaced |= !is_appended;
            if !is_appended && self.is_output_rewound() {
                if piece.tried_at > Some(0) {
                    self.note_stream(number, "had other contents here, so the job's output was appended to them");
                }
            } else if !is_appended && piece.tried_at < Some(piece.offset) {
                self.note_stream(
                    number,
                    "was removed or truncated here while the job ran, so earlier output is missing from it",
                );
            }
            return self.save_lazily();
        }
        stream.delivered = stream.delivered.saturating_add(done.bytes).min(length);
        stream.cut = false;
        stream.tried_at = None;
        if number == LAST_LINES_STREAM || stream.delivered.saturating_sub(stream.freed) < FREED_FROM_BYTES {
            return if may_repeat { self.save_unflushed() } else { self.save_lazily() };
        }
        let delivered = stream.delivered;
        let newly_freed = delivered - stream.freed;
        // The record is flushed before the hole is made. After a power cut, an older one would deliver zeros from it.
        stream.freed = delivered;
        if may_repeat { self.save_unflushed() } else { self.save() }?;
        self.punch_hole(number, delivered, newly_freed);
        Ok(())
    }

    /// Frees the start of a stream. It is never read again: an attempt that goes back only truncates the file at home.
    fn punch_hole(&self, number: usize, length: u64, newly_freed: u64) {
        // On a file system without holes the output counts until the job's folder is removed.
        if self.store.files.punch_hole(&self.stream_path(number), length).is_ok() {
            self.store.quota.release(self.key.uid, newly_freed);
        }
    }

    /// Adds lines to those that end the job's errors.
    pub(super) fn add_last_lines(&mut self, lines: &[String]) {
        let Some(errors) = self.errors_stream() else { return };
        if self.record.streams.len() == JOB_STREAMS {
            let path = self.record.streams[errors].path.clone();
            self.record.streams.push(StreamRecord { path, ..StreamRecord::default() });
        }
        for line in lines {
            if self.record.last_lines.len() < LAST_LINES_MAX_BYTES {
                let line = format!("gpun: job {}: {line}\n", self.label());
                self.record.last_lines.extend(line.bytes());
            }
        }
    }
}
