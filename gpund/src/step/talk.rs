//! The task that talks to srun and to watchers on behalf of a step, and pauses that exchange while the job is saved.

use std::time::Duration;

use gpun_host::log::Discard as _;
use gpun_proto::pb::{FromStep, StepDone, from_step::Message as ToSrun, to_step::Message as FromSrun};
use tokio::sync::mpsc::{Receiver, Sender, UnboundedReceiver};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::away::{DumperConnection, NOT_NOW, PauseRequest};
use super::line::{SrunEvent, SrunLink};
use super::record::StepFiles;
use super::streams::{ClosedValve, Valve};
use super::watchers::Watchers;

/// How long the streams may stay open after the last task has ended and all that it left was killed.
pub(super) const DRAIN_WAIT: Duration = Duration::from_secs(5);

/// Before a dump, the time in which srun must disconnect and the tasks must take their queued input.
const LEAVE_WAIT: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// srun has disconnected for good.
struct SrunGone;

/// The exchange of messages between a step and its srun.
pub(super) struct Conversation {
    pub link: SrunLink,
    pub watchers: Watchers,
    /// The tasks' output and the acknowledgements of their input. It is read only while srun keeps up.
    pub data: Receiver<FromStep>,
    /// Other messages for srun, such as a task's end. They are sent at once.
    pub control: UnboundedReceiver<FromStep>,
    /// The channel that takes srun's messages to the running step.
    pub from_srun: Sender<FromSrun>,
    pub pause_requests: Sender<PauseRequest>,
    pub valve: Valve,
    pub files: StepFiles,
}

impl Conversation {
    /// Runs until `data` and `control` have closed and srun has received everything. It ends early if srun is gone, or
    /// if the step no longer listens to srun. `tasks_ended` fires when the last task has ended.
    pub(super) async fn run(mut self, mut tasks_ended: oneshot::Receiver<()>) {
        let mut is_data_open = true;
        let mut is_control_open = true;
        let mut have_tasks_ended = false;
        let mut last_activity = Instant::now();
        while is_data_open || is_control_open {
            let takes_data = is_data_open && self.link.has_room();
            tokio::select! {
                event = self.link.turn() => match event {
                    SrunEvent::Heard(message) => {
                        self.from_srun.send(message).await.ignore_closed();
                    }
                    // Output that had to wait for srun does not count as late.
                    SrunEvent::Room => last_activity = Instant::now(),
                    SrunEvent::Joined(stream, session) => self.watchers.join(stream, session),
                    SrunEvent::JoinedAnew(stream, session) => self.watchers.join_anew(stream, session),
                    SrunEvent::Dumper(dumper) => {
                        if self.pause_for_dump(dumper).await.is_err() {
                            return;
                        }
                        last_activity = Instant::now();
                    }
                    SrunEvent::Left => {}
                    SrunEvent::Gone => return,
                },
                message = self.control.recv(), if is_control_open => match message {
                    Some(message) => self.broadcast(&message),
                    None => is_control_open = false,
                },
                piece = self.data.recv(), if takes_data => match piece {
                    Some(piece) => {
                        last_activity = Instant::now();
                        self.broadcast(&piece);
                    }
                    None => is_data_open = false,
                },
                () = self.from_srun.closed() => return,
                _ = &mut tasks_ended, if !have_tasks_ended => {
                    have_tasks_ended = true;
                    last_activity = Instant::now();
                }
                // A process outside the step holds its output open.
                () = sleep_until(last_activity + DRAIN_WAIT), if have_tasks_ended && takes_data => is_data_open = false,
            }
        }
        self.broadcast(&FromStep { message: Some(ToSrun::Done(StepDone {})) });
        // gpund holds the connection too, and closes it when the step's end is in the replicated log.
        flush(&mut self.link).await;
    }

    /// Sends a message to all watchers and to srun.
    fn broadcast(&mut self, message: &FromStep) {
        // A watcher has no part in the X11 connections, and must not read them.
        if !matches!(message.message, Some(ToSrun::X11(_))) {
            self.watchers.tell(message);
        }
        self.link.say(message);
    }

    /// Sends everything that waits in the two channels, whether or not srun keeps up.
    fn broadcast_queued(&mut self) {
        while let Ok(piece) = self.data.try_recv() {
            self.broadcast(&piece);
        }
        while let Ok(message) = self.control.try_recv() {
            self.broadcast(&message);
        }
    }

    /// Brings the step to rest, describes it to the dumper, and returns when the job continues on this node.
    async fn pause_for_dump(&mut self, mut dumper: DumperConnection) -> Result<(), SrunGone> {
        if let Err(obstacle) = self.pause_step().await {
            dumper.answer(Err(obstacle)).await;
            return Ok(());
        }
        self.watchers.leave();
        let closed_valve = self.close_valve().await;
        let deadline = Instant::now() + LEAVE_WAIT;
        let verdict = if self.disconnect_srun(deadline).await? {
            self.wait_for_input_taken(deadline).await
        } else {
            Err("its srun is not reading the tasks' output")
        };
        if dumper.answer(verdict).await {
            self.describe_step(&mut dumper).await;
        }
        // An srun outside the job reconnects at once. If the job leaves, that srun must not learn that the tasks are
        // killed here.
        while self.files.has_left() || !self.files.is_begun() {
            sleep(POLL_INTERVAL).await;
        }
        drop(closed_valve);
        self.pause_requests.send(PauseRequest::GoOn).await.ignore_closed();
        self.link.expect_back();
        self.watchers.expect_back();
        Ok(())
    }

