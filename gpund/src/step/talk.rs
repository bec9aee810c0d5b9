//! What goes between the tasks and srun: the conversation, and who carries each stream to it and from it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use gpun_proto::pb::{FromStep, StepDone, TaskBytes, from_step::Message as Say, to_step::Message as Heard};
use gpun_proto::step::PIECE_BYTES;
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio::sync::mpsc::{Receiver, Sender, UnboundedReceiver, WeakSender};
use tokio::sync::{RwLock, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::away::{AGAIN, Ask, Dumper};
use super::line::{Line, Turn};
use super::record::StepFiles;
use super::watchers::Watchers;

/// How long the streams may stay open after the last task has ended and all that it left was killed.
pub const DRAIN_WAIT: Duration = Duration::from_secs(5);

/// How long srun may take to close when the job is to be saved, and the tasks to take the input that is under way.
const LEAVE_WAIT: Duration = Duration::from_secs(3);

/// Between two looks at the input.
const LOOK_EVERY: Duration = Duration::from_millis(5);

pub enum Input {
    Bytes(Vec<u8>),
    End,
}

/// What holds the streams while the step stands still.
#[derive(Clone, Default)]
pub struct Valve {
    /// Held while a piece is read from a task and handed on.
    reads: Arc<RwLock<()>>,
    /// Pieces of input that no task has taken yet.
    pub inputs: Arc<AtomicUsize>,
    outputs: Arc<Mutex<Vec<Output>>>,
}

/// A stream of a task's, and whether it is its standard error.
struct Output {
    from: Weak<pipe::Receiver>,
    task: u32,
    is_error: bool,
}

impl Valve {
    /// What the tasks have written and nobody has read. Nobody may read meanwhile, and the tasks stand still.
    fn rest(&self) -> Vec<FromStep> {
        let (mut pieces, mut buffer) = (Vec::new(), vec![0; PIECE_BYTES]);
        let outputs = self.outputs.lock().unwrap_or_else(PoisonError::into_inner);
        for (output, from) in outputs.iter().filter_map(|output| Some((output, output.from.upgrade()?))) {
            while let Ok(read @ 1..) = nix::unistd::read(&from, &mut buffer) {
                pieces.push(piece(output.task, output.is_error, &buffer[..read]));
            }
        }
        pieces
    }
}

fn piece(task: u32, is_error: bool, bytes: &[u8]) -> FromStep {
    let piece = TaskBytes { task, bytes: bytes.to_vec() };
    FromStep { message: Some(if is_error { Say::Error(piece) } else { Say::Output(piece) }) }
}

/// What the conversation needs.
pub struct Talk {
    pub line: Line,
    pub watchers: Watchers,
    pub data: Receiver<FromStep>,
    pub words: UnboundedReceiver<FromStep>,
    pub said: Sender<Heard>,
    pub asks: Sender<Ask>,
    pub valve: Valve,
    pub files: StepFiles,
}

/// Speaks with srun: words at once, data as it is taken. Ends, after a last word, when no more of either can come and srun has it
/// all; or when srun is gone, or is not listened to any more.
pub async fn converse(mut talk: Talk, mut ending: oneshot::Receiver<()>) {
    let (mut data_open, mut words_open, mut ended) = (true, true, false);
    let mut last_piece = Instant::now();
    while data_open || words_open {
        let Talk { line, watchers, data, words, said, .. } = &mut talk;
        tokio::select! {
            turn = line.turn() => match turn {
                Turn::Heard(message) => drop(said.send(message).await),
                // What waited while there was no room is not late.
                Turn::Room => last_piece = Instant::now(),
                Turn::Joined(stream, session) => watchers.join(stream, session),
                Turn::Dumper(dumper) => {
                    if !stand(&mut talk, dumper).await {
                        return;
                    }
                    last_piece = Instant::now();
                }
                Turn::Left => {}
                Turn::Gone => return,
            },
            word = words.recv(), if words_open => match word {
                Some(word) => pass(line, watchers, &word),
                None => words_open = false,
            },
            piece = data.recv(), if data_open && line.has_room() => match piece {
                Some(piece) => {
                    last_piece = Instant::now();
                    pass(line, watchers, &piece);
                }
                None => data_open = false,
            },
            () = said.closed() => return,
            _ = &mut ending, if !ended => {
                ended = true;
                last_piece = Instant::now();
            }
            // Somebody outside the step holds its output open.
            () = sleep_until(last_piece + DRAIN_WAIT), if ended && data_open && line.has_room() => data_open = false,
        }
    }
    let Talk { mut line, mut watchers, .. } = talk;
    let done = FromStep { message: Some(Say::Done(StepDone {})) };
    watchers.tell(&done);
    line.say(&done);
    // The connection is gpund's too, which closes it when the step's end is in the log.
    finish(&mut line).await;
}

/// Tells srun and all who look on.
fn pass(line: &mut Line, watchers: &mut Watchers, message: &FromStep) {
    watchers.tell(message);
    line.say(message);
}

/// Stays until srun has heard everything, or is gone.
pub async fn finish(line: &mut Line) {
    while !line.is_heard() {
        match line.turn().await {
            Turn::Gone => return,
            Turn::Dumper(mut dumper) => drop(dumper.answer(Err(AGAIN)).await),
            _ => {}
        }
    }
}

/// Stands still while the job is saved: srun closes, nothing is read from the tasks, and what is known is told. False: srun is gone.
async fn stand(talk: &mut Talk, mut dumper: Dumper) -> bool {
    let Talk { line, watchers, data, words, said, asks, valve, files } = talk;
    let (answer, answered) = oneshot::channel();
    let can = match asks.send(Ask::Stand(answer)).await {
        Ok(()) if line.is_connected() => answered.await.unwrap_or(Err(AGAIN)),
        _ => Err(AGAIN),
    };
    if can.is_err() {
        dumper.answer(can).await;
        return true;
    }
    watchers.leave();
    let mut take = |line: &mut Line, watchers: &mut Watchers, rest: &[FromStep]| {
        while let Ok(piece) = data.try_recv() {
            pass(line, watchers, &piece);
        }
        while let Ok(word) = words.try_recv() {
            pass(line, watchers, &word);
        }
        rest.iter().for_each(|piece| pass(line, watchers, piece));
    };
    let closing = valve.reads.clone().write_owned();
    tokio::pin!(closing);
    let closed = loop {
        tokio::select! {
            closed = &mut closing => break closed,
            () = sleep(LOOK_EVERY) => take(line, watchers, &[]),
        }
    };
    take(line, watchers, &[]);
    line.leave();
    let until = Instant::now() + LEAVE_WAIT;
    let has_left = loop {
        match timeout_at(until, line.turn()).await {
            Ok(Turn::Heard(message)) => drop(said.send(message).await),
            Ok(Turn::Left) => break Ok(()),
            Ok(Turn::Gone) => return false,
            Ok(Turn::Room | Turn::Joined(..) | Turn::Dumper(_)) => {}
            Err(_) => break Err("its srun does not take what the tasks print"),
        }
    };
    while has_left.is_ok() && valve.inputs.load(Ordering::Relaxed) > 0 && Instant::now() < until {
        take(line, watchers, &[]);
        sleep(LOOK_EVERY).await;
    }
    let is_read =
        if valve.inputs.load(Ordering::Relaxed) == 0 { Ok(()) } else { Err("a task does not read its input") };
    if dumper.answer(has_left.and(is_read)).await {
        while dumper.asks().await {
            let (answer, answered) = oneshot::channel();
            let _ = asks.send(Ask::Tell(answer)).await;
            let Ok(mut session) = answered.await else { break };
            // CRIU leaves what is in the pipes to who reads them.
            take(line, watchers, &valve.rest());
            line.save(&mut session);
            (session.watched, session.is_connection) = (watchers.missed().cloned(), files.is_connection());
            dumper.tell(&session).await;
        }
    }
    // An srun outside of the job comes back at once, and must not hear that the tasks are killed here.
    while files.has_left() || !files.is_begun() {
        sleep(LOOK_EVERY).await;
    }
    drop(closed);
    let _ = asks.send(Ask::GoOn).await;
    line.expect_back();
    watchers.expect_back();
    true
}

/// Carries a task's output to srun, up to its end.
pub async fn carry(from: pipe::Receiver, task: u32, is_error: bool, data: Sender<FromStep>, valve: Valve) {
    let mut buffer = vec![0; PIECE_BYTES];
    let from = Arc::new(from);
    let output = Output { from: Arc::downgrade(&from), task, is_error };
    valve.outputs.lock().unwrap_or_else(PoisonError::into_inner).push(output);
    while from.readable().await.is_ok() {
        let _open = valve.reads.read().await;
        let read = match from.try_read(&mut buffer) {
            Ok(read @ 1..) => read,
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => continue,
            _ => return,
        };
        if data.send(piece(task, is_error, &buffer[..read])).await.is_err() {
            return;
        }
    }
}

/// Carries srun's input to a task; each piece that was taken makes room for another. A task may end without reading all, and then
/// nobody takes the rest: this must not keep the way to srun open. A terminal stays open, and is told of the end by `end_key`.
pub async fn feed(
    mut to: pipe::Sender,
    end_key: Option<u8>,
    mut inputs: Receiver<Input>,
    task: u32,
    data: WeakSender<FromStep>,
    valve: Valve,
) {
    while let Some(input) = inputs.recv().await {
        let bytes = match (input, end_key) {
            (Input::Bytes(bytes), _) => bytes,
            (Input::End, Some(key)) if to.write_all(&[key]).await.is_ok() => continue,
            (Input::End, _) => break,
        };
        let written = to.write_all(&bytes).await;
        if let Some(data) = data.upgrade().filter(|_| written.is_ok()) {
            let _ = data.send(FromStep { message: Some(Say::InputTaken(task)) }).await;
        }
        valve.inputs.fetch_sub(1, Ordering::Relaxed);
        if written.is_err() {
            break;
        }
    }
    // Nobody takes the rest.
    inputs.close();
    while let Some(input) = inputs.recv().await {
        if let Input::Bytes(_) = input {
            valve.inputs.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
