//! Serves one connection to the depot: reads its requests, tracks what they are about, and transfers files.
//!
//! A user gets only their own files. A node gets only what its running jobs name, and may deposit only for attempts
//! that it has run. [`rights`] checks each request against the table of rights. Users' requests are handled in
//! [`user`], nodes' in [`node`], those about data folders in [`data`], and those about checkpoints in [`vault`]. All
//! files arrive through [`upload`]. [`packs`] serves a training's save, [`turn`] the queue of transfers, and
//! [`direct`] the nodes that reach the store.
//!
//! Two kinds of errors are kept apart. A [`DepotError`] is a refusal: it is sent as the answer, and the connection
//! continues. An [`io::Error`] ends the connection. The bytes that follow a refused request are therefore always read,
//! so that the next frame is found.

mod bulk;
mod data;
mod direct;
mod handover;
mod lost;
mod node;
mod packs;
mod patch;
mod push;
mod rights;
mod turn;
mod upload;
mod user;
mod vault;

use std::{
    collections::{HashMap, HashSet},
    convert::Infallible,
    io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write},
    os::unix::net::UnixStream,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use gpun_core::{Digest, State, authz::Caller};
use gpun_depot::{
    client::{BUFFER, name, names, read_frame, refusal},
    error::DepotError,
};
use gpun_host::log::Discard as _;
use gpun_proto::{
    pb::{
        DepotAnswer, DepotAsk, DepotJob, DepotPosition, DepotStored, FileEntry, depot_ask::Ask,
        depot_object::Act as ObjectAct,
    },
    step::frame,
};
use prost::Message;

use self::upload::{StoredFile, Upload};
pub(crate) use self::{bulk::BulkOffers, lost::may_see_store_problem};
use super::{
    Depot, FolderUpload,
    catalog::GrantedFile,
    files::{FileReader, OUTAGE},
    host::NO_LEADER,
    jobs::{DepositTicket, JobContext, JobFiles, JobKey},
    traffic::MeteredStream,
    transfers::QueuedTransfer,
};

/// How long a client may be silent. A sync agent is silent while it merges, and a node while it hashes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// How often a request that waits looks at the cluster's state.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The subject of a connection's requests.
#[derive(Clone, Copy)]
enum SessionScope {
    /// The caller's own files.
    User,
    /// A job of the caller's.
    OwnJob(JobKey),
    /// An attempt on the caller's machine. Each request checks that it still runs there.
    Running(DepotJob),
    /// A snapshot that the caller's machine has been admitted to send.
    Deposit(JobKey, DepositTicket),
}

impl SessionScope {
    fn job(self) -> Option<u32> {
        match self {
            Self::User => None,
            Self::OwnJob(key) | Self::Deposit(key, _) => Some(key.id.0),
            Self::Running(job) => Some(job.job_id),
        }
    }
}

/// How a client takes a file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sending {
    Bytes,
    LinkIfLarge,
}

/// An answer, and the message that follows it.
#[derive(Default)]
struct Reply {
    answer: DepotAnswer,
    body: Vec<u8>,
}

impl From<DepotAnswer> for Reply {
    fn from(answer: DepotAnswer) -> Self {
        Self { answer, body: Vec::new() }
    }
}

impl From<()> for Reply {
    fn from((): ()) -> Self {
        Self::default()
    }
}

impl Reply {
    fn with_message(message: &impl Message) -> Self {
        let body = message.encode_to_vec();
        Self { answer: DepotAnswer { size: body.len() as u64, ..DepotAnswer::default() }, body }
    }

    fn with_names(names: impl IntoIterator<Item = Digest>) -> Self {
        DepotAnswer { names: names.into_iter().flat_map(|name| name.0).collect(), ..DepotAnswer::default() }.into()
    }
}

