//! Lets a conversation outlive its connections (ADR 0006).
//!
//! The sender keeps each frame in a [`ResendBuffer`] until the receiver acknowledges it. The receiver counts the
//! frames that it has processed in an [`Inbox`], and reports that count from time to time and at the start of each
//! connection. The sender then resends the rest, so every frame is processed once and in order.
//!
//! Frames are kept unencrypted and are sealed only as they are written, because each connection has its own key.

use std::collections::VecDeque;

use crate::{encryption::Seal, step::BadFrame};

/// Unacknowledged bytes at which the sender should hold back everything that can wait.
pub const WINDOW_BYTES: usize = 1 << 20;

/// The receiver acknowledges after this many messages.
const ACK_AFTER_MESSAGES: u64 = 64;

/// The receiver also acknowledges after this many bytes.
const ACK_AFTER_BYTES: usize = WINDOW_BYTES / 4;

/// The sender's side: frames that are not written or not acknowledged yet.
#[derive(Debug, Default)]
pub struct ResendBuffer {
    /// The frames that the receiver may lack, oldest first.
    unacked: VecDeque<Vec<u8>>,
    unacked_bytes: usize,
    /// The number of frames before those, since the conversation began.
    acked: u64,
    /// How many of the unacknowledged frames this connection has begun to write.
    started: usize,
    /// The frame that is being written, and how many of its bytes have been.
    current: Vec<u8>,
    written: usize,
    /// An uncounted frame that is written next.
    aside: Option<Vec<u8>>,
    /// Encrypts the frames of this connection.
    seal: Option<Seal>,
}

impl ResendBuffer {
    /// Restores a resend buffer from the values that [`Self::left`] returned, when a saved job continues with its step.
    pub fn again(acked: u64, unacked: Vec<Vec<u8>>) -> Self {
        let unacked_bytes = unacked.iter().map(Vec::len).sum();
        // The receiver may have processed any of these frames.
        Self { acked, started: unacked.len(), unacked: unacked.into(), unacked_bytes, ..Self::default() }
    }

    /// Returns the number of acknowledged frames and the frames after them, for [`Self::again`].
    pub fn left(&self) -> (u64, Vec<Vec<u8>>) {
        (self.acked, self.unacked.iter().cloned().collect())
    }

    /// Queues a frame that must not be lost.
    pub fn say(&mut self, frame: Vec<u8>) {
        self.unacked_bytes += frame.len();
        self.unacked.push_back(frame);
    }

    /// Queues an uncounted frame for this connection only. It replaces an earlier one whose writing has not begun.
    ///
    /// This is for acknowledgements: they are not acknowledged themselves, and the latest count includes earlier ones.
    pub fn say_aside(&mut self, frame: Vec<u8>) {
        self.aside = Some(frame);
    }

    /// Records that the receiver has processed `count` frames since the conversation began. Fails if fewer were sent.
    pub fn heard(&mut self, count: u64) -> Result<(), BadFrame> {
        let new = count.saturating_sub(self.acked);
        if new > self.started as u64 {
            return Err(BadFrame);
        }
        for frame in self.unacked.drain(..new as usize) {
            self.unacked_bytes -= frame.len();
        }
        self.started -= new as usize;
        self.acked += new;
        Ok(())
    }

    /// Starts a new connection with `greeting`, and continues after the `heard` frames that the receiver has processed.
    /// Everything after the greeting is encrypted with `encryption`, if there is one.
    ///
    /// Fails if the receiver lacks frames that were already discarded, or claims frames that were never sent.
    pub fn begin(&mut self, greeting: Vec<u8>, heard: u64, seal: Option<Seal>) -> Result<(), BadFrame> {
        if heard < self.acked {
            return Err(BadFrame);
        }
        self.heard(heard)?;
        self.started = 0;
        self.current = greeting;
        self.written = 0;
        self.aside = None;
        self.seal = seal;
        Ok(())
    }

    /// Returns the bytes to write next, which are empty if there is nothing to send.
    pub fn rest(&mut self) -> &[u8] {
        if self.written == self.current.len() {
            self.start_next_frame();
        }
        self.current.get(self.written..).unwrap_or_default()
    }

    fn start_next_frame(&mut self) {
        self.written = 0;
        self.current.clear();
        if let Some(aside) = self.aside.take() {
            self.current = aside;
        } else if let Some(next) = self.unacked.get(self.started) {
            self.current.extend_from_slice(next);
            self.started += 1;
        }
        if !self.current.is_empty()
            && let Some(seal) = &mut self.seal
        {
            seal.close(&mut self.current);
        }
    }

    /// Records that the first `bytes` bytes of [`Self::rest`] were written.
    pub fn wrote(&mut self, bytes: usize) {
        self.written = (self.written + bytes).min(self.current.len());
    }

    /// Returns whether the window has room for frames that could also wait.
    pub fn has_room(&self) -> bool {
        self.unacked_bytes < WINDOW_BYTES
    }

    /// Returns whether the receiver has acknowledged everything.
    pub fn is_heard(&self) -> bool {
        self.unacked.is_empty()
    }
}

