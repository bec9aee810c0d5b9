//! Limits how much of a server's memory the calls of one user hold.
//!
//! A request counts from its first byte until its call ends, and an answer counts until it has been read. The client
//! decides how long both take, so without a limit it could fill the server's memory.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use gpun_core::authz::Caller;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use prost::Message;
use tonic::{
    Response, Status,
    codegen::{Body as HttpBody, BoxFuture, Bytes, Service, http},
    server::NamedService,
};

use crate::{admission::Peer, known::User};

/// Most bytes that the calls of one user may hold at a time. Root has no limit.
pub(crate) const USER_BYTES_MAX: usize = 64 << 20;

/// The cost of a call apart from its messages: its headers and the server's bookkeeping.
const CALL_BYTES: usize = 16 << 10;

type Body = tonic::body::Body;

/// The bytes that each user's calls hold at the moment, by uid.
#[derive(Clone, Debug, Default)]
struct Meter(Arc<Mutex<BTreeMap<u32, usize>>>);

/// The bytes that one call holds. They are released when the last part of the call is dropped.
#[derive(Debug)]
struct CallCharge {
    meter: Meter,
    uid: u32,
    bytes: AtomicUsize,
}

impl CallCharge {
    fn new(meter: &Meter, uid: u32) -> Result<Arc<Self>, Status> {
        let charge = Self { meter: meter.clone(), uid, bytes: AtomicUsize::new(0) };
        charge.add(CALL_BYTES)?;
        Ok(Arc::new(charge))
    }

    fn add(&self, bytes: usize) -> Result<(), Status> {
        let mut users = self.meter.0.lock();
        let held = users.get(&self.uid).copied().unwrap_or(0).saturating_add(bytes);
        if self.uid != 0 && held > USER_BYTES_MAX {
            // `UNAVAILABLE` tells the client that nothing was done, and that it may try again.
            return Err(Status::unavailable(format!(
                "the calls of user {} hold too much of the controller's memory: at most {} MiB at a time; \
                 try again later",
                self.uid,
                USER_BYTES_MAX >> 20
            )));
        }
        users.insert(self.uid, held);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }
}

impl Drop for CallCharge {
    fn drop(&mut self) {
        let mut users = self.meter.0.lock();
        let Some(held) = users.get_mut(&self.uid) else { return };
        *held = held.saturating_sub(*self.bytes.get_mut());
        if *held == 0 {
            users.remove(&self.uid);
        }
    }
}

/// The size of an answer's message, stored in the answer's extensions.
#[derive(Clone, Copy)]
struct AnswerBytes(usize);

/// Returns a response whose size counts towards its user's limit until the client has read it.
pub fn metered_response<M: Message>(message: M) -> Response<M> {
    let bytes = AnswerBytes(message.encoded_len());
    let mut answer = Response::new(message);
    answer.extensions_mut().insert(bytes);
    answer
}

/// Wraps a gRPC service so that its calls count towards their users' limits.
#[derive(Clone)]
pub struct Metered<S> {
    service: S,
    meter: Meter,
    watch: Arc<dyn CallObserver>,
}

/// Observes every call, for statistics.
pub trait CallObserver: Send + Sync {
    /// Reports that a call has arrived.
    fn begun(&self);
    /// Reports that a call's answer has begun, or that the call was abandoned, `took` after it arrived.
    fn answered(&self, path: &str, uid: u32, took: Duration);
}

/// Reports a call's duration when it is dropped, whether the call was answered or abandoned.
struct CallTimer {
    watch: Arc<dyn CallObserver>,
    path: String,
    uid: u32,
    begun: Instant,
}

impl Drop for CallTimer {
    fn drop(&mut self) {
        self.watch.answered(&self.path, self.uid, self.begun.elapsed());
    }
}

impl CallObserver for () {
    fn begun(&self) {}

    fn answered(&self, _: &str, _: u32, _: Duration) {}
}

impl<S> Metered<S> {
    /// Wraps a service, with a new count.
    pub fn new(service: S, watch: Arc<dyn CallObserver>) -> Self {
        Self { service, meter: Meter::default(), watch }
    }

    /// Wraps another service, whose calls count towards the same limit.
    pub fn sharing_limit<T>(&self, service: T) -> Metered<T> {
        Metered { service, meter: self.meter.clone(), watch: self.watch.clone() }
    }
}

