//! Serves Slurm's REST interface: identifies the caller, finds the operation for a path, and runs it.
//!
//! `gpun_compat::rest` knows the shapes of requests and answers. The operations are methods of [`Handler`] in the
//! submodules.
//!
//! Unlike `slurmrestd`, this accepts `charset=utf-8`, chunked bodies, lists with commas in a query, and an update of
//! one task of an array. A submission with an unknown flag creates no job, and `users_association` with an unknown
//! account answers 500 instead of 304.

mod accounting;
mod cluster;
mod jobs;
mod reply;

use std::sync::{Arc, LazyLock};

use axum::{
    extract::{Extension, Request, State},
    http::{HeaderMap, StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
};
use gpun_compat::{
    SLURM_SPOKEN,
    format::{FormatContext, json::Meta},
    names::error,
    option::Context,
    rest::{
        Version,
        answer::{Answer, Problem, Warning},
        fields::{Fields, Warnings},
        query::Query,
        shapes::{self, Operation},
    },
};
use gpun_core::{
    Outcome, Refusal,
    authz::{Call, Caller},
    command::Act,
};
use gpun_proto::admission::ConnectionHandle;
use serde_json::{Value, json};

use self::reply::{Reply, ReplyFormat};
use super::{BODY_MAX_BYTES, BodyError, ClientConnection, HttpState, RenderContext, header_text};
use crate::api::{
    Error, access::Authenticator, blocking, guard::GuardedService, read::listing::Slot, service::Service,
};

// Slurm's error numbers.
const NO_NUMBER: i32 = -1;
const AUTHENTICATION_ERROR: i32 = 1007;
const CONTROLLER_UNREACHABLE: i32 = 1800;
const ACCESS_DENIED: i32 = 2002;
const INVALID_JOB_ID: i32 = 2017;
const UNSUPPORTED: i32 = 2036;
const INVALID_FLAG: i32 = 9207;

static OPENAPI: LazyLock<String> = LazyLock::new(|| shapes::openapi(SLURM_SPOKEN).to_string());

/// A request whose caller is authenticated.
struct RestRequest {
    caller: Caller,
    render: RenderContext,
    query: Query,
    format: ReplyFormat,
    connection: ConnectionHandle,
    /// The value of the header `Idempotency-Key`.
    idempotency_key: Option<String>,
    /// Whether the request holds one of the few permits for large bodies.
    has_large_body: bool,
    warnings: Vec<Warning>,
}

/// A request whose row in the table of rights is not known yet.
struct UncheckedRequest<'a> {
    service: &'a GuardedService,
    request: &'a mut RestRequest,
}

impl<'a> UncheckedRequest<'a> {
    fn permit(self, call: Call) -> Result<Handler<'a>, Error> {
        Ok(Handler { service: self.service.permit(&self.request.caller, call)?, request: self.request })
    }
}

/// A request that the table of rights has allowed. Its methods are the operations.
struct Handler<'a> {
    service: &'a Service,
    request: &'a mut RestRequest,
}

type RestResult = Result<Reply, Problem>;

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        let text = error.to_string();
        match error {
            Error::Refused(refusal) => Self::refused(&refusal, error::Operation::Other, text),
            Error::Filtered(refusal) => Self { error: refusal.reason, ..Self::new(refusal.number, text) },
            Error::Invalid(_) | Error::NotFound(_) => Self::invalid(text),
            Error::Unauthenticated(_) => Self::new(AUTHENTICATION_ERROR, text),
            Error::Denied(_) => Self::new(ACCESS_DENIED, text),
            // Clients repeat a request after 503, so that status is used only when nothing was done.
            Error::Full(_) | Error::Unavailable(_) => Self { status: 503, ..Self::new(CONTROLLER_UNREACHABLE, text) },
            Error::Uncertain(_) | Error::Internal(_) => Self::new(NO_NUMBER, text),
        }
    }
}

fn plain_text(status: StatusCode, text: impl Into<String>) -> Response {
    (status, [(CONTENT_TYPE, "text/plain")], text.into()).into_response()
}

/// Returns what to do instead, for the operations of Slurm that are deliberately not served.
fn why_unsupported(method: &str, path: &[&str]) -> Option<&'static str> {
    Some(match (method, path) {
        ("GET", ["slurm", "reconfigure"]) => "run `gpun reload` on the machine whose gpunion.toml has changed",
        ("POST", ["slurm", "job", "allocate"]) => {
            "An allocation lasts as long as its client: use salloc, or job/submit"
        }
        ("POST", ["slurm", "new", "node"]) => "A machine joins with gpun invite and gpun join",
        ("DELETE", ["slurm", "node", _]) => "A machine leaves with gpun leave, or is removed with gpun machines",
        _ => return None,
    })
}

