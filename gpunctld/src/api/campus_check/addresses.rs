//! Opens the addresses of the dashboard and of the web proxies, as a browser would.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use gpun_proto::pb::CampusFinding;
use reqwest::{Client, ClientBuilder, Response, StatusCode, header::CONTENT_TYPE, redirect::Policy};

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
            findings.push(check_dashboard(&origin).await);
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

async fn check_dashboard(origin: &str) -> CampusFinding {
    let advice = "start gpunion-login, and check rest_url, its name in the DNS and the certificate";
    match visit(origin).await.map(|answer| answer.status()) {
        Ok(status) if status.is_server_error() || status == StatusCode::NOT_FOUND => {
            failed(LOGIN_PROXY, format!("{origin} answers {status}"), advice)
        }
        Ok(_) => passed(LOGIN_PROXY, format!("{origin} answers")),
        Err(error) => failed(LOGIN_PROXY, format!("cannot open {origin}: {}", error.root_cause()), advice),
    }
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
