//! The connection to the depot. It blocks.
//!
//! An error for which [`is_passing`] holds is worth another try with a new connection.

use std::{
    io::{self, BufReader, BufWriter, ErrorKind, Read, Write},
    os::unix::net::UnixStream,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use gpun_core::Digest;
use gpun_proto::{
    pb::{DepotAnswer, DepotAsk, DepotJob, DepotNothing, DepotSize, DepotTerms, depot_ask::Ask},
    step::{FRAME_MAX_BYTES, by_folder, frame},
};
use prost::Message;

/// How long the depot may be silent. It flushes a disk, or asks a registry, meanwhile.
const ANSWER_WAIT: Duration = Duration::from_secs(300);

/// The size of the buffers at both ends.
pub const BUFFER: usize = 256 << 10;

/// The most names in one request.
pub const NAMES_MAX: usize = 50_000;

/// Between two tries.
const PAUSE: Duration = Duration::from_millis(250);

/// Where files are fetched.
pub trait Source {
    /// Calls `each` with the place in `names`, the size and the contents of one file after the other.
    ///
    /// # Errors
    /// One is missing, or the first error of `each`.
    fn get(&mut self, names: &[Digest], each: &mut Each<'_>) -> io::Result<()>;
}

/// See [`Source::get`].
pub type Each<'a> = dyn FnMut(usize, u64, &mut dyn Read) -> io::Result<()> + 'a;

/// A connection.
#[derive(Debug)]
pub struct Depot {
    from: BufReader<Wire>,
    to: BufWriter<Wire>,
}

/// The socket. Whatever goes wrong with it is passing, also where it ends.
#[derive(Debug)]
struct Wire(UnixStream);

fn broken(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::Interrupted => error,
        _ => io::Error::new(ErrorKind::TimedOut, format!("the connection to the depot broke: {error}")),
    }
}

impl Read for Wire {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(buffer) {
            Ok(0) if !buffer.is_empty() => Err(broken(ErrorKind::UnexpectedEof.into())),
            read => read.map_err(broken),
        }
    }
}

