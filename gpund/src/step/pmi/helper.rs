//! Serves programs of Open MPI through a helper process that runs the host's PMIx library as the job's user.
//!
//! The helper first reads a description of the program as a line of JSON. After that both sides exchange frames: a kind
//! of one letter, a rank, a length, and bytes. The helper exits when the step's process closes its standard input.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, BufRead, Read, Write};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use gpun_host::log::Discard as _;
use gpun_proto::pb::StepMpi;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{ChildStdin, ChildStdout, Command};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::timeout;

use super::{Pmi, PmiEvent, ServerCommand};
use crate::launch::shim_mode::ShimMode;
use crate::sys::identity::Identity;
use crate::sys::pmix::{self, Fence, TaskEvents};

/// How long the library may take to be ready.
const READY_WAIT: Duration = Duration::from_secs(20);

/// The most bytes in one frame. Open MPI sends 50 for each task.
const FRAME_MAX: u32 = 16 << 20;

/// The size of a frame's kind, rank and length. The numbers are little-endian.
const HEADER_BYTES: usize = 9;

/// The kinds of frames. `JOINED` goes to the helper, and all others come from it.
mod kind {
    pub(crate) const VARIABLES: u8 = b'v';
    pub(crate) const READY: u8 = b'r';
    pub(crate) const FAILED: u8 = b'e';
    pub(crate) const CONNECTED: u8 = b'c';
    pub(crate) const FINALIZED: u8 = b'f';
    pub(crate) const ABORTED: u8 = b'a';
    pub(crate) const FENCE: u8 = b'F';
    pub(crate) const JOINED: u8 = b'J';
}

/// The fields of a [`pmix::MpiProgram`], as they are sent to the helper.
#[derive(Serialize, Deserialize)]
struct ProgramDescription {
    name: String,
    nodes: Vec<String>,
    ranks: Vec<Vec<u32>>,
    here: usize,
    owner: (u32, u32),
}

struct Frame {
    kind: u8,
    rank: u32,
    bytes: Vec<u8>,
}

fn encode_header(kind: u8, rank: u32, length: usize) -> [u8; HEADER_BYTES] {
    let mut header = [kind; HEADER_BYTES];
    header[1..5].copy_from_slice(&rank.to_le_bytes());
    header[5..].copy_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_le_bytes());
    header
}

/// Returns a frame's kind, rank and length.
fn decode_header(header: [u8; HEADER_BYTES]) -> io::Result<(u8, u32, usize)> {
    let [kind, a, b, c, d, length @ ..] = header;
    let length = u32::from_le_bytes(length);
    if length > FRAME_MAX {
        return Err(io::Error::other("a frame of the MPI helper is too long"));
    }
    Ok((kind, u32::from_le_bytes([a, b, c, d]), length as usize))
}

/// Turns the library's callbacks in the helper into frames on standard output.
struct LibraryCallbacks {
    /// The fences that wait for a `JOINED` frame, the oldest first.
    fences: Arc<Mutex<VecDeque<Fence>>>,
}

fn write_frame(kind: u8, rank: u32, bytes: &[u8]) {
    let mut out = io::stdout().lock();
    // Without a reader the step is over, and this process exits by itself.
    out.write_all(&encode_header(kind, rank, bytes.len()))
        .and_then(|()| out.write_all(bytes))
        .and_then(|()| out.flush())
        .log_err();
}

impl TaskEvents for LibraryCallbacks {
    fn connected(&self, rank: u32) {
        write_frame(kind::CONNECTED, rank, &[]);
    }

    fn finalized(&self, rank: u32) {
        write_frame(kind::FINALIZED, rank, &[]);
    }

    fn aborted(&self, rank: u32, status: i32) {
        write_frame(kind::ABORTED, rank, status.to_string().as_bytes());
    }

    fn fence(&self, data: Vec<u8>, fence: Fence) {
        self.fences.lock().push_back(fence);
        write_frame(kind::FENCE, 0, &data);
    }
}

