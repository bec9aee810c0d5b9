//! The conversation with one node of a step. Over a network it outlives its connections.

use std::fs;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::thread;
use std::time::{Duration, Instant};

use gpun_proto::outbox::{Inbox, Outbox};
use gpun_proto::pb::{StepHello, StepNode, ToStep, from_step::Message as Heard, to_step::Message as Say};
use gpun_proto::step::{AWAY, HERE, frame};

pub use super::wire::NoLink;
use super::{follow, wire::Wire};
use crate::out::complain;

/// How long a node that can't be reached any more is looked for. It waits as long.
const RETURN_WAIT: Duration = Duration::from_secs(60);

/// Between two tries.
const TRY_EVERY: Duration = Duration::from_millis(100);

/// A break of this length is told.
const TELL_AFTER: Duration = Duration::from_secs(1);

/// The way to the tasks of one node.
pub struct Link {
    /// The node's name.
    pub node: String,
    /// The step's tasks there.
    pub tasks: Vec<u32>,
    /// A connection that breaks is not told of.
    pub is_silent: bool,
    wire: Wire,
    outbox: Outbox,
    inbox: Inbox,
    /// The size of the message that was handed out last.
    handed: Option<usize>,
    way: Way,
    state: State,
}

/// How the node is reached again.
#[derive(Clone)]
pub(super) struct Way {
    cluster: PathBuf,
    pub node: StepNode,
    pub hello: StepHello,
}

/// What the search for a node gives.
pub(super) enum Found {
    /// The job waits for a node.
    Waits,
    /// A connection, how many messages that node has dealt with, and the node.
    Node(Box<(Wire, u64, StepNode)>),
}

/// What became of a connection that was not open.
#[derive(Debug, PartialEq, Eq)]
pub enum Mended {
    /// Nothing to tell.
    Same,
    /// The job has left its node and waits for another.
    Waits,
    /// The step is there again, after that or on another node.
    Moved,
    /// The node is gone for good.
    Lost,
}

enum State {
    Open,
    /// The connection broke; what had arrived is still dealt with.
    Broken,
    /// The node had it closed, as the job is being saved.
    Left {
        /// This process is in that job.
        is_inside: bool,
    },
    /// The step is looked for wherever its job goes.
    Following {
        has_waited: bool,
        back: Receiver<Found>,
    },
    /// Another is being made.
    Away {
        since: Instant,
        told: bool,
        back: Receiver<Found>,
    },
    /// The node has said its last word.
    Over,
}

impl Link {
    /// How messages from the node begin.
    pub fn signature(&self) -> &str {
        &self.way.node.signature
    }

    /// Knocks at the node's door.
    ///
    /// # Errors
    /// [`NoLink`].
    pub fn knock(cluster: &Path, node: &StepNode, tasks: &[u32], hello: &StepHello) -> Result<Self, NoLink> {
        Ok(Self {
            node: node.name.clone(),
            tasks: tasks.to_vec(),
            is_silent: false,
            wire: Wire::knock(cluster, node, hello)?,
            outbox: Outbox::default(),
            inbox: Inbox::default(),
            handed: None,
            way: Way { cluster: cluster.to_owned(), node: node.clone(), hello: hello.clone() },
            state: State::Open,
        })
    }

    /// Goes in at a node's door, again and again while it puts off whoever knocks.
    ///
    /// # Errors
    /// [`NoLink`].
    pub fn knock_until(
        patience: Duration,
        cluster: &Path,
        node: &StepNode,
        tasks: &[u32],
        hello: &StepHello,
    ) -> Result<Self, NoLink> {
        let begun = Instant::now();
        loop {
            match Self::knock(cluster, node, tasks, hello).and_then(Self::enter) {
                Err(NoLink::Busy(_) | NoLink::Closed) if begun.elapsed() < patience => thread::sleep(TRY_EVERY),
                other => return other,
            }
        }
    }

    /// Waits until the node opens.
    ///
    /// # Errors
    /// [`NoLink`].
    pub fn enter(mut self) -> Result<Self, NoLink> {
        self.wire.enter()?;
        // Nothing was said yet.
        let _ = self.outbox.begin(Vec::new(), 0, self.wire.seal());
        Ok(self)
    }

    /// Says something; while the node can't be reached, it is kept.
    ///
    /// # Errors
    /// The node is gone.
    pub fn say(&mut self, message: Say) -> io::Result<()> {
        self.outbox.say(frame(&ToStep { message: Some(message) }));
        self.flush()
    }

