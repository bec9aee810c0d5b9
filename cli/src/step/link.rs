//! The conversation with one node of a step, which outlives the connections that carry it.
//!
//! Both sides count the messages that they have handled, and acknowledge that count from time to time. Each side keeps
//! what it has sent until it is acknowledged. A new connection begins with an exchange of the counts, and each side
//! then resends what the other lacks.
//!
//! There are three reasons for a new connection:
//!
//! - A remote connection broke. The same node is tried for [`RECONNECT_TIMEOUT`]. A local connection does not break by
//!   accident, so its end means that the node is lost.
//! - The job is being saved, and this process runs inside it. The link stays closed until the save is over or the job
//!   has been restored, and then connects to the node on which this process finds itself.
//! - The job is being saved, and this process runs outside it. [`follow`] finds the job's next node, without a time
//!   limit.
//!
//! Connecting can block, so it happens on a thread whose result [`Link::poll_reconnect`] collects.

use std::fs;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::thread;
use std::time::{Duration, Instant};

use gpun_proto::pb::{StepHello, StepNode, ToStep, from_step::Message as FromNode, to_step::Message as ToNode};
use gpun_proto::pb::{X11Message, x11_message::Event};
use gpun_proto::resend::{Inbox, ResendBuffer};
use gpun_proto::step::{NODE_NAME_FILE, SAVING_MARKER_FILE, frame};

pub(crate) use super::wire::ConnectError;
use super::{
    follow::{self, YieldStage},
    wire::Wire,
};
use crate::out::complain;

/// How long an unreachable node is tried before it counts as lost. The node waits for its client equally long.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The user is told of an outage that lasts longer than this.
const OUTAGE_NOTICE_DELAY: Duration = Duration::from_secs(1);

/// A reliable channel to the tasks on one node.
pub(crate) struct Link {
    /// The node's name, which changes when the job moves.
    pub node: String,
    /// The ranks of the step's tasks on the node.
    pub tasks: Vec<u32>,
    /// Whether outages are hidden from the user.
    pub is_silent: bool,
    /// Set from when the step's session gives way until the link is open again.
    pub(super) yield_stage: Option<YieldStage>,
    wire: Wire,
    resend_buffer: ResendBuffer,
    inbox: Inbox,
    /// The payload size of the message that the caller is handling. It is counted when the next one is requested.
    unacknowledged_bytes: Option<usize>,
    endpoint: Endpoint,
    state: LinkState,
}

/// Everything that is needed to connect to the step again.
#[derive(Clone)]
pub(super) struct Endpoint {
    cluster_dir: PathBuf,
    pub node: StepNode,
    pub hello: StepHello,
}

/// A new connection that a node has accepted.
pub(super) struct Reconnection {
    wire: Wire,
    /// How many of the client's messages the node has handled.
    acknowledged: u64,
    node: StepNode,
}

/// A message from the thread that looks for the step. The thread closes its channel if the search fails.
pub(super) enum SearchUpdate {
    /// The job waits for a node.
    JobWaits,
    Yields(YieldStage),
    Connected(Box<Reconnection>),
}

/// The result of [`Link::poll_reconnect`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReconnectEvent {
    /// Nothing has happened that the session must report.
    Nothing,
    /// The job has left its node and waits for another. This is returned once for each move.
    JobWaits,
    /// The link is open again, after the job has waited or on another node.
    Moved,
    /// The link cannot be restored.
    Lost,
}

enum LinkState {
    Open,
    /// The connection broke. The messages that had arrived are still handled.
    Broken,
    /// The connection was closed at the node's request, because the job is being saved.
    ClosedForSave {
        /// Whether this process runs in that job.
        is_inside_job: bool,
    },
    /// A thread looks for the step on whichever node its job continues.
    Following {
        has_waited: bool,
        updates: Receiver<SearchUpdate>,
    },
    /// A thread tries to connect to a known node.
    Reconnecting {
        /// The time from which [`OUTAGE_NOTICE_DELAY`] is counted.
        since: Instant,
        is_reported: bool,
        updates: Receiver<SearchUpdate>,
    },
    /// The node has sent its last message.
    Finished,
}

