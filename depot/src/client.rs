//! The connection to the depot. All calls block.
//!
//! The functions that return `io::Result` carry a [`DepotError`] inside the error, and `?` or `DepotError::from` takes it out.

use std::{
    collections::VecDeque,
    io::{self, BufReader, BufWriter, ErrorKind, Read, Write},
    os::unix::net::UnixStream,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use gpun_core::Digest;
use gpun_host::{outage::Outage, sockets::HangWatch};
use gpun_proto::{
    background::{TrafficClass, background_socket},
    pb::{DepotAnswer, DepotAsk, DepotJob, DepotNothing, DepotSize, DepotTerms, depot_ask::Ask},
    step::{FRAME_MAX_BYTES, frame, with_short_path},
};
use prost::Message;

use crate::{direct::StoreAccess, error::DepotError, list};

/// How long the depot may be silent. It may be flushing a disk or asking a registry.
const ANSWER_WAIT: Duration = Duration::from_secs(300);
const HANG_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The size of the buffers at both ends.
pub const BUFFER: usize = 256 << 10;

/// The most names in one request.
pub const NAMES_MAX: usize = 50_000;

/// The most memory that is taken for a body before its bytes have arrived. A checkpoint's chunk fits into it.
const RESERVED_BYTES_MAX: u64 = 2 << 20;

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// A store from which files are fetched by the names of their contents.
pub trait Source {
    /// Calls `each` for one file after the other. Stops at the first missing file, or at the first error of `each`.
    fn get(&mut self, names: &[Digest], each: &mut Each<'_>) -> io::Result<()>;
}

/// Receives a file's index among the requested names, its size and its contents.
pub type Each<'a> = dyn FnMut(usize, u64, &mut dyn Read) -> io::Result<()> + 'a;

/// A connection to the depot.
///
/// Requests are answered in order, and the depot keeps state for each connection: the job that it is about, and the
/// files that were put. [`Depot::put`] has no answer, so that many small files cost one round trip. A file is durable,
/// and its refusal is known, only when [`Depot::settle`] returns.
///
/// The client never reconnects. After [`DepotError::Unavailable`], repeat the whole exchange on a new connection, as
/// with [`patiently`]. Files are stored under their hashes, so sending one twice does no harm.
#[derive(Debug)]
pub struct Depot {
    reader: BufReader<DepotSocket>,
    writer: BufWriter<DepotSocket>,
    pub(crate) store: StoreAccess,
    /// How many answers to [`Depot::begin_settling`] have yet to be read.
    unread_settles: usize,
    /// Those that had to be read before their turn.
    early_settles: VecDeque<DepotAnswer>,
}

/// A socket that reports each failure, and its end, as [`DepotError::Unavailable`].
#[derive(Debug)]
struct DepotSocket {
    stream: UnixStream,
    watch: HangWatch,
}

impl DepotSocket {
    /// Repeats a transfer that has timed out, for [`ANSWER_WAIT`] or until the controller is known to hang.
    fn wait_for(&mut self, mut transfer: impl FnMut(&mut UnixStream) -> io::Result<usize>) -> io::Result<usize> {
        let started = Instant::now();
        loop {
            let result = transfer(&mut self.stream);
            let is_silent = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
            if !is_silent || started.elapsed() >= ANSWER_WAIT || self.watch.is_set_aside() {
                return result;
            }
        }
    }
}

fn broken(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::Interrupted => error,
        _ => DepotError::Unavailable(format!("the connection to the depot broke: {error}")).into(),
    }
}

impl Read for DepotSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.wait_for(|stream| stream.read(buffer)) {
            Ok(0) if !buffer.is_empty() => Err(broken(ErrorKind::UnexpectedEof.into())),
            read => read.map_err(broken),
        }
    }
}

impl Write for DepotSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.wait_for(|stream| stream.write(bytes)).map_err(broken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// True for [`DepotError::Unavailable`], which has the kind `TimedOut` inside an `io::Error`.
pub fn is_passing(error: &io::Error) -> bool {
    error.kind() == ErrorKind::TimedOut
}

/// Repeats `act` while the depot is unavailable, for at most `patience` after its first failure.
pub fn patiently<T>(patience: Duration, act: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    patiently_since_progress(patience, || (), act)
}

/// Works like [`patiently`], and counts `patience` anew whenever a try has changed what `progress` returns.
pub fn patiently_since_progress<T, P: PartialEq>(
    patience: Duration,
    progress: impl Fn() -> P,
    mut act: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let mut latest = progress();
    let mut outage = Outage::default();
    loop {
        let outcome = act();
        if !outcome.as_ref().is_err_and(is_passing) {
            return outcome;
        }
        let reached = progress();
        if reached != latest {
            latest = reached;
            outage.end();
        }
        if outage.note_failure() >= patience {
            return outcome;
        }
        thread::sleep(RETRY_INTERVAL);
    }
}

/// Reads one message that is preceded by its length.
pub fn read_frame<M: Message + Default>(from: &mut impl Read) -> io::Result<M> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length);
    if length as usize > FRAME_MAX_BYTES {
        return Err(DepotError::Invalid("a frame is too long".to_owned()).into());
    }
    let mut body = Vec::new();
    if from.take(length.into()).read_to_end(&mut body)? < length as usize {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(decode(&body)?)
}

