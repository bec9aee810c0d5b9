//! Serves the dashboard: its static files, and its API below `/gpunion/v1/`.
//!
//! A handler takes a [`LoggedIn`] request, names its row in the table of rights, and answers with one of the [`types`].

mod cache;
mod campus;
mod jobs;
mod machine;
mod types;

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    Router,
    body::Body,
    extract::{FromRequest, FromRequestParts, Request, State},
    http::{StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use futures_util::{StreamExt, stream};
use gpun_core::{
    JobId, Refusal,
    authz::{Call, Caller},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use self::cache::Cache;
use super::{BodyError, ClientConnection, HttpState, RenderContext, header_text};
use crate::api::{
    Error,
    access::{Credentials, LOGIN_LIFETIME_S, Login},
    read::listing::Slot,
    service::Service,
};

const COOKIE_NAME: &str = "gpunion";
/// Largest body, in bytes. It has to hold a script that was typed into the page.
const BODY_MAX_BYTES: usize = 128 << 10;
/// Shortest time between two lines of [`changes`].
const CHANGES_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Longest time between two lines of [`changes`].
const CHANGES_INTERVAL_MAX: Duration = Duration::from_secs(4);

macro_rules! files {
    ($($kind:literal: $($name:literal)*;)*) => {
        [$($((concat!("/", $name), $kind, include_str!(concat!("../../../../web/", $name))),)*)*]
    };
}

/// Each file's path, media type and content.
const FILES: &[(&str, &str, &str)] = &files! {
    "text/html; charset=utf-8": "index.html";
    "text/css; charset=utf-8": "style.css";
    "image/svg+xml": "icon.svg";
    "text/javascript; charset=utf-8": "api.js" "campus.js" "chart.js" "dom.js" "format.js" "job.js" "jobs.js"
        "machine.js" "main.js" "output.js" "parts.js" "submit.js";
};

/// Answers that are too expensive to compute at each refresh of a page.
#[derive(Default)]
pub struct PageCache {
    usage: Cache<(), types::Usage>,
    /// The jobs that have ended, by uid.
    ended: Cache<u32, Vec<types::Job>>,
    /// The text of `gpun why`, by the caller's uid, the job's id, its restarts and the number of its state.
    why: Cache<(u32, JobId, u32, u32), String>,
}

pub fn routes() -> Router<Arc<HttpState>> {
    let api = Router::new()
        .route("/login", post(log_in))
        .route("/logout", post(log_out))
        .route("/me", get(campus::me))
        .route("/changes", get(changes))
        .route("/campus", get(campus::campus))
        .route("/usage", get(campus::usage))
        .route("/jobs", get(jobs::list).post(jobs::submit))
        .route("/jobs/{id}", get(jobs::detail))
        .route("/jobs/{id}/output", get(jobs::output))
        .route("/jobs/{id}/cancel", post(jobs::cancel))
        .route("/jobs/{id}/extend", post(jobs::extend))
        .route("/jobs/{id}/notebook", post(jobs::notebook))
        .route("/machines/{name}", get(machine::show))
        .route("/machines/{name}/take-back", post(machine::take_back))
        .route("/machines/{name}/lend", post(machine::lend))
        .route("/machines/{name}/hours", post(machine::set_hours));
    let mut router = Router::new().nest("/gpunion/v1", api);
    for &(path, media_type, content) in FILES {
        let serve_file = get(async move || ([(header::CONTENT_TYPE, media_type)], content));
        router = router.route(path.trim_end_matches("index.html"), serve_file);
    }
    router
}

/// A response with a JSON body.
struct Json(Value);

impl Json {
    fn of(body: &impl Serialize) -> Self {
        Self(json!(body))
    }
}

type JsonResult = Result<Json, Error>;

impl IntoResponse for Json {
    fn into_response(self) -> Response {
        ([(header::CONTENT_TYPE, "application/json")], self.0.to_string()).into_response()
    }
}

fn failure(status: StatusCode, error: String) -> Response {
    (status, Json::of(&types::Failure { error })).into_response()
}

impl IntoResponse for BodyError {
    fn into_response(self) -> Response {
        failure(self.status, self.message)
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let status = match self {
            Self::Refused(Refusal::AccessDenied) | Self::Denied(_) => StatusCode::FORBIDDEN,
            Self::Refused(Refusal::UnknownJob) | Self::NotFound(_) => StatusCode::NOT_FOUND,
            Self::Refused(_) | Self::Filtered(_) | Self::Invalid(_) => StatusCode::UNPROCESSABLE_ENTITY,
            Self::Unauthenticated(_) => StatusCode::UNAUTHORIZED,
            Self::Full(_) => StatusCode::TOO_MANY_REQUESTS,
            Self::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Uncertain(_) | Self::Internal(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        failure(status, self.to_string())
    }
}

/// A request's JSON body, parsed.
struct JsonBody<T>(T);

impl<T: DeserializeOwned> FromRequest<Arc<HttpState>> for JsonBody<T> {
    type Rejection = BodyError;

    async fn from_request(request: Request, http: &Arc<HttpState>) -> Result<Self, BodyError> {
        let (head, body) = request.into_parts();
        let (value, _) = http.read_json(&head.headers, body, BODY_MAX_BYTES).await?;
        serde_json::from_value(value).map(Self).map_err(BodyError::malformed)
    }
}

/// A request from a browser that is logged in. It reaches the service only through [`LoggedIn::permit`].
struct LoggedIn {
    http: Arc<HttpState>,
    login: Login,
    slot: Slot,
}

/// A browser's request that the table of rights has allowed.
struct Browser {
    http: Arc<HttpState>,
    service: Arc<Service>,
    caller: Caller,
    login: Login,
    _slot: Slot,
}

impl LoggedIn {
    fn permit(self, call: Call) -> Result<Browser, Error> {
        let caller = self.login.caller();
        let service = self.http.service.permit(&caller, call)?.clone();
        Ok(Browser { http: self.http, service, caller, login: self.login, _slot: self.slot })
    }
}

impl Browser {
    fn render_context(&self) -> RenderContext {
        self.http.render_context(&self.service, &self.caller)
    }
}

impl FromRequestParts<Arc<HttpState>> for LoggedIn {
    type Rejection = Error;

    async fn from_request_parts(head: &mut Parts, http: &Arc<HttpState>) -> Result<Self, Error> {
        let proof = header_text(&head.headers, "x-gpunion-proof").unwrap_or_default();
        // Another server of this host may have set a cookie of the same name.
        let cookies = header_text(&head.headers, "cookie").unwrap_or_default().split(';');
        let mut cookies = cookies.filter_map(|cookie| cookie.trim().strip_prefix(COOKIE_NAME)?.strip_prefix('='));
        let found = cookies.find_map(|cookie| http.service.authenticator().logged_in(cookie, proof));
        let login = found.ok_or_else(|| Error::Unauthenticated("You are not logged in: run `gpun web`.".to_owned()))?;
        let client: &ClientConnection =
            head.extensions.get().ok_or_else(|| Error::internal("a request without a connection"))?;
        Ok(Self { http: http.clone(), slot: http.admit(client, &login.caller()).await?, login })
    }
}

fn set_cookie(http: &HttpState, value: &str, max_age_s: u64) -> [(header::HeaderName, String); 1] {
    let secure = if http.service.authenticator().is_https() { "; Secure" } else { "" };
    [(
        header::SET_COOKIE,
        format!("{COOKIE_NAME}={value}; Path=/gpunion/v1; Max-Age={max_age_s}; HttpOnly; SameSite=Strict{secure}"),
    )]
}

#[derive(Deserialize)]
struct LoginRequest {
    link: String,
}

async fn log_in(
    State(http): State<Arc<HttpState>>,
    JsonBody(LoginRequest { link }): JsonBody<LoginRequest>,
) -> Result<impl IntoResponse, Error> {
    let Credentials { cookie, proof } = http.service.authenticator().log_in(&link)?;
    Ok((set_cookie(&http, &cookie, LOGIN_LIFETIME_S), Json::of(&types::Login { proof: &proof })))
}

async fn log_out(request: LoggedIn) -> Result<impl IntoResponse, Error> {
    let browser = request.permit(Call::UseDashboard)?;
    browser.service.log_out(&browser.login).await?;
    Ok(set_cookie(&browser.http, "", 0))
}

/// Streams a line at once, and another after each change of the state. While nothing changes, an occasional line shows
/// that the controller is alive. The stream ends with the login.
async fn changes(request: LoggedIn) -> Result<impl IntoResponse, Error> {
    const LINE: Result<&str, Infallible> = Ok("change\n");
    let Browser { http, service, login, .. } = request.permit(Call::UseDashboard)?;
    let mut applied = service.store.watch_applied();
    applied.mark_unchanged();
    let later = stream::unfold((applied, http, login), async |(mut applied, http, login)| {
        sleep(CHANGES_INTERVAL_MIN).await;
        if let Ok(Err(_)) = timeout(CHANGES_INTERVAL_MAX - CHANGES_INTERVAL_MIN, applied.changed()).await {
            // The store has shut down.
            return None;
        }
        applied.mark_unchanged();
        if !http.service.authenticator().is_valid(&login) {
            return None;
        }
        Some((LINE, (applied, http, login)))
    });
    let lines = stream::iter([LINE]).chain(later);
    // `x-accel-buffering` tells a proxy such as nginx to pass each line on at once.
    Ok(([("content-type", "text/plain"), ("x-accel-buffering", "no")], Body::from_stream(lines)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_that_another_one_names_is_served() {
        let named = FILES.iter().flat_map(|(.., text)| text.split('"'));
        let named = named.filter(|word| [".js", ".css", ".svg"].iter().any(|end| word.ends_with(end)));
        for name in named {
            assert!(FILES.iter().any(|(path, ..)| path[1..] == *name.trim_start_matches(['.', '/'])), "{name}");
        }
    }
}
