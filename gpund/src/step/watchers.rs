//! Serves those who watch a step besides its srun, with `sattach`.
//!
//! A watcher that does not keep up is disconnected. When the job is saved, watchers leave as srun does, and the
//! messages that they miss are kept until they are back. A new watcher first receives the recent output.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use gpun_host::log::Discard as _;
use gpun_proto::encryption::{Seal, Session, Side};
use gpun_proto::pb::{
    FromStep, StepLeave, StepReady, ToStep, from_step::Message as ToSrun, to_step::Message as FromSrun,
};
use gpun_proto::step::{FrameReader, PIECE_BYTES, frame};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// The most frames that may wait for one watcher. Each holds at most one piece, so this is about a megabyte.
const WAITING_MAX: usize = 16;

const WATCHERS_MAX: usize = 16;

/// How long missed messages are kept after the step has continued.
const MISSED_KEPT_FOR: Duration = Duration::from_secs(30);

/// If the missed messages exceed this size, all of them are dropped.
const MISSED_BYTES_MAX: usize = 1 << 20;

/// A frame counts as at least this size, which also bounds the number of missed frames.
const FRAME_COST_MIN: usize = 256;

/// The most output that is kept for new watchers, in bytes of frames. Each frame counts as at least [`FRAME_COST_MIN`].
const RECENT_BYTES_MAX: usize = 2 * PIECE_BYTES;

/// The last frames of the tasks' output, without a gap.
#[derive(Default)]
struct RecentOutput {
    frames: VecDeque<Vec<u8>>,
    bytes: usize,
}

impl RecentOutput {
    fn push(&mut self, frame: Vec<u8>) {
        self.bytes += frame.len().max(FRAME_COST_MIN);
        self.frames.push_back(frame);
        while self.bytes > RECENT_BYTES_MAX
            && let Some(oldest) = self.frames.pop_front()
        {
            self.bytes -= oldest.len().max(FRAME_COST_MIN);
        }
    }
}

/// The frames that were sent since the watchers were asked to leave.
struct MissedFrames {
    frames: Vec<Vec<u8>>,
    /// The time at which the step continued. `None` means that it is still paused.
    resumed: Option<Instant>,
}

/// The watchers of a step.
pub(crate) struct Watchers {
    /// The queue of frames for each watcher.
    list: Vec<Sender<Vec<u8>>>,
    missed: Option<MissedFrames>,
    recent: RecentOutput,
    /// The ranks of the step's tasks on this node.
    ranks: Vec<u32>,
    to_step: Sender<FromSrun>,
}

impl Watchers {
    /// Creates an empty set of watchers, whose messages will go to `to_step`.
    pub(crate) fn new(to_step: Sender<FromSrun>) -> Self {
        Self { list: Vec::new(), missed: None, recent: RecentOutput::default(), ranks: Vec::new(), to_step }
    }

    /// Sets the ranks that each watcher is told when it joins.
    pub(super) fn of_tasks(self, ranks: Vec<u32>) -> Self {
        Self { ranks, ..self }
    }

    /// Keeps frames for the watchers of a restored step. `missed` is what [`Watchers::missed`] returned at the dump.
    #[must_use]
    pub(crate) fn expecting(self, missed: Option<Vec<Vec<u8>>>) -> Self {
        Self { missed: missed.map(|frames| MissedFrames { frames, resumed: Some(Instant::now()) }), ..self }
    }

    /// Asks the watchers to disconnect, and to look for the step again.
    pub(crate) fn leave(&mut self) {
        self.list.retain(|watcher| !watcher.is_closed());
        self.missed =
            if self.list.is_empty() { None } else { Some(MissedFrames { frames: Vec::new(), resumed: None }) };
        let leave = frame(&FromStep { message: Some(ToSrun::Leave(StepLeave {})) });
        for watcher in self.list.drain(..) {
            watcher.try_send(leave.clone()).log_err();
        }
    }

    /// Notes that the step continues on this node, which starts the time in which watchers have to come back.
    pub(crate) fn expect_back(&mut self) {
        if let Some(missed) = &mut self.missed {
            missed.resumed = Some(Instant::now());
        }
    }

    /// Returns the frames that were sent since the watchers left, or `None` if no watcher is expected back.
    pub(crate) fn missed(&mut self) -> Option<&mut Vec<Vec<u8>>> {
        if self.missed.as_ref()?.resumed.is_some_and(|resumed| resumed.elapsed() > MISSED_KEPT_FOR) {
            self.missed = None;
        }
        self.missed.as_mut().map(|missed| &mut missed.frames)
    }

    /// Adds a watcher, unless there are too many. It receives the missed frames, and everything from now on.
    pub(crate) fn join(&mut self, stream: UnixStream, session: Option<Session>) {
        let missed = self.missed().cloned().unwrap_or_default();
        self.admit(stream, session, missed);
    }

    /// Works like [`Watchers::join`], but the watcher receives the recent output instead of the missed frames.
    pub(super) fn join_anew(&mut self, stream: UnixStream, session: Option<Session>) {
        let recent = self.recent.frames.iter().cloned().collect();
        self.admit(stream, session, recent);
    }

