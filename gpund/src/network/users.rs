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
use gpun_proto::folders::CLUSTER_KEY_FILE;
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

use super::steps;
use crate::container::sealed;
use crate::event::Event;
use crate::launch::folder::JobDir;
use crate::sys::slot;

/// How long a user waits while no controller can be reached.
const CONTROLLER_WAIT: Duration = Duration::from_secs(8);

/// Between two rounds of controllers.
const PAUSE: Duration = Duration::from_millis(200);

/// Between two looks whether this machine still has a controller.
const LOOK_EVERY: Duration = Duration::from_secs(1);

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
struct Kind {
    /// Whom a caller is passed on as. It may wait for a directory server.
    caller: fn(Identity, &Way) -> io::Result<Local>,
    errand: fn(User) -> Errand,
    refusal: fn(&str) -> Vec<u8>,
}

/// Opens the sockets that a controller would have in the cluster's folder.
///
/// # Errors
/// One can't be listened on.
pub fn serve(dir: &Path, gate: &Gate, way: &Way) -> io::Result<()> {
    let no_step = |why: &str| frame(&FromStep { message: Some(from_step::Message::Busy(why.to_owned())) });
    let kinds = [
        (CONTROLLER_SOCKET, Kind { caller: person, errand: Errand::Calls, refusal: quick::refusal }),
        (RELAY_SOCKET, Kind { caller: person, errand: Errand::Relay, refusal: no_step }),
        (DEPOT_SOCKET, Kind { caller: person, errand: Errand::Depot, refusal: gpun_depot::client::refusal }),
    ];
    let rest = Kind { caller: person, errand: |user| Errand::Http(Some(user)), refusal: gpun_proto::http::refusal };
    for (name, kind) in kinds.into_iter().chain((!way.apart).then_some((REST_SOCKET, rest))) {
        tokio::spawn(let_in(steps::open(&dir.join(name))?, gate.clone(), way.clone(), kind));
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

/// As [`serve`], once this machine's controllers have all left the cluster.
pub async fn serve_after_controllers(dir: PathBuf, gate: Gate, way: Way) {
    while dir.join(CLUSTER_KEY_FILE).exists() {
        sleep(LOOK_EVERY).await;
    }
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

async fn pass_on(mut stream: UnixStream, _pass: Pass, way: Way, kind: Kind, who: Identity) {
    let (begun, uid) = (Instant::now(), who.uid);
    let asked = way.clone();
    let errand = match spawn_blocking(move || (kind.caller)(who, &asked)).await.map_err(io::Error::other).flatten() {
        Ok(caller) => (kind.errand)(caller.into()),
        Err(error) => {
            let _ = stream.write_all(&(kind.refusal)(&format!("cannot look up user number {uid}: {error}"))).await;
            return;
        }
    };
    loop {
        let controllers = way.controllers.borrow().clone();
        match dial_any(&controllers, &way.tls, &errand).await {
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
            let _ = stream.write_all(&(kind.refusal)(&why)).await;
            return;
        }
        sleep(PAUSE).await;
    }
}
