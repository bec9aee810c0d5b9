//! Begins and ends the dashboard's logins: with a link of `gpun web`, or with the name that the site's proxy states.

use std::sync::Arc;

use axum::{
    extract::{Extension, State},
    http::{HeaderMap, header},
    response::IntoResponse,
};
use gpun_core::authz::Call;
use serde::{Deserialize, Serialize};

use super::{Json, JsonBody, LoggedIn, types};
use crate::api::{
    Error,
    access::{Credentials, LOGIN_LIFETIME_S, Login},
    http::{ClientConnection, HttpState, header_text},
};

const COOKIE_NAME: &str = "gpunion";

/// The answer to `GET login`, which needs no login.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct LoginStatus<'a> {
    pub is_logged_in: bool,
    /// The person whom the site's proxy names, and whom `POST login` with `{campus: true}` logs in.
    pub person: Option<&'a str>,
    /// The address that ends that person's session at the proxy.
    pub logout_url: Option<&'a str>,
}

#[derive(Deserialize)]
pub(super) struct LoginRequest {
    link: Option<String>,
    /// A campus login must say so in a JSON body, which a page of another site cannot send.
    #[serde(default)]
    campus: bool,
}

/// Returns the person whom the site's proxy names. Only this function reads the header, and only on the login socket.
fn named_person<'a>(http: &HttpState, client: &ClientConnection, headers: &'a HeaderMap) -> Option<&'a str> {
    if !client.is_login_proxy {
        return None;
    }
    let campus = http.service.authenticator().campus()?;
    let mut values = headers.get_all(campus.settings.header.as_str()).iter();
    // A second value would mean that the proxy has added its own to one that the browser sent.
    let (Some(value), None) = (values.next(), values.next()) else { return None };
    std::str::from_utf8(value.as_bytes()).ok().filter(|person| !person.is_empty())
}

/// Returns the valid login that a request carries.
pub(super) fn of_request(http: &HttpState, client: &ClientConnection, headers: &HeaderMap) -> Option<Login> {
    let proof = header_text(headers, "x-gpunion-proof").unwrap_or_default();
    let person = named_person(http, client, headers);
    // Another server of this host may have set a cookie of the same name.
    let cookies = header_text(headers, "cookie").unwrap_or_default().split(';');
    let mut cookies = cookies.filter_map(|cookie| cookie.trim().strip_prefix(COOKIE_NAME)?.strip_prefix('='));
    cookies.find_map(|cookie| http.service.authenticator().logged_in(cookie, proof, person))
}

pub(super) async fn status(
    State(http): State<Arc<HttpState>>,
    Extension(client): Extension<ClientConnection>,
    headers: HeaderMap,
) -> Json {
    let person = named_person(&http, &client, &headers);
    let campus = http.service.authenticator().campus();
    let logout_url = match (person, &campus) {
        (Some(_), Some(campus)) => campus.settings.logout_url.as_deref(),
        _ => None,
    };
    Json::of(&LoginStatus { is_logged_in: of_request(&http, &client, &headers).is_some(), person, logout_url })
}

pub(super) async fn log_in(
    State(http): State<Arc<HttpState>>,
    Extension(client): Extension<ClientConnection>,
    headers: HeaderMap,
    JsonBody(request): JsonBody<LoginRequest>,
) -> Result<impl IntoResponse, Error> {
    let authenticator = http.service.authenticator();
    let credentials = match (request.link, named_person(&http, &client, &headers)) {
        (Some(link), _) => authenticator.log_in(&link),
        (None, Some(person)) if request.campus => authenticator.log_in_person(person).await,
        (None, _) => {
            let why = "There is neither a link nor a campus login: run `gpun web`, or open the campus's address.";
            return Err(Error::Unauthenticated(why.to_owned()));
        }
    };
    let Credentials { cookie, proof } = credentials.inspect_err(|error| crate::audit::refuse(error))?;
    Ok((set_cookie(&http, &cookie, LOGIN_LIFETIME_S), Json::of(&types::Login { proof: &proof })))
}

pub(super) async fn log_out(request: LoggedIn) -> Result<impl IntoResponse, Error> {
    let browser = request.permit(Call::UseDashboard)?;
    browser.service.log_out(&browser.login).await?;
    // A lent machine can name any user, and its logins open no notebook.
    if browser.caller.confined_to().is_none() {
        browser.log_out_of_notebooks().await;
    }
    Ok(set_cookie(&browser.http, "", 0))
}

fn set_cookie(http: &HttpState, value: &str, max_age_s: u64) -> [(header::HeaderName, String); 1] {
    let secure = if http.service.authenticator().is_https() { "; Secure" } else { "" };
    [(
        header::SET_COOKIE,
        format!("{COOKIE_NAME}={value}; Path=/gpunion/v1; Max-Age={max_age_s}; HttpOnly; SameSite=Strict{secure}"),
    )]
}