/// The state of one connection.
struct Session<'a> {
    depot: &'a Depot,
    caller: Caller,
    socket: &'a UnixStream,
    reader: BufReader<&'a MeteredStream<'a>>,
    writer: BufWriter<&'a MeteredStream<'a>>,
    bulk: Option<Arc<bulk::BulkSlot>>,
    scope: SessionScope,
    /// The save in the snapshot that is being sent has been given the room of the job's checkpoints.
    replaces_checkpoints: bool,
    /// The files that were put since the last Settle, or why one was refused.
    unsettled: Result<Vec<StoredFile>, DepotError>,
    /// The parts that have been granted for the next file, and how many of its bytes the node has stored in them.
    granted: Option<GrantedFile>,
    stored: Option<DepotStored>,
    /// The user's files that the node may fetch, once they have been looked up.
    sent_contents: Option<HashSet<Digest>>,
    /// The contents of the job's data folders, once they have been looked up.
    data_contents: Option<HashSet<Digest>>,
    /// The blobs of a registry's image that the node may fetch.
    image_blobs: HashSet<Digest>,
    /// The packs of a save that the node may fetch ahead.
    offered_packs: packs::OfferedPacks,
    /// The job's packed files by the names of their contents, as they were when one was last looked up.
    packed_files: HashMap<Vec<u8>, FileEntry>,
    /// The transfer that this connection keeps in the queue.
    transfer: Option<QueuedTransfer<'a>>,
    /// The folder whose latest list was last asked for.
    folder: Option<PathBuf>,
    /// The jobs whose tasks this sync agent has.
    claimed: Vec<JobKey>,
    /// The node for which this sync agent has last claimed.
    agent_node: Option<String>,
    has_leases: bool,
    /// When the lease on `claimed` was last renewed.
    leased: Option<Instant>,
    /// This session's entry in [`Depot::uploads`].
    upload: Option<FolderUpload>,
    /// The job whose folder this pull has checked, and whether that is the job's own.
    checked_folder: Option<(JobKey, bool)>,
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        self.wait_for_end_of_lease();
        self.release_claims();
        self.set_scope(SessionScope::User);
        let mut uploads = self.depot.uploads.lock();
        if let Some(index) = uploads.iter().position(|upload| Some(*upload) == self.upload) {
            uploads.swap_remove(index);
        }
    }
}

/// Answers requests until the connection ends.
pub(crate) fn serve(depot: &Depot, stream: &UnixStream, caller: Caller) -> io::Result<Infallible> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
    stream.set_write_timeout(Some(IDLE_TIMEOUT))?;
    let metered = MeteredStream::new(stream);
    let mut session = Session {
        depot,
        caller,
        socket: stream,
        reader: BufReader::with_capacity(BUFFER, &metered),
        writer: BufWriter::with_capacity(BUFFER, &metered),
        bulk: None,
        scope: SessionScope::User,
        replaces_checkpoints: false,
        unsettled: Ok(Vec::new()),
        granted: None,
        stored: None,
        sent_contents: None,
        data_contents: None,
        image_blobs: HashSet::new(),
        offered_packs: packs::OfferedPacks::default(),
        packed_files: HashMap::new(),
        transfer: None,
        folder: None,
        claimed: Vec::new(),
        agent_node: None,
        has_leases: false,
        leased: None,
        upload: None,
        checked_folder: None,
    };
    loop {
        match read_frame::<DepotAsk>(&mut session.reader)?.ask {
            Some(ask) => {
                metered.note_request(&ask);
                session.serve_request(ask)?;
            }
            None => session.reply(Err(DepotError::UnknownRequest))?,
        }
        session.writer.flush()?;
    }
}

fn denied(why: &str) -> DepotError {
    DepotError::Denied(why.to_owned())
}

fn missing() -> DepotError {
    DepotError::Missing("the depot does not have the file".to_owned())
}