impl Write for Wire {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).map_err(broken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// True if the depot was away or busy.
pub fn is_passing(error: &io::Error) -> bool {
    error.kind() == ErrorKind::TimedOut
}

/// Does something again for as long as it fails for a passing reason, up to `patience`.
///
/// # Errors
/// The last one.
pub fn patiently<T>(patience: Duration, mut act: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let begun = Instant::now();
    loop {
        match act() {
            Err(error) if is_passing(&error) && begun.elapsed() < patience => thread::sleep(PAUSE),
            done => return done,
        }
    }
}

/// Reads one frame.
///
/// # Errors
/// The connection broke, or the frame is none.
pub fn read_frame<M: Message + Default>(from: &mut impl Read) -> io::Result<M> {
    let (mut length, mut body) = ([0; 4], Vec::new());
    from.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length);
    if length as usize > FRAME_MAX_BYTES {
        return Err(io::Error::other("a frame is too long"));
    }
    if from.take(length.into()).read_to_end(&mut body)? < length as usize {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    M::decode(&*body).map_err(io::Error::other)
}

/// The frame with which a connection is turned away for now.
pub fn refusal(why: &str) -> Vec<u8> {
    frame(&DepotAnswer { refusal: why.to_owned(), passing: true, ..DepotAnswer::default() })
}

/// A name as it comes over the wire.
///
/// # Errors
/// It has not 32 bytes.
pub fn name(bytes: &[u8]) -> io::Result<Digest> {
    bytes.try_into().map(Digest).map_err(|_| io::Error::other("a name in the depot has 32 bytes"))
}

/// Names that stand one after the other.
pub fn names(bytes: &[u8]) -> impl Iterator<Item = Digest> {
    bytes.as_chunks().0.iter().copied().map(Digest)
}

impl Depot {
    /// Connects by a cluster's [`gpun_proto::DEPOT_SOCKET`].
    ///
    /// # Errors
    /// No daemon listens there.
    pub fn connect(socket: &Path) -> io::Result<Self> {
        let stream = by_folder(socket, UnixStream::connect).map_err(|error| {
            io::Error::new(ErrorKind::TimedOut, format!("the depot does not answer at {}: {error}", socket.display()))
        })?;
        stream.set_read_timeout(Some(ANSWER_WAIT))?;
        stream.set_write_timeout(Some(ANSWER_WAIT))?;
        let to = BufWriter::with_capacity(BUFFER, Wire(stream.try_clone()?));
        Ok(Self { from: BufReader::with_capacity(BUFFER, Wire(stream)), to })
    }

    /// Connects for a job; `attempt` is 0 if its user asks.
    ///
    /// # Errors
    /// The job is another's, or does not run on this machine.
    pub fn for_job(socket: &Path, job_id: u32, attempt: u32) -> io::Result<Self> {
        let mut depot = Self::connect(socket)?;
        depot.ask(Ask::Job(DepotJob { job_id, attempt })).map(|_| depot)
    }

    /// Asks, and waits for the answer.
    ///
    /// # Errors
    /// The depot's refusal, in its words.
    pub fn ask(&mut self, ask: Ask) -> io::Result<DepotAnswer> {
        self.ask_with(ask, &[])
    }

    /// The same for a request that bytes follow.
    ///
    /// # Errors
    /// See [`Depot::ask`].
    pub fn ask_with(&mut self, ask: Ask, bytes: &[u8]) -> io::Result<DepotAnswer> {
        let sent = self.say(ask).and_then(|()| self.to.write_all(bytes)).and_then(|()| self.to.flush());
        // Who turns a connection away says why, and closes it.
        self.answer().and_then(|answer| sent.map(|()| answer))
    }

    fn say(&mut self, ask: Ask) -> io::Result<()> {
        self.to.write_all(&frame(&DepotAsk { ask: Some(ask) }))
    }

    fn answer(&mut self) -> io::Result<DepotAnswer> {
        let answer: DepotAnswer = read_frame(&mut self.from)?;
        let kind = match (answer.passing, answer.missing) {
            _ if answer.refusal.is_empty() => return Ok(answer),
            (true, _) => ErrorKind::TimedOut,
            (_, true) => ErrorKind::NotFound,
            _ => ErrorKind::Other,
        };
        Err(io::Error::new(kind, answer.refusal))
    }

    /// The bytes that follow an answer.
    ///
    /// # Errors
    /// They are more than `longest`.
    pub fn body(&mut self, answer: &DepotAnswer, longest: u64) -> io::Result<Vec<u8>> {
        read_whole(&mut self.from, answer.size, longest)
    }

    /// The site's limits and default image.
    ///
    /// # Errors
    /// See [`Depot::ask`].
    pub fn terms(&mut self) -> io::Result<DepotTerms> {
        Ok(self.ask(Ask::Terms(DepotNothing {}))?.terms.unwrap_or_default())
    }

    /// Sends a file of that size, without waiting: [`Depot::settle`] names it.
    ///
    /// # Errors
    /// It cannot be read, or has become shorter. The connection is of no use then.
    pub fn put(&mut self, size: u64, contents: impl Read) -> io::Result<()> {
        self.say(Ask::Put(DepotSize { size }))?;
        if io::copy(&mut contents.take(size), &mut self.to)? < size {
            return Err(io::Error::other("it has changed while it was sent"));
        }
        Ok(())
    }

    /// The names of the files that were sent since the last call, at most [`NAMES_MAX`]. They are on disk then.
    ///
    /// # Errors
    /// There was no room for one.
    pub fn settle(&mut self) -> io::Result<Vec<Digest>> {
        Ok(names(&self.ask(Ask::Settle(DepotNothing {}))?.names).collect())
    }
}

/// Reads contents of that size into memory.
///
/// # Errors
/// They are more than `longest`.
pub(crate) fn read_whole(from: &mut dyn Read, size: u64, longest: u64) -> io::Result<Vec<u8>> {
    if size > longest {
        return Err(io::Error::new(ErrorKind::InvalidData, "what the depot has is longer than it can be"));
    }
    let mut bytes = Vec::new();
    from.take(size).read_to_end(&mut bytes).map(|_| bytes)
}

impl Source for Depot {
    /// After an error the connection is of no use.
    fn get(&mut self, names: &[Digest], each: &mut Each<'_>) -> io::Result<()> {
        for (part, first) in names.chunks(NAMES_MAX).zip((0..).step_by(NAMES_MAX)) {
            self.say(Ask::Get(part.iter().flat_map(|name| name.0).collect()))?;
            self.to.flush()?;
            for at in first..first + part.len() {
                let size = self.answer()?.size;
                let mut contents = (&mut self.from).take(size);
                each(at, size, &mut contents)?;
                io::copy(&mut contents, &mut io::sink())?;
            }
        }
        Ok(())
    }
}
