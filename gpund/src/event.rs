//! Everything that can happen to the daemon's loop.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::net::UnixStream as StdStream;
use std::time::Duration;

use gpun_core::desired::Desired;
use gpun_core::{Digest, JobId};
use gpun_node::agent::Key;
use gpun_node::phase::{Leaving, Phase};
use gpun_proto::admission::Pass;
use gpun_proto::pb::{self, FromNode, FromStep, OwnerAnswer, StepHello, from_step, owner_ask};
use gpun_proto::seal::Session;
use gpun_proto::step::frame;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;

#[derive(Debug)]
pub enum Event {
    /// The stream to the controller.
    Link(LinkEvent),
    /// A job's supervisor.
    Job(Key, ShimEvent),
    /// Somebody asks for a step.
    Step(StepRequest),
    /// The machine's owner says something.
    Owner(OwnerRequest),
    /// The process of a step is gone.
    StepOver(Key, u32),
    /// The daemon is asked to stop.
    Stop,
}

/// What the daemon hears of the stream.
#[derive(Debug)]
pub enum LinkEvent {
    /// A controller has taken this node in; messages go out here.
    Up(UnboundedSender<FromNode>),
    /// The version of reports that the next stream's controller reads.
    Reads(u16),
    /// What this node shall have.
    Sync(Desired, Vec<pb::Launch>),
    /// Reports up to this number are in the replicated log.
    Taken(u64),
    /// A controller has heard what was said at that time of the boot clock, or there was none.
    Answered(u64),
    /// What the processes of a job use is asked for, by this number.
    Measure(u64, JobId),
    /// Something is asked for the dashboard.
    Asked(pb::NodeAsk),
    /// The stream is gone.
    Down,
    /// Jobs on the last document whose launches come later.
    Deferred(BTreeSet<JobId>),
}

/// What the daemon hears of one job.
#[derive(Debug)]
pub enum ShimEvent {
    /// How far it is.
    Phase(Phase),
    /// It runs on, and could not be saved.
    NotSaved(String),
    /// It runs on, and could go on from here.
    Saved(Leaving),
    /// Its supervisor has paused it, since then by the boot clock.
    Paused(u64),
    /// Its supervisor is gone; always the last word.
    Closed,
}

/// A question of somebody who may ask it.
#[derive(Debug)]
pub struct OwnerRequest {
    /// Who.
    pub uid: u32,
    /// What.
    pub ask: owner_ask::Ask,
    /// Where the answer goes.
    pub answer: oneshot::Sender<OwnerAnswer>,
}

impl OwnerRequest {
    /// Asks the daemon, and waits for its answer.
    ///
    /// # Errors
    /// The daemon stops.
    pub async fn send(news: &UnboundedSender<Event>, uid: u32, ask: owner_ask::Ask) -> io::Result<OwnerAnswer> {
        let (answer, answered) = oneshot::channel();
        let _ = news.send(Event::Owner(Self { uid, ask, answer }));
        answered.await.map_err(io::Error::other)
    }
}

/// Somebody who asks for a step.
#[derive(Debug)]
pub struct StepRequest {
    /// What it says.
    pub hello: StepHello,
    /// The connection, blocking, with nothing read beyond the hello.
    pub stream: StdStream,
    /// What it had to answer; none: it is on this machine.
    pub nonce: Option<[u8; 32]>,
    /// Its place among the user's connections.
    pub pass: Pass,
}

impl StepRequest {
    /// Makes the key of this connection, of the step's secret. Nobody needs one within a machine.
    pub fn agree(&mut self, secret: &Digest) {
        self.hello.random = self.key(secret).map(|key| key.bytes().to_vec()).unwrap_or_default();
        self.nonce = None;
    }

    /// The key that [`StepRequest::agree`] will make.
    pub(crate) fn key(&self, secret: &Digest) -> Option<Session> {
        self.nonce.map(|nonce| Session::new(secret, &nonce, &self.hello))
    }

    /// Takes the connection apart: one end for the step's process, and one to hold until the step is over.
    ///
    /// # Errors
    /// There are no more file descriptors.
    pub fn hold(self) -> io::Result<(StdStream, StepConnection)> {
        let held = StepConnection { _stream: self.stream.try_clone()?, _pass: self.pass };
        Ok((self.stream, held))
    }

    /// Tells why nothing is started, as far as anybody listens.
    pub fn refuse(self, why: &str) {
        self.turn_away(from_step::Message::Refused(why.to_owned()));
    }

    /// Tells that another try may succeed.
    pub fn put_off(self, why: &str) {
        self.turn_away(from_step::Message::Busy(why.to_owned()));
    }

    fn turn_away(self, message: from_step::Message) {
        let message = FromStep { message: Some(message) };
        let _ = self.stream.set_write_timeout(Some(Duration::from_secs(1)));
        let _ = io::Write::write_all(&mut &self.stream, &frame(&message));
    }
}

/// A connection of a step that runs: the step's process has it too.
#[derive(Debug)]
pub struct StepConnection {
    _stream: StdStream,
    _pass: Pass,
}
