//! Forwards each stream of a task to or from the conversation with srun, and can hold all of them for a dump.

use std::io::ErrorKind;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use gpun_host::log::Discard as _;
use gpun_proto::pb::from_step::Message as ToSrun;
use gpun_proto::pb::{FromStep, TaskBytes};
use gpun_proto::step::PIECE_BYTES;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{Receiver, Sender, WeakSender};
use tokio::sync::{OwnedRwLockWriteGuard, RwLock};

/// A message for a task's standard input.
pub(super) enum Input {
    Bytes(Vec<u8>),
    End,
}

#[derive(Clone, Copy)]
pub(super) enum OutputKind {
    Stdout,
    Stderr,
}

impl OutputKind {
    fn message(self, task: u32, bytes: &[u8]) -> FromStep {
        let piece = TaskBytes { task, bytes: bytes.to_vec() };
        let message = match self {
            Self::Stdout => ToSrun::Output(piece),
            Self::Stderr => ToSrun::Error(piece),
        };
        FromStep { message: Some(message) }
    }
}

struct OutputPipe {
    pipe: Weak<pipe::Receiver>,
    task: u32,
    kind: OutputKind,
}

/// The state that all forwarders of a step share. It lets a dump make sure that no data is in transit.
#[derive(Clone, Default)]
pub(super) struct Valve {
    /// Each forwarder holds this for reading from when it reads a piece of output until it has passed that on.
    output_lock: Arc<RwLock<()>>,
    /// The number of pieces of input that no task has taken yet.
    queued_inputs: Arc<AtomicUsize>,
    outputs: Arc<Mutex<Vec<OutputPipe>>>,
}

/// While this exists, no forwarder reads output.
pub(super) type ClosedValve = OwnedRwLockWriteGuard<()>;

impl Valve {
    /// Waits until all forwarders have passed on the output that they hold, and stops them.
    pub(super) fn close(&self) -> impl Future<Output = ClosedValve> + use<> {
        self.output_lock.clone().write_owned()
    }

    /// Reads the output that is left in the pipes. The valve must be closed, and the tasks frozen.
    pub(super) fn drain_outputs(&self) -> Vec<FromStep> {
        let mut pieces = Vec::new();
        let mut buffer = vec![0; PIECE_BYTES];
        for output in self.outputs.lock().iter() {
            let Some(pipe) = output.pipe.upgrade() else { continue };
            // tokio's `try_read` would miss bytes of which its reactor has not been notified yet.
            while let Ok(length @ 1..) = nix::unistd::read(&pipe, &mut buffer) {
                pieces.push(output.kind.message(output.task, &buffer[..length]));
            }
        }
        pieces
    }

    /// Puts a message into a task's input queue, and counts it until the task has taken it.
    pub(super) fn queue_input(&self, queue: &Sender<Input>, input: Input) -> Result<(), TrySendError<Input>> {
        if matches!(input, Input::End) {
            return queue.try_send(input);
        }
        self.queued_inputs.fetch_add(1, Ordering::Relaxed);
        let queued = queue.try_send(input);
        if queued.is_err() {
            self.uncount_input();
        }
        queued
    }

    pub(super) fn has_queued_input(&self) -> bool {
        self.queued_inputs.load(Ordering::Relaxed) > 0
    }

    fn uncount_input(&self) {
        self.queued_inputs.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Forwards a task's output to `data`, up to its end.
pub(super) async fn forward_output(
    pipe: pipe::Receiver,
    task: u32,
    kind: OutputKind,
    data: Sender<FromStep>,
    valve: Valve,
) {
    let mut buffer = vec![0; PIECE_BYTES];
    let pipe = Arc::new(pipe);
    let output = OutputPipe { pipe: Arc::downgrade(&pipe), task, kind };
    valve.outputs.lock().push(output);
    while pipe.readable().await.is_ok() {
        let _open = valve.output_lock.read().await;
        let length = match pipe.try_read(&mut buffer) {
            Ok(length @ 1..) => length,
            Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
            _ => return,
        };
        if data.send(kind.message(task, &buffer[..length])).await.is_err() {
            return;
        }
    }
}

/// Forwards srun's input to a task, and acknowledges each piece so that srun may send another.
///
/// `data` is weak because a task may end without reading its input, and that must not keep the conversation open. A
/// terminal cannot be closed for input alone, so it is sent `end_key` instead.
pub(super) async fn forward_input(
    mut pipe: pipe::Sender,
    end_key: Option<u8>,
    mut inputs: Receiver<Input>,
    task: u32,
    data: WeakSender<FromStep>,
    valve: Valve,
) {
    while let Some(input) = inputs.recv().await {
        let written = match input {
            Input::End => {
                let Some(key) = end_key else { break };
                pipe.write_all(&[key]).await
            }
            Input::Bytes(bytes) => {
                let written = pipe.write_all(&bytes).await;
                if written.is_ok()
                    && let Some(data) = data.upgrade()
                {
                    data.send(FromStep { message: Some(ToSrun::InputTaken(task)) }).await.ignore_closed();
                }
                valve.uncount_input();
                written
            }
        };
        if written.is_err() {
            break;
        }
    }
    // The rest is discarded, and must not keep a dump waiting.
    inputs.close();
    while let Some(input) = inputs.recv().await {
        if let Input::Bytes(_) = input {
            valve.uncount_input();
        }
    }
}