impl Link {
    /// Connects to a node and sends the greeting. Call [`Link::wait_until_accepted`] next.
    pub(crate) fn connect(
        cluster_dir: &Path,
        node: &StepNode,
        tasks: &[u32],
        hello: &StepHello,
    ) -> Result<Self, ConnectError> {
        Ok(Self {
            node: node.name.clone(),
            tasks: tasks.to_vec(),
            is_silent: false,
            yield_stage: None,
            wire: Wire::connect(cluster_dir, node, hello)?,
            resend_buffer: ResendBuffer::default(),
            inbox: Inbox::default(),
            unacknowledged_bytes: None,
            endpoint: Endpoint { cluster_dir: cluster_dir.to_owned(), node: node.clone(), hello: hello.clone() },
            state: LinkState::Open,
        })
    }

    /// Connects to a node and waits until it accepts. Retries for `timeout` while the node is busy or closes at once.
    pub(crate) fn connect_with_retries(
        timeout: Duration,
        cluster_dir: &Path,
        node: &StepNode,
        tasks: &[u32],
        hello: &StepHello,
    ) -> Result<Self, ConnectError> {
        let started = Instant::now();
        loop {
            match Self::connect(cluster_dir, node, tasks, hello).and_then(Self::wait_until_accepted) {
                Err(ConnectError::Busy(_) | ConnectError::Closed) if started.elapsed() < timeout => {
                    thread::sleep(RETRY_INTERVAL)
                }
                result => return result,
            }
        }
    }

    /// Waits for the node's answer to the greeting.
    pub(crate) fn wait_until_accepted(mut self) -> Result<Self, ConnectError> {
        self.wire.wait_until_accepted()?;
        if !self.wire.ranks.is_empty() {
            self.tasks = std::mem::take(&mut self.wire.ranks);
        }
        // A later connection continues the output, and must not repeat any.
        self.endpoint.hello.wants_recent_output = false;
        #[expect(clippy::let_underscore_must_use, reason = "this cannot fail, because nothing has been sent yet")]
        let _ = self.resend_buffer.begin(Vec::new(), 0, self.wire.outgoing_seal());
        Ok(self)
    }

    /// Returns the prefix of the lines that are printed in the node's name.
    pub(crate) fn signature(&self) -> &str {
        &self.endpoint.node.signature
    }

    /// Returns the ids of the job and of the step.
    pub(super) fn step_id(&self) -> (u32, u32) {
        (self.endpoint.hello.job_id, self.endpoint.hello.step)
    }

    /// Sends a message, or queues it while the link is not open. Only a local connection can return an error.
    pub(crate) fn send(&mut self, message: ToNode) -> io::Result<()> {
        self.resend_buffer.say(frame(&ToStep { message: Some(message) }));
        self.flush()
    }

