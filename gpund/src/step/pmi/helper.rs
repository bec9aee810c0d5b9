//! MPI programs of Open MPI: a process that runs the host's PMIx library, as the job's user.
//!
//! It reads the program as a line of JSON, then frames; what it says are frames too: a letter, a rank, a length, and bytes. It ends
//! with the step's process.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, BufRead, Read, Write};
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use gpun_proto::pb::StepMpi;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{ChildStdin, ChildStdout, Command};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::timeout;

use super::{News, Order, Pmi};
use crate::launch::shim_mode::ShimMode;
use crate::sys::identity::Identity;
use crate::sys::pmix::{self, Fence, Told};

/// How long the library may take to be ready.
const READY_WAIT: Duration = Duration::from_secs(20);

/// Longest frame, in bytes. Open MPI says 50 for each task.
const FRAME_MAX: u32 = 16 << 20;

/// What a frame is about.
mod kind {
    pub const VARIABLES: u8 = b'v';
    pub const READY: u8 = b'r';
    pub const FAILED: u8 = b'e';
    pub const CONNECTED: u8 = b'c';
    pub const FINALIZED: u8 = b'f';
    pub const ABORTED: u8 = b'a';
    pub const FENCE: u8 = b'F';
    pub const JOINED: u8 = b'J';
}

#[derive(Serialize, Deserialize)]
struct Line {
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

fn head(kind: u8, rank: u32, length: usize) -> [u8; 9] {
    let mut head = [kind; 9];
    head[1..5].copy_from_slice(&rank.to_le_bytes());
    head[5..].copy_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_le_bytes());
    head
}

fn read_head(head: [u8; 9]) -> io::Result<(u8, u32, usize)> {
    let [kind, a, b, c, d, length @ ..] = head;
    let length = u32::from_le_bytes(length);
    if length > FRAME_MAX {
        return Err(io::Error::other("a frame of the MPI helper is too long"));
    }
    Ok((kind, u32::from_le_bytes([a, b, c, d]), length as usize))
}

/// The helper's own side: what the library tells, on standard output; fences that wait for standard input.
struct Teller(Arc<Mutex<VecDeque<Fence>>>);

fn tell(kind: u8, rank: u32, bytes: &[u8]) {
    let mut out = io::stdout().lock();
    // Without a reader the step is over, and this process ends by itself.
    let _ =
        out.write_all(&head(kind, rank, bytes.len())).and_then(|()| out.write_all(bytes)).and_then(|()| out.flush());
}

impl Told for Teller {
    fn connected(&self, rank: u32) {
        tell(kind::CONNECTED, rank, &[]);
    }

    fn finalized(&self, rank: u32) {
        tell(kind::FINALIZED, rank, &[]);
    }

    fn aborted(&self, rank: u32, status: i32) {
        tell(kind::ABORTED, rank, status.to_string().as_bytes());
    }

    fn fence(&self, data: Vec<u8>, fence: Fence) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push_back(fence);
        tell(kind::FENCE, 0, &data);
    }
}

/// Runs as the helper, until standard input ends.
///
/// # Errors
/// The library can't be used, which was also told; or standard input is damaged.
pub fn run() -> io::Result<()> {
    // Started as `/proc/self/exe`, it would be "exe" in `top`.
    nix::sys::prctl::set_name(c"gpund-shim")?;
    let mut input = io::stdin().lock();
    let mut line = String::new();
    input.read_line(&mut line)?;
    let Line { name, nodes, ranks, here, owner } = serde_json::from_str(&line)?;
    let fences = Arc::new(Mutex::new(VecDeque::new()));
    let program = pmix::Program { name, nodes, ranks, here, owner };
    let variables = pmix::serve(&program, Box::new(Teller(fences.clone())))
        .inspect_err(|error| tell(kind::FAILED, 0, error.to_string().as_bytes()))?;
    for (rank, variables) in variables {
        tell(kind::VARIABLES, rank, &variables.join(&0));
    }
    tell(kind::READY, 0, &[]);
    let mut start = [0; 9];
    while input.read_exact(&mut start).is_ok() {
        let (kind, _, length) = read_head(start)?;
        let mut bytes = vec![0; length];
        input.read_exact(&mut bytes)?;
        let waiting = fences.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
        if let Some(fence) = waiting.filter(|_| kind == kind::JOINED) {
            fence.open(bytes);
        }
    }
    pmix::finish();
    Ok(())
}

/// Starts the helper for a step's tasks on this node; gives the variables that each of them needs, by its rank. `adopt` puts the
/// process where the job's are counted.
///
/// # Errors
/// In words for the user.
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
        // Without it the library crashes for a user who has no account on this machine.
        .env("HOME", user.home.as_path())
        .current_dir("/");
    command.uid(user.uid).gid(user.gid).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn()?;
    let (Some(mut to), Some(mut from), Some(pid)) = (child.stdin.take(), child.stdout.take(), child.id()) else {
        return Err(io::Error::other("the MPI helper has no pipes"));
    };
    adopt(pid)?;
    let ranks = mpi.ranks.iter().map(|ranks| ranks.ranks.clone()).collect();
    let owner = (user.uid, user.gid);
    let line = Line { name: mpi.name.clone(), nodes: mpi.nodes.clone(), ranks, here: mpi.here as usize, owner };
    to.write_all(format!("{}\n", serde_json::to_string(&line)?).as_bytes()).await?;
    let variables = timeout(READY_WAIT, read_variables(&mut from)).await;
    let variables = variables.map_err(|_| io::Error::other("the MPI helper is not ready in time"))??;
    let (pmi, orders, news) = Pmi::new();
    tokio::spawn(async move {
        attend(from, to, orders, &news).await;
        // Both pipes are closed by now.
        let _ = child.wait().await;
    });
    Ok((variables, pmi))
}