/// The meaning of a request's method and path.
#[derive(Clone, Copy)]
enum Route {
    /// The OpenAPI description of the interface.
    OpenApi,
    /// An operation of Slurm that is not served, with the reason.
    Unsupported(&'static str),
    Operation(&'static Operation),
}

impl Route {
    /// Returns `None` for an unknown path. `path` is given without its version.
    fn find(method: &str, version: Option<Version>, path: &[&str]) -> Option<Self> {
        let Some(version) = version else {
            let is_openapi = method == "GET" && matches!(path, ["openapi" | "openapi.json"] | ["openapi", "v3"]);
            return is_openapi.then_some(Self::OpenApi);
        };
        match why_unsupported(method, path) {
            Some(why) => Some(Self::Unsupported(why)),
            None => shapes::operation(version, method, path).map(Self::Operation),
        }
    }

    fn operation(self) -> Option<&'static Operation> {
        match self {
            Self::Operation(operation) => Some(operation),
            Self::OpenApi | Self::Unsupported(_) => None,
        }
    }
}

/// Answers every request that is not for the dashboard.
pub(super) async fn answer(
    State(http): State<Arc<HttpState>>,
    Extension(client): Extension<ClientConnection>,
    request: Request,
) -> Response {
    let (head, body) = request.into_parts();
    let method = head.method.as_str();
    let headers = &head.headers;
    let parts = head.uri.path().split('/').filter(|part| !part.is_empty());
    let parts: Vec<_> = parts.map(|part| percent_encoding::percent_decode_str(part).decode_utf8_lossy()).collect();
    let mut path: Vec<&str> = parts.iter().map(AsRef::as_ref).collect();
    let version = path.get(1).and_then(|text| Version::parse(text));
    if version.is_some() {
        path.remove(1);
    }
    let Some(route) = Route::find(method, version, &path) else {
        return plain_text(
            StatusCode::NOT_FOUND,
            "Unable find requested URL. Please view /openapi/v3 for API reference.",
        );
    };

    // A failed authentication is reported in the format that the client asks for, so that is determined first.
    let Some(caller) = identify_caller(http.service.authenticator(), &client, headers).await else {
        return plain_text(StatusCode::UNAUTHORIZED, "Authentication failure");
    };
    let version = version.unwrap_or(Version::ALL[0]);
    let meta = build_meta(&http.service, caller.as_ref().ok(), version, path[0]).await;
    let Some(format) = ReplyFormat::new(headers, version, route.operation(), meta) else {
        return plain_text(StatusCode::UNSUPPORTED_MEDIA_TYPE, "Accept content type is unknown");
    };
    let (_slot, caller, render) = match admit(&http, &client, caller).await {
        Ok(admitted) => admitted,
        Err(error) => {
            if matches!(error, Error::Unauthenticated(_)) {
                crate::audit::refuse(&error);
            }
            return format.whole(Problem::from(error).into()).await;
        }
    };
    match route {
        Route::OpenApi => return ([(CONTENT_TYPE, "application/json")], OPENAPI.as_str()).into_response(),
        Route::Unsupported(why) => return format.whole(Problem::new(UNSUPPORTED, why).into()).await,
        Route::Operation(_) => {}
    }

    let (body, body_permit) = match http.read_json(headers, body, BODY_MAX_BYTES).await {
        Ok(read) => read,
        Err(BodyError { status, message }) => return plain_text(status, format!("Unable to parse query: {message}.")),
    };
    let mut request = RestRequest {
        render,
        caller,
        query: Query(form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes()).into_owned().collect()),
        format,
        connection: client.connection,
        idempotency_key: header_text(headers, "idempotency-key").map(str::to_owned),
        has_large_body: body_permit.is_some(),
        warnings: Vec::new(),
    };
    let unchecked = UncheckedRequest { service: &http.service, request: &mut request };
    match dispatch(unchecked, method, &path, body).await.unwrap_or_else(|problem| Answer::from(problem).into()) {
        Reply::Streamed(response) => response,
        Reply::Whole(mut answer) => {
            answer.warnings.append(&mut request.warnings);
            request.format.whole(answer).await
        }
    }
}