    fn flush(&mut self) -> io::Result<()> {
        while self.is_open() && !self.resend_buffer.rest().is_empty() {
            match (&self.wire.stream).write(self.resend_buffer.rest()) {
                Ok(bytes) => self.resend_buffer.wrote(bytes),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) if self.wire.is_remote => self.state = LinkState::Broken,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns the next message that has already been read from the socket.
    ///
    /// The call also marks the previous message as handled, after which the node will not resend it.
    pub(crate) fn next_received(&mut self) -> io::Result<Option<FromNode>> {
        let mut count_to_acknowledge = self.unacknowledged_bytes.take().and_then(|bytes| self.inbox.took(bytes));
        let message = loop {
            match self.wire.next_received()? {
                Some(FromNode::Heard(count)) => self.resend_buffer.heard(count).map_err(io::Error::other)?,
                other => break other,
            }
        };
        match &message {
            // These are the last messages on a connection, so they are acknowledged at once.
            Some(FromNode::Done(_) | FromNode::Refused(_) | FromNode::Leave(_)) => {
                self.inbox.took(0);
                count_to_acknowledge = Some(self.inbox.tell());
            }
            Some(FromNode::Output(piece) | FromNode::Error(piece)) => {
                self.unacknowledged_bytes = Some(piece.bytes.len())
            }
            Some(FromNode::X11(X11Message { event: Some(Event::Data(bytes)), .. })) => {
                self.unacknowledged_bytes = Some(bytes.len())
            }
            Some(_) => self.unacknowledged_bytes = Some(0),
            None => {}
        }
        if let Some(count) = count_to_acknowledge {
            self.resend_buffer.say_aside(frame(&ToStep { message: Some(ToNode::Heard(count)) }));
            #[expect(clippy::let_underscore_must_use, reason = "a node that has gone is noticed when the link is read")]
            let _ = self.flush();
        }
        match message {
            Some(FromNode::Done(_) | FromNode::Refused(_)) => self.state = LinkState::Finished,
            Some(FromNode::Leave(_)) => {
                // The marker must be checked first: once the socket is closed, this process may be saved with the job.
                self.state = LinkState::ClosedForSave { is_inside_job: Path::new(SAVING_MARKER_FILE).exists() };
                self.wire.close()?;
            }
            _ => {}
        }
        Ok(message)
    }

    /// Reads from the socket once. Returns `false` if the node is lost for good.
    pub(crate) fn read(&mut self) -> io::Result<bool> {
        if !self.is_open() {
            return Ok(true);
        }
        match self.wire.read() {
            Ok(true) => Ok(true),
            Ok(false) | Err(_) if self.wire.is_remote => {
                self.state = LinkState::Broken;
                Ok(true)
            }
            Err(error) if error.kind() != io::ErrorKind::ConnectionReset => Err(error),
            Ok(false) | Err(_) => Ok(false),
        }
    }

    /// Returns whether the link has a socket that can be polled.
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.state, LinkState::Open | LinkState::Finished)
    }

    /// Returns whether the step's job is being moved while this process is outside it.
    pub(crate) fn is_following(&self) -> bool {
        matches!(self.state, LinkState::Following { .. })
    }

    /// Starts or continues the replacement of a broken or closed connection, without waiting for it.
    pub(crate) fn poll_reconnect(&mut self) -> ReconnectEvent {
        match &mut self.state {
            LinkState::Open | LinkState::Finished => {}
            LinkState::Broken => self.start_reconnecting(Instant::now()),
            LinkState::ClosedForSave { is_inside_job: true } => self.reconnect_after_save(),
            LinkState::ClosedForSave { is_inside_job: false } => self.start_following(),
            LinkState::Following { has_waited, updates } => match updates.try_recv() {
                Ok(SearchUpdate::Yields(stage)) => self.yield_stage = Some(stage),
                Ok(SearchUpdate::JobWaits) if !*has_waited => {
                    *has_waited = true;
                    return ReconnectEvent::JobWaits;
                }
                Ok(SearchUpdate::Connected(reconnection)) => {
                    let has_moved = *has_waited || reconnection.node.name != self.node;
                    let event = if has_moved { ReconnectEvent::Moved } else { ReconnectEvent::Nothing };
                    return self.resume(*reconnection, event);
                }
                Ok(SearchUpdate::JobWaits) | Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => return ReconnectEvent::Lost,
            },
            LinkState::Reconnecting { since, is_reported, updates } => match updates.try_recv() {
                Ok(SearchUpdate::Connected(reconnection)) => {
                    if *is_reported {
                        complain(&format!("srun: {}: connected again", self.node));
                    }
                    return self.resume(*reconnection, ReconnectEvent::Nothing);
                }
                Err(TryRecvError::Disconnected) => return ReconnectEvent::Lost,
                Ok(SearchUpdate::JobWaits | SearchUpdate::Yields(_)) | Err(TryRecvError::Empty) => {
                    if !*is_reported && !self.is_silent && since.elapsed() > OUTAGE_NOTICE_DELAY {
                        *is_reported = true;
                        complain(&format!(
                            "srun: {}: the connection broke; the tasks keep running while srun reconnects",
                            self.node
                        ));
                    }
                }
            },
        }
        ReconnectEvent::Nothing
    }

