//! Slurm's REST interface: who calls, which operation is meant, and the form of answers.

mod accounting;
mod cluster;
mod jobs;
mod reply;

use std::sync::{Arc, LazyLock};

use axum::{
    extract::{Extension, Request, State},
    http::{HeaderMap, Method, StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
};
use gpun_compat::{
    SLURM_SPOKEN,
    format::{Shown, json::Meta},
    names::error::Doing,
    option::Context,
    rest::{
        Version,
        answer::{Answer, Problem, Warning},
        fields::{Fields, Warnings},
        query::Query,
        shapes,
    },
};
use gpun_core::{
    Outcome, Refusal,
    authz::{Call, Caller},
    command::Act,
};
use gpun_proto::admission::Handle;
use serde_json::{Value, json};

use self::reply::{Form, Reply};
use super::{BODY_MAX_BYTES, Http, Surroundings, Unread, Visit, text};
use crate::api::{Error, access::Authenticator, blocking, guard::GuardedService, service::Service};

/// Slurm's number for `Requested operation not supported on this system`.
const UNSUPPORTED: i32 = 2036;

static OPENAPI: LazyLock<String> = LazyLock::new(|| shapes::openapi(SLURM_SPOKEN).to_string());

/// One request of a known caller.
struct RestRequest {
    caller: Caller,
    around: Surroundings,
    query: Query,
    form: Form,
    connection: Handle,
    /// The header `Idempotency-Key`.
    key: Option<String>,
    warnings: Vec<Warning>,
}

/// A request whose row in the table of rights is not known yet.
struct Unchecked<'a> {
    service: &'a GuardedService,
    request: &'a mut RestRequest,
}

impl<'a> Unchecked<'a> {
    fn permit(self, call: Call) -> Result<Handler<'a>, Error> {
        Ok(Handler { service: self.service.permit(&self.request.caller, call)?, request: self.request })
    }
}

/// A request that the table of rights has allowed. Its methods are the operations.
struct Handler<'a> {
    service: &'a Service,
    request: &'a mut RestRequest,
}

type Answered = Result<Reply, Problem>;

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        let text = error.to_string();
        match error {
            Error::Refused(refusal) => Self::refused(&refusal, Doing::Other, text),
            Error::Invalid(_) | Error::NotFound(_) => Self::invalid(text),
            Error::Nobody(_) => Self::new(1007, text),
            Error::Denied(_) => Self::new(2002, text),
            // Clients repeat a request after 503, so it says that nothing was done.
            Error::Full(_) | Error::Unavailable(_) => Self { status: 503, ..Self::new(1800, text) },
            Error::Uncertain(_) | Error::Internal(_) => Self::new(-1, text),
        }
    }
}

fn plain(status: StatusCode, text: impl Into<String>) -> Response {
    (status, [(CONTENT_TYPE, "text/plain")], text.into()).into_response()
}

/// Why an operation of Slurm is not served.
fn refusal(method: &str, path: &[&str]) -> Option<&'static str> {
    Some(match (method, path) {
        ("GET", ["slurm", "reconfigure"]) => "gpunion.toml is read when the controller starts: restart gpunctld",
        ("POST", ["slurm", "job", "allocate"]) => {
            "An allocation lasts as long as its client: use salloc, or job/submit"
        }
        ("POST", ["slurm", "new", "node"]) => "A machine joins with gpun invite and gpun join",
        ("DELETE", ["slurm", "node", _]) => "A machine leaves with gpun leave, or is dismissed with gpun machines",
        _ => return None,
    })
}