    /// Asks the running step to pause. The error says why it cannot.
    async fn pause_step(&mut self) -> Result<(), &'static str> {
        // This is checked first, because nobody resumes a step whose pause was reported as failed.
        if !self.link.is_connected() {
            return Err(NOT_NOW);
        }
        let (answer, answered) = oneshot::channel();
        if self.pause_requests.send(PauseRequest::Stand(answer)).await.is_err() {
            return Err(NOT_NOW);
        }
        answered.await.unwrap_or(Err(NOT_NOW))
    }

    /// Stops the forwarders of output. They may be blocked on a full channel, so that is emptied meanwhile.
    async fn close_valve(&mut self) -> ClosedValve {
        let closing = self.valve.close();
        tokio::pin!(closing);
        let closed = loop {
            tokio::select! {
                closed = &mut closing => break closed,
                () = sleep(POLL_INTERVAL) => self.broadcast_queued(),
            }
        };
        self.broadcast_queued();
        closed
    }

    /// Asks srun to disconnect and come back later. Returns false if it has not done so by the deadline.
    async fn disconnect_srun(&mut self, deadline: Instant) -> Result<bool, SrunGone> {
        self.link.leave();
        while let Ok(event) = timeout_at(deadline, self.link.turn()).await {
            match event {
                SrunEvent::Heard(message) => {
                    self.from_srun.send(message).await.ignore_closed();
                }
                SrunEvent::Left => return Ok(true),
                SrunEvent::Gone => return Err(SrunGone),
                SrunEvent::Room | SrunEvent::Joined(..) | SrunEvent::JoinedAnew(..) | SrunEvent::Dumper(_) => {}
            }
        }
        Ok(false)
    }

    /// Returns true while something that srun has sent is in this process. A checkpoint would lose it, because it counts
    /// as received and srun does not send it again.
    fn holds_input(&self) -> bool {
        self.from_srun.capacity() < self.from_srun.max_capacity() || self.valve.has_queued_input()
    }

    async fn wait_for_input_taken(&mut self, deadline: Instant) -> Result<(), &'static str> {
        while self.holds_input() {
            if Instant::now() >= deadline {
                return Err("a task is not reading its input");
            }
            self.broadcast_queued();
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Sends the step's state each time the dumper asks for it, until the dumper disconnects.
    async fn describe_step(&mut self, dumper: &mut DumperConnection) {
        while dumper.asks().await {
            let (answer, answered) = oneshot::channel();
            self.pause_requests.send(PauseRequest::Tell(answer)).await.ignore_closed();
            let Ok(mut saved) = answered.await else { return };
            // CRIU leaves the contents of these pipes to their reader.
            let unread = self.valve.drain_outputs();
            self.broadcast_queued();
            for piece in &unread {
                self.broadcast(piece);
            }
            self.link.save(&mut saved);
            saved.watched = self.watchers.missed().cloned();
            saved.is_connection = self.files.is_connection();
            dumper.tell(&saved).await;
        }
    }
}

/// Waits until srun has acknowledged every message, or is gone.
pub(super) async fn flush(link: &mut SrunLink) {
    while !link.is_heard() {
        match link.turn().await {
            SrunEvent::Gone => return,
            SrunEvent::Dumper(mut dumper) => {
                dumper.answer(Err(NOT_NOW)).await;
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use gpun_proto::pb::{TaskBytes, ToStep};
    use gpun_proto::step::frame;
    use tokio::io::AsyncWriteExt;
    use tokio::net::UnixStream;
    use tokio::sync::mpsc::{channel, unbounded_channel};

    use super::super::handover::HandoverSocket;
    use super::*;

    #[tokio::test]
    async fn input_that_arrives_as_srun_leaves_keeps_the_dump_waiting() {
        let folder = tempfile::tempdir().unwrap();
        let handovers = HandoverSocket::open(&folder.path().join("socket")).unwrap();
        let (mut srun, ours) = UnixStream::pair().unwrap();
        let (from_srun, mut step) = channel(4);
        let mut conversation = Conversation {
            link: SrunLink::new(ours, None, handovers),
            watchers: Watchers::new(channel(1).0),
            data: channel(1).1,
            control: unbounded_channel().1,
            from_srun,
            pause_requests: channel(1).0,
            valve: Valve::default(),
            files: StepFiles::new(folder.path(), 0),
        };
        let input = FromSrun::Input(TaskBytes { task: 0, bytes: b"last words".to_vec() });
        srun.write_all(&frame(&ToStep { message: Some(input.clone()) })).await.unwrap();
        srun.shutdown().await.unwrap();

        let has_left = conversation.disconnect_srun(Instant::now() + Duration::from_secs(600)).await;
        assert!(matches!(has_left, Ok(true)));
        assert!(conversation.wait_for_input_taken(Instant::now()).await.is_err());
        assert_eq!(step.recv().await, Some(input));
        assert_eq!(conversation.wait_for_input_taken(Instant::now()).await, Ok(()));
    }
}
