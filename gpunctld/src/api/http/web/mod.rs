//! The dashboard: its files, and what it asks below `/gpunion/v1/`. `web/types.d.ts` has the types.

mod cache;
mod campus;
mod jobs;
mod machine;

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
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use self::cache::Cache;
use super::{Http, Surroundings, Unread, Visit, text};
use crate::api::{
    Error,
    access::{LOGIN_S, Login},
    read::listing::Slot,
    service::Service,
};

const COOKIE: &str = "gpunion";
/// Largest body, in bytes: a script that was typed.
const BODY_MAX_BYTES: usize = 128 << 10;
/// The least and the most time between two lines of `changes`.
const CHANGES: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(4));

macro_rules! files {
    ($($kind:literal: $($name:literal)*;)*) => {
        [$($((concat!("/", $name), $kind, include_str!(concat!("../../../../web/", $name))),)*)*]
    };
}

/// Each file's path, type and text.
const FILES: &[(&str, &str, &str)] = &files! {
    "text/html; charset=utf-8": "index.html";
    "text/css; charset=utf-8": "style.css";
    "image/svg+xml": "icon.svg";
    "text/javascript; charset=utf-8": "api.js" "campus.js" "chart.js" "dom.js" "format.js" "job.js" "jobs.js" "machine.js" "main.js"
        "output.js" "parts.js" "submit.js";
};

/// Answers that cost too much to be made at each refresh of a page.
#[derive(Default)]
pub struct Kept {
    usage: Cache<(), Value>,
    /// The jobs of a user that have ended.
    ended: Cache<u32, Vec<Value>>,
    /// By a job's number, restarts and state.
    why: Cache<(JobId, u32, u32), String>,
}

pub fn routes() -> Router<Arc<Http>> {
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
        .route("/machines/{name}", get(machine::look))
        .route("/machines/{name}/take-back", post(machine::take_back))
        .route("/machines/{name}/lend", post(machine::lend))
        .route("/machines/{name}/hours", post(machine::hours));
    FILES.iter().fold(Router::new().nest("/gpunion/v1", api), |router, &(path, kind, text)| {
        router.route(path.trim_end_matches("index.html"), get(async move || ([(header::CONTENT_TYPE, kind)], text)))
    })
}

/// An answer of JSON.
struct Json(Value);

type Answer = Result<Json, Error>;

impl IntoResponse for Json {
    fn into_response(self) -> Response {
        ([(header::CONTENT_TYPE, "application/json")], self.0.to_string()).into_response()
    }
}

impl IntoResponse for Unread {
    fn into_response(self) -> Response {
        (self.0, Json(json!({"error": self.1}))).into_response()
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let status = match self {
            Self::Refused(Refusal::AccessDenied) | Self::Denied(_) => StatusCode::FORBIDDEN,
            Self::Refused(Refusal::UnknownJob) | Self::NotFound(_) => StatusCode::NOT_FOUND,
            Self::Refused(_) | Self::Invalid(_) => StatusCode::UNPROCESSABLE_ENTITY,
            Self::Nobody(_) => StatusCode::UNAUTHORIZED,
            Self::Full(_) => StatusCode::TOO_MANY_REQUESTS,
            Self::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Uncertain(_) | Self::Internal(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Unread(status, self.to_string()).into_response()
    }
}

/// A request's body.
struct Sent<T>(T);

impl<T: DeserializeOwned> FromRequest<Arc<Http>> for Sent<T> {
    type Rejection = Unread;

    async fn from_request(request: Request, http: &Arc<Http>) -> Result<Self, Unread> {
        let (head, body) = request.into_parts();
        let (value, _) = http.json(&head.headers, body, BODY_MAX_BYTES).await?;
        serde_json::from_value(value).map(Self).map_err(|error| Unread(StatusCode::BAD_REQUEST, error.to_string()))
    }
}

/// A request of a browser that is logged in. It reaches the service only through [`LoggedIn::permit`].
struct LoggedIn {
    http: Arc<Http>,
    login: Login,
    slot: Slot,
}

/// A request of a browser that the table of rights has allowed.
struct Browser {
    http: Arc<Http>,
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
    fn surroundings(&self) -> Surroundings {
        self.http.surroundings(&self.service, &self.caller)
    }
}

impl FromRequestParts<Arc<Http>> for LoggedIn {
    type Rejection = Error;

    async fn from_request_parts(head: &mut Parts, http: &Arc<Http>) -> Result<Self, Error> {
        let proof = text(&head.headers, "x-gpunion-proof").unwrap_or_default();
        // Another server of this host may have set a cookie of the same name.
        let cookies = text(&head.headers, "cookie").unwrap_or_default().split(';');
        let mut cookies = cookies.filter_map(|one| one.trim().strip_prefix(COOKIE)?.strip_prefix('='));
        let found = cookies.find_map(|cookie| http.service.authenticator().logged_in(cookie, proof));
        let login = found.ok_or_else(|| Error::Nobody("You are not logged in: run `gpun web`.".to_owned()))?;
        let visit: &Visit = head.extensions.get().ok_or_else(|| Error::internal("a request without a connection"))?;
        Ok(Self { http: http.clone(), slot: http.admit(visit, &login.caller()).await?, login })
    }
}

fn set_cookie(http: &Http, value: &str, seconds: u64) -> [(header::HeaderName, String); 1] {
    let secure = if http.service.authenticator().is_https() { "; Secure" } else { "" };
    [(
        header::SET_COOKIE,
        format!("{COOKIE}={value}; Path=/gpunion/v1; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}"),
    )]
}

#[derive(Deserialize)]
struct Link {
    link: String,
}

async fn log_in(State(http): State<Arc<Http>>, Sent(Link { link }): Sent<Link>) -> Result<impl IntoResponse, Error> {
    let (cookie, proof) = http.service.authenticator().log_in(&link)?;
    Ok((set_cookie(&http, &cookie, LOGIN_S), Json(json!({"proof": proof}))))
}

async fn log_out(request: LoggedIn) -> Result<impl IntoResponse, Error> {
    let browser = request.permit(Call::UseDashboard)?;
    browser.service.log_out(&browser.login).await?;
    Ok(set_cookie(&browser.http, "", 0))
}

/// Sends one line at once, one after each change of the state, and one in between to show that the controller is there. The answer ends
/// with the login.
async fn changes(request: LoggedIn) -> Result<impl IntoResponse, Error> {
    const LINE: Result<&str, Infallible> = Ok("change\n");
    let Browser { http, service, login, .. } = request.permit(Call::UseDashboard)?;
    let mut applied = service.store.watch_applied();
    applied.mark_unchanged();
    let later = stream::unfold((applied, http, login), async |(mut applied, http, login)| {
        sleep(CHANGES.0).await;
        timeout(CHANGES.1 - CHANGES.0, applied.changed()).await.unwrap_or(Ok(())).ok()?;
        applied.mark_unchanged();
        if !http.service.authenticator().is_valid(&login) {
            return None;
        }
        Some((LINE, (applied, http, login)))
    });
    let lines = stream::iter([LINE]).chain(later);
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