    fn admit(&mut self, stream: UnixStream, session: Option<Session>, backlog: Vec<Vec<u8>>) {
        self.list.retain(|watcher| !watcher.is_closed());
        if self.list.len() >= WATCHERS_MAX {
            return;
        }
        // The channel has room for all that is sent here.
        let (watcher, queue) = channel(WAITING_MAX + backlog.len());
        let ready = StepReady { heard: 0, tasks: self.ranks.clone(), forwards_x11: false };
        watcher.try_send(frame(&FromStep { message: Some(ToSrun::Ready(ready)) })).log_err();
        for frame in backlog {
            watcher.try_send(frame).log_err();
        }
        self.list.push(watcher);
        tokio::spawn(serve_watcher(stream, session, queue, self.to_step.clone()));
    }

    /// Sends a message to all watchers, and drops those whose queue is full.
    pub(crate) fn tell(&mut self, message: &FromStep) {
        if matches!(message.message, Some(ToSrun::Output(_) | ToSrun::Error(_))) {
            self.recent.push(frame(message));
        }
        if let Some(missed) = self.missed() {
            missed.push(frame(message));
            if missed.iter().map(|frame| frame.len().max(FRAME_COST_MIN)).sum::<usize>() > MISSED_BYTES_MAX {
                self.missed = None;
            }
        }
        if !self.list.is_empty() {
            let bytes = frame(message);
            self.list.retain(|watcher| watcher.try_send(bytes.clone()).is_ok());
        }
    }
}

/// Sends the frames in `queue` to one watcher, and passes on its keys, signals and window sizes.
async fn serve_watcher(
    mut stream: UnixStream,
    session: Option<Session>,
    mut queue: Receiver<Vec<u8>>,
    to_step: Sender<FromSrun>,
) {
    let mut frames = FrameReader::default();
    frames.open_with(session.and_then(|key| key.seal(Side::Client)));
    // The first frame, which admits the watcher, is not encrypted.
    let mut seal: Option<Seal> = None;
    let mut buffer = vec![0; PIECE_BYTES];
    let (mut reader, mut writer) = stream.split();
    loop {
        tokio::select! {
            bytes = queue.recv() => {
                let Some(mut bytes) = bytes else { return };
                match &mut seal {
                    Some(seal) => seal.close(&mut bytes),
                    None => seal = session.and_then(|key| key.seal(Side::Step)),
                }
                if writer.write_all(&bytes).await.is_err() {
                    return;
                }
            }
            read = reader.read(&mut buffer) => {
                let Ok(length @ 1..) = read else { return };
                frames.push(&buffer[..length]);
            }
        }
        // A watcher has no reason to send large frames, because keys come in small pieces.
        if frames.waiting() > 2 * PIECE_BYTES {
            return;
        }
        while let Ok(Some(ToStep { message: Some(message) })) = frames.next_message() {
            // Only srun may start tasks and end their input.
            let is_allowed = matches!(message, FromSrun::Input(_) | FromSrun::Signal(_) | FromSrun::Resize(_));
            if is_allowed && to_step.send(message).await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use gpun_proto::pb::TaskBytes;

    use super::*;

    #[tokio::test]
    async fn a_new_watcher_gets_the_ranks_and_the_end_of_the_output() {
        let (to_step, _received) = channel(4);
        let mut watchers = Watchers::new(to_step).of_tasks(vec![0, 2]);
        let output = |number: usize| ToSrun::Output(TaskBytes { task: 2, bytes: number.to_string().into_bytes() });
        let kept = RECENT_BYTES_MAX / FRAME_COST_MIN;
        for number in 0..kept + 5 {
            watchers.tell(&FromStep { message: Some(output(number)) });
            watchers.tell(&FromStep { message: Some(ToSrun::InputTaken(2)) });
        }
        let (mut here, there) = UnixStream::pair().unwrap();
        watchers.join_anew(there, None);
        drop(watchers);

        let mut bytes = Vec::new();
        here.read_to_end(&mut bytes).await.unwrap();
        let mut frames = FrameReader::default();
        frames.push(&bytes);
        let mut heard = Vec::new();
        while let Some(FromStep { message }) = frames.next_message().unwrap() {
            heard.extend(message);
        }
        let mut expected = vec![ToSrun::Ready(StepReady { heard: 0, tasks: vec![0, 2], forwards_x11: false })];
        expected.extend((5..kept + 5).map(output));
        assert_eq!(heard, expected);
    }

    #[tokio::test]
    async fn a_watcher_hears_what_comes_and_may_be_left_behind() {
        let (to_step, mut received) = channel(4);
        let mut watchers = Watchers::new(to_step);
        let (mut here, there) = UnixStream::pair().unwrap();
        watchers.tell(&FromStep::default());
        watchers.join(there, None);
        let piece = TaskBytes { task: 1, bytes: vec![7; PIECE_BYTES] };
        let message = FromStep { message: Some(ToSrun::Output(piece.clone())) };
        watchers.tell(&message);
        let mut frames = FrameReader::default();
        let mut heard: Vec<FromStep> = Vec::new();
        while heard.len() < 2 {
            let mut buffer = vec![0; PIECE_BYTES];
            let read = here.read(&mut buffer).await.unwrap();
            frames.push(&buffer[..read]);
            while let Some(message) = frames.next_message().unwrap() {
                heard.push(message);
            }
        }
        assert_eq!(heard[1], message);
        for message in [FromSrun::InputEnd(1), FromSrun::Input(piece)] {
            here.write_all(&frame(&ToStep { message: Some(message) })).await.unwrap();
        }
        assert!(matches!(received.recv().await, Some(FromSrun::Input(_))), "the end of input is srun's to say");
        for _ in 0..200 {
            watchers.tell(&message);
            tokio::task::yield_now().await;
        }
        assert!(watchers.list.is_empty(), "it does not read");
    }
}
