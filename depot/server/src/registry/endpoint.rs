//! The address of a registry or of a mirror.

use gpun_depot::name::DOCKER_HUB;
use reqwest::Url;

/// Docker Hub serves images on another host than the one in their names.
const DOCKER_HUB_HOST: &str = "registry-1.docker.io";

/// A scheme and a host, and for a mirror perhaps the project below which it keeps another registry's repositories.
#[derive(Debug, Clone)]
pub(crate) struct Endpoint(Url);

impl Endpoint {
    /// Parses `[https://|http://]HOST[:PORT][/PROJECT]`. The error is a message for the operator.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let with_scheme = if text.contains("://") { text.to_owned() } else { format!("https://{text}") };
        let mut url = Url::parse(&with_scheme).map_err(|error| format!("{text} is not a valid address: {error}"))?;
        if !url.username().is_empty() || url.password().is_some() {
            return Err("an address must not contain a login: use `logins` in [depot]".to_owned());
        }
        if !matches!(url.scheme(), "http" | "https") || url.query().is_some() || url.fragment().is_some() {
            return Err(format!("{text} is not a valid address: use https://HOST or https://HOST/PROJECT"));
        }
        if url.host_str() == Some(DOCKER_HUB) {
            url.set_host(Some(DOCKER_HUB_HOST)).map_err(|error| error.to_string())?;
        }
        Ok(Self(url))
    }

    /// Returns the host, with its port unless that is the scheme's default.
    pub(crate) fn host(&self) -> String {
        host_of(&self.0)
    }

    /// Returns the name that a repository has here.
    pub(crate) fn path_of(&self, repository: &str) -> String {
        match self.0.path().trim_matches('/') {
            "" => repository.to_owned(),
            project => format!("{project}/{repository}"),
        }
    }

    /// Returns the address of `path` below the root of the protocol.
    pub(super) fn url(&self, path: &str) -> Url {
        let mut url = self.0.clone();
        url.set_path(&format!("/v2/{path}"));
        url
    }

    /// Returns whether `url` has this scheme, host and port.
    pub(super) fn serves(&self, url: &Url) -> bool {
        self.0.origin() == url.origin()
    }

    /// Returns whether this endpoint uses TLS and `url` does not.
    pub(super) fn is_downgrade(&self, url: &Url) -> bool {
        self.0.scheme() == "https" && url.scheme() != "https"
    }
}

/// Returns the part of an address that errors show. The rest may hold a signature that opens a blob.
pub(super) fn host_of(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    match url.port() {
        Some(port) => format!("{host}:{port}"),
        None => host.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_may_have_a_scheme_and_a_project() {
        let rows = [
            ("docker.io", "https://registry-1.docker.io/v2/a/b"),
            ("hub:5000", "https://hub:5000/v2/a/b"),
            ("http://Hub:5000/", "http://hub:5000/v2/a/b"),
            ("https://harbor.example/cache/hub/", "https://harbor.example/v2/cache/hub/a/b"),
        ];
        for (text, expected) in rows {
            let endpoint = Endpoint::parse(text).unwrap();
            assert_eq!(endpoint.url(&endpoint.path_of("a/b")).as_str(), expected);
        }
        for text in ["", "ftp://hub", "hub:port", "https://hub/?a", "https://me:secret@hub"] {
            assert!(!Endpoint::parse(text).unwrap_err().contains("secret"), "{text}");
        }
    }
}