/// Checks that the caller was identified and may use the interface, and counts the request towards its limits.
async fn admit(
    http: &HttpState,
    client: &ClientConnection,
    caller: Result<Caller, Error>,
) -> Result<(Slot, Caller, RenderContext), Error> {
    let caller = caller?;
    http.service.identify(&caller).await?;
    let service = http.service.permit(&caller, Call::UseRest).map_err(|error| match error {
        Error::Denied(why) if why == gpun_core::authz::BARRED => Error::Unauthenticated(why),
        other => other,
    })?;
    let render = http.render_context(service, &caller);
    Ok((http.admit(client, &caller).await?, caller, render))
}

/// Identifies the caller. Returns `None` if the request does not say who calls, or says it in two ways.
async fn identify_caller(
    authenticator: Authenticator<'_>,
    client: &ClientConnection,
    headers: &HeaderMap,
) -> Option<Result<Caller, Error>> {
    let caller = match (header_text(headers, "x-slurm-user-token"), header_text(headers, "authorization")) {
        (Some(token), None) => authenticator.caller_of_token(token).await,
        (None, Some(authorization)) => authenticator.caller_of_token(bearer_token(authorization)?).await,
        (None, None) => Ok(client.peer.clone()?),
        (Some(_), Some(_)) => return None,
    };
    Some(match (caller, header_text(headers, "x-slurm-user-name").filter(|name| !name.is_empty())) {
        (Ok(caller), Some(name)) => authenticator.caller_named(caller, name).await,
        (caller, _) => caller,
    })
}

/// Returns the token in the value of an `Authorization` header, if its scheme is `Bearer`.
fn bearer_token(authorization: &str) -> Option<&str> {
    let (scheme, token) = authorization.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())
}

/// Builds the field `meta` of an answer. It names the user and the cluster only to a caller who may use the interface.
async fn build_meta(guarded: &GuardedService, caller: Option<&Caller>, version: Version, root: &str) -> Value {
    let mut meta = Meta {
        command: Vec::new(),
        user: String::new(),
        group: String::new(),
        cluster: String::new(),
        version: SLURM_SPOKEN.to_owned(),
    };
    if let Some(caller) = caller
        && let Ok(service) = guarded.permit(caller, Call::UseRest)
        && let Ok(owner) = service.owner(caller.identity().clone()).await
    {
        meta.user = owner.user;
        meta.group = owner.group;
        meta.cluster = service.view().settings().cluster_name.clone();
    }
    let mut meta = meta.value();
    let daemon = if root == "slurmdb" { "slurmdbd" } else { "slurmctld" };
    let plugin = &mut meta["plugin"];
    plugin["type"] = json!(format!("openapi/{daemon}"));
    plugin["name"] = json!(format!("Slurm OpenAPI {daemon}"));
    plugin["data_parser"] = json!(format!("data_parser/{version}"));
    meta
}

/// Runs the operation of a path, which is given without its version.
///
/// Changes of nodes and reservations name [`Call::UseRest`] here. Each of their acts is checked against its own row,
/// and the operation words that refusal as Slurm does.
async fn dispatch(request: UncheckedRequest<'_>, method: &str, path: &[&str], body: Value) -> RestResult {
    match (method, path) {
        ("GET", ["slurm", "jobs"]) => request.permit(Call::ListJobs)?.jobs(None).await,
        ("GET", ["slurm", "job", id]) => request.permit(Call::ListJobs)?.jobs(Some(id)).await,
        ("GET", ["slurm", "jobs", "state"]) => request.permit(Call::ListJobs)?.job_states().await,
        ("GET", ["slurm", "resources", id]) => request.permit(Call::ListJobs)?.resources(id).await,
        ("POST", ["slurm", "job", "submit"]) => request.permit(Call::Submit)?.submit(body).await,
        ("POST", ["slurm", "job", id]) => request.permit(Call::ControlJob)?.update_job(id, body).await,
        ("DELETE", ["slurm", "job", id]) => request.permit(Call::ControlJob)?.signal_job(id).await,
        ("DELETE", ["slurm", "jobs"]) => request.permit(Call::ControlJob)?.signal_jobs(body).await,
        ("GET", ["slurm", "nodes" | "node", name @ ..]) => {
            request.permit(Call::ShowCluster)?.nodes(name.first().copied()).await
        }
        ("POST", ["slurm", "nodes" | "node", name @ ..]) => {
            request.permit(Call::UseRest)?.update_nodes(name.first().copied(), body).await
        }
        ("GET", ["slurm", "partitions" | "partition", name @ ..]) => {
            request.permit(Call::ShowCluster)?.partitions(name.first().copied()).await
        }
        ("GET", ["slurm", "reservations" | "reservation", name @ ..]) => {
            request.permit(Call::ShowCluster)?.reservations(name.first().copied()).await
        }
        ("POST", ["slurm", "reservations" | "reservation"]) => request.permit(Call::UseRest)?.reserve(body).await,
        ("DELETE", ["slurm", "reservation", name]) => request.permit(Call::UseRest)?.delete_reservation(name).await,
        ("GET", ["slurm", "licenses"]) => request.permit(Call::ShowCluster)?.licenses().await,
        ("GET", ["slurm", "shares"]) => request.permit(Call::ListShares)?.shares().await,
        ("GET", ["slurm", "conf"]) => request.permit(Call::ShowCluster)?.conf().await,
        ("GET", [root, "ping"]) => Ok(request.permit(Call::ShowCluster)?.ping(root).into()),
        ("GET", [root, "diag"]) => request.permit(Call::ShowRecords)?.diag(root).await,
        ("GET", ["slurmdb", "jobs" | "job", id @ ..]) => {
            let result = request.permit(Call::ShowRecords)?.records(id.first().copied()).await;
            Ok(result.unwrap_or_else(|problem| Answer::of(json!({"jobs": []})).failed(problem).into()))
        }
        ("GET", ["slurmdb", rest @ ..]) => request.permit(Call::ShowRecords)?.read_accounts(rest).await,
        (_, ["slurmdb", rest @ ..]) => {
            request.permit(Call::ChangeAccounts)?.change_accounts(rest, (method == "POST").then_some(body)).await
        }
        _ => Err(not_served()),
    }
}

