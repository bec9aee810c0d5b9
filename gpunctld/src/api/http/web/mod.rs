//! Serves the dashboard: its static files, and its API below `/gpunion/v1/`.
//!
//! A handler takes a [`LoggedIn`] request, names its row in the table of rights, and answers with one of the [`types`].

mod assets;
mod audit;
mod cache;
mod campus;
mod changes;
mod desks;
mod files;
mod gpu_use;
mod health;
mod help;
mod job;
mod jobs;
mod last_day;
mod list;
mod login;
mod machine;
mod notebook;
mod notebook_limit;
mod notebook_link;
mod notices;
mod report;
mod slow_work;
mod ssh_keys;
mod submit;
mod submit_error;
mod types;

use std::sync::Arc;

use axum::{
    Router,
    extract::{FromRequest, FromRequestParts, Request},
    http::{StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use gpun_core::{
    JobId, Refusal,
    authz::{Call, Caller},
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use self::cache::Cache;
use super::{BodyError, ClientConnection, HttpState, RenderContext};
use crate::api::{Error, access::Login, read::listing::Slot, service::Service};

/// Largest body, in bytes. It has to hold a script that was typed into the page.
const BODY_MAX_BYTES: usize = 128 << 10;

/// Answers that are too expensive to compute at each refresh of a page.
#[derive(Default)]
pub(super) struct PageCache {
    usage: Cache<(), types::Usage>,
    report: report::ReportCache,
    image_downloads: notebook::DownloadCache,
    lists: list::ListCache,
    open_dashboards: changes::OpenDashboards,
    /// The text of `gpun why`, by the caller's uid, the job's id, its restarts and the reason why it waits.
    why: Cache<(u32, JobId, u32, String), String>,
}

pub(super) fn routes() -> Router<Arc<HttpState>> {
    let api = Router::new()
        .route("/login", get(login::status).post(login::log_in))
        .route("/logout", post(login::log_out))
        .route("/me", get(campus::me))
        .route("/changes", get(changes::follow))
        .route("/campus", get(campus::campus))
        .route("/notices", get(notices::show))
        .route("/health", get(health::show))
        .route("/audit", get(audit::show))
        .route("/people", get(audit::people))
        .route("/usage", get(last_day::usage))
        .route("/report", get(report::show))
        .route("/jobs", get(list::own_jobs).post(submit::submit))
        .route("/submissions", get(submit::list))
        .route("/jobs/{id}/files", get(files::list))
        .route("/jobs/{id}/download", post(files::open))
        .route("/downloads/{secret}", get(files::send))
        .route("/jobs/{id}", get(jobs::detail))
        .route("/jobs/{id}/output", get(jobs::output))
        .route("/jobs/{id}/script", get(job::script))
        .route("/jobs/{id}/gpus", get(job::gpus))
        .route("/jobs/{id}/cancel", post(jobs::cancel))
        .route("/jobs/{id}/extend", post(jobs::extend))
        .route("/jobs/{id}/notebook", post(notebook_link::open))
        .route("/sign-ins", get(desks::list).post(desks::confirm))
        .route("/sign-ins/remove", post(desks::remove))
        .route("/ssh-keys", get(ssh_keys::list).post(ssh_keys::add))
        .route("/ssh-keys/remove", post(ssh_keys::remove))
        .route("/presets", get(notebook::presets))
        .route("/notebooks", get(notebook::list).post(notebook::start))
        .route("/notebooks/{id}", get(notebook::show))
        .route("/notebooks/{id}/shorten", post(notebook_limit::shorten))
        .route("/notebooks/{id}/wake", post(notebook::wake))
        .route("/machines/{name}", get(machine::show))
        .route("/machines/{name}/take-back", post(machine::take_back))
        .route("/machines/{name}/guests", get(machine::past_guests))
        .route("/machines/{name}/lend", post(machine::lend))
        .route("/machines/{name}/hours", post(machine::set_hours));
    assets::routes().route("/help/{*file}", get(help::serve)).nest("/gpunion/v1", api)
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
        let mut response = failure(status, self.to_string());
        response.extensions_mut().insert(self);
        response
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
        let client: &ClientConnection =
            head.extensions.get().ok_or_else(|| Error::internal("a request without a connection"))?;
        let Some(login) = login::of_request(http, client, &head.headers) else {
            return Err(Error::Unauthenticated("You are not logged in: reload, or run `gpun web`.".to_owned()));
        };
        http.service.authenticator().identify(&login).await?;
        Ok(Self { http: http.clone(), slot: http.admit(client, &login.caller()).await?, login })
    }
}
