//! What sealed jobs have written, and what of it is at home. Each job has a [`Note`] in its folder, so nodes, porters and the depot
//! itself may all be killed at any moment.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{Arc, Condvar, Mutex, PoisonError},
    time::{Duration, Instant},
};

use gpun_core::{Digest, JobId, State, job::Job, spec::OpenMode};
use gpun_depot::client::name;
use gpun_proto::{
    file,
    pb::{DepotAnswer, DepotAppend, DepotDone, DepotFiles, DepotNothing, DepotOutput, DepotTask, depot_task::What},
};
use prost::Message;

use super::{
    lock,
    shelf::{Shelf, in_folder},
};

/// The most output in one task, in bytes.
const PIECE: u64 = 1 << 20;

/// After a task has failed, the job's tasks wait for so long.
const TRY_AGAIN: Duration = Duration::from_secs(2);

/// What is kept on disk of a job.
#[derive(Clone, Message)]
struct Note {
    /// The last that has begun.
    #[prost(uint32, tag = "1")]
    attempt: u32,
    /// Output and errors, from the first attempt on.
    #[prost(message, repeated, tag = "2")]
    streams: Vec<Stream>,
    /// The job's last list of files; empty: the one that was sent.
    #[prost(bytes = "vec", tag = "3")]
    result: Vec<u8>,
    /// The last that has come home; empty likewise.
    #[prost(bytes = "vec", tag = "4")]
    delivered: Vec<u8>,
}

#[derive(Clone, Message)]
struct Stream {
    /// The file at home; empty: there is none.
    #[prost(string, tag = "1")]
    path: String,
    /// Where the node's file begins in it: a job that appends keeps what it wrote before it started again.
    #[prost(uint64, tag = "2")]
    base: u64,
    /// So much is at home.
    #[prost(uint64, tag = "3")]
    delivered: u64,
    /// The file at home is still to be made, or cut at `delivered`.
    #[prost(bool, tag = "4")]
    cut: bool,
    /// [`DepotOutput::tried_at`] of the next piece, and its length.
    #[prost(uint64, optional, tag = "5")]
    tried_at: Option<u64>,
    #[prost(uint64, tag = "6")]
    tried: u64,
}

/// What is in memory of a job.
struct Known {
    folder: PathBuf,
    note: Note,
    /// A porter has its tasks.
    is_taken: bool,
    /// Its user waits for a new result.
    is_wanted: bool,
    /// The last failure of a task, when it was, and when the first was.
    problem: Option<(String, Instant, Instant)>,
}

impl Known {
    fn stream(&self, number: usize) -> PathBuf {
        self.folder.join(format!("stream-{number}"))
    }

    fn open(&self, number: usize) -> io::Result<File> {
        let path = self.stream(number);
        in_folder(&path, || File::options().read(true).write(true).create(true).truncate(false).open(&path))
    }

    fn length(&self, number: usize) -> u64 {
        fs::metadata(self.stream(number)).map_or(0, |meta| meta.len())
    }

    fn save(&self, write: fn(&Path, &[u8], u32) -> io::Result<()>) -> io::Result<()> {
        let path = self.folder.join("note");
        in_folder(&path, || write(&path, &self.note.encode_to_vec(), 0o600))
    }

    /// What a node is told: the job's list, and how much of the node's streams is here.
    fn answer(&self, job: &Job) -> DepotAnswer {
        let lengths = self.note.streams.iter().enumerate().map(|(at, one)| self.length(at).saturating_sub(one.base));
        let names = or_sent(&self.note.result, job);
        DepotAnswer { names, lengths: lengths.collect(), wanted: self.is_wanted, ..DepotAnswer::default() }
    }

    fn output(&self, job: &Job, number: usize, stream: &Stream) -> io::Result<Option<DepotOutput>> {
        let waiting = self.length(number).saturating_sub(stream.delivered);
        if stream.path.is_empty() || (waiting == 0 && !stream.cut) {
            return Ok(None);
        }
        let mut bytes = vec![0; waiting.min(stream.tried_at.map_or(PIECE, |_| stream.tried.min(PIECE))) as usize];
        self.open(number)?.read_exact_at(&mut bytes, stream.delivered)?;
        Ok(Some(DepotOutput {
            stream: number as u32,
            round: self.note.attempt,
            offset: stream.delivered,
            bytes,
            cut: stream.cut,
            append: appends(job),
            tried_at: stream.tried_at,
        }))
    }
}

