//! Serves the users of a machine on which no controller runs, by forwarding their connections to one, together with
//! their identity.
//!
//! How far the controller trusts that identity depends on the machine's role, and on whether the uid has the same name
//! in the cluster.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::TryFutureExt;
use gpun_core::JobId;
use gpun_core::command::Identity;
use gpun_host::log::Discard as _;
use gpun_proto::admission::{ConnectionLimiter, ConnectionPermit};
use gpun_proto::background::{TrafficClass, background_socket};
use gpun_proto::caller::sealed_job_as_user;
use gpun_proto::known::{User, local_name};
use gpun_proto::preamble::{NodeUser, Preamble, dial_any};
use gpun_proto::step::RELAY_SOCKET;
use gpun_proto::trust::Tls;
use gpun_proto::{CONTROLLER_SOCKET, DEPOT_SOCKET, REST_SOCKET, quick};
use tokio::io::{AsyncWriteExt, copy_bidirectional_with_sizes};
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

/// The wait after a round in which no controller could be reached.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The means by which this machine reaches the controllers.
#[derive(Clone)]
pub struct ControllerRoute {
    /// This machine's credentials.
    pub tls: Tls,
    /// The controllers' addresses, as `HOST:PORT`. The one that is known to lead comes first.
    pub controllers: Receiver<Vec<String>>,
    /// True if the machine's users are not the cluster's.
    pub apart: bool,
}

/// Describes how the connections on one socket are forwarded.
#[derive(Clone, Copy)]
pub(super) struct SocketRole {
    /// Returns the identity under which a caller is forwarded. It may block on a directory server.
    identify: fn(Identity, &ControllerRoute) -> io::Result<NodeUser>,
    preamble: fn(User) -> Preamble,
    refusal: fn(&str) -> Vec<u8>,
}

/// A socket that a controller has for users.
#[derive(Clone, Copy)]
pub(super) struct ClusterSocket {
    pub name: &'static str,
    /// Builds the first message to the controller, which says what the connection is for.
    pub errand: fn(User) -> Preamble,
    /// Encodes a refusal in the socket's protocol.
    pub refusal: fn(&str) -> Vec<u8>,
}

impl ClusterSocket {
    /// Returns how a node forwards its machine's users from this socket.
    pub(super) fn for_persons(self) -> SocketRole {
        SocketRole { identify: identify_person, preamble: self.errand, refusal: self.refusal }
    }
}

pub(super) const SOCKETS: [ClusterSocket; 4] = [
    ClusterSocket { name: CONTROLLER_SOCKET, errand: Preamble::Calls, refusal: quick::refusal },
    ClusterSocket { name: RELAY_SOCKET, errand: Preamble::Relay, refusal: steps::busy_frame },
    ClusterSocket { name: DEPOT_SOCKET, errand: Preamble::Depot, refusal: gpun_depot::client::refusal },
    ClusterSocket { name: REST_SOCKET, errand: |user| Preamble::Http(Some(user)), refusal: gpun_proto::http::refusal },
];

/// The sockets through which checkpoints pass. Each has a [`background_socket`] for them.
const CHECKPOINT_SOCKETS: [&str; 2] = [RELAY_SOCKET, DEPOT_SOCKET];

/// Opens the sockets that a controller would have in the cluster's folder, and serves them in the background.
pub fn serve(dir: &Path, gate: &ConnectionLimiter, route: &ControllerRoute) -> io::Result<()> {
    for socket in SOCKETS {
        // The users of a machine that is apart have no right to the REST interface.
        if route.apart && socket.name == REST_SOCKET {
            continue;
        }
        let path = dir.join(socket.name);
        tokio::spawn(accept(steps::open(&path)?, gate.clone(), route.clone(), socket.for_persons()));
        if CHECKPOINT_SOCKETS.contains(&socket.name) {
            let route = ControllerRoute { tls: route.tls.with_class(TrafficClass::Background), ..route.clone() };
            tokio::spawn(accept(steps::open(&background_socket(&path))?, gate.clone(), route, socket.for_persons()));
        }
    }
    Ok(())
}

fn identify_person(who: Identity, route: &ControllerRoute) -> io::Result<NodeUser> {
    if route.apart && who.uid != 0 {
        return Ok(NodeUser::at_desk(who.uid, local_name(who.uid)?.as_deref()));
    }
    Ok(NodeUser { name: local_name(who.uid)?, who })
}

