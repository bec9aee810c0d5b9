//! Users of a machine on which no controller runs: what they say is passed on to one, with who they are. What a controller believes
//! of that depends on the machine's role, and on whether the user's number has the same name in the cluster.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::TryFutureExt;
use gpun_core::JobId;
use gpun_core::command::Identity;
use gpun_proto::admission::{Gate, Pass};
use gpun_proto::caller::sealed_job_as_user;
use gpun_proto::errand::{Errand, Local, dial_any};
use gpun_proto::known::{User, local_name};
use gpun_proto::pb::{FromStep, from_step};
use gpun_proto::step::{RELAY_SOCKET, frame};
use gpun_proto::trust::Tls;
use gpun_proto::{CONTROLLER_SOCKET, DEPOT_SOCKET, REST_SOCKET, quick};
use tokio::io::{AsyncWriteExt, copy_bidirectional};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch::Receiver;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::{stand_in, steps};
use crate::container::sealed;
use crate::event::Event;
use crate::launch::folder::JobDir;
use crate::sys::slot;

/// How long a user waits while no controller can be reached.
const CONTROLLER_WAIT: Duration = Duration::from_secs(8);

/// Between two rounds of controllers.
const PAUSE: Duration = Duration::from_millis(200);

/// The way to the controllers.
#[derive(Clone)]
pub struct Way {
    /// What this machine shows.
    pub tls: Tls,
    /// Where they are, as `HOST:PORT`; the one that is known to lead first.
    pub controllers: Receiver<Vec<String>>,
    /// The machine's users are not the cluster's.
    pub apart: bool,
}

/// Whom the people of a lab that is apart are passed on as: nobody has jobs under this number.
const STRANGER: Identity = Identity { uid: u32::MAX - 1, gid: u32::MAX - 1 };

/// What one of the sockets is for.
#[derive(Clone, Copy)]
pub(super) struct Kind {
    /// Whom a caller is passed on as. It may wait for a directory server.
    caller: fn(Identity, &Way) -> io::Result<Local>,
    errand: fn(User) -> Errand,
    refusal: fn(&str) -> Vec<u8>,
}

/// A socket that a controller has for users.
#[derive(Clone, Copy)]
pub(super) struct ClusterSocket {
    pub name: &'static str,
    pub errand: fn(User) -> Errand,
    pub refusal: fn(&str) -> Vec<u8>,
}

impl ClusterSocket {
    /// Returns how a node lets its machine's users in at this socket.
    pub(super) fn for_persons(self) -> Kind {
        Kind { caller: person, errand: self.errand, refusal: self.refusal }
    }
}

pub(super) const SOCKETS: [ClusterSocket; 4] = [
    ClusterSocket { name: CONTROLLER_SOCKET, errand: Errand::Calls, refusal: quick::refusal },
    ClusterSocket { name: RELAY_SOCKET, errand: Errand::Relay, refusal: relay_refusal },
    ClusterSocket { name: DEPOT_SOCKET, errand: Errand::Depot, refusal: gpun_depot::client::refusal },
    ClusterSocket { name: REST_SOCKET, errand: |user| Errand::Http(Some(user)), refusal: gpun_proto::http::refusal },
];

fn relay_refusal(why: &str) -> Vec<u8> {
    frame(&FromStep { message: Some(from_step::Message::Busy(why.to_owned())) })
}

/// Opens the sockets that a controller would have in the cluster's folder.
///
/// # Errors
/// One can't be listened on.
pub fn serve(dir: &Path, gate: &Gate, way: &Way) -> io::Result<()> {
    for socket in SOCKETS {
        if way.apart && socket.name == REST_SOCKET {
            continue;
        }
        tokio::spawn(let_in(steps::open(&dir.join(socket.name))?, gate.clone(), way.clone(), socket.for_persons()));
    }
    Ok(())
}

fn person(who: Identity, way: &Way) -> io::Result<Local> {
    match way.apart && who.uid != 0 {
        true => Ok(Local { who: STRANGER, name: None }),
        false => Ok(Local { name: local_name(who.uid)?, who }),
    }
}

