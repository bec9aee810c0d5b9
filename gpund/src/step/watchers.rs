//! Who looks on at a step besides its srun: `sattach`. One that does not keep up is left behind. When the job is saved they
//! leave as srun does, and what is said until they are back is kept for them.

use std::time::{Duration, Instant};

use gpun_proto::pb::{FromStep, StepLeave, StepReady, ToStep, from_step::Message as Say, to_step::Message as Heard};
use gpun_proto::seal::{Seal, Session, Side};
use gpun_proto::step::{Frames, PIECE_BYTES, frame};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// Frames that may wait for a watcher, each of a piece at most: about a megabyte.
const WAITING_MAX: usize = 16;

/// Most watchers of a step.
const WATCHERS_MAX: usize = 16;

/// For so long after a step goes on, and up to so many bytes, what it says is kept for watchers that come back.
const MISSED_MAX: (Duration, usize) = (Duration::from_secs(30), 1 << 20);

/// The watchers of a step.
pub struct Watchers {
    list: Vec<Sender<Vec<u8>>>,
    /// The frames since watchers were told to leave, and from when the step has gone on.
    missed: Option<(Vec<Vec<u8>>, Option<Instant>)>,
    said: Sender<Heard>,
}

impl Watchers {
    /// None so far. What they say goes to `said`.
    pub fn new(said: Sender<Heard>) -> Self {
        Self { list: Vec::new(), missed: None, said }
    }

    /// Of a step that was restored, with what [`Watchers::missed`] gave.
    #[must_use]
    pub fn expecting(self, missed: Option<Vec<Vec<u8>>>) -> Self {
        Self { missed: missed.map(|frames| (frames, Some(Instant::now()))), ..self }
    }

    /// Has them close, and look for the step again.
    pub fn leave(&mut self) {
        self.list.retain(|watcher| !watcher.is_closed());
        let leave = frame(&FromStep { message: Some(Say::Leave(StepLeave {})) });
        self.missed = (!self.list.is_empty()).then(|| (Vec::new(), None));
        self.list.drain(..).for_each(|watcher| drop(watcher.try_send(leave.clone())));
    }

    /// The step goes on where it is.
    pub fn expect_back(&mut self) {
        self.missed.iter_mut().for_each(|(_, since)| *since = Some(Instant::now()));
    }

    /// What was said since they left; none: there were none.
    pub fn missed(&mut self) -> Option<&mut Vec<Vec<u8>>> {
        self.missed.take_if(|(_, since)| since.is_some_and(|since| since.elapsed() > MISSED_MAX.0));
        self.missed.as_mut().map(|(frames, _)| frames)
    }

    /// One more. It hears what is said from now on.
    pub fn join(&mut self, stream: UnixStream, session: Option<Session>) {
        self.list.retain(|watcher| !watcher.is_closed());
        if self.list.len() >= WATCHERS_MAX {
            return;
        }
        let missed = self.missed().cloned().unwrap_or_default();
        let (watcher, frames) = channel(WAITING_MAX + missed.len());
        let ready = FromStep { message: Some(Say::Ready(StepReady::default())) };
        // There is room for these.
        [frame(&ready)].into_iter().chain(missed).for_each(|frame| drop(watcher.try_send(frame)));
        self.list.push(watcher);
        tokio::spawn(attend(stream, session, frames, self.said.clone()));
    }

    /// Tells all of them.
    pub fn tell(&mut self, message: &FromStep) {
        if let Some(missed) = self.missed() {
            missed.push(frame(message));
            if missed.iter().map(|frame| frame.len().max(256)).sum::<usize>() > MISSED_MAX.1 {
                self.missed = None;
            }
        }
        if !self.list.is_empty() {
            let bytes = frame(message);
            self.list.retain(|watcher| watcher.try_send(bytes.clone()).is_ok());
        }
    }
}

async fn attend(mut stream: UnixStream, session: Option<Session>, mut waiting: Receiver<Vec<u8>>, said: Sender<Heard>) {
    let mut frames = Frames::default();
    frames.open_with(session.and_then(|key| key.seal(Side::Client)));
    // From the second frame on: with the first, the watcher is let in.
    let mut seal = None;
    let mut buffer = vec![0; PIECE_BYTES];
    let (mut from, mut to) = stream.split();
    loop {
        tokio::select! {
            bytes = waiting.recv() => match bytes {
                Some(mut bytes) => {
                    seal.iter_mut().for_each(|seal: &mut Seal| seal.close(&mut bytes));
                    if to.write_all(&bytes).await.is_err() {
                        return;
                    }
                    seal = seal.or_else(|| session.and_then(|key| key.seal(Side::Step)));
                }
                None => return,
            },
            read = from.read(&mut buffer) => match read {
                Ok(read @ 1..) => frames.push(&buffer[..read]),
                _ => return,
            },
        }
        // Keys come in small pieces.
        if frames.waiting() > 2 * PIECE_BYTES {
            return;
        }
        while let Ok(Some(ToStep { message: Some(message) })) = frames.next_message() {
            // Keys, signals and sizes. Only srun starts tasks and ends their input.
            if matches!(message, Heard::Input(_) | Heard::Signal(_) | Heard::Resize(_))
                && said.send(message).await.is_err()
            {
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
    async fn a_watcher_hears_what_comes_and_may_be_left_behind() {
        let (said, mut hear) = channel(4);
        let mut watchers = Watchers::new(said);
        let (mut here, there) = UnixStream::pair().unwrap();
        watchers.tell(&FromStep::default());
        watchers.join(there, None);
        let piece = TaskBytes { task: 1, bytes: vec![7; PIECE_BYTES] };
        let message = FromStep { message: Some(Say::Output(piece.clone())) };
        watchers.tell(&message);
        let mut frames = Frames::default();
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
        for message in [Heard::InputEnd(1), Heard::Input(piece)] {
            here.write_all(&frame(&ToStep { message: Some(message) })).await.unwrap();
        }
        assert!(matches!(hear.recv().await, Some(Heard::Input(_))), "the end of input is srun's to say");
        for _ in 0..200 {
            watchers.tell(&message);
            tokio::task::yield_now().await;
        }
        assert!(watchers.list.is_empty(), "it does not read");
    }
}