fn decode<M: Message + Default>(bytes: &[u8]) -> Result<M, DepotError> {
    M::decode(bytes).map_err(|error| DepotError::Invalid(error.to_string()))
}

/// Returns the frame that turns a connection away for now.
pub fn refusal(why: &str) -> Vec<u8> {
    frame(&DepotError::Unavailable(why.to_owned()).to_answer())
}

/// Reads the name of a file's contents, which has 32 bytes.
pub fn name(bytes: &[u8]) -> io::Result<Digest> {
    match bytes.try_into() {
        Ok(bytes) => Ok(Digest(bytes)),
        Err(_) => Err(DepotError::Invalid("a name in the depot must have 32 bytes".to_owned()).into()),
    }
}

/// Splits concatenated names.
pub fn names(bytes: &[u8]) -> impl Iterator<Item = Digest> {
    bytes.as_chunks().0.iter().copied().map(Digest)
}

impl Depot {
    /// Connects to a cluster's [`gpun_proto::DEPOT_SOCKET`].
    pub fn connect(socket: &Path) -> io::Result<Self> {
        let watch = HangWatch::of(socket);
        let stream = with_short_path(socket, UnixStream::connect).map_err(|error| {
            DepotError::Unavailable(format!("cannot reach the depot at {}: {error}", socket.display()))
        })?;
        stream.set_read_timeout(Some(HANG_CHECK_INTERVAL))?;
        stream.set_write_timeout(Some(HANG_CHECK_INTERVAL))?;
        let writer =
            BufWriter::with_capacity(BUFFER, DepotSocket { stream: stream.try_clone()?, watch: watch.clone() });
        let reader = BufReader::with_capacity(BUFFER, DepotSocket { stream, watch });
        Ok(Self { reader, writer, store: StoreAccess::default(), unread_settles: 0, early_settles: VecDeque::new() })
    }

    /// Connects as the node that runs this attempt of a job, or with attempt 0 as the job's user.
    pub fn for_job(socket: &Path, job_id: u32, attempt: u32) -> io::Result<Self> {
        Self::connect(socket)?.open_job(job_id, attempt)
    }

    /// Works like [`Depot::for_job`] for a node, which [uses the depot's store by itself](crate::direct).
    pub fn for_node(socket: &Path, job_id: u32, attempt: u32) -> io::Result<Self> {
        Self::for_checkpoint(socket, job_id, attempt, TrafficClass::Normal)
    }

    /// Works like [`Depot::for_node`], for a connection of this class where the machine offers it.
    pub fn for_checkpoint(socket: &Path, job_id: u32, attempt: u32, class: TrafficClass) -> io::Result<Self> {
        if class == TrafficClass::Background
            && let Ok(depot) = Self::connect(&background_socket(socket))
        {
            return depot.with_store_access(class).open_job(job_id, attempt);
        }
        Self::connect(socket)?.with_store_access(class).open_job(job_id, attempt)
    }

    fn open_job(mut self, job_id: u32, attempt: u32) -> io::Result<Self> {
        self.ask(Ask::Job(DepotJob { job_id, attempt }))?;
        Ok(self)
    }

    /// Sends a request and waits for its answer. A refusal is an error.
    pub fn ask(&mut self, ask: Ask) -> io::Result<DepotAnswer> {
        self.ask_with(ask, &[])
    }

    /// Like [`Depot::ask`], for a request that is followed by bytes.
    pub fn ask_with(&mut self, ask: Ask, bytes: &[u8]) -> io::Result<DepotAnswer> {
        let sent = self.write_file(ask, bytes.len() as u64, bytes).and_then(|()| self.writer.flush());
        // A daemon that turns the connection away says why before it closes, so its answer counts more than the failed write.
        let answer = self.read_answer()?;
        sent?;
        Ok(answer)
    }

    /// Sends a request whose answer is followed by a message, and returns that message.
    pub fn call<M: Message + Default>(&mut self, ask: Ask) -> Result<M, DepotError> {
        let answer = self.ask(ask)?;
        decode(&self.body(&answer, list::BYTES_MAX)?)
    }

    pub(crate) fn write_request(&mut self, ask: Ask, bytes: &[u8]) -> io::Result<()> {
        self.writer.write_all(&frame(&DepotAsk { ask: Some(ask) }))?;
        self.writer.write_all(bytes)
    }

    pub(crate) fn send_request(&mut self, ask: Ask, bytes: &[u8]) -> io::Result<()> {
        self.write_request(ask, bytes)?;
        self.writer.flush()
    }

    pub(crate) fn read_answer(&mut self) -> io::Result<DepotAnswer> {
        accepted(self.read_answer_or_refusal()?)
    }