    /// Starts to reconnect from inside a job, unless the job is still being saved.
    fn reconnect_after_save(&mut self) {
        if Path::new(SAVING_MARKER_FILE).exists() {
            return;
        }
        // The job, and this process with it, may have been restored on another node.
        if let Ok(name) = fs::read_to_string(NODE_NAME_FILE) {
            self.endpoint.node.signature = signature_after_move(self.signature(), &name);
            self.endpoint.node.name = name.clone();
            self.node = name;
        }
        // This outage is expected. A start time in the future keeps it from being reported.
        self.start_reconnecting(Instant::now() + RECONNECT_TIMEOUT);
    }

    fn start_reconnecting(&mut self, since: Instant) {
        let (sender, updates) = channel();
        let endpoint = self.endpoint_for_resuming();
        thread::spawn(move || {
            if let Some(reconnection) = endpoint.connect_with_retries() {
                #[expect(clippy::let_underscore_must_use, reason = "the receiver has stopped waiting")]
                let _ = sender.send(SearchUpdate::Connected(reconnection));
            }
        });
        self.state = LinkState::Reconnecting { since, is_reported: false, updates };
    }

    fn start_following(&mut self) {
        let (sender, updates) = channel();
        let endpoint = self.endpoint_for_resuming();
        thread::spawn(move || follow::follow_step(endpoint, &sender));
        self.state = LinkState::Following { has_waited: false, updates };
    }

    /// Returns the endpoint with a greeting that says how many of the node's messages have been handled.
    fn endpoint_for_resuming(&mut self) -> Endpoint {
        let mut endpoint = self.endpoint.clone();
        endpoint.hello.heard = self.inbox.tell();
        endpoint
    }

    /// Switches to a new connection and resends what the node lacks. Returns `event`, or `Lost` if that fails.
    fn resume(&mut self, reconnection: Reconnection, event: ReconnectEvent) -> ReconnectEvent {
        let Reconnection { wire, acknowledged, node } = reconnection;
        self.wire = wire;
        self.yield_stage = None;
        self.state = LinkState::Open;
        self.node = node.name.clone();
        self.endpoint.node = node;
        if self.endpoint.hello.attach {
            // For an attached client, each connection is a conversation of its own.
            self.resend_buffer = ResendBuffer::default();
            self.inbox = Inbox::default();
        }
        if self.resend_buffer.begin(Vec::new(), acknowledged, self.wire.outgoing_seal()).is_err()
            || self.flush().is_err()
        {
            return ReconnectEvent::Lost;
        }
        event
    }

    /// Waits, at most until `deadline`, for the node to close the connection. It does so once the step's end is
    /// recorded.
    pub(crate) fn wait_closed(&mut self, deadline: Instant) {
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() || self.wire.stream.set_read_timeout(Some(remaining)).is_err() {
                return;
            }
            if !matches!(self.wire.read(), Ok(true)) {
                return;
            }
        }
    }
}

impl AsFd for Link {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.wire.stream.as_fd()
    }
}

impl Endpoint {
    /// Makes one attempt to connect.
    pub(super) fn connect(&self) -> Result<Box<Reconnection>, ConnectError> {
        let mut wire = Wire::connect(&self.cluster_dir, &self.node, &self.hello)?;
        let acknowledged = wire.wait_until_accepted()?;
        Ok(Box::new(Reconnection { wire, acknowledged, node: self.node.clone() }))
    }

    /// Tries to connect for [`RECONNECT_TIMEOUT`]. Returns `None` after that time, or when the node refuses.
    fn connect_with_retries(&self) -> Option<Box<Reconnection>> {
        let started = Instant::now();
        while started.elapsed() < RECONNECT_TIMEOUT {
            match self.connect() {
                Ok(reconnection) => return Some(reconnection),
                Err(ConnectError::Refused(_)) => return None,
                Err(_) => thread::sleep(RETRY_INTERVAL),
            }
        }
        None
    }
}

/// Returns the prefix of a new node's lines. It names the node only if the old one's did.
fn signature_after_move(old: &str, node: &str) -> String {
    match old.split_once('-') {
        Some((program, _)) => format!("{program}-{node}"),
        None => old.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_signature_follows_a_move() {
        assert_eq!(signature_after_move("slurmstepd-gpu-1", "n2"), "slurmstepd-n2");
        assert_eq!(signature_after_move("slurmstepd", "n2"), "slurmstepd");
    }
}
