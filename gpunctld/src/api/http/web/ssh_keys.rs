//! The dashboard's page for SSH keys.

use axum::http::Uri;
use gpun_compat::ssh_config::job_hosts;
use gpun_core::{authz::Call, people::SshKey};
use serde::{Deserialize, Serialize};

use super::{Json, JsonBody, JsonResult, LoggedIn};
use crate::{
    api::{Error, service::Service, ssh_keys},
    log::propose::clock_now,
};

/// The answer to `GET ssh-keys`.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct SshKeys<'a> {
    pub keys: Vec<ListedKey<'a>>,
    pub lifetime_days: u64,
    /// The lines for `~/.ssh/config`.
    pub config: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct ListedKey<'a> {
    pub fingerprint: &'a str,
    pub comment: &'a str,
    pub expires: u64,
}

#[derive(Deserialize)]
pub(super) struct Addition {
    key: String,
}

#[derive(Deserialize)]
pub(super) struct Removal {
    fingerprint: String,
}

pub(super) async fn list(request: LoggedIn) -> JsonResult {
    let browser = request.permit(Call::UseSshKeys)?;
    let user = browser.service.owner(browser.caller.identity().clone()).await?.user;
    let state = browser.service.view();
    let keys = state.ssh_keys(browser.caller.uid(), clock_now()).map(|key| ListedKey {
        fingerprint: &key.fingerprint,
        comment: &key.comment,
        expires: key.expires.as_s(),
    });
    let (host, port) = ssh_address(&browser.service);
    let jobs = job_hosts(&state.settings().cluster_name, &user, "ssh -T gpunion gpun");
    let config = format!("Host gpunion\n  HostName {host}\n  Port {port}\n  User {user}\n{jobs}");
    Ok(Json::of(&SshKeys { keys: keys.collect(), lifetime_days: ssh_keys::LIFETIME_DAYS, config }))
}

/// Returns the host and the port of `[login] ssh_address`, which default to the dashboard's host and 22.
fn ssh_address(service: &Service) -> (String, u16) {
    let parse = |text: String| text.parse::<Uri>().ok();
    let config = service.access.config.current();
    let given = config.rest.login.as_ref().and_then(|login| parse(login.ssh_address.clone()?));
    let port = given.as_ref().and_then(Uri::port_u16).unwrap_or(22);
    let address = given.or_else(|| parse(service.origin()?));
    let host = address.as_ref().and_then(Uri::host).unwrap_or(&service.about.host);
    (host.trim_matches(['[', ']']).to_owned(), port)
}

pub(super) async fn add(request: LoggedIn, JsonBody(body): JsonBody<Addition>) -> JsonResult {
    let browser = request.permit(Call::UseSshKeys)?;
    let key = ssh_keys::parse(&body.key, clock_now()).map_err(|why| Error::Invalid(why.to_owned()))?;
    // A job can get a link to the dashboard, with which a key could otherwise renew itself.
    if !browser.login.is_campus_login() {
        return Err(Error::Denied("To add a key, log out, and log in with your campus account.".to_owned()));
    }
    let fingerprint = key.fingerprint.clone();
    browser.service.set_ssh_key(&browser.caller, key).await?;
    tracing::info!(uid = browser.caller.uid(), fingerprint, "SSH key added");
    Ok(Json::of(&()))
}

pub(super) async fn remove(request: LoggedIn, JsonBody(Removal { fingerprint }): JsonBody<Removal>) -> JsonResult {
    let browser = request.permit(Call::UseSshKeys)?;
    let state = browser.service.fresh_view().await?;
    if state.ssh_keys(browser.caller.uid(), clock_now()).any(|key| key.fingerprint == fingerprint) {
        browser.service.set_ssh_key(&browser.caller, SshKey { fingerprint, ..SshKey::default() }).await?;
    }
    Ok(Json::of(&()))
}
