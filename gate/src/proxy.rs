//! One request, from the browser to the job. Who may see an app is checked before a byte reaches it.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::header::{CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HOST, HeaderName, LOCATION, REFRESH, SET_COOKIE};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};

use crate::apps::Place;
use crate::desk::{self, Kept};
use crate::headers;
use crate::site::Site;
use crate::tunnel::{NoWay, Tunnels};

/// The path of a link, before its secret.
pub const ENTER: &str = "/.gpun/enter/";

/// How long a browser may take to say what it wants.
pub const HEAD_WAIT: Duration = Duration::from_secs(20);

/// How long a request is held while its job moves or wakes. An error would make JupyterLab show a dialog.
const HOLD: Duration = Duration::from_secs(30);

/// How often an open connection is checked for whether its browser is still let in.
const ADMISSION_CHECK: Duration = Duration::from_secs(1);

/// The longest that browsers keep a cookie, in seconds. It counts only as long as the job lives.
const COOKIE_S: u64 = 400 * 86_400;

const NOT_LET_IN: &str = "This browser is not let in here. A link works once, and for a minute: `gpun notebook` or `gpun publish` prints a new one.";

type Response = hyper::Response<Either<Incoming, Full<Bytes>>>;

pub struct Gate {
    pub site: Site,
    pub apps: Kept,
    pub tunnels: Tunnels,
}

/// An answer of the proxy's own.
fn page(status: StatusCode, text: &str, more: &[(HeaderName, &str)]) -> Response {
    let mut page = Response::new(Either::Right(Full::from(format!("{text}\n"))));
    *page.status_mut() = status;
    let usual = [(CONTENT_TYPE, "text/plain; charset=utf-8"), (CACHE_CONTROL, "no-store")];
    page.headers_mut()
        .extend(usual.iter().chain(more).filter_map(|(name, value)| Some((name.clone(), value.parse().ok()?))));
    page
}

impl Gate {
    /// Serves one connection of a browser.
    pub async fn attend(self: Arc<Self>, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        let service = hyper::service::service_fn(|request| async { Ok::<_, Infallible>(self.answer(request).await) });
        let mut server = hyper::server::conn::http1::Builder::new();
        server.timer(TokioTimer::new()).header_read_timeout(HEAD_WAIT).max_buf_size(128 << 10);
        // A browser that goes away is no fault.
        let _ = server.serve_connection(TokioIo::new(stream), service).with_upgrades().await;
    }

    async fn answer(self: &Arc<Self>, mut request: Request<Incoming>) -> Response {
        let label = request.headers().get(HOST).and_then(|host| self.site.label(host.to_str().ok()?));
        let Some(label) = label else { return page(StatusCode::NOT_FOUND, "No app has this host name.", &[]) };
        let is_get = request.method() == Method::GET;
        let cookies = headers::take_cookie(request.headers_mut(), self.site.cookie());
        let visit = Visit { gate: self.clone(), label: label.clone(), cookies };
        let place = visit.admitted_to();
        if headers::is_foreign(request.headers(), is_get, &self.site.origin(&label)) {
            return page(StatusCode::FORBIDDEN, "Another page may not send requests to this app.", &[]);
        }
        if let Some(link) = request.uri().path().strip_prefix(ENTER).filter(|_| is_get) {
            return self.enter(&label, link, place.is_some());
        }
        let Some(place) = place else { return page(StatusCode::FORBIDDEN, NOT_LET_IN, &[]) };
        let (job, again) = (place.job, [(REFRESH, "5")]);
        let stream = match tokio::time::timeout(HOLD, self.tunnels.open(&place)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(NoWay::NoSuchJob)) => {
                self.apps.change(|apps| apps.job_ended(place.uid, job));
                return page(StatusCode::GONE, &format!("Job {job} has ended."), &[]);
            }
            Ok(Err(NoWay::NoApp)) => {
                return page(
                    StatusCode::BAD_GATEWAY,
                    &format!("Nothing listens at {} in job {job}.", place.target),
                    &again,
                );
            }
            Ok(Err(NoWay::Broken)) | Err(_) => {
                let text = format!(
                    "Job {job} waits for a node, or cannot be reached: see `gpun why {job}`. This page tries again."
                );
                return page(StatusCode::SERVICE_UNAVAILABLE, &text, &again);
            }
        };
        headers::pass_on(request.headers_mut(), self.site.scheme());
        let failed =
            |error| page(StatusCode::BAD_GATEWAY, &format!("The app in job {job} gave no answer: {error}."), &[]);
        forward(request, stream, visit).await.unwrap_or_else(failed)
    }

    /// A browser that is in already may open a used link again, from its history.
    fn enter(&self, label: &str, link: &str, is_in: bool) -> Response {
        let cookie = desk::secret();
        if self.apps.change(|apps| apps.redeem(label, link, &cookie, desk::now_s())) {
            let (name, secure) = (self.site.cookie(), if self.site.is_secure { "; Secure" } else { "" });
            let cookie = format!("{name}={cookie}; Path=/; Max-Age={COOKIE_S}; HttpOnly; SameSite=Lax{secure}");
            page(StatusCode::SEE_OTHER, "", &[(LOCATION, "/"), (SET_COOKIE, &cookie)])
        } else if is_in {
            page(StatusCode::SEE_OTHER, "", &[(LOCATION, "/")])
        } else {
            page(StatusCode::FORBIDDEN, NOT_LET_IN, &[])
        }
    }
}

/// A browser's claim to an app. A WebSocket or a long answer lasts only as long as that holds.
#[derive(Clone)]
struct Visit {
    gate: Arc<Gate>,
    label: String,
    cookies: Vec<String>,
}

impl Visit {
    fn admitted_to(&self) -> Option<Place> {
        self.cookies.iter().find_map(|cookie| self.gate.apps.look().admit(&self.label, cookie).cloned())
    }

    /// Runs a transfer until it ends or the browser is shut out.
    async fn while_admitted(self, transfer: impl Future) {
        let mut transfer = std::pin::pin!(transfer);
        while self.admitted_to().is_some() {
            if tokio::time::timeout(ADMISSION_CHECK, &mut transfer).await.is_ok() {
                return;
            }
        }
    }
}

async fn forward(mut request: Request<Incoming>, stream: DuplexStream, visit: Visit) -> hyper::Result<Response> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(visit.clone().while_admitted(connection.with_upgrades()));
    let browser = hyper::upgrade::on(&mut request);
    let mut response = sender.send_request(request).await?;
    headers::confine_cookies(response.headers_mut());
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let app = hyper::upgrade::on(&mut response);
        // No frame is looked at, so a WebSocket is never closed in order by us: JupyterLab opens again only one that broke.
        tokio::spawn(visit.while_admitted(async {
            let (browser, app) = tokio::try_join!(browser, app).map_err(std::io::Error::other)?;
            tokio::io::copy_bidirectional(&mut TokioIo::new(browser), &mut TokioIo::new(app)).await
        }));
    } else {
        response.headers_mut().remove(CONNECTION);
    }
    Ok(response.map(Either::Left))
}