/// Names the sealed job that a caller is in, and that job's user.
fn guest(who: Identity, _: &Way) -> io::Result<Local> {
    let job = slot::holder(who.uid).ok_or_else(|| io::Error::other("it is no job's"))?;
    let launch = JobDir::new(job).read_launch()?;
    let (uid, gid) = launch.user();
    Ok(sealed_job_as_user(Identity { uid, gid }, JobId(launch.job_id)).into())
}

/// Opens the sockets of the node's sealed jobs, and gives them to those that run.
///
/// # Errors
/// One can't be listened on.
pub fn serve_guests(node_dir: &Path, gate: &Gate, way: &Way, news: UnboundedSender<Event>) -> io::Result<()> {
    let [calls, of_steps] = sealed::SOCKETS.map(|name| steps::open(&node_dir.join(name)));
    let kind = Kind { caller: guest, errand: Errand::SealedCalls, refusal: quick::refusal };
    tokio::spawn(let_in(calls?, gate.clone(), way.clone(), kind));
    tokio::spawn(steps::serve(of_steps?, gate.clone(), news));
    for dir in std::fs::read_dir(node_dir.join("jobs"))?.flatten().map(|entry| JobDir::new(entry.path())) {
        // One that is being made gets them by itself.
        let _ =
            dir.read_launch().ok().filter(|spec| spec.sealed.is_some()).map(|spec| sealed::link_sockets(&dir, &spec));
    }
    Ok(())
}

/// Stands in for this machine's controller whenever it is down. Once its controllers have all left the cluster, as [`serve`].
pub async fn serve_after_controllers(dir: PathBuf, gate: Gate, way: Way) {
    stand_in::run(&dir, &gate, &way).await;
    if let Err(error) = serve(&dir, &gate, &way) {
        tracing::error!(%error, "users can't be let in");
    }
}

async fn let_in(listener: UnixListener, gate: Gate, way: Way, kind: Kind) {
    loop {
        let (stream, pass) = gate.accept(&listener, kind.refusal).await;
        // Without a known peer it is gone already.
        let Ok(peer) = stream.peer_cred() else { continue };
        let who = Identity { uid: peer.uid(), gid: peer.gid() };
        tokio::spawn(pass_on(stream, pass, way.clone(), kind, who));
    }
}

pub(super) async fn pass_on(mut stream: UnixStream, _pass: Pass, way: Way, kind: Kind, who: Identity) {
    let uid = who.uid;
    let asked = way.clone();
    let errand = match spawn_blocking(move || (kind.caller)(who, &asked)).await.map_err(io::Error::other).flatten() {
        Ok(caller) => (kind.errand)(caller.into()),
        Err(error) => {
            let _ = stream.write_all(&(kind.refusal)(&format!("cannot look up user number {uid}: {error}"))).await;
            return;
        }
    };
    forward(stream, &way, &errand, kind.refusal).await;
}

/// Carries a user's connection to a controller, until one side closes it or another controller leads.
pub(super) async fn forward(mut stream: UnixStream, way: &Way, errand: &Errand, refusal: fn(&str) -> Vec<u8>) {
    let begun = Instant::now();
    loop {
        let controllers = way.controllers.borrow().clone();
        match dial_any(&controllers, &way.tls, errand).await {
            Ok((address, mut there)) => {
                // A leader's machine that is gone closes nothing.
                let led = controllers.first() == Some(address);
                let mut known = way.controllers.clone();
                let is_replaced = known.wait_for(|now| led && now.first() != Some(address));
                // Whoever waits for an answer sees that it broke.
                tokio::select! {
                    _ = copy_bidirectional(&mut stream, &mut there) => {}
                    Ok(()) = is_replaced.map_ok(drop) => {}
                }
                return;
            }
            Err(error) => tracing::debug!(%error, "no controller is reached for a user"),
        }
        if begun.elapsed() > CONTROLLER_WAIT {
            let why = format!("no controller can be reached from this machine, at {}", controllers.join(", "));
            let _ = stream.write_all(&refusal(&why)).await;
            return;
        }
        sleep(PAUSE).await;
    }
}
