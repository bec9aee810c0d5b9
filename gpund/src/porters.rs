//! Porters: one process for each user whose sealed jobs were submitted on this machine, as long as the controller says so. It runs as
//! that user, and does what [`gpun_depot::porter`] says.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use gpun_core::job::Owner;
use gpun_proto::known::local_name;
use gpun_proto::pb::DepotDue;
use nix::sys::{prctl, signal::Signal};
use nix::unistd::{Gid, getppid, setgid, setgroups, setuid};
use tokio::process::Command;
use tokio::sync::watch::Receiver;
use tokio::task::{JoinHandle, spawn};
use tokio::time::sleep;

use crate::launch::shim_mode::ShimMode;

/// After a porter has failed.
const PAUSE: Duration = Duration::from_millis(500);

/// What starts porters.
#[derive(Clone)]
pub struct Porters {
    /// `gpund-shim`.
    pub shim: PathBuf,
    /// The way to the depot.
    pub socket: PathBuf,
    /// This node's name.
    pub node: String,
}

impl Porters {
    /// Keeps a porter for each of the users that are wanted. One that is not needed any more ends by itself.
    pub async fn keep(self, mut wanted: Receiver<Vec<Owner>>) {
        let mut running: BTreeMap<u32, JoinHandle<()>> = BTreeMap::new();
        loop {
            running.retain(|_, task| !task.is_finished());
            let users: Vec<u32> = wanted.borrow_and_update().iter().map(|owner| owner.uid).collect();
            for uid in users {
                running.entry(uid).or_insert_with(|| spawn(self.clone().keep_one(uid, wanted.clone())));
            }
            if wanted.changed().await.is_err() {
                return;
            }
        }
    }

    async fn keep_one(self, uid: u32, wanted: Receiver<Vec<Owner>>) {
        let find = || wanted.borrow().iter().find(|owner| owner.uid == uid).cloned();
        let mut last = Vec::new();
        while let Some(owner) = find() {
            let mut command = Command::new(&self.shim);
            command.arg(ShimMode::Porter.word()).arg(&self.socket).arg(&self.node).args(user_words(&owner));
            let said = match command.env_clear().current_dir("/").stdin(Stdio::null()).output().await {
                Ok(ran) if ran.status.success() => continue,
                Ok(ran) => ran.stderr,
                Err(error) => error.to_string().into_bytes(),
            };
            if std::mem::replace(&mut last, said) != last {
                tracing::warn!(user = owner.user, why = %String::from_utf8_lossy(&last).trim_end(), "a porter has failed");
            }
            sleep(PAUSE).await;
        }
    }
}

/// `NAME UID GID [GROUP...]`, for [`become_user`] in a child.
pub(crate) fn user_words(owner: &Owner) -> Vec<String> {
    let ids = [&owner.uid, &owner.gid].into_iter().chain(&owner.groups).map(u32::to_string);
    std::iter::once(owner.user.clone()).chain(ids).collect()
}

/// Becomes the user with these numbers: the user's, then those of the groups.
pub(crate) fn become_user(name: &str, ids: &[u32]) -> io::Result<()> {
    let &[uid, gid, ..] = ids else { return Err(io::ErrorKind::InvalidInput.into()) };
    if local_name(uid)?.is_some_and(|here| here != name) {
        return Err(io::Error::other(format!("user number {uid} belongs to somebody else on this machine")));
    }
    setgroups(&ids[1..].iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
    setgid(gid.into()).and_then(|()| setuid(uid.into()))?;
    Ok(())
}

/// Becomes the user, and works until there has been nothing to do for a while.
///
/// # Errors
/// The number is another person's here, or the depot is away.
pub fn run(socket: &Path, node: &str, name: &str, ids: &[u32]) -> io::Result<()> {
    let daemon = getppid();
    become_user(name, ids)?;
    // Each task says which bits its files go without.
    nix::sys::stat::umask(nix::sys::stat::Mode::empty());
    // Only now: a change of user clears it.
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    if getppid() != daemon {
        return Ok(());
    }
    gpun_depot::porter::work(socket, &DepotDue { node: node.to_owned(), pull: 0 }).map(drop)
}
