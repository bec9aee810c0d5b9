//! Writes when the certificates expire that browsers get from the dashboard and the web proxies.
//!
//! They are fetched over the network, because a site's proxy may go on serving one whose file has been renewed.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use anyhow::Context;
use futures_util::future::join_all;
use gpun_host::log::Discard as _;
use reqwest::{Response, tls::TlsInfo};
use tokio::{sync::watch, time::sleep};

use super::{Sampled, page::MetricsPage};
use crate::api::{
    campus_check::addresses::{direct_client, visit_each_address},
    service::Service,
};

const FETCH_INTERVAL: Duration = Duration::from_secs(30);

/// Unix times, by a site's URL and each address of its name.
pub(super) type Expiries = BTreeMap<(String, SocketAddr), i64>;

/// Keeps [`Sampled::certificates`] current.
pub(super) async fn watch_expiries(service: Arc<Service>, sampled: watch::Sender<Sampled>) {
    loop {
        let proxies = service.web_proxies().await.into_iter().map(|proxy| proxy.site);
        let sites: BTreeSet<String> =
            proxies.chain(service.origin()).filter(|site| site.starts_with("https:")).collect();
        let mut expiries = Expiries::new();
        for found in join_all(sites.iter().map(|site| expiries_at(site))).await {
            found.map(|found| expiries.extend(found)).log_err();
        }
        sampled.send_modify(|sampled| sampled.certificates = expiries);
        sleep(FETCH_INTERVAL).await;
    }
}

async fn expiries_at(site: &str) -> anyhow::Result<Expiries> {
    // An expired certificate must be read too. The request carries no secret, and its answer is not used.
    let client = || direct_client().tls_danger_accept_invalid_certs(true).tls_info(true);
    let mut expiries = Expiries::new();
    for (address, answer) in visit_each_address(&site.replace('*', "metrics"), client).await? {
        let expiry = answer.and_then(|answer| expiry_of(&answer));
        expiry.map(|expiry| expiries.insert((site.to_owned(), address), expiry)).log_err();
    }
    Ok(expiries)
}

fn expiry_of(answer: &Response) -> anyhow::Result<i64> {
    let der = answer.extensions().get().and_then(TlsInfo::peer_certificate).context("no certificate was sent")?;
    Ok(x509_parser::parse_x509_certificate(der)?.1.validity().not_after.timestamp())
}

pub(super) fn write_certificates(page: &mut MetricsPage, expiries: &Expiries) {
    page.gauges_with_labels(
        "gpunion_certificate_expiry_timestamp_seconds",
        "When the certificate expires that browsers get at this address",
        expiries
            .iter()
            .map(|((site, address), time)| (vec![("url", site.clone()), ("address", address.to_string())], time)),
    );
}
