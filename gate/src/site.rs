//! The wildcard address. Each app has a host name of its own: pages under one name could act in each other.

use anyhow::{Context, ensure};

/// How browsers reach the proxy.
#[derive(Debug)]
pub struct Site {
    pub is_secure: bool,
    /// What follows an app's label, with the dot and perhaps a port.
    rest: String,
}

impl Site {
    /// Reads `https://*.DOMAIN[:PORT]`. Under `localhost` the port is that of the listener, unless one is given.
    pub fn parse(url: &str, own_port: u16) -> anyhow::Result<Self> {
        let wrong = || format!("--url={url}: write it as https://*.apps.example.edu");
        let url = url.trim().trim_end_matches('/').to_lowercase();
        let (scheme, rest) = url.split_once("://*.").with_context(wrong)?;
        let (domain, port) = rest.split_once(':').map_or((rest, None), |(domain, port)| (domain, Some(port)));
        let port = port.map(str::parse::<u16>).transpose().with_context(wrong)?;
        ensure!(!domain.is_empty() && domain.chars().all(|c| c.is_ascii_alphanumeric() || ".-".contains(c)), wrong());
        let (is_secure, is_local) = (scheme == "https", domain.rsplit('.').next() == Some("localhost"));
        ensure!(is_secure || (scheme == "http" && is_local), wrong());
        let port = port.or(is_local.then_some(own_port)).filter(|port| *port != if is_secure { 443 } else { 80 });
        Ok(Self { is_secure, rest: format!(".{domain}{}", port.map(|port| format!(":{port}")).unwrap_or_default()) })
    }

    pub fn scheme(&self) -> &'static str {
        if self.is_secure { "https" } else { "http" }
    }

    pub fn origin(&self, label: &str) -> String {
        format!("{}://{label}{}", self.scheme(), self.rest)
    }

    /// The app that a `Host` header names.
    pub fn label(&self, host: &str) -> Option<String> {
        host.to_lowercase().strip_suffix(&self.rest).map(str::to_owned)
    }

    /// With the prefix, a browser lets no other host set it.
    pub fn cookie(&self) -> &'static str {
        if self.is_secure { "__Host-gpun" } else { "gpun" }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_localhost_does_without_tls() {
        let rows = [
            ("https://*.Apps.example.edu/", Some("https://a.apps.example.edu")),
            ("https://*.example.edu:443", Some("https://a.example.edu")),
            ("https://*.example.edu:8443", Some("https://a.example.edu:8443")),
            ("http://*.localhost", Some("http://a.localhost:77")),
            ("http://*.example.edu", None),
            ("http://*.notlocalhost", None),
            ("https://example.edu", None),
            ("https://*.example.edu/apps", None),
            ("https://*.example.edu:x", None),
        ];
        for (url, right) in rows {
            let site = Site::parse(url, 77).ok();
            assert_eq!(site.as_ref().map(|site| site.origin("a")).as_deref(), right, "{url}");
            if let Some((site, (_, host))) = site.zip(right.and_then(|origin| origin.split_once("//"))) {
                assert_eq!((site.label(&host.to_uppercase()).as_deref(), site.label("a.other")), (Some("a"), None));
            }
        }
    }
}
