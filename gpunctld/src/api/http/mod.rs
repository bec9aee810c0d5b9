//! HTTP on the leader: Slurm's REST interface (`rest`) and the dashboard (`web`). Both only translate.
//! This module has the connections and the limits of requests.

mod rest;
mod web;

use std::{
    convert::Infallible,
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::{
    body::Body,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::Response,
};
use gpun_compat::{format::Shown, option::Context, rest::fields, text::moment::Style};
use gpun_core::authz::Caller;
use gpun_proto::admission::{Connection, Gate, Handle, Limits, Newcomers, Pass};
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
use crate::{log::propose::clock_now, users::Users};

/// How long a client may take for the head of a request, and then for its body.
pub const SEND_WAIT: Duration = Duration::from_secs(10);
const HEAD_MAX_BYTES: usize = 16 << 10;
const BODY_MAX_BYTES: usize = 16 << 20;
/// Of bodies above this size, only [`LARGE_BODIES`] are in memory at a time.
const LARGE_BYTES: usize = 256 << 10;
const LARGE_BODIES: usize = 8;

/// Every answer has these. The policy lets a page load only our files, and turn no text into markup.
const HEADERS: [(header::HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::CACHE_CONTROL, "no-store"),
];

/// A connection, and its user if the kernel names one.
pub type Visitor = (Connection<UnixStream>, Option<Caller>);

/// What all requests share.
struct Http {
    service: GuardedService,
    zone: TimeZone,
    /// Counts the requests under way, for each user.
    requests: Listings,
    /// Counts connections from the network, once it is known whose they are.
    users: Gate,
    large_bodies: Semaphore,
    kept: web::Kept,
}

/// The connection of a request.
#[derive(Clone)]
struct Visit {
    /// The caller on `rest.sock`. A connection to `rest_address` has none.
    peer: Option<Caller>,
    connection: Handle,
    pass: Arc<OnceLock<Pass>>,
}

/// Serves the connections that come, until it is dropped.
pub async fn serve(service: GuardedService, mut visitors: mpsc::Receiver<Visitor>, limits: Limits) {
    let http = Http {
        service,
        zone: TimeZone::system(),
        requests: Listings::default(),
        users: Gate::new(limits),
        large_bodies: Semaphore::new(LARGE_BODIES),
        kept: web::Kept::default(),
    };
    let router = web::routes().fallback(rest::answer).with_state(Arc::new(http));
    let (mut visits, mut strangers) = (JoinSet::new(), Newcomers::new(limits.total / 4));
    while let Some((mut stream, peer)) = visitors.recv().await {
        let connection = stream.handle();
        if peer.is_none() {
            strangers.add(connection.clone());
        }
        let (visit, router) = (Visit { peer, connection, pass: Arc::default() }, router.clone());
        let answer = service_fn(move |mut request: hyper::Request<_>| {
            request.extensions_mut().insert(visit.clone());
            let answered = router.clone().oneshot(request);
            async move {
                let mut response = answered.await?;
                response.headers_mut().extend(HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value))));
                Ok::<Response, Infallible>(response)
            }
        });
        let mut server = http1::Builder::new();
        server.timer(TokioTimer::new()).header_read_timeout(SEND_WAIT).max_buf_size(HEAD_MAX_BYTES);
        visits.spawn(async move {
            // A client that breaks the protocol is told so, and is no news for the log.
            let _ = server.serve_connection(TokioIo::new(&mut stream), answer).await;
            close(stream).await;
        });
        while visits.try_join_next().is_some() {}
    }
}

/// Ends a connection, and waits for the client to do so too. To close it with a request unread would reset it, and the answer
/// could be lost.
pub async fn close(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let rest = async { stream.shutdown().await.and(tokio::io::copy(&mut stream, &mut tokio::io::sink()).await) };
    let _ = timeout(SEND_WAIT, rest).await;
}

/// Why a body is refused.
struct Unread(StatusCode, String);

impl Http {
    /// Counts a request of a caller who is known now, and its connection.
    async fn admit(&self, visit: &Visit, caller: &Caller) -> Result<Slot, Error> {
        if visit.peer.is_none() && visit.pass.get().is_none() {
            let _ = visit.pass.set(self.users.enter(caller.uid()).map_err(|why| Error::Full(why.to_string()))?);
            visit.connection.trust();
        }
        self.requests.slot(caller.uid()).await
    }

    /// Reads a body of JSON. The permit is to be held for as long as the value is.
    async fn json(
        &self,
        headers: &HeaderMap,
        body: Body,
        max_bytes: usize,
    ) -> Result<(Value, Option<SemaphorePermit<'_>>), Unread> {
        let too_large =
            || Unread(StatusCode::PAYLOAD_TOO_LARGE, format!("the body may have at most {max_bytes} bytes"));
        let wrong = |why: String| Unread(StatusCode::BAD_REQUEST, why);
        if text(headers, "content-length").and_then(|length| length.parse::<u64>().ok()) > Some(max_bytes as u64) {
            return Err(too_large());
        }
        let (mut bytes, mut permit, mut parts) = (Vec::new(), None, body.into_data_stream());
        let read = async {
            while let Some(part) = parts.next().await {
                bytes.extend_from_slice(&part.map_err(|error| wrong(error.to_string()))?);
                if bytes.len() > max_bytes {
                    return Err(too_large());
                }
                if bytes.len() > LARGE_BYTES && permit.is_none() {
                    permit = self.large_bodies.acquire().await.ok();
                }
            }
            Ok(())
        };
        let late = format!("the body has not arrived within {} s", SEND_WAIT.as_secs());
        timeout(SEND_WAIT, read).await.map_err(|_| Unread(StatusCode::REQUEST_TIMEOUT, late))??;
        let kind = text(headers, "content-type").and_then(|kind| kind.split(';').next());
        if !bytes.is_empty() && !kind.is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json")) {
            return Err(wrong("the body must have the Content-Type application/json".to_owned()));
        }
        let parsed = super::blocking(move || fields::parse(&bytes)).await.map_err(|error| wrong(error.to_string()))?;
        Ok((parsed.map_err(wrong)?, permit))
    }

    fn surroundings(&self, service: &Service, caller: &Caller) -> Surroundings {
        let state = service.view();
        Surroundings {
            cluster: state.settings().cluster_name.clone(),
            def_mem_per_cpu_mib: state.settings().def_mem_per_cpu.map(|memory| memory.0),
            now_s: clock_now().as_s().try_into().unwrap_or(i64::MAX),
            zone: self.zone.clone(),
            users: service.users.clone(),
            is_root: caller.uid() == 0,
        }
    }
}

/// What reading a request and writing its answer depend on.
#[derive(Clone)]
struct Surroundings {
    cluster: String,
    def_mem_per_cpu_mib: Option<u64>,
    now_s: i64,
    zone: TimeZone,
    users: Arc<Users>,
    is_root: bool,
}

impl Surroundings {
    fn context(&self) -> Context<'_> {
        Context { now_s: self.now_s, zone: &self.zone, is_root: self.is_root }
    }

    /// It may wait for the user directory.
    fn show<T>(&self, write: impl FnOnce(&Shown<'_>) -> T) -> T {
        write(&Shown {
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

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}
