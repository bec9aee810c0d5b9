//! The conversation of a step's process with srun. It outlives its connections: what srun may lack is kept, and said again when it
//! comes back.

use std::io;
use std::time::Duration;

use gpun_proto::outbox::{Inbox, Outbox};
use gpun_proto::pb::{FromStep, StepLeave, StepReady, ToStep, from_step::Message as Say, to_step::Message as Heard};
use gpun_proto::seal::{Session, Side};
use gpun_proto::step::{Frames, PIECE_BYTES, frame, is_afar};
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::time::{Instant, timeout_at};

use super::away::{Dumper, Session as Saved};
use super::returns::{Came, Returns};

/// srun may come back for so long after the other machine fell silent. It tries for as long.
const SILENCE_WAIT: Duration = Duration::from_secs(60);

/// The same after the other machine said that nobody is there. It does so for a broken network, and for an srun that was killed
/// while something was on its way to it.
const RESET_WAIT: Duration = Duration::from_secs(10);

/// What happened.
pub enum Turn {
    /// srun says something.
    Heard(Heard),
    /// It has heard something, so there may be room for more.
    Room,
    /// Somebody else wants to look on.
    Joined(UnixStream, Option<Session>),
    /// The job is to be saved.
    Dumper(Dumper),
    /// It closed because it was told to, and will be back.
    Left,
    /// It is gone for good, or speaks no sense.
    Gone,
}

/// The conversation.
pub struct Line {
    stream: Option<UnixStream>,
    frames: Frames,
    outbox: Outbox,
    inbox: Inbox,
    /// While there is no connection: how long one is waited for.
    until: Instant,
    returns: Returns,
    /// It was told to close.
    is_leaving: bool,
}

impl Line {
    /// Begins; srun was let in.
    pub fn new(stream: UnixStream, session: Option<Session>, returns: Returns) -> Self {
        let mut line = Self {
            stream: None,
            frames: Frames::default(),
            outbox: Outbox::default(),
            inbox: Inbox::default(),
            until: Instant::now(),
            returns,
            is_leaving: false,
        };
        line.connect(0, stream, session);
        line
    }

    /// Goes on with one that was saved; srun will be back.
    pub fn again(session: &Saved, returns: Returns) -> Self {
        Self {
            stream: None,
            frames: Frames::default(),
            outbox: Outbox::again(session.heard, session.unheard.clone()),
            inbox: Inbox::again(session.taken),
            until: Instant::now() + SILENCE_WAIT,
            returns,
            is_leaving: false,
        }
    }

    /// Notes in a session how far both sides are.
    pub fn save(&mut self, session: &mut Saved) {
        (session.heard, session.unheard) = self.outbox.left();
        session.taken = self.inbox.tell();
    }

    /// Whether srun is there.
    pub fn is_connected(&self) -> bool {
        self.stream.is_some()
    }

    /// Has srun close, and come back later.
    pub fn leave(&mut self) {
        self.say(&FromStep { message: Some(Say::Leave(StepLeave {})) });
        self.is_leaving = true;
    }

    /// From now on srun is expected.
    pub fn expect_back(&mut self) {
        self.until = Instant::now() + SILENCE_WAIT;
    }

    /// The newest connection counts, if srun has all that is not kept any more.
    fn connect(&mut self, heard: u64, stream: UnixStream, session: Option<Session>) {
        let ready = StepReady { heard: self.inbox.tell() };
        let ready = frame(&FromStep { message: Some(Say::Ready(ready)) });
        if self.outbox.begin(ready, heard, session.and_then(|key| key.seal(Side::Step))).is_ok() {
            self.frames = Frames::default();
            self.frames.open_with(session.and_then(|key| key.seal(Side::Client)));
            (self.stream, self.is_leaving) = (Some(stream), false);
        }
    }

    /// Says something, as soon as srun takes it.
    pub fn say(&mut self, message: &FromStep) {
        self.outbox.say(frame(message));
    }

    /// Whether more may be said that can wait.
    pub fn has_room(&self) -> bool {
        self.outbox.has_room()
    }

    /// Whether srun has dealt with everything.
    pub fn is_heard(&self) -> bool {
        self.outbox.is_heard()
    }

    fn came(&mut self, came: Came) -> Option<Turn> {
        match came {
            Came::Dumper(stream) => Some(Turn::Dumper(Dumper(stream))),
            Came::Back(hello, stream) if hello.attach => Some(Turn::Joined(stream, Session::read(&hello.random))),
            Came::Back(hello, stream) => {
                self.connect(hello.heard, stream, Session::read(&hello.random));
                None
            }
        }
    }

    /// Carries what was said to srun, until something happens. It can be dropped at any moment without a loss.
    pub async fn turn(&mut self) -> Turn {
        loop {
            match self.frames.next_message::<ToStep>() {
                Ok(Some(ToStep { message: Some(Heard::Heard(count)) })) => {
                    return if self.outbox.heard(count).is_ok() { Turn::Room } else { Turn::Gone };
                }
                Ok(Some(ToStep { message: Some(message) })) => {
                    let bytes = if let Heard::Input(piece) = &message { piece.bytes.len() } else { 0 };
                    if let Some(count) = self.inbox.took(bytes) {
                        self.outbox.say_aside(frame(&FromStep { message: Some(Say::Heard(count)) }));
                    }
                    return Turn::Heard(message);
                }
                Ok(Some(_)) => return Turn::Gone,
                Ok(None) => {}
                Err(_) => return Turn::Gone,
            }
            let Some(stream) = &self.stream else {
                let Ok(came) = timeout_at(self.until, self.returns.next()).await else { return Turn::Gone };
                match self.came(came) {
                    Some(turn) => return turn,
                    None => continue,
                }
            };
            let is_writing = !self.outbox.rest().is_empty();
            let interest = if is_writing { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE };
            let ready = tokio::select! {
                ready = stream.ready(interest) => ready,
                // An srun that was told to close may be back before that is noticed.
                came = self.returns.next(), if !self.is_leaving => match self.came(came) {
                    Some(turn) => return turn,
                    None => continue,
                },
            };
            let moved = ready.and_then(|ready| {
                let mut broken = None;
                if ready.is_writable() && is_writing {
                    match stream.try_write(self.outbox.rest()) {
                        Ok(bytes) => self.outbox.wrote(bytes),
                        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                        // What srun said before is still read.
                        Err(error) => broken = Some(error),
                    }
                }
                let mut buffer = vec![0; PIECE_BYTES];
                match stream.try_read(&mut buffer) {
                    Ok(read @ 1..) => {
                        self.frames.push(&buffer[..read]);
                        Ok(true)
                    }
                    Err(error) if broken.is_none() && error.kind() == io::ErrorKind::WouldBlock => Ok(true),
                    // Only the first to ask is told why a connection broke; the next one sees an end.
                    other => broken.map_or(other.map(|_| false), Err),
                }
            });
            match moved {
                Ok(true) => {}
                Ok(false) | Err(_) if self.is_leaving => {
                    (self.stream, self.is_leaving) = (None, false);
                    self.expect_back();
                    return Turn::Left;
                }
                // It closed, as it does when it ends.
                Ok(false) => return Turn::Gone,
                Err(error) if is_afar(stream) => {
                    let is_reset = matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe);
                    self.until = Instant::now() + if is_reset { RESET_WAIT } else { SILENCE_WAIT };
                    self.stream = None;
                }
                Err(_) => return Turn::Gone,
            }
        }
    }
}