/// Identifies a caller as the sealed job that holds its uid, acting for that job's user.
fn identify_sealed_job(who: Identity, _: &ControllerRoute) -> io::Result<NodeUser> {
    let job_dir = slot::holder(who.uid).ok_or_else(|| io::Error::other("it belongs to no job"))?;
    let launch = JobDir::new(job_dir).read_launch()?;
    let (uid, gid) = launch.user();
    Ok(sealed_job_as_user(Identity { uid, gid }, JobId(launch.job_id)).into())
}

/// Opens the sockets for the node's sealed jobs, serves them in the background, and links them into the jobs that run.
pub fn serve_guests(
    node_dir: &Path,
    gate: &ConnectionLimiter,
    route: &ControllerRoute,
    events: UnboundedSender<Event>,
) -> io::Result<()> {
    let [for_calls, for_steps] = sealed::SOCKETS.map(|name| steps::open(&node_dir.join(name)));
    let role = SocketRole { identify: identify_sealed_job, preamble: Preamble::SealedCalls, refusal: quick::refusal };
    tokio::spawn(accept(for_calls?, gate.clone(), route.clone(), role));
    tokio::spawn(steps::serve(for_steps?, gate.clone(), events));
    // Jobs that have outlived an earlier daemon still have hard links to its sockets, on which nobody listens.
    for entry in std::fs::read_dir(node_dir.join("jobs"))?.flatten() {
        let dir = JobDir::new(entry.path());
        if let Ok(spec) = dir.read_launch()
            && spec.sealed.is_some()
        {
            // This fails for a job that is still being created, which links the sockets by itself.
            sealed::link_sockets(&dir, &spec).warn_err("cannot give a sealed job its sockets");
        }
    }
    Ok(())
}

/// Stands in for this machine's controller whenever it is down. Once the machine's controllers have all left the
/// cluster, continues as [`serve`].
pub async fn serve_after_controllers(dir: PathBuf, gate: ConnectionLimiter, route: ControllerRoute) {
    stand_in::run(&dir, &gate, &route).await;
    if let Err(error) = serve(&dir, &gate, &route) {
        tracing::error!(%error, "cannot open the sockets for users");
    }
}

async fn accept(listener: UnixListener, gate: ConnectionLimiter, route: ControllerRoute, role: SocketRole) {
    loop {
        let (stream, pass) = gate.accept(&listener, role.refusal).await;
        // A peer that is not known has exited.
        let Ok(peer) = stream.peer_cred() else { continue };
        let who = Identity { uid: peer.uid(), gid: peer.gid() };
        tokio::spawn(identify_and_forward(stream, pass, route.clone(), role, who));
    }
}

/// Looks up the caller, and forwards its connection. `_pass` counts the connection until it ends.
pub(super) async fn identify_and_forward(
    mut stream: UnixStream,
    _pass: ConnectionPermit,
    route: ControllerRoute,
    role: SocketRole,
    who: Identity,
) {
    let uid = who.uid;
    let lookup_route = route.clone();
    let caller = spawn_blocking(move || (role.identify)(who, &lookup_route)).await;
    match caller.map_err(io::Error::other).flatten() {
        Ok(caller) => forward(stream, &route, &(role.preamble)(caller.into()), role.refusal).await,
        Err(error) => {
            stream.write_all(&(role.refusal)(&format!("cannot look up user id {uid}: {error}"))).await.log_err();
        }
    }
}

/// Forwards a user's connection to a controller, until one side closes it or another controller leads.
pub(super) async fn forward(
    mut stream: UnixStream,
    route: &ControllerRoute,
    preamble: &Preamble,
    refusal: fn(&str) -> Vec<u8>,
) {
    let begun = Instant::now();
    loop {
        let controllers = route.controllers.borrow().clone();
        match dial_any(&controllers, &route.tls, preamble).await {
            Ok((address, mut upstream)) => {
                // A leader whose machine has crashed closes nothing. So the connection is dropped when another takes
                // over, which a client that waits for an answer notices.
                let is_leader = controllers.first() == Some(address);
                let mut updates = route.controllers.clone();
                let replaced = updates.wait_for(|current| is_leader && current.first() != Some(address));
                let buffer_bytes = route.tls.class().buffer_bytes(matches!(preamble, Preamble::Depot(_)));
                tokio::select! {
                    _ = copy_bidirectional_with_sizes(&mut stream, &mut upstream, buffer_bytes, buffer_bytes) => {}
                    Ok(()) = replaced.map_ok(drop) => {}
                }
                return;
            }
            Err(error) => tracing::debug!(%error, "cannot reach a controller for a user"),
        }
        if begun.elapsed() > CONTROLLER_WAIT {
            let why = format!("no controller can be reached from this machine, at {}", controllers.join(", "));
            stream.write_all(&refusal(&why)).await.log_err();
            return;
        }
        sleep(RETRY_INTERVAL).await;
    }
}
