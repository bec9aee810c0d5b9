//! A reliable link between a step's process and srun, which outlives the connections that carry it (ADR 0006).
//!
//! Both sides count the messages that they have received, and acknowledge them. Messages that srun has not acknowledged
//! are kept, and are sent again when it reconnects.

use std::io::{self, ErrorKind};
use std::time::Duration;

use gpun_proto::encryption::{Session, Side};
use gpun_proto::pb::from_step::Message as ToSrun;
use gpun_proto::pb::to_step::Message as FromSrun;
use gpun_proto::pb::{FromStep, StepLeave, StepReady, ToStep, X11Message, x11_message::Event};
use gpun_proto::resend::{Inbox, ResendBuffer};
use gpun_proto::step::{FrameReader, PIECE_BYTES, frame, is_remote};
use tokio::io::{Interest, Ready};
use tokio::net::UnixStream;
use tokio::time::{Instant, timeout_at};

use super::away::{DumperConnection, SavedStep};
use super::handover::{Handover, HandoverSocket};

/// How long srun may take to reconnect after its machine has fallen silent. srun keeps trying for the same time.
const SILENCE_WAIT: Duration = Duration::from_secs(60);

/// How long srun may take to reconnect after its machine has reset the connection. That happens when the network
/// breaks, but also when srun is killed while data is on its way to it.
const RESET_WAIT: Duration = Duration::from_secs(10);

/// An event on a [`SrunLink`].
pub enum SrunEvent {
    /// srun has sent a message.
    Heard(FromSrun),
    /// srun has acknowledged messages, so there may be room for more.
    Room,
    /// A watcher has connected, with this key.
    Joined(UnixStream, Option<Session>),
    /// A watcher has connected for the first time, with this key, and wants the recent output.
    JoinedAnew(UnixStream, Option<Session>),
    /// The job is about to be saved.
    Dumper(DumperConnection),
    /// srun has disconnected after [`SrunLink::leave`], and will be back.
    Left,
    /// srun has disconnected for good, or has broken the protocol.
    Gone,
}

/// The state of the connection after a read.
enum ConnectionState {
    Open,
    Closed,
}

/// The step's side of the link to srun.
pub struct SrunLink {
    stream: Option<UnixStream>,
    frames: FrameReader,
    resend_buffer: ResendBuffer,
    inbox: Inbox,
    /// While there is no connection, the time at which srun counts as gone.
    reconnect_deadline: Instant,
    handovers: HandoverSocket,
    /// True from when srun is asked to disconnect until it does.
    is_leaving: bool,
}

impl SrunLink {
    /// Starts a link on the connection of an srun that has been authenticated.
    pub fn new(stream: UnixStream, session: Option<Session>, handovers: HandoverSocket) -> Self {
        let mut link = Self {
            stream: None,
            frames: FrameReader::default(),
            resend_buffer: ResendBuffer::default(),
            inbox: Inbox::default(),
            reconnect_deadline: Instant::now(),
            handovers,
            is_leaving: false,
        };
        link.connect(0, stream, session);
        link
    }

    /// Restores a saved link, which waits for srun to reconnect.
    pub fn again(saved: &SavedStep, handovers: HandoverSocket) -> Self {
        Self {
            stream: None,
            frames: FrameReader::default(),
            resend_buffer: ResendBuffer::again(saved.heard, saved.unheard.clone()),
            inbox: Inbox::again(saved.taken),
            reconnect_deadline: Instant::now() + SILENCE_WAIT,
            handovers,
            is_leaving: false,
        }
    }

    /// Stores the counters of both sides and the unacknowledged messages in `saved`.
    pub fn save(&mut self, saved: &mut SavedStep) {
        (saved.heard, saved.unheard) = self.resend_buffer.left();
        saved.taken = self.inbox.tell();
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.stream.is_some()
    }

    /// Asks srun to disconnect, and to come back later.
    pub fn leave(&mut self) {
        self.say(&FromStep { message: Some(ToSrun::Leave(StepLeave {})) });
        self.is_leaving = true;
    }

    /// Restarts the time in which srun has to reconnect.
    pub(crate) fn expect_back(&mut self) {
        self.reconnect_deadline = Instant::now() + SILENCE_WAIT;
    }

    /// Queues a message, which [`SrunLink::turn`] sends.
    pub(crate) fn say(&mut self, message: &FromStep) {
        self.resend_buffer.say(frame(message));
    }

    /// Returns false while too much is unacknowledged. Messages that can wait should then be held back.
    pub(crate) fn has_room(&self) -> bool {
        self.resend_buffer.has_room()
    }

    /// Returns true if srun has acknowledged every message.
    pub(crate) fn is_heard(&self) -> bool {
        self.resend_buffer.is_heard()
    }

    /// Sends queued messages to srun until an event occurs. The future can be dropped at any time without a loss.
    pub async fn turn(&mut self) -> SrunEvent {
        loop {
            if let Some(event) = self.next_received() {
                return event;
            }
            if let Some(event) = self.wait_for_io().await {
                return event;
            }
        }
    }