impl<S: NamedService> NamedService for Metered<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for Metered<S>
where
    S: Service<http::Request<MeteredBody>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        // Unidentified callers share one limit. The service then refuses them.
        let uid = uid_of(request.extensions()).unwrap_or(u32::MAX);
        let charge = match CallCharge::new(&self.meter, uid) {
            Ok(charge) => charge,
            Err(status) => return Box::pin(async move { Ok(status.into_http()) }),
        };
        let path = request.uri().path().to_owned();
        let timer = CallTimer { watch: self.watch.clone(), path, uid, begun: Instant::now() };
        timer.watch.begun();
        let answer =
            self.service.call(request.map(|body| MeteredBody { body, charge: charge.clone(), is_request: true }));
        Box::pin(async move {
            let answer = answer.await?;
            drop(timer);
            let bytes = answer.extensions().get::<AnswerBytes>().map_or(0, |answer| answer.0);
            Ok(match charge.add(bytes) {
                Ok(()) => answer.map(|body| Body::new(MeteredBody { body, charge, is_request: false })),
                Err(status) => status.into_http(),
            })
        })
    }
}

/// A body that keeps its call's bytes counted for as long as it exists.
#[derive(Debug)]
pub struct MeteredBody {
    body: Body,
    charge: Arc<CallCharge>,
    /// A request's bytes are added as they arrive. An answer's were added in advance.
    is_request: bool,
}

impl HttpBody for MeteredBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && self.is_request
            && let Err(status) = self.charge.add(frame.data_ref().map_or(0, Bytes::len))
        {
            return Poll::Ready(Some(Err(status)));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

fn uid_of(extensions: &http::Extensions) -> Option<u32> {
    match extensions.get::<Peer<Caller>>() {
        Some(peer) => Some(peer.info.uid()),
        None => Some(extensions.get::<Peer<User>>()?.info.who.uid),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_users_calls_hold_no_more_than_their_share() {
        let meter = Meter::default();
        let first = CallCharge::new(&meter, 7).unwrap();
        first.add(USER_BYTES_MAX - 2 * CALL_BYTES).unwrap();
        let second = CallCharge::new(&meter, 7).unwrap();
        let refused = second.add(1).unwrap_err();
        assert_eq!(refused.code(), tonic::Code::Unavailable);
        assert!(refused.message().contains("user 7") && refused.message().contains("64 MiB"), "{refused}");
        assert!(CallCharge::new(&meter, 7).is_err(), "not even an empty call");
        for other in [8, 0] {
            CallCharge::new(&meter, other).unwrap().add(USER_BYTES_MAX - CALL_BYTES).unwrap();
        }
        CallCharge::new(&meter, 0).unwrap().add(2 * USER_BYTES_MAX).unwrap();
        drop(first);
        second.add(USER_BYTES_MAX - CALL_BYTES).unwrap();
        drop(second);
        assert_eq!(*meter.0.lock(), BTreeMap::new());
    }

    /// A body that delivers some bytes and then never ends.
    struct Unfinished(Option<Bytes>);

    impl HttpBody for Unfinished {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            self.0.take().map_or(Poll::Pending, |bytes| Poll::Ready(Some(Ok(Frame::data(bytes)))))
        }
    }

    #[tokio::test]
    async fn unfinished_requests_and_unread_answers_count() {
        // Reads a request to its end, or answers at once where the path says so.
        let service = tower::service_fn(async |request: http::Request<MeteredBody>| {
            if request.uri().path() == "/answer" {
                let mut answer = http::Response::new(Body::new(Unfinished(None)));
                answer.extensions_mut().insert(AnswerBytes(USER_BYTES_MAX / 2));
                return Ok::<_, Infallible>(answer);
            }
            let mut body = request.into_body();
            let status = loop {
                match std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
                    Some(Ok(_)) => {}
                    Some(Err(status)) => break status,
                    None => break Status::ok(""),
                }
            };
            Ok(status.into_http())
        });
        let mut metered = Metered::new(service, Arc::new(()));
        let mut call = |path: &str, bytes: usize| {
            let body = Body::new(Unfinished(Some(vec![0; bytes].into())));
            let mut answer = metered.call(http::Request::builder().uri(path).body(body).unwrap());
            let waker = std::task::Waker::noop();
            let now = answer.as_mut().poll(&mut Context::from_waker(waker));
            (answer, now)
        };
        let status = |answer: Poll<Result<http::Response<Body>, Infallible>>| match answer {
            Poll::Ready(Ok(answer)) => answer.headers().get("grpc-status").cloned(),
            _ => None,
        };
        let unavailable = Some(http::HeaderValue::from_static("14"));
        let half = USER_BYTES_MAX / 2;
        let waiting = call("/read", half);
        assert!(waiting.1.is_pending());
        assert_eq!(status(call("/read", half).1), unavailable);
        assert_eq!(status(call("/answer", 0).1), unavailable);
        drop(waiting);
        let unread = call("/answer", 0).1;
        assert!(unread.is_ready());
        assert_eq!(status(call("/answer", 0).1), unavailable);
        drop(unread);
        assert_eq!(status(call("/answer", 0).1), None);
    }
}
