//! The wildcard address under which browsers reach the proxy.
//!
//! Each app has a host name of its own, because browsers let pages under one name act in each other.

use anyhow::{Context, bail, ensure};

/// The parsed value of `--url`.
#[derive(Debug)]
pub(crate) struct Site {
    pub is_secure: bool,
    /// The part of a host name after the app's label: a dot, the domain, and the port unless it is the default.
    suffix: String,
}

impl Site {
    /// Parses `https://*.DOMAIN[:PORT]`. Under `localhost`, `http` is allowed too, and the port defaults to `own_port`.
    pub(crate) fn parse(url: &str, own_port: u16) -> anyhow::Result<Self> {
        let usage = format!("--url={url}: expected a form such as https://*.apps.example.edu");
        let url = url.trim().trim_end_matches('/').to_lowercase();
        let Some((scheme, authority)) = url.split_once("://*.") else { bail!(usage) };
        let (domain, port) = match authority.split_once(':') {
            Some((domain, port)) => (domain, Some(port.parse::<u16>().with_context(|| usage.clone())?)),
            None => (authority, None),
        };
        ensure!(!domain.is_empty() && domain.chars().all(|c| c.is_ascii_alphanumeric() || ".-".contains(c)), usage);
        let is_secure = scheme == "https";
        let is_local = domain.rsplit('.').next() == Some("localhost");
        // Without TLS, anybody on the network path could read the cookie. Names under `localhost` stay on the machine.
        ensure!(is_secure || (scheme == "http" && is_local), usage);

        let default_port = if is_secure { 443 } else { 80 };
        let port = port.unwrap_or(if is_local { own_port } else { default_port });
        let suffix = if port == default_port { format!(".{domain}") } else { format!(".{domain}:{port}") };
        Ok(Self { is_secure, suffix })
    }

    pub(crate) fn scheme(&self) -> &'static str {
        if self.is_secure { "https" } else { "http" }
    }

    pub(crate) fn origin(&self, label: &str) -> String {
        format!("{}://{label}{}", self.scheme(), self.suffix)
    }

    /// Returns the label of the app that a `Host` header names.
    pub(crate) fn label(&self, host: &str) -> Option<String> {
        host.to_lowercase().strip_suffix(&self.suffix).map(str::to_owned)
    }

    /// Returns the name of the proxy's cookie. With the prefix `__Host-`, browsers let no other host set it.
    pub(crate) fn cookie_name(&self) -> &'static str {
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
        for (url, expected) in rows {
            let site = Site::parse(url, 77).ok();
            assert_eq!(site.as_ref().map(|site| site.origin("a")).as_deref(), expected, "{url}");
            if let Some((site, (_, host))) = site.zip(expected.and_then(|origin| origin.split_once("//"))) {
                assert_eq!((site.label(&host.to_uppercase()).as_deref(), site.label("a.other")), (Some("a"), None));
            }
        }
    }
}