/// Runs the helper until its standard input ends. If the library cannot be used, the step's process is sent the reason.
pub fn run() -> io::Result<()> {
    // The process was started as `/proc/self/exe`, and would appear as "exe" in `top`.
    nix::sys::prctl::set_name(c"gpund-shim")?;
    let mut input = io::stdin().lock();
    let mut line = String::new();
    input.read_line(&mut line)?;
    let ProgramDescription { name, nodes, ranks, here, owner } = serde_json::from_str(&line)?;
    let fences = Arc::new(Mutex::new(VecDeque::new()));
    let program = pmix::MpiProgram { name, nodes, ranks, here, owner };
    let variables = pmix::serve(&program, Box::new(LibraryCallbacks { fences: fences.clone() }))
        .inspect_err(|error| write_frame(kind::FAILED, 0, error.to_string().as_bytes()))?;
    for (rank, variables) in variables {
        write_frame(kind::VARIABLES, rank, &variables.join(&0));
    }
    write_frame(kind::READY, 0, &[]);
    let mut header = [0; HEADER_BYTES];
    while input.read_exact(&mut header).is_ok() {
        let (kind, _, length) = decode_header(header)?;
        let mut bytes = vec![0; length];
        input.read_exact(&mut bytes)?;
        let waiting = fences.lock().pop_front();
        if let Some(fence) = waiting
            && kind == kind::JOINED
        {
            fence.open(bytes);
        }
    }
    pmix::finish();
    Ok(())
}

/// Starts the helper for a step's tasks on this node. Returns the environment variables that each task needs, by its
/// rank, and a handle to the server. Errors are worded for the user.
///
/// `adopt` is called with the helper's pid, and must move it into the job's cgroup.
pub async fn start(
    mpi: &StepMpi,
    user: &Identity,
    adopt: impl FnOnce(u32) -> io::Result<()>,
) -> io::Result<(BTreeMap<u32, Vec<Vec<u8>>>, Pmi)> {
    // The program's own path may be closed to the user, or lead to a later version after an upgrade.
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("gpund-shim")
        .arg(ShimMode::Pmix.word())
        .env_clear()
        .env("PMIX_MCA_gds", "hash")
        .env("PATH", "/usr/bin:/bin")
        // Without `HOME` the library crashes for a user who has no account on this machine.
        .env("HOME", user.home.as_path())
        .current_dir("/");
    command.uid(user.uid).gid(user.gid).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn()?;
    let (Some(mut stdin), Some(mut stdout), Some(pid)) = (child.stdin.take(), child.stdout.take(), child.id()) else {
        return Err(io::Error::other("the MPI helper has no pipes"));
    };
    // The helper waits for the description, so the library starts only once it is under the job's limits.
    adopt(pid)?;
    let program = ProgramDescription {
        name: mpi.name.clone(),
        nodes: mpi.nodes.clone(),
        ranks: mpi.ranks.iter().map(|ranks| ranks.ranks.clone()).collect(),
        here: mpi.here as usize,
        owner: (user.uid, user.gid),
    };
    stdin.write_all(format!("{}\n", serde_json::to_string(&program)?).as_bytes()).await?;
    let variables = timeout(READY_WAIT, read_variables(&mut stdout)).await;
    let variables = variables.map_err(|_| io::Error::other("the MPI helper was not ready in time"))??;
    let (pmi, commands, events) = Pmi::new();
    tokio::spawn(async move {
        relay_events(stdout, stdin, commands, &events).await;
        // The helper's standard input is closed by now, so it exits.
        child.wait().await.log_err();
    });
    Ok((variables, pmi))
}

/// Reads the frames with which the helper begins, up to `READY`.
async fn read_variables(stdout: &mut ChildStdout) -> io::Result<BTreeMap<u32, Vec<Vec<u8>>>> {
    let mut by_rank = BTreeMap::new();
    loop {
        let Frame { kind, rank, bytes } = read_frame(stdout).await?;
        match kind {
            kind::VARIABLES => {
                by_rank.insert(rank, bytes.split(|byte| *byte == 0).map(<[u8]>::to_vec).collect());
            }
            kind::READY => return Ok(by_rank),
            _ => return Err(io::Error::other(String::from_utf8_lossy(&bytes).into_owned())),
        }
    }
}

async fn read_frame(stdout: &mut ChildStdout) -> io::Result<Frame> {
    let mut header = [0; HEADER_BYTES];
    stdout.read_exact(&mut header).await?;
    let (kind, rank, length) = decode_header(header)?;
    let mut bytes = vec![0; length];
    stdout.read_exact(&mut bytes).await?;
    Ok(Frame { kind, rank, bytes })
}

