//! Opens the addresses of the dashboard and of the web proxies, as a browser would.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    net::SocketAddr,
    time::Duration,
};

use anyhow::Context;
use futures_util::future::join_all;
use gpun_proto::pb::CampusFinding;
use reqwest::{Client, ClientBuilder, Response, StatusCode, Url, header::CONTENT_TYPE, redirect::Policy};
use tokio::net::lookup_host;

use super::{failed, passed, warned};
use crate::api::{
    service::Service,
    web_proxies::{ProxyHost, WebProxy},
};

const VISIT_TIMEOUT: Duration = Duration::from_secs(15);
const WEB_PROXY: &str = "web proxy";
const LOGIN_PROXY: &str = "login proxy";

impl Service {
    pub(super) async fn check_addresses(&self) -> Vec<CampusFinding> {
        let mut findings = Vec::new();
        // Each controller reports a missing address itself.
        if let Some(origin) = self.origin() {
            findings.extend(check_dashboard(&origin).await);
        }
        let proxies = self.web_proxies().await;
        let sites: BTreeSet<&str> = proxies.iter().map(|proxy| proxy.site.as_str()).collect();
        findings.extend(join_all(sites.iter().map(|site| check_site(site, self.machines_at(site, &proxies)))).await);
        if sites.is_empty() {
            let advice =
                "start gpunion-gate on a login node or on a controller's machine, or restart it after an upgrade";
            findings.push(failed(WEB_PROXY, "none answers", advice));
        } else if sites.len() == 1 && self.store.status().members.len() > 1 {
            findings.push(warned(WEB_PROXY, "there is only one", "no notebook opens while its machine is down"));
        }
        findings
    }

    /// Returns the host names of the machines whose proxy has this address.
    fn machines_at(&self, site: &str, proxies: &[WebProxy]) -> BTreeSet<String> {
        let state = self.view();
        let names = proxies.iter().filter(|proxy| proxy.site == site).filter_map(|proxy| match proxy.host {
            ProxyHost::Own => Some(self.about.host.clone()),
            ProxyHost::Node(id) => Some(state.node(id)?.inventory.host_name.clone()),
        });
        names.collect()
    }
}

async fn check_dashboard(origin: &str) -> Vec<CampusFinding> {
    match visit_each_address(origin, direct_client).await {
        Ok(visits) => visits.into_iter().map(|(address, answer)| judge_login_proxy(origin, address, answer)).collect(),
        Err(error) => {
            vec![failed(
                LOGIN_PROXY,
                format!("cannot find {origin}: {error}"),
                "check rest_url, and its name in the DNS",
            )]
        }
    }
}

fn judge_login_proxy(origin: &str, address: SocketAddr, answer: anyhow::Result<Response>) -> CampusFinding {
    let place = format!("{origin} at {}", address.ip());
    let advice = "start gpunion-login there and check its certificate, or remove that address from the DNS";
    match answer.map(|answer| answer.status()) {
        Ok(status) if status.is_server_error() || status == StatusCode::NOT_FOUND => {
            failed(LOGIN_PROXY, format!("{place} answers {status}"), advice)
        }
        Ok(_) => passed(LOGIN_PROXY, format!("{place} answers")),
        Err(error) if address.is_ipv6() && has_no_route(&error) => {
            CampusFinding { is_skipped: true, ..passed(LOGIN_PROXY, format!("the leader has no route to {place}")) }
        }
        Err(error) => failed(LOGIN_PROXY, format!("cannot open {place}: {}", error.root_cause()), advice),
    }
}

fn has_no_route(error: &anyhow::Error) -> bool {
    let kind = error.root_cause().downcast_ref().map(io::Error::kind);
    matches!(kind, Some(ErrorKind::NetworkUnreachable | ErrorKind::AddrNotAvailable))
}

async fn check_site(site: &str, machines: BTreeSet<String>) -> CampusFinding {
    let machines = Vec::from_iter(machines);
    let names = machines.join(" and ");
    if machines.len() > 1 {
        let advice = "give each its own GPUN_GATE_URL, because a link works only at the proxy that has made it";
        return failed(WEB_PROXY, format!("{names} have the same address, {site}"), advice);
    }
    let url = site.replace('*', "doctor");
    let advice = format!("check that GPUN_GATE_URL on {names} agrees with its port, the DNS and the certificate");
    match visit(&url).await {
        Ok(answer) if is_web_proxys_refusal(&answer) => passed(WEB_PROXY, format!("{site} answers")),
        Ok(answer) => failed(WEB_PROXY, format!("another server answers at {url}, with {}", answer.status()), advice),
        Err(error) => failed(WEB_PROXY, format!("cannot open {url}: {}", error.root_cause()), advice),
    }
}

/// Recognises the answer to a browser without a link. oauth2-proxy's has the same status, but is HTML.
fn is_web_proxys_refusal(answer: &Response) -> bool {
    answer.status() == StatusCode::FORBIDDEN
        && answer.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"text/plain"))
}

async fn visit(url: &str) -> anyhow::Result<Response> {
    Ok(direct_client().build()?.get(url).send().await?)
}

/// Requests a URL from each address of its name.
pub(in crate::api) async fn visit_each_address(
    url: &str,
    client: fn() -> ClientBuilder,
) -> anyhow::Result<Vec<(SocketAddr, anyhow::Result<Response>)>> {
    let url = &Url::parse(url)?;
    let (host, port) = url.host_str().zip(url.port_or_known_default()).context("the URL has no host")?;
    let addresses: BTreeSet<SocketAddr> = lookup_host(format!("{host}:{port}")).await?.collect();
    let visit_at =
        |address| async move { anyhow::Ok(client().resolve(host, address).build()?.get(url.clone()).send().await?) };
    let answers = join_all(addresses.iter().copied().map(visit_at)).await;
    Ok(addresses.into_iter().zip(answers).collect())
}

/// Prepares a client that uses no proxy and follows no redirect.
pub(in crate::api) fn direct_client() -> ClientBuilder {
    #[expect(deprecated, reason = "the other provider needs cmake")]
    let provider = rustls::crypto::ring::default_provider();
    #[expect(clippy::let_underscore_must_use, reason = "this fails only if a provider is installed already")]
    let _ = provider.install_default();
    // The time to connect is divided among a name's addresses, so one that is down does not hide the others.
    let builder = Client::builder().connect_timeout(VISIT_TIMEOUT).read_timeout(VISIT_TIMEOUT);
    builder.no_proxy().redirect(Policy::none())
}