fn appends(job: &Job) -> bool {
    job.spec.open_mode == Some(OpenMode::Append)
}

fn or_sent(list: &[u8], job: &Job) -> Vec<u8> {
    let sent = job.spec.workspace.as_ref().and_then(|workspace| workspace.list).filter(|_| list.is_empty());
    sent.map_or_else(|| list.to_vec(), |sent| sent.0.to_vec())
}

/// What a porter is to do for a job.
pub enum Work {
    /// Another porter has it, or it has just failed.
    Later,
    /// Tasks have failed for so long, for this reason.
    Failing(Duration, String),
    /// These; the job is taken until [`Jobs::release`] unless there are none.
    Tasks(Vec<DepotTask>),
}

/// The jobs.
pub struct Jobs {
    shelf: Arc<Shelf>,
    /// With the number of changes.
    all: Mutex<(BTreeMap<JobId, Known>, u64)>,
    changed: Condvar,
}

impl Jobs {
    /// Notes are read when they are needed.
    pub fn new(shelf: Arc<Shelf>) -> Self {
        Self { shelf, all: Mutex::default(), changed: Condvar::new() }
    }

    fn with<T>(&self, job: &Job, how: impl FnOnce(&mut Known) -> T) -> T {
        how(lock(&self.all).0.entry(job.id).or_insert_with(|| {
            let folder = self.shelf.job(job);
            let note = fs::read(folder.join("note")).ok().and_then(|bytes| Note::decode(&*bytes).ok());
            Known { folder, note: note.unwrap_or_default(), is_taken: false, is_wanted: false, problem: None }
        }))
    }

    /// Changes what a node has written, unless a later attempt has begun.
    fn write<T>(&self, job: &Job, how: impl FnOnce(&mut Known) -> io::Result<T>) -> io::Result<T> {
        let done = self.with(job, |known| match known.note.attempt == job.attempt.0 {
            true => how(known),
            false => Err(io::Error::other("this attempt of the job has not begun, or is over")),
        });
        lock(&self.all).1 += 1;
        self.changed.notify_all();
        done
    }

    /// Waits for so long at most until the number of changes is another, and gives it.
    pub fn wait(&self, seen: u64, longest: Duration) -> u64 {
        let waited = self.changed.wait_timeout_while(lock(&self.all), longest, |(_, changes)| *changes == seen);
        waited.unwrap_or_else(PoisonError::into_inner).0.1
    }

    /// Forgets the jobs that have left the state.
    pub fn forget_all_but(&self, state: &State) {
        lock(&self.all).0.retain(|id, _| state.job(*id).is_some());
    }

    /// The job's present attempt begins, with streams of these lengths; none: from its beginning. Its files at home are `paths`.
    pub fn begin(&self, job: &Job, lengths: &[u64], paths: [String; 2]) -> io::Result<DepotAnswer> {
        self.with(job, |known| {
            if known.note.attempt >= job.attempt.0 {
                return Ok(());
            }
            let mut note = Note { attempt: job.attempt.0, ..known.note.clone() };
            if note.streams.is_empty() {
                note.streams = paths.map(|path| Stream { path, ..Stream::default() }).into();
            }
            for (number, stream) in note.streams.iter_mut().enumerate() {
                let has = known.length(number);
                if lengths.is_empty() {
                    stream.base = if appends(job) { has } else { 0 };
                }
                let length = has.min(stream.base.saturating_add(lengths.get(number).copied().unwrap_or(0)));
                known.open(number)?.set_len(length)?;
                if stream.delivered > length || stream.delivered == 0 || !appends(job) {
                    (stream.delivered, stream.cut) = (stream.delivered.min(length), true);
                    stream.tried_at = stream.tried_at.filter(|_| length == has);
                }
            }
            known.note = note;
            known.save(file::replace_unsynced)
        })?;
        self.write(job, |known| Ok(known.answer(job)))
    }

    /// Adds to a stream. Bytes that it has are passed over, and those behind a gap too: the answer says where to go on.
    pub fn append(&self, job: &Job, more: &DepotAppend) -> io::Result<DepotAnswer> {
        self.write(job, |known| {
            let number = more.stream as usize;
            let base = known.note.streams.get(number).ok_or(ErrorKind::InvalidInput)?.base;
            let has = known.length(number);
            let known_bytes = has.checked_sub(base.saturating_add(more.offset));
            if let Some(new) =
                known_bytes.and_then(|skip| more.bytes.get(skip as usize..)).filter(|new| !new.is_empty())
            {
                let file = known.open(number)?;
                self.shelf.check_room(&file, new.len() as u64)?;
                file.write_all_at(new, has)?;
            }
            Ok(known.answer(job))
        })
    }