async fn read_variables(from: &mut ChildStdout) -> io::Result<BTreeMap<u32, Vec<Vec<u8>>>> {
    let mut all = BTreeMap::new();
    loop {
        let Frame { kind, rank, bytes } = read(from).await?;
        match kind {
            kind::VARIABLES => {
                all.insert(rank, bytes.split(|byte| *byte == 0).map(<[u8]>::to_vec).collect());
            }
            kind::READY => return Ok(all),
            _ => return Err(io::Error::other(String::from_utf8_lossy(&bytes).into_owned())),
        }
    }
}

async fn read(from: &mut ChildStdout) -> io::Result<Frame> {
    let mut start = [0; 9];
    from.read_exact(&mut start).await?;
    let (kind, rank, length) = read_head(start)?;
    let mut bytes = vec![0; length];
    from.read_exact(&mut bytes).await?;
    Ok(Frame { kind, rank, bytes })
}

/// Between the helper and srun. The library does not notice that a task has ended.
async fn attend(
    mut from: ChildStdout,
    mut to: ChildStdin,
    mut orders: UnboundedReceiver<Order>,
    news: &UnboundedSender<News>,
) {
    let (heard, mut hear) = tokio::sync::mpsc::channel(4);
    tokio::spawn(async move {
        while let Ok(frame) = read(&mut from).await {
            if heard.send(frame).await.is_err() {
                return;
            }
        }
    });
    let mut partakers = Partakers::default();
    loop {
        let why = tokio::select! {
            frame = hear.recv() => match frame {
                Some(Frame { kind: kind::FENCE, bytes, .. }) => {
                    let _ = news.send(News::Fence(bytes));
                    None
                }
                Some(Frame { kind: kind::CONNECTED, rank, .. }) => partakers.connected(rank),
                Some(Frame { kind: kind::FINALIZED, rank, .. }) => partakers.finalized(rank),
                Some(Frame { kind: kind::ABORTED, rank, bytes }) => {
                    Some(format!("task {rank} called MPI_Abort ({})", String::from_utf8_lossy(&bytes)))
                }
                Some(_) => None,
                None => Some("the PMIx library's process has ended".to_owned()),
            },
            order = orders.recv() => match order {
                Some(Order::Fenced(joined)) => {
                    let start = head(kind::JOINED, 0, joined.len());
                    let _ = to.write_all(&start).await;
                    let _ = to.write_all(&joined).await;
                    None
                }
                Some(Order::Ended(rank)) => partakers.ended(rank),
                None => return,
            },
        };
        if let Some(why) = why {
            let _ = news.send(News::Abort(why));
            return;
        }
    }
}

/// Which tasks take part in the program. If one is missing, the others would wait for it for ever.
#[derive(Debug, Default)]
struct Partakers {
    live: BTreeSet<u32>,
    finished: BTreeSet<u32>,
    ended: BTreeSet<u32>,
}

impl Partakers {
    fn connected(&mut self, rank: u32) -> Option<String> {
        self.live.insert(rank);
        self.missing()
    }

    fn finalized(&mut self, rank: u32) -> Option<String> {
        self.live.remove(&rank);
        self.finished.insert(rank);
        None
    }

    fn ended(&mut self, rank: u32) -> Option<String> {
        if self.live.contains(&rank) {
            return Some(format!("task {rank} ended before MPI_Finalize"));
        }
        if !self.finished.contains(&rank) {
            self.ended.insert(rank);
        }
        self.missing()
    }

    fn missing(&self) -> Option<String> {
        let task = self.ended.first().filter(|_| !self.live.is_empty())?;
        Some(format!("task {task} ended before MPI_Init, and the others wait for it"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_without_one_of_its_tasks_is_given_up() {
        type Event = fn(&mut Partakers) -> Option<String>;
        let rows: [(&[Event], Option<&str>); 5] = [
            (&[|p| p.ended(0), |p| p.ended(1)], None),
            (&[|p| p.connected(0), |p| p.finalized(0), |p| p.ended(0)], None),
            (&[|p| p.connected(0), |p| p.ended(0)], Some("task 0 ended before MPI_Finalize")),
            (&[|p| p.connected(0), |p| p.ended(1)], Some("task 1 ended before MPI_Init, and the others wait for it")),
            (&[|p| p.ended(1), |p| p.connected(0)], Some("task 1 ended before MPI_Init, and the others wait for it")),
        ];
        for (events, right) in rows {
            let mut partakers = Partakers::default();
            let last = events.iter().map(|event| event(&mut partakers)).last().flatten();
            assert_eq!(last.as_deref(), right);
        }
    }

    #[test]
    fn frames_have_a_limit() {
        assert_eq!(read_head(head(b'F', 7, 300)).unwrap(), (b'F', 7, 300));
        assert!(read_head(head(b'F', 7, FRAME_MAX as usize + 1)).is_err());
    }
}