/// Answers every request that is not for the dashboard.
pub(super) async fn answer(
    State(http): State<Arc<Http>>,
    Extension(visit): Extension<Visit>,
    request: Request,
) -> Response {
    let (head, body) = request.into_parts();
    let decoded = |part| percent_encoding::percent_decode_str(part).decode_utf8_lossy();
    let parts: Vec<_> = head.uri.path().split('/').filter(|part| !part.is_empty()).map(decoded).collect();
    let mut path: Vec<&str> = parts.iter().map(AsRef::as_ref).collect();
    let is_document =
        head.method == Method::GET && matches!(path[..], ["openapi" | "openapi.json"] | ["openapi", "v3"]);
    let version = path.get(1).and_then(|text| Version::parse(text));
    version.inspect(|_| drop(path.drain(1..2)));
    let (method, headers) = (head.method.as_str(), &head.headers);
    let refusal = version.and(refusal(method, &path));
    let operation = version.and_then(|version| shapes::operation(version, method, &path)).filter(|_| refusal.is_none());
    if !is_document && refusal.is_none() && operation.is_none() {
        return plain(StatusCode::NOT_FOUND, "Unable find requested URL. Please view /openapi/v3 for API reference.");
    }
    let Some(caller) = caller(http.service.authenticator(), &visit, headers).await else {
        return plain(StatusCode::UNAUTHORIZED, "Authentication failure");
    };
    let version = version.unwrap_or(Version::ALL[0]);
    let meta = meta(&http.service, caller.as_ref().ok(), version, path[0]).await;
    let Some(form) = Form::new(headers, version, operation, meta) else {
        return plain(StatusCode::UNSUPPORTED_MEDIA_TYPE, "Accept content type is unknown");
    };
    let admitted = async {
        let caller = caller?;
        let around = http.surroundings(http.service.permit(&caller, Call::UseRest)?, &caller);
        Ok::<_, Error>((http.admit(&visit, &caller).await?, caller, around))
    };
    let (_slot, caller, around) = match admitted.await {
        Ok(admitted) => admitted,
        Err(error) => return form.whole(Problem::from(error).into()).await,
    };
    if is_document {
        return ([(CONTENT_TYPE, "application/json")], OPENAPI.as_str()).into_response();
    }
    if let Some(why) = refusal {
        return form.whole(Problem::new(UNSUPPORTED, why).into()).await;
    }
    let (body, _room) = match http.json(headers, body, BODY_MAX_BYTES).await {
        Ok(read) => read,
        Err(Unread(status, why)) => return plain(status, format!("Unable to parse query: {why}.")),
    };
    let mut request = RestRequest {
        around,
        caller,
        query: Query(form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes()).into_owned().collect()),
        form,
        connection: visit.connection,
        key: text(headers, "idempotency-key").map(str::to_owned),
        warnings: Vec::new(),
    };
    let unchecked = Unchecked { service: &http.service, request: &mut request };
    match dispatch(unchecked, method, &path, body).await.unwrap_or_else(|problem| Answer::from(problem).into()) {
        Reply::Begun(response) => response,
        Reply::Whole(mut answer) => {
            answer.warnings.append(&mut request.warnings);
            request.form.whole(answer).await
        }
    }
}

/// None: the request does not say who calls, or says it in two ways.
async fn caller(authenticator: Authenticator<'_>, visit: &Visit, headers: &HeaderMap) -> Option<Result<Caller, Error>> {
    let bearer = |text: &str| text.get(..7).is_some_and(|scheme| scheme.eq_ignore_ascii_case("bearer "));
    let caller = match (text(headers, "x-slurm-user-token"), text(headers, "authorization")) {
        (Some(token), None) => authenticator.caller_of_token(token).await,
        (None, Some(text)) if bearer(text) => authenticator.caller_of_token(text[7..].trim()).await,
        (None, None) => Ok(visit.peer.clone()?),
        _ => return None,
    };
    Some(match (caller, text(headers, "x-slurm-user-name").filter(|name| !name.is_empty())) {
        (Ok(caller), Some(name)) => authenticator.caller_named(caller, name).await,
        (caller, _) => caller,
    })
}

