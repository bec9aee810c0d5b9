//! Calls between the hosts of a run. A datagram with a number travels through turmoil's network, and the request waits
//! for it in memory.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use gpun_core::{
    authz::{Call, Caller},
    command::Identity,
};
use gpun_raft_store::{Bytes, Lane, Member, ServeError, SnapshotStream, Transport, TransportError, TransportFuture};
use tokio::{sync::oneshot, time::timeout};
use turmoil::net::UdpSocket;

use super::{
    Bug,
    world::{draw, has_bug, machine, wait_while},
};
use crate::{api::service::Service, leadership::Leadership};

const ANY_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
const PORT: u16 = 6817;
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection to a machine that has stopped answering breaks after this long.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The second byte of the store's request for a member's status.
const STATUS_REQUEST: u8 = 27;

type Request = Box<dyn FnOnce(Arc<Leadership>) -> BoxFuture<'static, ()>>;

thread_local! {
    static REQUESTS: RefCell<BTreeMap<u64, Request>> = const { RefCell::new(BTreeMap::new()) };
}

pub(super) fn host(number: u64) -> String {
    format!("controller{number}")
}

/// Runs `request` on a controller. Returns `None` if no answer comes in time.
pub(super) async fn call<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    number: u64,
    longest: Duration,
    request: impl FnOnce(Arc<Leadership>) -> F + Send + 'static,
) -> Option<T> {
    let (sender, answer) = oneshot::channel();
    let id = draw(0, u64::MAX - 1);
    REQUESTS.with_borrow_mut(|requests| {
        requests.insert(id, Box::new(|controller| request(controller).map(|result| drop(sender.send(result))).boxed()))
    });
    let socket = UdpSocket::bind((ANY_ADDRESS, 0)).await.unwrap();
    socket.send_to(&id.to_be_bytes(), (host(number), PORT)).await.ok()?;
    timeout(longest.min(CONNECTION_TIMEOUT), socket.recv_from(&mut [0; 8])).await.ok()?.ok()?;
    answer.now_or_never()?.ok()
}

/// Passes a request from a controller's machine on to the leader that it knows of, as its listeners do.
pub(super) async fn call_leader<T: Send + 'static, F: Future<Output = Option<T>> + Send + 'static>(
    from: &Leadership,
    request: impl FnOnce(Arc<Service>) -> F + Send + 'static,
) -> Option<T> {
    wait_while(from.member.node_id, |machine| machine.hangs).await;
    let leader = from.store.watch_role().borrow().leader.clone()?;
    call(leader.node_id, CALL_TIMEOUT, async |leader| request(service_of(&leader)?).await).await?
}

/// Returns the service of a controller while it leads.
pub(super) fn service_of(controller: &Leadership) -> Option<Arc<Service>> {
    let services = controller.services.borrow();
    services.as_ref()?.service.permit(&Caller::User(Identity::ROOT), Call::ManageCluster).ok().cloned()
}

/// Answers the calls to a controller.
pub(super) async fn serve(controller: Arc<Leadership>) {
    let number = controller.member.node_id;
    let socket = Arc::new(UdpSocket::bind((ANY_ADDRESS, PORT)).await.unwrap());
    loop {
        let mut id = [0; 8];
        let (_, caller) = socket.recv_from(&mut id).await.unwrap();
        wait_while(number, |machine| machine.hangs).await;
        let request = REQUESTS.with_borrow_mut(|requests| requests.remove(&u64::from_be_bytes(id))).unwrap();
        let (served, socket) = (request(controller.clone()), socket.clone());
        tokio::spawn(async move {
            served.await;
            wait_while(number, |machine| machine.hangs).await;
            socket.send_to(&id, caller).await
        });
    }
}

/// The transport of the controller with this number.
pub(super) struct RaftTransport(pub u64);

impl Transport for RaftTransport {
    fn call<'a>(&'a self, peer: &'a Member, _: Lane, request: Bytes, longest: Duration) -> TransportFuture<'a> {
        Box::pin(async move {
            wait_while(self.0, |machine| machine.hangs).await;
            let is_refused = request[1] == STATUS_REQUEST && has_bug(Bug::LeaderNeverHandsOver);
            if is_refused || machine(peer.node_id, |machine| machine.process.is_none()) {
                return Err(TransportError::Unreachable("connection refused".to_owned()));
            }
            convert(call(peer.node_id, longest, async move |peer| peer.store.serve(request).await).await)
        })
    }

    fn send_snapshot<'a>(&'a self, peer: &'a Member, chunks: SnapshotStream, longest: Duration) -> TransportFuture<'a> {
        Box::pin(call(peer.node_id, longest, async move |peer| peer.store.serve_snapshot(chunks).await).map(convert))
    }
}

fn convert(answer: Option<Result<Bytes, ServeError>>) -> Result<Bytes, TransportError> {
    answer.ok_or(TransportError::Timeout)?.map_err(|error| TransportError::Failed(error.to_string()))
}