    fn flush(&mut self) -> io::Result<()> {
        while self.is_open() && !self.outbox.rest().is_empty() {
            match (&self.wire.stream).write(self.outbox.rest()) {
                Ok(bytes) => self.outbox.wrote(bytes),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) if self.wire.is_afar => self.state = State::Broken,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// A message that has come already. Who asks for the next has dealt with the last.
    ///
    /// # Errors
    /// The node does not speak as it should.
    pub fn waiting(&mut self) -> io::Result<Option<Heard>> {
        let mut count = self.handed.take().and_then(|bytes| self.inbox.took(bytes));
        let message = loop {
            match self.wire.waiting()? {
                Some(Heard::Heard(count)) => self.outbox.heard(count).map_err(io::Error::other)?,
                other => break other,
            }
        };
        match &message {
            // Nobody asks for a next one.
            Some(Heard::Done(_) | Heard::Refused(_)) => {
                self.inbox.took(0);
                count = Some(self.inbox.tell());
            }
            Some(Heard::Leave(_)) => {
                self.inbox.took(0);
                count = Some(self.inbox.tell());
            }
            Some(Heard::Output(piece) | Heard::Error(piece)) => self.handed = Some(piece.bytes.len()),
            Some(_) => self.handed = Some(0),
            None => {}
        }
        if let Some(count) = count {
            self.outbox.say_aside(frame(&ToStep { message: Some(Say::Heard(count)) }));
            // A node that is gone is noticed when it is read from.
            let _ = self.flush();
        }
        match message {
            Some(Heard::Done(_) | Heard::Refused(_)) => self.state = State::Over,
            Some(Heard::Leave(_)) => {
                // Before it is closed: then the job may be saved, with this process.
                self.state = State::Left { is_inside: Path::new(AWAY).exists() };
                self.wire.close()?;
            }
            _ => {}
        }
        Ok(message)
    }

    /// Reads what is there; false: the node is gone for good.
    ///
    /// # Errors
    /// The connection can't be read.
    pub fn read(&mut self) -> io::Result<bool> {
        if !self.is_open() {
            return Ok(true);
        }
        match self.wire.read() {
            Ok(true) => Ok(true),
            Ok(false) | Err(_) if self.wire.is_afar => {
                self.state = State::Broken;
                Ok(true)
            }
            Err(error) if error.kind() != io::ErrorKind::ConnectionReset => Err(error),
            _ => Ok(false),
        }
    }

    /// Whether there is a connection to wait for.
    pub fn is_open(&self) -> bool {
        matches!(self.state, State::Open | State::Over)
    }

    /// Whether the step's job is being moved, and this process is outside of it.
    pub fn is_following(&self) -> bool {
        matches!(self.state, State::Following { .. })
    }

    /// Makes another connection in place of one that is broken or closed.
    pub fn mend(&mut self) -> Mended {
        match &mut self.state {
            State::Open | State::Over => {}
            State::Left { is_inside: true } if Path::new(AWAY).exists() => {}
            State::Left { is_inside: true } => {
                // It may be another one by now.
                if let Ok(name) = fs::read_to_string(HERE) {
                    (self.way.node.name, self.node) = (name.clone(), name);
                }
                self.look_for_it(Instant::now() + RETURN_WAIT);
            }
            State::Left { is_inside: false } => {
                let ((found, back), way) = (channel(), self.way_back());
                thread::spawn(move || follow::step(way, &found));
                self.state = State::Following { has_waited: false, back };
            }
            State::Broken => self.look_for_it(Instant::now()),
            State::Following { has_waited, back } => match back.try_recv() {
                Ok(Found::Waits) if !std::mem::replace(has_waited, true) => return Mended::Waits,
                Ok(Found::Node(found)) => {
                    let has_moved = *has_waited || found.2.name != self.node;
                    return self.resume(*found, if has_moved { Mended::Moved } else { Mended::Same });
                }
                Ok(Found::Waits) | Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => return Mended::Lost,
            },
            State::Away { since, told, back } => match back.try_recv() {
                Ok(Found::Node(found)) => {
                    if *told {
                        complain(&format!("srun: {}: connected again", self.node));
                    }
                    return self.resume(*found, Mended::Same);
                }
                Err(TryRecvError::Disconnected) => return Mended::Lost,
                _ if !*told && !self.is_silent && since.elapsed() > TELL_AFTER => {
                    *told = true;
                    complain(&format!(
                        "srun: {}: the connection broke; the tasks keep running while srun reconnects",
                        self.node
                    ));
                }
                _ => {}
            },
        }
        Mended::Same
    }

    /// Says on a new connection what the node lacks.
    fn resume(&mut self, (wire, heard, node): (Wire, u64, StepNode), mended: Mended) -> Mended {
        (self.wire, self.state, self.node, self.way.node) = (wire, State::Open, node.name.clone(), node);
        if self.way.hello.attach {
            // For who looks on, each connection is a conversation of its own.
            (self.outbox, self.inbox) = Default::default();
        }
        let is_whole = self.outbox.begin(Vec::new(), heard, self.wire.seal()).is_ok() && self.flush().is_ok();
        if is_whole { mended } else { Mended::Lost }
    }

    fn way_back(&mut self) -> Way {
        Way { hello: StepHello { heard: self.inbox.tell(), ..self.way.hello.clone() }, ..self.way.clone() }
    }

    /// Makes another connection. The user is told after a while, from `since` on.
    fn look_for_it(&mut self, since: Instant) {
        let ((found, back), way) = (channel(), self.way_back());
        thread::spawn(move || way.find().map(|it| drop(found.send(it))));
        self.state = State::Away { since, told: false, back };
    }

    /// Waits until the node closes, which it does once the step's end is recorded; but not for long.
    pub fn wait_closed(&mut self, until: Instant) {
        while let Some(left) = until.checked_duration_since(Instant::now()).filter(|left| *left > Duration::ZERO) {
            if self.wire.stream.set_read_timeout(Some(left)).is_err() || !matches!(self.wire.read(), Ok(true)) {
                return;
            }
        }
    }
}

impl Way {
    /// One try.
    pub(super) fn enter(&self) -> Result<Found, NoLink> {
        let mut wire = Wire::knock(&self.cluster, &self.node, &self.hello)?;
        let heard = wire.enter()?;
        Ok(Found::Node(Box::new((wire, heard, self.node.clone()))))
    }

    /// Looks for the node; none: it did not come back in time, or lets nobody in any more.
    fn find(&self) -> Option<Found> {
        let started = Instant::now();
        while started.elapsed() < RETURN_WAIT {
            match self.enter() {
                Ok(found) => return Some(found),
                Err(NoLink::Refused(_)) => return None,
                Err(_) => thread::sleep(TRY_EVERY),
            }
        }
        None
    }
}

impl AsFd for Link {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.wire.stream.as_fd()
    }
}