async fn meta(guarded: &GuardedService, caller: Option<&Caller>, version: Version, root: &str) -> Value {
    let (mut user, mut group, mut cluster) = Default::default();
    if let Some(caller) = caller
        && let Ok(service) = guarded.permit(caller, Call::UseRest)
        && let Ok(owner) = service.owner(caller.identity().clone()).await
    {
        (user, group, cluster) = (owner.user, owner.group, service.view().settings().cluster_name.clone());
    }
    let mut meta = Meta { command: Vec::new(), user, group, cluster, version: SLURM_SPOKEN.to_owned() }.value();
    let (plugin, daemon) = (&mut meta["plugin"], if root == "slurmdb" { "slurmdbd" } else { "slurmctld" });
    plugin["type"] = json!(format!("openapi/{daemon}"));
    plugin["name"] = json!(format!("Slurm OpenAPI {daemon}"));
    plugin["data_parser"] = json!(format!("data_parser/{version}"));
    meta
}

/// Runs the operation of a path, which is given without its version.
///
/// Changes of nodes and reservations name [`Call::UseRest`] here. Each of their acts is checked against its own row, and the operation
/// words that refusal as Slurm does.
async fn dispatch(request: Unchecked<'_>, method: &str, path: &[&str], body: Value) -> Answered {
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
            let failed = |problem| Answer::of(json!({"jobs": []})).failed(problem).into();
            Ok(request.permit(Call::ShowRecords)?.records(id.first().copied()).await.unwrap_or_else(failed))
        }
        ("GET", ["slurmdb", rest @ ..]) => request.permit(Call::ShowRecords)?.read_book(rest).await,
        (_, ["slurmdb", rest @ ..]) => {
            request.permit(Call::ChangeAccounts)?.change_book(rest, (method == "POST").then_some(body)).await
        }
        _ => Err(Problem::new(UNSUPPORTED, "This operation is not served")),
    }
}

impl Handler<'_> {
    /// Reads a body off the runtime's threads, and keeps the warnings.
    async fn read<T: Send + 'static>(
        &mut self,
        read: impl FnOnce(&Context<'_>, &Warnings) -> Result<T, Problem> + Send + 'static,
    ) -> Result<T, Problem> {
        let around = self.request.around.clone();
        let warnings = Warnings::default();
        let (read, warnings) = blocking(move || (read(&around.context(), &warnings), warnings.into_list())).await?;
        self.request.warnings.extend(warnings);
        read
    }

    /// Builds the fields of an answer off the runtime's threads.
    async fn write(&self, write: impl FnOnce(&Shown<'_>) -> Value + Send + 'static) -> Answered {
        let around = self.request.around.clone();
        Ok(Answer::of(blocking(move || around.show(write)).await?).into())
    }

    /// Makes changes in their order, up to the first that is refused.
    async fn act(&self, acts: Vec<Act>) -> Result<Option<Refusal>, Problem> {
        for act in acts {
            if let Outcome::Refused(refusal) = self.service.act(&self.request.caller, act).await? {
                return Ok(Some(refusal));
            }
        }
        Ok(None)
    }

    /// True if the query has `update_time`, and nothing has changed since.
    fn is_unchanged(&self) -> Result<bool, Problem> {
        let since = self.request.query.time("update_time", self.request.around.now_s, &self.request.around.zone)?;
        let changed = self.service.view().now().max(self.service.volatile.plan.load().made_at);
        Ok(since.and_then(|since| u64::try_from(since).ok()) > Some(changed.as_s()))
    }

    /// True if the query asks for what is hidden too.
    fn wants_all(&self) -> Result<bool, Problem> {
        const FLAGS: [&str; 7] = ["ALL", "DETAIL", "MIXED", "LOCAL", "SIBLING", "FEDERATION", "FUTURE"];
        let warnings = Warnings::default();
        Ok(Fields::of(json!({"flags": self.request.query.list("flags")}), &warnings)?
            .words("flags", &FLAGS)?
            .contains(&0))
    }

    /// `last_update`.
    fn now(&self) -> Value {
        number(Some(self.request.around.now_s))
    }
}

fn number(value: Option<i64>) -> Value {
    json!({"set": value.is_some(), "infinite": false, "number": value.unwrap_or(0)})
}
