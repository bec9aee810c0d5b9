//! The events that other tasks send to the daemon's loop.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::net::UnixStream as StdStream;
use std::time::Duration;

use gpun_core::desired::Desired;
use gpun_core::{Digest, JobId};
use gpun_host::log::Discard as _;
use gpun_node::agent::{Eviction, Key};
use gpun_node::phase::{ExitRecord, Leaving, Phase};
use gpun_node::training::TrainingStatus;
use gpun_proto::admission::ConnectionPermit;
use gpun_proto::encryption::Session;
use gpun_proto::pb::{self, FromNode, FromStep, OwnerAnswer, StepHello, from_step, owner_ask};
use gpun_proto::step::frame;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;

/// An input to the daemon's loop.
#[derive(Debug)]
pub enum Event {
    Link(LinkEvent),
    Job(Key, ShimEvent),
    Step(StepRequest),
    Owner(OwnerRequest),
    /// The process that serves this step of this attempt has exited.
    StepOver(Key, u32),
    /// The process that fetched this job's image ahead has exited.
    ImageFetched(JobId),
    /// A process of this attempt has PyTorch loaded.
    RunsPyTorch(Key),
    /// This attempt has to leave, because the node's disk is full.
    DiskFull(Key, Eviction),
    /// Whether writes to the node's disk are about to fail has changed.
    DiskExhausted(bool),
    /// The daemon must exit. Its jobs continue to run.
    Stop,
}

/// An event on the stream to the controller.
#[derive(Debug)]
pub enum LinkEvent {
    /// A controller has accepted this node. Messages for it go into this channel.
    Up(UnboundedSender<FromNode>),
    /// A new desired document, with launches for attempts that it lists.
    Sync(Desired, Vec<pb::Launch>),
    /// Reports up to this number are in the replicated log.
    Taken(u64),
    /// A controller has answered a message sent at this time of the boot clock, or no controller was running then.
    Answered(u64),
    /// The controller asks which resources a job's processes use. The answer repeats the number.
    Measure(u64, JobId),
    /// The controller passes on a request from the dashboard.
    Asked(pb::NodeAsk),
    /// The node that expects one of this node's jobs asks which chunks are stored.
    AskChunkNames(pb::AskChunkNames),
    /// The source of a job that this node expects says which chunks are stored.
    ChunkNames(pb::ChunkNames),
    /// The controller says which checkpoints the jobs in this node's vault still need.
    NeededLists(pb::NeededLists),
    /// The stream has closed.
    Down,
    /// These jobs are on the last document, but their launches come later.
    Deferred(BTreeSet<JobId>),
}

/// An event from the supervisor of one job.
#[derive(Debug)]
pub enum ShimEvent {
    Phase(Phase),
    /// The job could not be saved, for this reason. It continues to run.
    NotSaved(String),
    /// The job's last checkpoint failed for this reason before the daemon connected. An eviction is not affected.
    PastFailure(String),
    /// The supervisor has answered an order to leave, or never will. See [`gpun_node::shimlink::UnansweredReleases`].
    ReleaseAnswered,
    /// A checkpoint was taken. The job continues to run.
    Saved(Leaving),
    /// The supervisor has paused the job, at this time of the boot clock.
    Paused(u64),
    /// The supervisor waits to run the epilog. The record is set if the job's script has ended here.
    AwaitsEpilog(Option<ExitRecord>),
    /// The state of the job's trainings.
    Training(Box<TrainingStatus>),
    /// The job has read a file that an earlier run wrote.
    Resumed,
    /// The supervisor has exited. This is always the last event of an attempt.
    Closed,
}

/// A request from a user who has been authorised to act as the machine's owner.
#[derive(Debug)]
pub struct OwnerRequest {
    pub uid: u32,
    pub ask: owner_ask::Ask,
    pub answer: oneshot::Sender<OwnerAnswer>,
}

impl OwnerRequest {
    /// Sends a request to the daemon's loop, and waits for the answer. Fails if the daemon is stopping.
    pub async fn send(events: &UnboundedSender<Event>, uid: u32, ask: owner_ask::Ask) -> io::Result<OwnerAnswer> {
        let (answer, answered) = oneshot::channel();
        events.send(Event::Owner(Self { uid, ask, answer })).ignore_closed();
        answered.await.map_err(io::Error::other)
    }
}

/// A connection on which `srun` asks for a step.
#[derive(Debug)]
pub struct StepRequest {
    pub hello: StepHello,
    /// The connection, in blocking mode. Nothing beyond the hello has been read from it.
    pub stream: StdStream,
    /// The challenge that the hello had to answer. `None` means that the client is on this machine.
    pub nonce: Option<[u8; 32]>,
    /// Counts this connection against its user's limit.
    pub pass: ConnectionPermit,
}

impl StepRequest {
    /// Derives the connection's key from the step's secret, and stores it in `hello.random` for the step's process.
    /// A connection within the machine has no key.
    pub(crate) fn agree(&mut self, secret: &Digest) {
        self.hello.random = self.key(secret).map(|key| key.bytes().to_vec()).unwrap_or_default();
        self.nonce = None;
    }

    /// Returns the key that [`StepRequest::agree`] will store.
    pub(crate) fn key(&self, secret: &Digest) -> Option<Session> {
        self.nonce.map(|nonce| Session::new(secret, &nonce, &self.hello))
    }

    /// Duplicates the connection. Returns one copy for the step's process, and one to hold until the step is over.
    pub fn hold(self) -> io::Result<(StdStream, StepConnection)> {
        let held = StepConnection { _stream: self.stream.try_clone()?, _pass: self.pass };
        Ok((self.stream, held))
    }

    /// Tells the client why no step is started, if it still listens.
    pub(crate) fn refuse(self, why: &str) {
        self.turn_away(from_step::Message::Refused(why.to_owned()));
    }

    /// Tells the client that the step cannot start yet, and that it should try again.
    pub(crate) fn put_off(self, why: &str) {
        self.turn_away(from_step::Message::Busy(why.to_owned()));
    }

    fn turn_away(self, message: from_step::Message) {
        let message = FromStep { message: Some(message) };
        // This blocks the daemon's loop, which a client that does not read must not hold up.
        self.stream.set_write_timeout(Some(Duration::from_secs(1))).log_err();
        io::Write::write_all(&mut &self.stream, &frame(&message)).log_err();
    }
}

/// The daemon's copy of a running step's connection.
///
/// It keeps the connection open after the step's process has exited, so that srun waits until the end is in the log.
#[derive(Debug)]
pub struct StepConnection {
    _stream: StdStream,
    _pass: ConnectionPermit,
}