    /// An error is the connection's.
    fn read_answer_or_refusal(&mut self) -> io::Result<DepotAnswer> {
        let answer: DepotAnswer = read_frame(&mut self.reader)?;
        self.store.is_offered = answer.has_store;
        Ok(answer)
    }

    /// Like [`Depot::ask`] while files are being settled. A refusal is no error.
    pub(crate) fn ask_between_files(&mut self, ask: Ask) -> io::Result<DepotAnswer> {
        self.send_request(ask, &[])?;
        for _ in 0..std::mem::take(&mut self.unread_settles) {
            let settled = self.read_answer_or_refusal()?;
            self.early_settles.push_back(settled);
        }
        self.read_answer_or_refusal()
    }

    /// Reads the bytes that follow an answer, unless they are more than `longest`.
    pub fn body(&mut self, answer: &DepotAnswer, longest: u64) -> io::Result<Vec<u8>> {
        read_whole(&mut self.reader, answer.size, longest)
    }

    /// Returns a reader of the bytes that follow an answer.
    pub fn into_body(self, answer: &DepotAnswer) -> Box<dyn Read> {
        Box::new(self.reader.take(answer.size))
    }

    /// Returns the site's limits and default image.
    pub fn terms(&mut self) -> io::Result<DepotTerms> {
        Ok(self.ask(Ask::Terms(DepotNothing {}))?.terms.unwrap_or_default())
    }

    /// Sends a file of that size without waiting. [`Depot::settle`] returns its name, or the refusal.
    ///
    /// # Errors
    /// After an error, as when the file has become shorter, the caller must open a new connection.
    pub fn put(&mut self, size: u64, contents: impl Read) -> io::Result<()> {
        self.write_file(Ask::Put(DepotSize { size }), size, contents)
    }

    pub(crate) fn write_file(&mut self, ask: Ask, size: u64, contents: impl Read) -> io::Result<()> {
        let mut contents = contents.take(size);
        let unstored = self.store_parts(&ask, &mut contents)?;
        self.write_request(ask, &unstored)?;
        io::copy(&mut contents, &mut self.writer)?;
        if contents.limit() > 0 {
            return Err(io::Error::new(ErrorKind::UnexpectedEof, "it changed while it was being sent"));
        }
        Ok(())
    }

    /// Waits until the files that were sent since the last call are on the depot's disk, and returns their names. At most
    /// [`NAMES_MAX`] may be sent between two calls.
    pub fn settle(&mut self) -> io::Result<Vec<Digest>> {
        Ok(names(&self.ask(Ask::Settle(DepotNothing {}))?.names).collect())
    }

    /// Does the first half of [`Depot::settle`]. Files may be sent until [`Depot::end_settling`] does the second.
    pub(crate) fn begin_settling(&mut self) -> io::Result<()> {
        self.unread_settles += 1;
        self.send_request(Ask::Settle(DepotNothing {}), &[])
    }

    pub(crate) fn end_settling(&mut self) -> io::Result<Vec<Digest>> {
        let answer = if let Some(early) = self.early_settles.pop_front() {
            early
        } else {
            self.unread_settles = self.unread_settles.saturating_sub(1);
            self.read_answer_or_refusal()?
        };
        Ok(names(&accepted(answer)?.names).collect())
    }

    /// Returns the bytes that follow the answers.
    pub(crate) fn bodies(&mut self) -> &mut impl Read {
        &mut self.reader
    }
}

fn accepted(answer: DepotAnswer) -> io::Result<DepotAnswer> {
    DepotError::of_answer(&answer).map_or(Ok(answer), |refusal| Err(refusal.into()))
}

/// Reads `size` bytes into memory, unless they are more than `longest`.
pub(crate) fn read_whole(from: &mut dyn Read, size: u64, longest: u64) -> io::Result<Vec<u8>> {
    if size > longest {
        return Err(DepotError::Invalid("the depot's copy is larger than allowed".to_owned()).into());
    }
    let mut bytes = Vec::with_capacity(size.min(RESERVED_BYTES_MAX) as usize);
    from.take(size).read_to_end(&mut bytes)?;
    Ok(bytes)
}

impl Source for Depot {
    /// After an error the caller must open a new connection.
    fn get(&mut self, names: &[Digest], each: &mut Each<'_>) -> io::Result<()> {
        if self.uses_store() {
            return self.get_with_links(names, each);
        }
        let mut index = 0;
        for batch in names.chunks(NAMES_MAX) {
            self.send_request(Ask::Get(batch.iter().flat_map(|name| name.0).collect()), &[])?;
            for _ in batch {
                let size = self.read_answer()?.size;
                let mut contents = (&mut self.reader).take(size);
                each(index, size, &mut contents)?;
                // What `each` has left unread would be taken for the next answer.
                io::copy(&mut contents, &mut io::sink())?;
                index += 1;
            }
        }
        Ok(())
    }
}