/// Relays between the helper and the step, until the program has to be aborted or the step is over.
async fn relay_events(
    mut stdout: ChildStdout,
    mut stdin: ChildStdin,
    mut commands: UnboundedReceiver<ServerCommand>,
    events: &UnboundedSender<PmiEvent>,
) {
    // Frames are read in a separate task, because `select!` could cancel a read halfway.
    let (sender, mut frames) = tokio::sync::mpsc::channel(4);
    tokio::spawn(async move {
        while let Ok(frame) = read_frame(&mut stdout).await {
            if sender.send(frame).await.is_err() {
                return;
            }
        }
    });
    let mut participants = Participants::default();
    loop {
        let abort_reason = tokio::select! {
            frame = frames.recv() => match frame {
                Some(Frame { kind: kind::FENCE, bytes, .. }) => {
                    events.send(PmiEvent::Fence(bytes)).ignore_closed();
                    None
                }
                Some(Frame { kind: kind::CONNECTED, rank, .. }) => participants.connected(rank),
                Some(Frame { kind: kind::FINALIZED, rank, .. }) => participants.finalized(rank),
                Some(Frame { kind: kind::ABORTED, rank, bytes }) => {
                    Some(format!("task {rank} called MPI_Abort ({})", String::from_utf8_lossy(&bytes)))
                }
                Some(_) => None,
                None => Some("the PMIx library's process has exited".to_owned()),
            },
            command = commands.recv() => match command {
                Some(ServerCommand::Fenced(joined)) => {
                    stdin.write_all(&encode_header(kind::JOINED, 0, joined.len())).await.log_err();
                    stdin.write_all(&joined).await.log_err();
                    None
                }
                Some(ServerCommand::Ended(rank)) => participants.ended(rank),
                None => return,
            },
        };
        if let Some(why) = abort_reason {
            events.send(PmiEvent::Abort(why)).ignore_closed();
            return;
        }
    }
}

/// Tracks which tasks take part in the program. The library does not notice that a task has ended, so the others would
/// wait for it for ever. Each method returns the reason to abort the program, if there is one.
#[derive(Debug, Default)]
struct Participants {
    /// The tasks between `MPI_Init` and `MPI_Finalize`.
    live: BTreeSet<u32>,
    finalized: BTreeSet<u32>,
    ended_before_init: BTreeSet<u32>,
}

impl Participants {
    fn connected(&mut self, rank: u32) -> Option<String> {
        self.live.insert(rank);
        self.check_for_missing()
    }

    fn finalized(&mut self, rank: u32) -> Option<String> {
        self.live.remove(&rank);
        self.finalized.insert(rank);
        None
    }

    fn ended(&mut self, rank: u32) -> Option<String> {
        if self.live.contains(&rank) {
            return Some(format!("task {rank} exited before MPI_Finalize"));
        }
        if !self.finalized.contains(&rank) {
            self.ended_before_init.insert(rank);
        }
        self.check_for_missing()
    }

    fn check_for_missing(&self) -> Option<String> {
        // A program may do without MPI altogether.
        if self.live.is_empty() {
            return None;
        }
        let task = self.ended_before_init.first()?;
        Some(format!("task {task} exited before MPI_Init, and the others are waiting for it"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_without_one_of_its_tasks_is_given_up() {
        type Event = fn(&mut Participants) -> Option<String>;
        let rows: [(&[Event], Option<&str>); 5] = [
            (&[|p| p.ended(0), |p| p.ended(1)], None),
            (&[|p| p.connected(0), |p| p.finalized(0), |p| p.ended(0)], None),
            (&[|p| p.connected(0), |p| p.ended(0)], Some("task 0 exited before MPI_Finalize")),
            (
                &[|p| p.connected(0), |p| p.ended(1)],
                Some("task 1 exited before MPI_Init, and the others are waiting for it"),
            ),
            (
                &[|p| p.ended(1), |p| p.connected(0)],
                Some("task 1 exited before MPI_Init, and the others are waiting for it"),
            ),
        ];
        for (history, expected) in rows {
            let mut participants = Participants::default();
            let last = history.iter().map(|event| event(&mut participants)).last().flatten();
            assert_eq!(last.as_deref(), expected);
        }
    }

    #[test]
    fn frames_have_a_limit() {
        assert_eq!(decode_header(encode_header(b'F', 7, 300)).unwrap(), (b'F', 7, 300));
        assert!(decode_header(encode_header(b'F', 7, FRAME_MAX as usize + 1)).is_err());
    }
}