    /// Makes a list the job's result. Its output is on disk then too.
    pub fn enter(&self, job: &Job, list: Digest) -> io::Result<()> {
        self.shelf.settle(&self.with(job, |known| [0, 1].map(|number| known.stream(number))))?;
        self.write(job, |known| {
            (known.note.result, known.is_wanted) = (list.0.to_vec(), false);
            known.save(file::replace)
        })
    }

    /// Asks the job's node for a new result, or tells whether that is still awaited.
    pub fn want(&self, job: &Job, anew: bool) -> bool {
        self.with(job, |known| {
            known.is_wanted |= anew;
            known.is_wanted
        })
    }

    /// What is left to do: of the job's output, and of its files. `insists`: whatever has failed before.
    pub fn take(&self, job: &Job, (output, files): (bool, bool), insists: bool) -> io::Result<Work> {
        let task = |path: &str, what| DepotTask {
            job_id: job.id.0,
            path: path.into(),
            umask: job.spec.umask.unwrap_or(0o022),
            what: Some(what),
        };
        self.with(job, |known| {
            if let Some((why, last, first)) =
                known.problem.as_ref().filter(|(_, last, _)| !insists && last.elapsed() < TRY_AGAIN)
            {
                return Ok(Work::Failing(last.duration_since(*first), why.clone()));
            }
            if known.is_taken {
                return Ok(Work::Later);
            }
            let mut tasks =
                Vec::from_iter(job.awaits_copy().then(|| task(&job.spec.work_dir, What::Copy(DepotNothing {}))));
            for (number, stream) in known.note.streams.iter().enumerate().filter(|_| output) {
                tasks.extend(known.output(job, number, stream)?.map(|piece| task(&stream.path, What::Output(piece))));
            }
            let (before, after) = (or_sent(&known.note.delivered, job), or_sent(&known.note.result, job));
            tasks.extend(
                (files && before != after).then(|| task(&job.spec.work_dir, What::Files(DepotFiles { before, after }))),
            );
            known.is_taken = !tasks.is_empty();
            Ok(Work::Tasks(tasks))
        })
    }

    /// Lets another porter have a job's tasks.
    pub fn release(&self, job: JobId) {
        let mut all = lock(&self.all);
        all.0.get_mut(&job).into_iter().for_each(|known| known.is_taken = false);
        all.1 += 1;
        self.changed.notify_all();
    }

    /// Notes what a porter has done with output or files. It is the job's own user who says so.
    pub fn done(&self, job: &Job, what: &What, done: &DepotDone) -> io::Result<()> {
        self.with(job, |known| {
            if !done.problem.is_empty() {
                // One that was not followed by another has passed.
                let lasting = known.problem.take().filter(|(_, last, _)| last.elapsed() < 10 * TRY_AGAIN);
                let first = lasting.map_or_else(Instant::now, |(.., first)| first);
                known.problem = Some((done.problem.chars().take(400).collect(), Instant::now(), first));
                return Ok(());
            }
            match what {
                What::Output(piece) => {
                    // What was written for an earlier attempt is cut off, unless it was appended.
                    let is_current = piece.round == known.note.attempt || piece.append;
                    let length = known.length(piece.stream as usize);
                    match known.note.streams.get_mut(piece.stream as usize) {
                        Some(stream) if is_current && stream.delivered == piece.offset && done.begun => {
                            (stream.tried_at, stream.tried) = (piece.tried_at, done.bytes);
                        }
                        Some(stream) if is_current && stream.delivered == piece.offset => {
                            stream.delivered = stream.delivered.saturating_add(done.bytes).min(length);
                            (stream.cut, stream.tried_at) = (false, None);
                        }
                        _ => {}
                    }
                }
                What::Files(files) => {
                    known.note.delivered = name(&files.after)?.0.to_vec();
                    let errors = known.note.streams.iter().rposition(|stream| !stream.path.is_empty());
                    if let Some(number) = errors.filter(|_| job.is_returning() && !done.notes.is_empty()) {
                        let lines: String =
                            done.notes.iter().map(|line| format!("gpun: job {}: {line}\n", job.id)).collect();
                        known.open(number)?.write_all_at(lines.as_bytes(), known.length(number))?;
                    }
                }
                What::Copy(_) => {}
            }
            known.save(file::replace_unsynced)
        })
    }
}
