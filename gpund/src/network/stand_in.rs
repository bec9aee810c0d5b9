//! Serves the users of a controller's machine while that controller is down or hangs, by passing them on to the others.
//!
//! The users must keep their rights, so the daemon does not speak for them as a node. It signs itself a controller's
//! certificate with the cluster's key, which this machine has, as [`gpun_proto::peers`] does. A controller that is
//! removed while it is down cannot delete that key, so the daemon asks the leader whether it still is a member.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io, thread};

use gpun_core::command::Identity;
use gpun_host::folders::{self, CLUSTER_KEY_FILE, has_several_controllers};
use gpun_host::log::Discard as _;
use gpun_host::sockets::{SocketsLock, is_abandoned, set_aside_if_hung};
use gpun_proto::admission::{ConnectionLimiter, ConnectionPermit};
use gpun_proto::known::User;
use gpun_proto::trust::Authority;
use gpun_proto::{CONTROLLER_SOCKET, pb, peers};
use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::sleep;

use super::users::{self, ClusterSocket, ControllerRoute};

/// The time between two checks of the sockets. It is well below the three seconds for which commands wait for one.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The time between two requests for the cluster's members.
const MEMBERSHIP_INTERVAL: Duration = Duration::from_secs(2);

/// Takes over each socket that the controller has abandoned. Returns when the machine's controllers have all left the
/// cluster.
pub(super) async fn run(dir: &Path, gate: &ConnectionLimiter, route: &ControllerRoute) {
    let stand_in =
        StandIn { dir: dir.to_owned(), gate: gate.clone(), route: route.clone(), is_removed: Arc::default() };
    let mut listeners = Listeners::default();
    let mut has_failed = false;
    while dir.join(CLUSTER_KEY_FILE).exists() {
        let checked = listeners.take_abandoned(&stand_in).await;
        if let Err(error) = &checked
            && !has_failed
        {
            tracing::warn!(%error, "cannot serve users while this machine's controller is down; retrying");
        }
        has_failed = checked.is_err();
        sleep(CHECK_INTERVAL).await;
    }
}

/// The tasks that accept users. They stay when the controller returns, because users may still wait in their queues.
#[derive(Default)]
struct Listeners {
    tasks: JoinSet<()>,
    by_name: BTreeMap<&'static str, AbortHandle>,
}

impl Listeners {
    async fn take_abandoned(&mut self, stand_in: &StandIn) -> io::Result<()> {
        while self.tasks.try_join_next().is_some() {}
        if !has_several_controllers(&stand_in.dir) {
            // A refused connection tells the user at once that the only controller is down.
            self.tasks.abort_all();
            return Ok(());
        }
        set_aside_if_hung(&stand_in.dir).await?;
        for socket in users::SOCKETS {
            let Some((listener, inode)) = take_over(&stand_in.dir, socket.name)? else { continue };
            tracing::info!(
                socket = socket.name,
                "the controller is not listening; forwarding its users to the other controllers"
            );
            if socket.name == CONTROLLER_SOCKET {
                let stand_in = stand_in.clone();
                thread::Builder::new().spawn(move || stand_in.watch_membership(inode))?;
            }
            let task = self.tasks.spawn(stand_in.clone().accept(listener, socket));
            if let Some(former) = self.by_name.insert(socket.name, task) {
                former.abort();
            }
        }
        Ok(())
    }
}

/// Listens on a socket, unless a controller or the daemon of another node does. Also returns the socket's inode.
fn take_over(dir: &Path, name: &str) -> io::Result<Option<(UnixListener, u64)>> {
    let path = dir.join(name);
    if !is_abandoned(&path) {
        return Ok(None);
    }
    // The check is repeated under the lock, because another process may have taken the socket meanwhile.
    match SocketsLock::try_take(dir)? {
        Some(lock) if is_abandoned(&path) => Ok(Some((lock.listen(name)?, fs::metadata(&path)?.ino()))),
        _ => Ok(None),
    }
}

#[derive(Clone)]
struct StandIn {
    dir: PathBuf,
    gate: ConnectionLimiter,
    route: ControllerRoute,
    /// True if the leader has said that no controller of this machine is a member. The machine's users then have only
    /// the rights of a node's users.
    is_removed: Arc<AtomicBool>,
}

impl StandIn {
    /// Keeps `is_removed` current for as long as this daemon listens on the controller's socket, which has that inode.
    fn watch_membership(&self, inode: u64) {
        let socket = self.dir.join(CONTROLLER_SOCKET);
        while fs::metadata(&socket).is_ok_and(|found| found.ino() == inode) && !is_abandoned(&socket) {
            let addresses = self.route.controllers.borrow().clone();
            let shown = peers::ask(&self.dir, &addresses, |quick| quick.show_members(&pb::ShowMembersRequest {}));
            if let Ok(shown) = shown {
                let local_ids = folders::controllers(&self.dir);
                let is_member = shown.members.iter().any(|member| local_ids.contains(&member.id));
                self.is_removed.store(!is_member, Ordering::Relaxed);
            }
            thread::sleep(MEMBERSHIP_INTERVAL);
        }
        self.is_removed.store(false, Ordering::Relaxed);
    }

    async fn accept(self, listener: UnixListener, socket: ClusterSocket) {
        loop {
            let (stream, pass) = self.gate.accept(&listener, socket.refusal).await;
            tokio::spawn(self.clone().forward(stream, pass, socket));
        }
    }

    async fn forward(self, mut stream: UnixStream, pass: ConnectionPermit, socket: ClusterSocket) {
        // A peer that is not known has exited.
        let Ok(peer) = stream.peer_cred() else { return };
        let who = Identity { uid: peer.uid(), gid: peer.gid() };
        if self.is_removed.load(Ordering::Relaxed) {
            return users::identify_and_forward(stream, pass, self.route, socket.for_persons(), who).await;
        }
        // The key is read for each connection, since it may be replaced or given up.
        let key_file = self.dir.join(CLUSTER_KEY_FILE);
        let signed = spawn_blocking(move || Authority::read(&key_file)?.controller(peers::NAME)).await;
        match signed.map_err(io::Error::other).flatten() {
            Ok(tls) => {
                let preamble = (socket.errand)(User { who, lent: None });
                users::forward(stream, &ControllerRoute { tls, ..self.route }, &preamble, socket.refusal).await;
            }
            Err(error) => {
                let why = format!("this machine's controller is down, and the cluster's key cannot be read: {error}");
                stream.write_all(&(socket.refusal)(&why)).await.log_err();
            }
        }
    }
}
