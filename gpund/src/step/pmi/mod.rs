//! The servers through which the tasks of an MPI program find each other.
//!
//! Programs built with MPICH speak PMI-1 or PMI-2, which the step's process answers itself. Each task has a socket of
//! its own for that. The socket belongs to the job's user, so nothing that comes through it is trusted.
//!
//! Programs built with Open MPI speak PMIx, for which the host's library runs in a separate process.
//!
//! | module | duty |
//! | --- | --- |
//! | [`wire`] | the encoding of PMI-1 and PMI-2 |
//! | [`server`] | the answers in PMI-1 and PMI-2 |
//! | [`helper`] | the process with the PMIx library |

use std::collections::BTreeMap;
use std::future::pending;

use gpun_host::log::Discard as _;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixListener;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::mpsc::{Sender, UnboundedReceiver, UnboundedSender, channel, unbounded_channel};

use self::server::{Server, ServerAction};

pub mod helper;
pub mod server;
pub mod wire;

const READ_BUFFER_BYTES: usize = 4096;

/// An event of an MPI program that srun has to handle.
#[derive(Debug)]
pub enum PmiEvent {
    /// All tasks on this node wait for those of other nodes. srun must join these bytes with those of the other nodes.
    Fence(Vec<u8>),
    /// The program cannot continue, for this reason.
    Abort(String),
}

/// A message from [`Pmi`] to the task that serves the program.
enum ServerCommand {
    Fenced(Vec<u8>),
    Ended(u32),
}

/// A handle to the server of a step's tasks, whichever protocol it speaks. The server stops when this is dropped.
pub struct Pmi {
    commands: UnboundedSender<ServerCommand>,
    events: UnboundedReceiver<PmiEvent>,
}

impl Pmi {
    /// Creates a handle, and returns it with the server's ends of its channels.
    fn new() -> (Self, UnboundedReceiver<ServerCommand>, UnboundedSender<PmiEvent>) {
        let (commands, command_receiver) = unbounded_channel();
        let (event_sender, events) = unbounded_channel();
        (Self { commands, events }, command_receiver, event_sender)
    }

    /// Starts to serve PMI-1 and PMI-2. `sockets` holds each task's number and socket.
    pub fn start(server: Server, sockets: Vec<(u32, UnixListener)>) -> Self {
        let (pmi, commands, events) = Self::new();
        tokio::spawn(serve(server, sockets, commands, events));
        pmi
    }

    /// Waits for the next event. Never returns once the server has stopped.
    pub async fn next(&mut self) -> PmiEvent {
        match self.events.recv().await {
            Some(event) => event,
            None => pending().await,
        }
    }

    /// Tells the server that the tasks of all nodes have reached the fence, and what they have contributed.
    pub(crate) fn fenced(&self, joined: Vec<u8>) {
        self.commands.send(ServerCommand::Fenced(joined)).ignore_closed();
    }

    /// Tells the server that a task has ended.
    pub fn ended(&self, task: u32) {
        self.commands.send(ServerCommand::Ended(task)).ignore_closed();
    }
}

/// An event on the socket of one task.
enum SocketEvent {
    Connected(OwnedWriteHalf),
    Received(Vec<u8>),
}

/// Does the I/O for a [`Server`].
async fn serve(
    mut server: Server,
    sockets: Vec<(u32, UnixListener)>,
    mut commands: UnboundedReceiver<ServerCommand>,
    events: UnboundedSender<PmiEvent>,
) {
    let (sender, mut from_tasks) = channel(4);
    for (task, socket) in sockets {
        tokio::spawn(read_from_task(socket, task, sender.clone()));
    }
    let mut writers = BTreeMap::new();
    loop {
        let actions = tokio::select! {
            event = from_tasks.recv() => match event {
                Some((task, SocketEvent::Connected(writer))) => {
                    writers.insert(task, writer);
                    continue;
                }
                Some((task, SocketEvent::Received(bytes))) => server.hear(task, &bytes),
                None => return,
            },
            command = commands.recv() => match command {
                Some(ServerCommand::Fenced(joined)) => server.fenced(&joined),
                Some(ServerCommand::Ended(task)) => server.ended(task),
                None => return,
            },
        };
        for action in actions {
            match action {
                ServerAction::Answer(task, bytes) => {
                    if let Some(writer) = writers.get_mut(&task) {
                        // A task that does not read holds up only the tasks of its own step.
                        writer.write_all(&bytes).await.log_err();
                    }
                }
                ServerAction::Fence(contribution) => {
                    events.send(PmiEvent::Fence(contribution)).ignore_closed();
                }
                ServerAction::Abort(why) => {
                    events.send(PmiEvent::Abort(why)).ignore_closed();
                }
            }
        }
    }
}

/// Accepts the first connection on a task's socket, and forwards what arrives on it.
async fn read_from_task(socket: UnixListener, task: u32, to_server: Sender<(u32, SocketEvent)>) {
    let Ok((stream, _)) = socket.accept().await else { return };
    drop(socket);
    let (mut reader, writer) = stream.into_split();
    if to_server.send((task, SocketEvent::Connected(writer))).await.is_err() {
        return;
    }
    let mut buffer = [0; READ_BUFFER_BYTES];
    while let Ok(length @ 1..) = reader.read(&mut buffer).await {
        if to_server.send((task, SocketEvent::Received(buffer[..length].to_vec()))).await.is_err() {
            return;
        }
    }
}
