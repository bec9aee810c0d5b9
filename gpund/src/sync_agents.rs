//! Runs a *sync agent* for each user whose sealed jobs this machine delivers or is asked for.
//!
//! A sync agent is a process of that user. It moves files between the user's folders and the depot, as
//! [`gpun_depot::sync_agent`] describes.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use gpun_core::job::Owner;
use gpun_depot::sandbox::Sandbox;
use gpun_depot::sync_agent::SyncAgent;
use nix::sys::{prctl, signal::Signal};
use nix::unistd::getppid;
use parking_lot::Mutex;
use tokio::process::Command;
use tokio::sync::watch::Receiver;
use tokio::task::{JoinHandle, spawn, spawn_blocking};
use tokio::time::sleep;

use crate::as_user::{become_user, pass_user};
use crate::desk::Desk;
use crate::launch::shim_mode::ShimMode;

/// The wait before a sync agent that has failed is started again.
const RESTART_DELAY: Duration = Duration::from_millis(500);

/// A sync agent that has not failed for this long has started.
const PROBLEM_LIFETIME: Duration = Duration::from_secs(5);

/// When and why each user's sync agent has last failed.
static PROBLEMS: Mutex<BTreeMap<u32, (Instant, Vec<u8>)>> = Mutex::new(BTreeMap::new());

/// Returns why a user's sync agent keeps failing, or nothing.
pub(crate) fn problem_of(uid: u32) -> Vec<u8> {
    let problems = PROBLEMS.lock();
    problems.get(&uid).filter(|(at, _)| at.elapsed() < PROBLEM_LIFETIME).map(|(_, why)| why.clone()).unwrap_or_default()
}

/// Starts and restarts the sync agents of a node.
#[derive(Clone)]
pub struct SyncAgents {
    /// The path of the `gpund-shim` program.
    pub shim: PathBuf,
    /// The path of the depot's socket.
    pub socket: PathBuf,
    /// This node's name.
    pub node: String,
}

impl SyncAgents {
    /// Keeps a sync agent running for each user in `wanted`. A sync agent that has no more work exits by itself.
    pub async fn keep(self, wanted: Receiver<Vec<Owner>>) {
        self.keep_for(None, wanted).await;
    }

    /// Works like [`Self::keep`]. A desk takes only the ids of its accounts from `wanted`.
    pub(crate) async fn keep_for(self, desk: Option<Arc<Desk>>, mut wanted: Receiver<Vec<Owner>>) {
        let mut running: BTreeMap<u32, JoinHandle<()>> = BTreeMap::new();
        loop {
            running.retain(|_, task| !task.is_finished());
            let uids: Vec<u32> = wanted.borrow_and_update().iter().map(|owner| owner.uid).collect();
            for uid in uids {
                running.entry(uid).or_insert_with(|| spawn(self.clone().keep_one(uid, desk.clone(), wanted.clone())));
            }
            if wanted.changed().await.is_err() {
                return;
            }
        }
    }

    /// Runs one user's sync agent again and again while it is wanted. A failure that repeats is logged only once.
    async fn keep_one(self, uid: u32, desk: Option<Arc<Desk>>, wanted: Receiver<Vec<Owner>>) {
        let mut last_error = Vec::new();
        while let Some(owner) = find_user(&wanted, uid) {
            let error = match self.run_once(owner.clone(), desk.clone()).await {
                Ok(output) if output.status.success() => continue,
                Ok(output) if output.stderr.is_empty() => {
                    format!("the sync agent was ended, as when it loses the depot ({})", output.status).into_bytes()
                }
                Ok(output) => output.stderr,
                Err(error) => error.to_string().into_bytes(),
            };
            PROBLEMS.lock().insert(uid, (Instant::now(), error.clone()));
            if error != last_error {
                let why = String::from_utf8_lossy(&error);
                tracing::warn!(user = owner.user, why = %why.trim_end(), "cannot deliver the results of a user's sealed jobs; retrying");
                last_error = error;
            }
            sleep(RESTART_DELAY).await;
        }
    }

    async fn run_once(&self, mut owner: Owner, desk: Option<Arc<Desk>>) -> io::Result<Output> {
        if let Some(desk) = desk {
            owner = spawn_blocking(move || desk.sync_agent_user(owner.uid)).await??;
        }
        let mut command = Command::new(&self.shim);
        command.arg(ShimMode::Porter.word()).arg(&self.socket).arg(&self.node);
        pass_user(&mut command, &owner);
        command.stdin(Stdio::null()).output().await
    }
}

fn find_user(wanted: &Receiver<Vec<Owner>>, uid: u32) -> Option<Owner> {
    wanted.borrow().iter().find(|owner| owner.uid == uid).cloned()
}

/// Runs a sync agent in this process: becomes the user, and works until there has been nothing to do for a while.
pub fn run(socket: &Path, node: &str, name: &str, ids: &[u32]) -> io::Result<()> {
    let daemon = getppid();
    let cluster_dir = socket.parent().ok_or(io::ErrorKind::InvalidInput)?;
    become_user(name, ids, || Sandbox::for_cluster(cluster_dir))?;
    // Each of the sync agent's tasks brings a umask of its own.
    nix::sys::stat::umask(nix::sys::stat::Mode::empty());
    // A change of user clears this setting, so it comes afterwards. The daemon may have exited in between.
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    if getppid() != daemon {
        return Ok(());
    }
    SyncAgent::connect(socket, std::env::home_dir().as_deref())?.with_store_access().with_leases()?.serve(node)?;
    Ok(())
}
