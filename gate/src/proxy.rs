//! Forwards a browser's or a program's request to an app in a job. Admission is checked before a byte reaches the app.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gpun_host::log::Discard as _;
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HOST, HeaderName, LOCATION, REFRESH, RETRY_AFTER, SET_COOKIE,
    WWW_AUTHENTICATE,
};
use hyper::{Method, Request, StatusCode, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::apps::{self, Endpoint};
use crate::site::Site;
use crate::store::AppStore;
use crate::tunnel::{AppStream, TunnelError, Tunnels};
use crate::{headers, input, keys, websocket};

/// The path of a link, before its secret.
pub(crate) const LINK_PATH: &str = "/.gpun/enter/";

/// How long a browser may take for the TLS handshake, and for the head of a request.
pub(crate) const HEAD_TIMEOUT: Duration = Duration::from_secs(20);

/// How often an open connection checks that its caller is still admitted.
const ADMISSION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The longest time for which browsers keep a cookie, in seconds. The cookie is valid only as long as the job lives.
const COOKIE_LIFETIME_S: u64 = 400 * 86_400;

const NOT_ADMITTED: &str = "This browser is not authorised, or the app has ended. A link works once, within a minute. \
    Open a notebook again in the dashboard, or get a new link in the same way as the last. A program needs a key from \
    `gpun publish --key`.";

const INVALID_KEY: &str = "This key is not valid at this address. It may have expired or been revoked, or its job may \
    have ended. The job's user makes a new one with `gpun publish --key`.";

/// The seconds after which a page or a program should try again.
const RETRY_AFTER_S: &str = "5";

type Response = hyper::Response<Either<Incoming, Full<Bytes>>>;

/// The state that all connections share.
pub(crate) struct Gate {
    pub site: Site,
    pub apps: AppStore,
    pub tunnels: Tunnels,
    /// Whether the proxy serves the one app of a `gpun publish --local`.
    pub is_private: bool,
}

/// Returns a plain-text response from the proxy itself.
fn page(status: StatusCode, text: &str, extra_headers: &[(HeaderName, &str)]) -> Response {
    let mut page = Response::new(Either::Right(Full::from(format!("{text}\n"))));
    *page.status_mut() = status;
    let usual = [(CONTENT_TYPE, "text/plain; charset=utf-8"), (CACHE_CONTROL, "no-store")];
    for (name, value) in usual.iter().chain(extra_headers) {
        if let Ok(value) = value.parse() {
            page.headers_mut().insert(name, value);
        }
    }
    page
}

impl Gate {
    /// Serves one connection of a browser.
    pub(crate) async fn serve_connection(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) {
        let service = hyper::service::service_fn(|request| async { Ok::<_, Infallible>(self.answer(request).await) });
        let mut server = hyper::server::conn::http1::Builder::new();
        server.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(128 << 10);
        // A browser that disconnects is not an error.
        server.serve_connection(TokioIo::new(stream), service).with_upgrades().await.log_err();
    }

    async fn answer(self: &Arc<Self>, mut request: Request<Incoming>) -> Response {
        let mut label = request.headers().get(HOST).and_then(|host| self.site.label(host.to_str().ok()?));
        let cookies = headers::take_cookie(request.headers_mut(), self.site.cookie_name());
        let key = keys::take_key(request.headers_mut());
        // Browsers resolve the names under `localhost` by themselves, but many programs cannot.
        if self.is_private && key.is_some() {
            label = self.apps.lock().first_label();
        }
        let Some(label) = label else { return page(StatusCode::NOT_FOUND, "No app has this host name.", &[]) };
        let credential = key.map_or(Credential::Cookies(cookies), Credential::Key);
        let caller = Caller { gate: self.clone(), label, credential };
        match caller.credential {
            Credential::Key(_) => self.answer_program(request, caller).await,
            Credential::Cookies(_) => self.answer_browser(request, caller).await,
        }
    }

    /// Answers a request with a key, which always counts as input. Its origin does not matter, because no browser adds
    /// a key by itself. `Retry-After` is sent only while the app has seen nothing of the request.
    async fn answer_program(&self, request: Request<Incoming>, caller: Caller) -> Response {
        let Some(endpoint) = caller.endpoint() else { return caller.refusal() };
        let job = endpoint.job;
        let obstacle = match self.tunnels.open(&endpoint, true).await {
            Ok(stream) => return self.pass_on(request, stream, caller, job).await,
            Err(TunnelError::NoSuchJob) => return self.withdraw_ended_job(&endpoint),
            Err(TunnelError::NotListening) => {
                format!("Nothing is listening at {} in job {job}. Its server may still be starting.", endpoint.target)
            }
            Err(TunnelError::GaveWay) => format!("Session {job} was saved, and continues when a node has room."),
            Err(TunnelError::Unreachable) => {
                format!("Job {job} is moving, waiting or suspended, or cannot be reached.")
            }
        };
        page(StatusCode::SERVICE_UNAVAILABLE, &format!("{obstacle} Try again."), &[(RETRY_AFTER, RETRY_AFTER_S)])
    }

    async fn answer_browser(&self, request: Request<Incoming>, caller: Caller) -> Response {
        let is_get = request.method() == Method::GET;
        let endpoint = caller.endpoint();
        if headers::is_foreign(request.headers(), is_get, &self.site.origin(&caller.label)) {
            return page(StatusCode::FORBIDDEN, "Another page may not send requests to this app.", &[]);
        }
        if is_get && let Some(link) = request.uri().path().strip_prefix(LINK_PATH) {
            return self.redeem_link(&caller.label, link, endpoint.is_some());
        }
        let Some(endpoint) = endpoint else { return caller.refusal() };
        let is_input = input::is_input(&request);
        // A page can say why it waits, and retry. A save cannot, so it is held until the session has woken.
        let awaits_wake = is_input && !input::is_page_load(&request);
        let stream = loop {
            match self.tunnels.open(&endpoint, is_input).await {
                Ok(stream) => break stream,
                Err(TunnelError::GaveWay) if awaits_wake && caller.endpoint().is_some() => {}
                Err(error) => return self.handle_tunnel_error(error, &endpoint, is_input),
            }
        };
        self.pass_on(request, stream, caller, endpoint.job).await
    }

    async fn pass_on(&self, mut request: Request<Incoming>, stream: AppStream, caller: Caller, job: u32) -> Response {
        headers::prepare_for_app(request.headers_mut(), self.site.scheme());
        match forward(request, stream, caller.clone()).await {
            Ok(response) => response,
            Err(_) if caller.endpoint().is_none() => caller.refusal(),
            Err(error) => {
                page(StatusCode::BAD_GATEWAY, &format!("The app in job {job} did not respond: {error}."), &[])
            }
        }
    }

    fn withdraw_ended_job(&self, endpoint: &Endpoint) -> Response {
        self.apps.change(|apps| apps.withdraw_job(endpoint.uid, endpoint.job));
        page(StatusCode::GONE, &format!("Job {} has ended.", endpoint.job), &[])
    }

    /// Returns the page that explains why an app cannot be reached. If its job has ended, withdraws the job's apps.
    fn handle_tunnel_error(&self, error: TunnelError, endpoint: &Endpoint, is_input: bool) -> Response {
        let job = endpoint.job;
        let reload_soon = [(REFRESH, RETRY_AFTER_S)];
        match error {
            TunnelError::NoSuchJob => self.withdraw_ended_job(endpoint),
            TunnelError::NotListening => {
                let text = format!(
                    "Nothing is listening at {} in job {job}. If the job has started again, open its notebook \
                     again in the same way as before, which starts a new server.",
                    endpoint.target
                );
                page(StatusCode::BAD_GATEWAY, &text, &reload_soon)
            }
            TunnelError::GaveWay => {
                let cause = format!("Session {job} was idle while another job waited, so it was saved.");
                if is_input {
                    let text = format!("{cause} It continues where it was when a node has room. This page will retry.");
                    return page(StatusCode::SERVICE_UNAVAILABLE, &text, &reload_soon);
                }
                // JupyterLab would answer a poll's 503 with a dialog that blames the network.
                page(StatusCode::LOCKED, &format!("{cause} Run a cell or reload the page to continue."), &[])
            }
            TunnelError::Unreachable => {
                let text = format!(
                    "Job {job} is waiting for a node, or cannot be reached. Its page in the dashboard says why. This \
                     page will retry."
                );
                page(StatusCode::SERVICE_UNAVAILABLE, &text, &reload_soon)
            }
        }
    }

    /// Redeems a link and sets the cookie. A browser that is admitted already may open a used link again, from its
    /// history.
    fn redeem_link(&self, label: &str, link: &str, is_admitted: bool) -> Response {
        let cookie = gpun_proto::token::random_secret();
        if self.apps.change(|apps| apps.redeem(label, link, &cookie, apps::now_s())) {
            let name = self.site.cookie_name();
            let secure = if self.site.is_secure { "; Secure" } else { "" };
            let cookie =
                format!("{name}={cookie}; Path=/; Max-Age={COOKIE_LIFETIME_S}; HttpOnly; SameSite=Lax{secure}");
            page(StatusCode::SEE_OTHER, "", &[(LOCATION, "/"), (SET_COOKIE, &cookie)])
        } else if is_admitted {
            page(StatusCode::SEE_OTHER, "", &[(LOCATION, "/")])
        } else {
            page(StatusCode::FORBIDDEN, NOT_ADMITTED, &[])
        }
    }
}

#[derive(Clone)]
enum Credential {
    Cookies(Vec<String>),
    Key(String),
}

/// A browser or a program that calls an app. A WebSocket or a long response lasts only while its credential is valid.
#[derive(Clone)]
struct Caller {
    gate: Arc<Gate>,
    label: String,
    credential: Credential,
}

impl Caller {
    /// Returns the app's endpoint if the caller is admitted.
    fn endpoint(&self) -> Option<Endpoint> {
        let mut apps = self.gate.apps.lock();
        match &self.credential {
            Credential::Cookies(cookies) => {
                cookies.iter().find_map(|cookie| apps.endpoint_for(&self.label, cookie).cloned())
            }
            Credential::Key(key) => apps.use_key(&self.label, key, apps::now_s()),
        }
    }

    fn refusal(&self) -> Response {
        match self.credential {
            Credential::Cookies(_) => page(StatusCode::FORBIDDEN, NOT_ADMITTED, &[]),
            Credential::Key(_) => {
                page(StatusCode::UNAUTHORIZED, INVALID_KEY, &[(WWW_AUTHENTICATE, "Bearer error=\"invalid_token\"")])
            }
        }
    }

    /// Runs a transfer until it ends or the caller is shut out.
    async fn while_admitted(self, transfer: impl Future) {
        let mut transfer = std::pin::pin!(transfer);
        while self.endpoint().is_some() {
            if tokio::time::timeout(ADMISSION_CHECK_INTERVAL, &mut transfer).await.is_ok() {
                return;
            }
        }
    }
}

/// Sends the request over `stream` and returns the app's response. An upgraded connection is carried on in a task.
async fn forward(
    mut request: Request<Incoming>,
    AppStream { stream, tunnel }: AppStream,
    caller: Caller,
) -> hyper::Result<Response> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(caller.clone().while_admitted(connection.with_upgrades()));
    let browser = hyper::upgrade::on(&mut request);
    let mut response = sender.send_request(request).await?;
    headers::confine_cookies(response.headers_mut());
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let app = hyper::upgrade::on(&mut response);
        tokio::spawn(caller.while_admitted(async {
            let (browser, app) = tokio::try_join!(browser, app).map_err(std::io::Error::other)?;
            websocket::carry(TokioIo::new(browser), TokioIo::new(app), tunnel).await
        }));
    } else {
        // The app was asked to close its connection, but the browser's may stay open.
        response.headers_mut().remove(CONNECTION);
        // HTTP/1.0 has no chunks, without which a caller cannot tell a broken answer from a complete one.
        *response.version_mut() = Version::HTTP_11;
    }
    Ok(response.map(Either::Left))
}