    /// Decodes the next message that has arrived, if there is a complete one.
    fn next_received(&mut self) -> Option<SrunEvent> {
        let message = match self.frames.next_message::<ToStep>() {
            Ok(None) => return None,
            Ok(Some(ToStep { message: Some(message) })) => message,
            Ok(Some(_)) | Err(_) => return Some(SrunEvent::Gone),
        };
        if let FromSrun::Heard(count) = message {
            return Some(if self.resend_buffer.heard(count).is_ok() { SrunEvent::Room } else { SrunEvent::Gone });
        }
        let input_bytes = match &message {
            FromSrun::Input(piece) => piece.bytes.len(),
            FromSrun::X11(X11Message { event: Some(Event::Data(bytes)), .. }) => bytes.len(),
            _ => 0,
        };
        if let Some(count) = self.inbox.took(input_bytes) {
            self.resend_buffer.say_aside(frame(&FromStep { message: Some(ToSrun::Heard(count)) }));
        }
        Some(SrunEvent::Heard(message))
    }

    /// Waits for a new connection, or until the present one is ready, and then transfers what it can.
    async fn wait_for_io(&mut self) -> Option<SrunEvent> {
        let Some(stream) = &self.stream else {
            return match timeout_at(self.reconnect_deadline, self.handovers.next()).await {
                Ok(handover) => self.on_handover(handover),
                Err(_) => Some(SrunEvent::Gone),
            };
        };
        let has_output = !self.resend_buffer.rest().is_empty();
        let interest = if has_output { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE };
        let ready = tokio::select! {
            ready = stream.ready(interest) => ready,
            // An srun that was asked to leave may be back before its disconnection is noticed.
            handover = self.handovers.next(), if !self.is_leaving => return self.on_handover(handover),
        };
        match ready.and_then(|ready| transfer(stream, ready, &mut self.resend_buffer, &mut self.frames)) {
            Ok(ConnectionState::Open) => None,
            Ok(ConnectionState::Closed) | Err(_) if self.is_leaving => {
                self.stream = None;
                self.is_leaving = false;
                self.expect_back();
                Some(SrunEvent::Left)
            }
            Err(error) if is_remote(stream) => {
                let is_reset = matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe);
                self.reconnect_deadline = Instant::now() + if is_reset { RESET_WAIT } else { SILENCE_WAIT };
                self.stream = None;
                None
            }
            // srun closes the connection in order when it exits, and a local connection breaks for no other reason.
            Ok(ConnectionState::Closed) | Err(_) => Some(SrunEvent::Gone),
        }
    }

    fn on_handover(&mut self, handover: Handover) -> Option<SrunEvent> {
        match handover {
            Handover::Dumper(stream) => Some(SrunEvent::Dumper(DumperConnection(stream))),
            Handover::Back(hello, stream) if hello.attach && hello.wants_recent_output => {
                Some(SrunEvent::JoinedAnew(stream, Session::read(&hello.random)))
            }
            Handover::Back(hello, stream) if hello.attach => {
                Some(SrunEvent::Joined(stream, Session::read(&hello.random)))
            }
            Handover::Back(hello, stream) => {
                self.connect(hello.heard, stream, Session::read(&hello.random));
                None
            }
        }
    }

    /// Switches to a new connection from an srun that has received `heard` messages. The connection is dropped if srun
    /// lacks messages that are no longer kept.
    fn connect(&mut self, heard: u64, stream: UnixStream, session: Option<Session>) {
        let ready = StepReady { heard: self.inbox.tell(), tasks: Vec::new(), forwards_x11: true };
        let ready = frame(&FromStep { message: Some(ToSrun::Ready(ready)) });
        if self.resend_buffer.begin(ready, heard, session.and_then(|key| key.seal(Side::Step))).is_ok() {
            self.frames = FrameReader::default();
            self.frames.open_with(session.and_then(|key| key.seal(Side::Client)));
            self.stream = Some(stream);
            self.is_leaving = false;
        }
    }
}

/// Writes from `resend` and reads into `frames`, as far as that is possible without waiting.
fn transfer(
    stream: &UnixStream,
    ready: Ready,
    resend_buffer: &mut ResendBuffer,
    frames: &mut FrameReader,
) -> io::Result<ConnectionState> {
    let mut write_error = None;
    if ready.is_writable() && !resend_buffer.rest().is_empty() {
        match stream.try_write(resend_buffer.rest()) {
            Ok(length) => resend_buffer.wrote(length),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => write_error = Some(error),
        }
    }
    let mut buffer = vec![0; PIECE_BYTES];
    let read = stream.try_read(&mut buffer);
    // Bytes that srun sent before the connection broke are still read.
    if let Ok(length @ 1..) = read {
        frames.push(&buffer[..length]);
        return Ok(ConnectionState::Open);
    }
    // Only the first call on a broken connection learns the cause. The next one sees an ordinary end.
    if let Some(error) = write_error {
        return Err(error);
    }
    match read {
        Ok(_) => Ok(ConnectionState::Closed),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(ConnectionState::Open),
        Err(error) => Err(error),
    }
}