/// The receiver's side: counts processed messages, and decides when to acknowledge them.
#[derive(Debug, Default)]
pub struct Inbox {
    count: u64,
    acked: u64,
    /// The bytes processed since the last acknowledgement.
    bytes: usize,
}

impl Inbox {
    /// Restores an inbox that has counted and acknowledged `count` messages.
    pub fn again(count: u64) -> Self {
        Self { count, acked: count, bytes: 0 }
    }

    /// Counts a processed message of this size. Returns the count if an acknowledgement is due.
    pub fn took(&mut self, bytes: usize) -> Option<u64> {
        self.count += 1;
        self.bytes += bytes;
        let is_due = self.count - self.acked >= ACK_AFTER_MESSAGES || self.bytes >= ACK_AFTER_BYTES;
        if is_due { Some(self.tell()) } else { None }
    }

    /// Returns the count for an acknowledgement that is sent now.
    pub fn tell(&mut self) -> u64 {
        self.acked = self.count;
        self.bytes = 0;
        self.count
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        encryption::{Session, Side},
        pb::{FromStep, StepReady, TaskBytes, from_step::Message},
        step::{FrameReader, frame},
    };

    fn output(number: u32) -> FromStep {
        let bytes = vec![number as u8; 3 + number as usize];
        FromStep { message: Some(Message::Output(TaskBytes { task: number, bytes })) }
    }

    /// A receiver that collects and counts messages.
    #[derive(Default)]
    struct Reader {
        frames: FrameReader,
        inbox: Inbox,
        got: Vec<FromStep>,
        /// The key of everything after the greeting.
        key: Option<Session>,
    }

    impl Reader {
        fn read(&mut self, bytes: &[u8]) {
            self.frames.push(bytes);
            while let Some(message) = self.frames.next_message::<FromStep>().unwrap() {
                match message.message {
                    Some(Message::Ready(_)) => {
                        self.frames.open_with(self.key.and_then(|key| key.seal(Side::Step)));
                        continue;
                    }
                    Some(Message::Heard(_)) => continue,
                    _ => {}
                }
                self.got.push(message);
                self.inbox.took(1);
            }
        }
    }

    /// Everything arrives once and in order, however writes, acknowledgements and broken connections interleave.
    #[test]
    fn nothing_is_lost_or_heard_twice() {
        let sent: Vec<FromStep> = (0..9).map(output).collect();
        let greeting = || frame(&FromStep { message: Some(Message::Ready(StepReady::default())) });
        for seed in 0..3000_u32 {
            let mut chance = blake3::Hasher::new().update(&seed.to_be_bytes()).finalize_xof();
            let mut resend_buffer = ResendBuffer::default();
            let mut reader = Reader::default();
            let mut to_say = sent.iter();
            // Every other conversation is encrypted, with a new key for each connection.
            let key = |number: u8| if seed % 2 == 0 { Session::read(&[number; 32]) } else { None };
            let seal = |key: Option<Session>| key.and_then(|key| key.seal(Side::Step));
            reader.key = key(0);
            resend_buffer.begin(greeting(), 0, seal(reader.key)).unwrap();
            while reader.got.len() < sent.len() {
                let mut die = [0; 2];
                chance.fill(&mut die);
                let [what, size] = die;
                match what % 8 {
                    0 => {
                        if let Some(message) = to_say.next() {
                            resend_buffer.say(frame(message));
                        }
                    }
                    1 => {
                        resend_buffer.heard(reader.inbox.tell()).unwrap();
                        resend_buffer.say_aside(frame(&FromStep { message: Some(Message::Heard(1)) }));
                    }
                    // The connection breaks, and what was written last is lost.
                    2 => {
                        let lost = resend_buffer.rest().len().min(size.into());
                        resend_buffer.wrote(lost);
                        reader.frames = FrameReader::default();
                        reader.key = key(size);
                        resend_buffer.begin(greeting(), reader.inbox.tell(), seal(reader.key)).unwrap();
                    }
                    _ => {
                        let rest = resend_buffer.rest();
                        let bytes = rest.len().min(size.into());
                        reader.read(&rest[..bytes]);
                        resend_buffer.wrote(bytes);
                    }
                }
            }
            assert_eq!(reader.got, sent, "{seed}");
            resend_buffer.heard(reader.inbox.tell()).unwrap();
            assert!(resend_buffer.is_heard(), "{seed}");
        }
    }

    #[test]
    fn what_was_never_said_was_not_heard() {
        let mut resend_buffer = ResendBuffer::default();
        resend_buffer.say(frame(&output(1)));
        assert_eq!(resend_buffer.heard(1), Err(BadFrame), "nothing is written yet");
        assert!(!resend_buffer.rest().is_empty());
        assert_eq!((resend_buffer.heard(2), resend_buffer.heard(1)), (Err(BadFrame), Ok(())));
        assert_eq!(resend_buffer.begin(Vec::new(), 0, None), Err(BadFrame), "it is not there any more");
    }
}