fn not_served() -> Problem {
    Problem::new(UNSUPPORTED, "This operation is not supported")
}

impl Handler<'_> {
    /// Parses a body outside the runtime's worker threads, and keeps the warnings for the answer.
    async fn parse_body<T: Send + 'static>(
        &mut self,
        read: impl FnOnce(&Context<'_>, &Warnings) -> Result<T, Problem> + Send + 'static,
    ) -> Result<T, Problem> {
        let render = self.request.render.clone();
        let warnings = Warnings::default();
        let (parsed, warnings) =
            blocking(move || (read(&render.option_context(), &warnings), warnings.into_list())).await?;
        self.request.warnings.extend(warnings);
        parsed
    }

    /// Builds the fields of an answer outside the runtime's worker threads.
    async fn build_answer(&self, write: impl FnOnce(&FormatContext<'_>) -> Value + Send + 'static) -> RestResult {
        let render = self.request.render.clone();
        Ok(Answer::of(blocking(move || render.show(write)).await?).into())
    }

    /// Carries out acts in order. Stops at the first that is refused, and returns its refusal.
    async fn apply_acts(&self, acts: Vec<Act>) -> Result<Option<Refusal>, Problem> {
        for act in acts {
            if let Outcome::Refused(refusal) = self.service.act(&self.request.caller, act).await? {
                return Ok(Some(refusal));
            }
        }
        Ok(None)
    }

    /// Returns whether the query has `update_time`, and nothing has changed since then.
    fn is_unchanged(&self) -> Result<bool, Problem> {
        let since = self.request.query.time("update_time", self.request.render.now_s, &self.request.render.zone)?;
        // A new plan changes waiting jobs' reasons and start times without an entry in the log.
        let changed = self.service.view().now().max(self.service.volatile.plan.load().made_at);
        // The times are whole seconds, so the client may lack a change from the very second of `update_time`.
        Ok(since.and_then(|since| u64::try_from(since).ok()) > Some(changed.as_s()))
    }

    /// Returns whether the query has the flag `ALL`, which includes hidden partitions and their jobs.
    fn wants_all(&self) -> Result<bool, Problem> {
        const FLAGS: [&str; 7] = ["ALL", "DETAIL", "MIXED", "LOCAL", "SIBLING", "FEDERATION", "FUTURE"];
        let warnings = Warnings::default();
        let mut fields = Fields::of(json!({"flags": self.request.query.list("flags")}), &warnings)?;
        let positions = fields.words("flags", &FLAGS)?;
        Ok(positions.into_iter().any(|position| FLAGS[position] == "ALL"))
    }

    /// Returns the value of the field `last_update`, which is always the present time.
    fn last_update(&self) -> Value {
        optional_number(Some(self.request.render.now_s))
    }
}

/// Returns Slurm's object for a number that may be unset.
fn optional_number(value: Option<i64>) -> Value {
    json!({"set": value.is_some(), "infinite": false, "number": value.unwrap_or(0)})
}
