//! Serves HTTP on the leader: Slurm's REST interface (`rest`) and the dashboard (`web`). See ADR 0018.
//!
//! Both only translate to and from the service. This module has what they share: the connections, and the limits on
//! requests. A connection from the network is anonymous until its first request is authenticated; from then on it
//! counts towards its user's limit. Anonymous connections may use a quarter of the total limit, and beyond that the
//! oldest is closed.

mod rest;
mod web;

use std::{
    convert::Infallible,
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::{
    Router,
    body::Body,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use gpun_compat::{format::FormatContext, option::Context, rest::fields, text::moment::Style};
use gpun_core::authz::Caller;
use gpun_host::log::Discard as _;
use gpun_proto::admission::{
    AnonymousConnections, Connection, ConnectionHandle, ConnectionLimiter, ConnectionLimits, ConnectionPermit,
};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use jiff::tz::TimeZone;
use serde_json::Value;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    net::UnixStream,
    sync::{Semaphore, SemaphorePermit, mpsc},
    task::JoinSet,
    time::timeout,
};
use tokio_stream::StreamExt;
use tower::ServiceExt;

use super::{
    Error,
    guard::GuardedService,
    read::listing::{Listings, Slot},
    service::Service,
};
use crate::{
    audit::{self, Ending},
    log::propose::{Proposer, clock_now},
    network::callers::Destination,
    users::UserDirectory,
};

/// How long a client may take to send the head of a request, and then again for its body.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const HEAD_MAX_BYTES: usize = 16 << 10;
const BODY_MAX_BYTES: usize = 16 << 20;
/// At most [`LARGE_BODIES_MAX`] bodies above this size are in memory at a time.
const LARGE_BODY_BYTES: usize = 256 << 10;
const LARGE_BODIES_MAX: usize = 8;

/// Every response has these headers, unless it has its own. The policy lets a page load only our files, and never turn
/// text into markup.
const RESPONSE_HEADERS: [(header::HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::CACHE_CONTROL, "no-store"),
];

/// A new connection, and the socket or address at which it has arrived.
pub(crate) type HttpConnection = (Connection<UnixStream>, Destination);

/// The state that all requests share.
struct HttpState {
    service: GuardedService,
    zone: TimeZone,
    /// Limits the requests in progress for each user.
    requests: Listings,
    /// Limits each user's connections from the network, once they are authenticated.
    users: ConnectionLimiter,
    large_bodies: Semaphore,
    page_cache: web::PageCache,
}

/// The connection on which a request has arrived.
#[derive(Clone)]
struct ClientConnection {
    /// The caller on `rest.sock`. A connection to `rest_address` or the login socket has none.
    peer: Option<Caller>,
    /// The connection has arrived at `[login] socket`, so the proxy's header counts.
    is_login_proxy: bool,
    connection: ConnectionHandle,
    /// Holds the connection's place in [`HttpState::users`] from its first authenticated request on.
    pass: Arc<OnceLock<ConnectionPermit>>,
}

/// Serves the connections from `visitors` until the future is dropped.
pub(crate) async fn serve(
    service: GuardedService,
    mut visitors: mpsc::Receiver<HttpConnection>,
    limits: ConnectionLimits,
) {
    let http = HttpState {
        service,
        zone: TimeZone::system(),
        requests: Listings::default(),
        users: ConnectionLimiter::new(limits),
        large_bodies: Semaphore::new(LARGE_BODIES_MAX),
        page_cache: web::PageCache::default(),
    };
    let proposer = http.service.proposer().clone();
    let router = web::routes().fallback(rest::answer).with_state(Arc::new(http));
    let mut connections = JoinSet::new();
    let mut anonymous = AnonymousConnections::new(limits.total / 4);
    while let Some((stream, destination)) = visitors.recv().await {
        let peer = destination.caller().cloned();
        let connection = stream.handle();
        if peer.is_none() {
            anonymous.add(connection.clone());
        }
        let is_login_proxy = destination == Destination::LoginSocket;
        let client = ClientConnection { peer, is_login_proxy, connection, pass: Arc::default() };
        connections.spawn(serve_connection(stream, client, router.clone(), proposer.clone()));
        while connections.try_join_next().is_some() {}
    }
}

async fn serve_connection(
    mut stream: Connection<UnixStream>,
    client: ClientConnection,
    router: Router,
    proposer: Proposer,
) {
    let answer = service_fn(move |mut request: hyper::Request<_>| {
        request.extensions_mut().insert(client.clone());
        let line = format!("{} {}", request.method(), request.uri().path());
        let answered = router.clone().oneshot(request);
        let connection = client.connection.clone();
        let proposer = proposer.clone();
        async move {
            let served = audit::serve(&proposer, connection.origin(), &line, answered, |answer| {
                ending_of(answer.as_ref().ok()?)
            });
            let mut response = served.await.unwrap_or_else(|error| Ok(error.into_response()))?;
            for (name, value) in RESPONSE_HEADERS {
                response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
            }
            Ok::<Response, Infallible>(response)
        }
    });
    let mut server = http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(REQUEST_TIMEOUT).max_buf_size(HEAD_MAX_BYTES);
    // hyper tells a client that breaks the protocol so. That is not worth a log line.
    server.serve_connection(TokioIo::new(&mut stream), answer).await.log_err();
    close(stream).await;
}

/// The dashboard's errors are in the response's extensions.
fn ending_of(response: &Response) -> Option<Ending> {
    match response.extensions().get::<Error>() {
        Some(error) => Some(Ending::of_error(error)),
        None => (response.status().as_u16() >= 400).then(|| Ending::failed(response.status())),
    }
}

/// Shuts a connection down, and waits for the client to do so too. Closing it with unread input would reset it, and the
/// client could lose the response.
pub(crate) async fn close(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let drain = async { stream.shutdown().await.and(tokio::io::copy(&mut stream, &mut tokio::io::sink()).await) };
    timeout(REQUEST_TIMEOUT, drain).await.log_err();
}

/// The reason why a request's body is refused, with the status to answer with.
struct BodyError {
    status: StatusCode,
    message: String,
}

impl BodyError {
    fn too_large(max_bytes: usize) -> Self {
        Self { status: StatusCode::PAYLOAD_TOO_LARGE, message: format!("the body may have at most {max_bytes} bytes") }
    }

    fn too_slow() -> Self {
        let message = format!("the body did not arrive within {} s", REQUEST_TIMEOUT.as_secs());
        Self { status: StatusCode::REQUEST_TIMEOUT, message }
    }

    fn malformed(why: impl ToString) -> Self {
        Self { status: StatusCode::BAD_REQUEST, message: why.to_string() }
    }
}

impl HttpState {
    /// Counts an authenticated request, and its connection if that is new, towards the caller's limits.
    async fn admit(&self, client: &ClientConnection, caller: &Caller) -> Result<Slot, Error> {
        if client.peer.is_none() && client.pass.get().is_none() {
            #[expect(clippy::let_underscore_must_use, reason = "the first value stays")]
            let _ = client.pass.set(self.users.enter(caller.uid()).map_err(|why| Error::Full(why.to_string()))?);
            client.connection.trust();
        }
        self.requests.slot(caller.uid()).await
    }

    /// Reads and parses a JSON body. A large one comes with a permit, which must be held for as long as the value is.
    async fn read_json(
        &self,
        headers: &HeaderMap,
        body: Body,
        max_bytes: usize,
    ) -> Result<(Value, Option<SemaphorePermit<'_>>), BodyError> {
        let announced = header_text(headers, "content-length").and_then(|length| length.parse::<u64>().ok());
        if announced.is_some_and(|length| length > max_bytes as u64) {
            return Err(BodyError::too_large(max_bytes));
        }
        let read = timeout(REQUEST_TIMEOUT, self.read_bytes(body, max_bytes)).await;
        let (bytes, permit) = read.map_err(|_| BodyError::too_slow())??;

        let media_type = header_text(headers, "content-type").and_then(|value| value.split(';').next());
        let is_json = media_type.is_some_and(|name| name.trim().eq_ignore_ascii_case("application/json"));
        if !bytes.is_empty() && !is_json {
            return Err(BodyError::malformed("the body must have the Content-Type application/json"));
        }
        let parsed = super::blocking(move || fields::parse(&bytes)).await.map_err(BodyError::malformed)?;
        Ok((parsed.map_err(BodyError::malformed)?, permit))
    }

    /// Reads a body to its end. Once it turns out to be large, waits for a permit before reading on.
    async fn read_bytes(
        &self,
        body: Body,
        max_bytes: usize,
    ) -> Result<(Vec<u8>, Option<SemaphorePermit<'_>>), BodyError> {
        let mut bytes = Vec::new();
        let mut permit = None;
        let mut parts = body.into_data_stream();
        while let Some(part) = parts.next().await {
            bytes.extend_from_slice(&part.map_err(BodyError::malformed)?);
            if bytes.len() > max_bytes {
                return Err(BodyError::too_large(max_bytes));
            }
            if bytes.len() > LARGE_BODY_BYTES && permit.is_none() {
                permit = self.large_bodies.acquire().await.ok();
            }
        }
        Ok((bytes, permit))
    }

    fn render_context(&self, service: &Service, caller: &Caller) -> RenderContext {
        let state = service.view();
        RenderContext {
            cluster: state.settings().cluster_name.clone(),
            def_mem_per_cpu_mib: state.settings().def_mem_per_cpu.map(|memory| memory.0),
            now_s: clock_now().as_s().try_into().unwrap_or(i64::MAX),
            zone: self.zone.clone(),
            users: service.users.clone(),
            is_root: caller.uid() == 0,
        }
    }
}

/// The facts needed to parse a request and to write its answer. A clone can move to a blocking thread.
#[derive(Clone)]
struct RenderContext {
    cluster: String,
    def_mem_per_cpu_mib: Option<u64>,
    now_s: i64,
    zone: TimeZone,
    users: Arc<UserDirectory>,
    is_root: bool,
}

impl RenderContext {
    fn option_context(&self) -> Context<'_> {
        Context { now_s: self.now_s, zone: &self.zone, is_root: self.is_root }
    }

    /// Calls `write` with the settings for showing jobs. Looking up a user's name in them may block.
    fn show<T>(&self, write: impl FnOnce(&FormatContext<'_>) -> T) -> T {
        write(&FormatContext {
            now_s: self.now_s,
            zone: &self.zone,
            style: Style::Standard,
            cluster: &self.cluster,
            user_name: &|uid| Some(self.users.owner(uid, uid).user),
            def_mem_per_cpu_mib: self.def_mem_per_cpu_mib,
            bitstr_len: None,
            noconvert: false,
        })
    }
}

/// Returns a header's value. One that is not visible ASCII reads as empty.
fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}