impl Session<'_> {
    fn serve_request(&mut self, ask: Ask) -> io::Result<()> {
        let _transfer = tracing::info_span!("transfer", job = self.scope.job(), uid = self.caller.uid()).entered();
        // The bytes that follow a request must be read even if the request is denied.
        let permit = self.permit(&ask);
        if let Some((upload, size)) = Upload::of_request(&ask) {
            return self.put(size, permit.map(|()| upload));
        }
        match (permit, ask) {
            (Err(denial), Ask::Object(object)) if object.act() == ObjectAct::Put => {
                self.skip(object.size)?;
                self.reply(Err(denial))
            }
            (permit, Ask::PutChunk(chunk)) => {
                let stored = self.put_chunk(chunk, permit);
                self.reply(stored.map(Reply::from))
            }
            (_, Ask::Stored(stored)) => {
                self.stored = Some(stored);
                Ok(())
            }
            (Err(denial), _) => self.reply(Err(denial)),
            (Ok(()), Ask::Get(packed_names)) => self.get(&packed_names, 0, Sending::Bytes),
            (Ok(()), Ask::LinkFiles(wanted)) => self.get(&wanted.names, wanted.offset, Sending::LinkIfLarge),
            (Ok(()), Ask::LinkObject(object)) => self.get_object(&object, Sending::LinkIfLarge),
            (Ok(()), Ask::GetFrom(position)) => self.get_from(&position),
            (Ok(()), Ask::Object(object)) => self.serve_object(&object),
            (Ok(()), Ask::GetChunk(name)) => self.get_chunk(name),
            (Ok(()), ask) => {
                let reply = self.answer(ask);
                self.reply(reply)
            }
        }
    }

    /// Handles a permitted request that transfers no file.
    fn answer(&mut self, ask: Ask) -> Result<Reply, DepotError> {
        Ok(match ask {
            Ask::Terms(_) => self.terms().into(),
            Ask::Pin(pin) => self.pin_image(pin)?.into(),
            Ask::Login(login) => self.log_in(login)?.into(),
            Ask::Progress(digest) => self.image_progress(name(&digest)?).into(),
            Ask::Latest(folder) => Reply::with_names(self.latest_list(&folder)),
            Ask::Settle(_) => Reply::with_names(self.settle()?),
            Ask::Enter(enter) if matches!(self.scope, SessionScope::User) => self.enter_users_list(&enter)?.into(),
            Ask::Enter(_) => return Err(denied("only a user's own folder has a latest list")),
            Ask::OpenData(folder) => self.open_data(&folder)?,
            Ask::AddHashes(folder) => self.add_hashes(&folder)?.into(),
            Ask::Lacks(contents) => Reply::with_message(&self.lacks(&contents)?),
            Ask::MakeRoom(wanted) => Reply::with_message(&self.make_room(wanted)?),
            Ask::EnterData(folder) => self.enter_data(&folder)?.into(),
            Ask::Job(job) if job.attempt == 0 => self.open_own_job(job.job_id)?.into(),
            Ask::Job(job) => self.open_running(job)?.into(),
            Ask::Claim(node) => self.claim(&node)?.into(),
            Ask::Lease(_) => self.grant_lease()?.into(),
            Ask::Merged(merged) => self.merged(merged)?.into(),
            Ask::Done(done) => self.done(done)?.into(),
            Ask::Inherited(job_id) => Reply::with_message(&self.returned_paths(job_id)?),
            Ask::Pull(pull) => Reply::with_message(&self.pull(pull)?),
            Ask::Jobs(name) => Reply::with_message(&self.statuses(&name)?),
            Ask::Discard(job_id) => self.discard(job_id)?.into(),
            Ask::Usage(users) => Reply::with_message(&self.depot.usage(users.uid)?),
            Ask::Free(users) => Reply::with_message(&self.free(users.uid)?),
            Ask::RemovePerson(person) => self.depot.remove_person(person.uid, &person.name)?.into(),
            Ask::Image(digest) => self.open_image(name(&digest)?)?.into(),
            Ask::Start(begin) => Reply::with_message(&self.begin(&begin.lengths)?),
            Ask::Append(more) => self.append(&more)?.into(),
            Ask::Attempt(attempt) => Reply::with_message(&self.open_deposit(attempt)?),
            Ask::Needs(snapshot) => Reply::with_message(&self.needs(&snapshot)?),
            Ask::FindBases(packed_names) => Reply::with_names(self.find_bases(&packed_names)?),
            Ask::Deposit(snapshot) => self.deposit(&snapshot)?.into(),
            Ask::Held(pin) => Reply::with_message(&self.check_pin(name(&pin)?)?),
            Ask::Unchanged(_) => self.deposit_nothing()?.into(),
            Ask::Push(push) => Reply::with_message(&self.push(push)?),
            Ask::TakePush(_) => Reply::with_message(&self.take_push()?),
            Ask::PushDone(outcome) => self.push_done(outcome)?.into(),
            Ask::CopyState(_) => Reply::with_message(&self.copy_state()),
            Ask::HandOver(_) => Reply::with_message(&self.hand_over()),
            Ask::SpareRoom(wanted) => Reply::with_message(&self.room_for_checkpoint(wanted)?),
            Ask::OpenBulk(is_background) => Reply::with_message(&self.offer_bulk(is_background)?),
            Ask::SavePacks(known_count) => Reply::with_message(&self.save_packs(known_count)?),
            Ask::Turn(request) => Reply::with_message(&self.take_turn(request)?),
            Ask::Grant(part) => self.grant(&part)?.into(),
            Ask::Stored(_)
            | Ask::LinkFiles(_)
            | Ask::LinkObject(_)
            | Ask::Put(_)
            | Ask::PutPack(_)
            | Ask::PutList(_)
            | Ask::PutPatch(_)
            | Ask::PutChunk(_)
            | Ask::GetChunk(_)
            | Ask::PutContent(_)
            | Ask::Get(_)
            | Ask::GetFrom(_)
            | Ask::Object(_) => {
                return Err(DepotError::UnknownRequest);
            }
        })
    }

    fn reply(&mut self, reply: Result<Reply, DepotError>) -> io::Result<()> {
        // A depot that has closed meanwhile may have missed files, and only a new connection reaches the next one.
        if self.depot.is_closed() {
            self.writer.write_all(&refusal(NO_LEADER))?;
            self.writer.flush()?;
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        let reply = reply.map_err(|error| match error {
            DepotError::Io(error) if error.kind() == OUTAGE => DepotError::Unavailable(error.to_string()),
            error => error,
        });
        match &reply {
            // A node asks for objects to learn whether they exist.
            Err(DepotError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error @ (DepotError::Io(_) | DepotError::NoRoom(_))) => {
                tracing::warn!(why = error.to_string(), "cannot serve a request")
            }
            Err(error) => tracing::debug!(why = error.to_string(), "refused a request"),
            Ok(_) => {}
        }
        let mut reply = reply.unwrap_or_else(|error| error.to_answer().into());
        reply.answer.has_store =
            self.depot.store.catalogs.as_ref().is_some_and(|catalogs| catalogs.objects().is_bucket());
        self.writer.write_all(&frame(&reply.answer))?;
        self.writer.write_all(&reply.body)
    }

    /// Changes the subject of the connection. This closes an open deposit, and ends the rights that the old subject
    /// gave.
    fn set_scope(&mut self, scope: SessionScope) {
        if let SessionScope::Deposit(key, _) = std::mem::replace(&mut self.scope, scope) {
            self.count_replaced_states(key);
            self.depot
                .jobs
                .with(key, |files| {
                    files.close_upload();
                    Ok(())
                })
                .warn_err("cannot close a job's upload");
        }
        self.granted = None;
        self.sent_contents = None;
        self.data_contents = None;
        self.image_blobs.clear();
        self.offered_packs = packs::OfferedPacks::default();
        self.packed_files.clear();
    }

    /// Calls `act` with a job's lock held, and with what the state says of the job.
    fn with_job<T>(
        &self,
        state: &State,
        key: JobKey,
        act: impl FnOnce(&mut JobFiles, JobContext<'_>) -> Result<T, DepotError>,
    ) -> Result<T, DepotError> {
        let context = JobContext::new(state, key, &self.depot.settings);
        match context.job {
            Some(job) => self.depot.jobs.with_job(job, |files| act(files, context)),
            None => self.depot.jobs.with(key, |files| act(files, context)),
        }
    }

    /// Sends the named files, the first from `offset` on. A refusal or a link is the last answer.
    fn get(&mut self, packed_names: &[u8], mut offset: u64, sending: Sending) -> io::Result<()> {
        for name in names(packed_names) {
            let offset = std::mem::take(&mut offset);
            let has_sent_bytes = match self.open_file(name) {
                Ok(file) => self.send_file(file, offset, sending)?,
                Err(refusal) => match self.find_packed(name) {
                    Ok(Some((key, entry))) if offset == 0 => self.send_packed(key, &entry).map(|()| true)?,
                    found => return self.reply(Err(found.err().unwrap_or(refusal))),
                },
            };
            if !has_sent_bytes {
                break;
            }
        }
        Ok(())
    }

    /// Sends the rest of one file.
    fn get_from(&mut self, position: &DepotPosition) -> io::Result<()> {
        match name(&position.name).map_err(DepotError::from).and_then(|name| self.open_file(name)) {
            Ok(file) => self.send_file(file, position.offset, Sending::Bytes).map(drop),
            Err(refusal) => self.reply(Err(refusal)),
        }
    }

    fn open_file(&mut self, name: Digest) -> Result<Box<dyn FileReader>, DepotError> {
        let path = self.locate(name)?;
        self.depot.store.files.open(&path).map_err(|_| self.explain_missing(name))
    }

    /// Sends a file from `offset` to its end. Nothing follows an offset beyond that. Returns false if the answer is a
    /// link or a refusal.
    fn send_file(&mut self, mut file: Box<dyn FileReader>, offset: u64, sending: Sending) -> io::Result<bool> {
        let length = file.size()?;
        let size = length.saturating_sub(offset);
        if offset > 0 {
            file.seek(SeekFrom::Start(length - size))?;
        }
        let answer = DepotAnswer { size, ..DepotAnswer::default() };
        if sending == Sending::LinkIfLarge
            && let link @ Some(_) = file.link()?
        {
            return self.reply(Ok(DepotAnswer { link, ..answer }.into())).map(|()| false);
        }
        // A failure before the answer can still be explained, and a later one only ends the connection.
        if let Err(error) = file.prefetch()
            && error.kind() == OUTAGE
        {
            return self.reply(Err(error.into())).map(|()| false);
        }
        self.reply(Ok(answer.into()))?;
        io::copy(&mut file.take(size), &mut self.writer)?;
        Ok(true)
    }

    /// Returns the path of a file that the caller may have.
    fn locate(&mut self, name: Digest) -> Result<PathBuf, DepotError> {
        match self.scope {
            SessionScope::User => Ok(self.depot.store.file(self.caller.uid(), name)),
            SessionScope::OwnJob(key) => self.depot.jobs.with(key, |files| Ok(files.locate(name))),
            SessionScope::Running(_) => self.locate_for_node(name),
            SessionScope::Deposit(..) => Err(denied("a node that is depositing files cannot fetch any")),
        }
    }
}
