//! A blocking client for the part of the OCI distribution protocol that pulls images.
//!
//! A registry is not trusted. Each answer is bounded while it is read. The client follows redirects itself, so that an
//! error names the host that has answered, and so that a login or token is sent to the registry's own address only.
//!
//! Proxies and trusted certificates come from the environment: `HTTPS_PROXY`, `HTTP_PROXY`, `NO_PROXY`, `SSL_CERT_FILE`
//! and `SSL_CERT_DIR`.

mod auth;
mod endpoint;
mod error;

use std::{io, time::Duration};

use bytes::Bytes;
use gpun_core::Digest;
use gpun_depot::{name::sha256, size};
use gpun_host::log::with_causes;
use parking_lot::Mutex;
use reqwest::{
    Client, Method, Response, StatusCode, Url,
    header::{ACCEPT, RANGE},
    redirect::Policy,
};
use sha2::{Digest as _, Sha256};
use tokio::runtime::Handle;

use self::{auth::Authorization, endpoint::host_of, error::Responder};
pub(crate) use self::{
    auth::Login,
    endpoint::Endpoint,
    error::{Cause, ImageError, one_line},
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// The time for a whole answer that is read into memory. A user waits for these.
const DOCUMENT_TIMEOUT: Duration = Duration::from_secs(60);

const REDIRECTS_MAX: usize = 10;
const MANIFEST_MAX_BYTES: u64 = 4 << 20;
pub(crate) const CONFIG_MAX_BYTES: u64 = 8 << 20;

/// Only this much of an error's body is read.
const ERROR_MAX_BYTES: u64 = 16 << 10;

const MANIFEST_MEDIA_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
                                    application/vnd.docker.distribution.manifest.list.v2+json, \
                                    application/vnd.oci.image.manifest.v1+json, \
                                    application/vnd.docker.distribution.manifest.v2+json";

/// A pool of connections, and the runtime that drives them.
#[derive(Clone)]
pub(crate) struct HttpClient {
    client: Client,
    runtime: Handle,
}

impl HttpClient {
    /// Reads the trusted certificates and the proxy settings. Nothing is dialled.
    pub(crate) fn new(runtime: Handle) -> Result<Self, ImageError> {
        #[expect(deprecated, reason = "the other one needs cmake")]
        let provider = rustls::crypto::ring::default_provider();
        #[expect(clippy::let_underscore_must_use, reason = "this fails only if a provider is installed already")]
        let _ = provider.install_default();
        let builder = Client::builder()
            .user_agent(concat!("gpunion/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            .redirect(Policy::none())
            // With HTTP/2, all layers would share one connection and its speed.
            .http1_only();
        match builder.build() {
            Ok(client) => Ok(Self { client, runtime }),
            Err(error) => {
                Err(ImageError::new(Cause::Other, format!("the depot cannot set up TLS: {}", with_causes(&error))))
            }
        }
    }

    /// Sends a request and follows its redirects. Returns the last response, whatever its status.
    fn send(&self, query: &Query, authorization: Option<&Authorization>) -> Result<Response, ImageError> {
        let mut url = query.url.clone();
        for _ in 0..=REDIRECTS_MAX {
            let mut request = self.client.request(query.method.clone(), url.clone()).header(ACCEPT, query.accept);
            if let Some(authorization) = authorization
                && url.origin() == query.url.origin()
            {
                request = authorization.add_to(request);
            }
            if query.offset > 0 {
                request = request.header(RANGE, format!("bytes={}-", query.offset));
            }
            if let Some(timeout) = query.timeout {
                request = request.timeout(timeout);
            }
            // `send` starts timers, so it must be called inside the runtime.
            let sent = self.runtime.block_on(async move { request.send().await });
            let response = sent.map_err(|error| ImageError::unreachable(&host_of(&url), error))?;
            match redirect_target(&response) {
                Some(target) => url = target,
                None => return Ok(response),
            }
        }
        Err(ImageError::new(Cause::Other, format!("{} redirects more than {REDIRECTS_MAX} times", host_of(&query.url))))
    }

    /// Returns the next piece of a body, or `None` at its end.
    fn next_piece(&self, response: &mut Response) -> Result<Option<Bytes>, ImageError> {
        let piece = self.runtime.block_on(response.chunk());
        piece.map_err(|error| ImageError::interrupted(&host_of(response.url()), error))
    }

    /// Reads a body until it ends or has more than `limit` bytes.
    fn read_start(&self, response: &mut Response, limit: u64) -> Result<Vec<u8>, ImageError> {
        let mut body = Vec::new();
        while body.len() as u64 <= limit
            && let Some(piece) = self.next_piece(response)?
        {
            body.extend_from_slice(&piece);
        }
        Ok(body)
    }

    /// Reads a whole body of at most `limit` bytes. `what` names it in the error.
    fn read_document(&self, mut response: Response, what: &str, limit: u64) -> Result<Vec<u8>, ImageError> {
        let body = self.read_start(&mut response, limit)?;
        if body.len() as u64 > limit {
            let text = format!("{} sent a {what} of more than {}", host_of(response.url()), size(limit));
            return Err(ImageError::new(Cause::Other, text));
        }
        Ok(body)
    }
}

/// A request without its authorization.
struct Query {
    method: Method,
    url: Url,
    accept: &'static str,
    /// The first byte that is asked for.
    offset: u64,
    /// The time for the whole answer. `None` means that it may last as long as bytes arrive.
    timeout: Option<Duration>,
}

impl Query {
    fn document(url: Url) -> Self {
        Self { method: Method::GET, url, accept: "*/*", offset: 0, timeout: Some(DOCUMENT_TIMEOUT) }
    }
}

/// A repository, as one login may see it. Several threads may use it at once.
pub(crate) struct Repository {
    http: HttpClient,
    endpoint: Endpoint,
    /// The repository's name at this endpoint.
    path: String,
    login: Login,
    /// The answer to the registry's last challenge.
    authorization: Mutex<Option<Authorization>>,
}

impl Repository {
    pub(crate) fn new(http: &HttpClient, endpoint: &Endpoint, repository: &str, login: Login) -> Self {
        Self {
            http: http.clone(),
            endpoint: endpoint.clone(),
            path: endpoint.path_of(repository),
            login,
            authorization: Mutex::default(),
        }
    }

    /// Returns the same repository as it is seen without a login.
    pub(crate) fn without_login(&self) -> Self {
        Self {
            http: self.http.clone(),
            endpoint: self.endpoint.clone(),
            path: self.path.clone(),
            login: Login::default(),
            authorization: Mutex::default(),
        }
    }

    /// Asks by HEAD which digest a tag or digest has. Docker Hub does not count that as a pull. Returns `None` if the
    /// registry does not say.
    pub(crate) fn head_manifest(&self, version: &str) -> Result<Option<Digest>, ImageError> {
        let response = self.request(&Query { method: Method::HEAD, ..self.manifest_query(version) })?;
        let response = self.expect_success(response)?;
        Ok(header(&response, "docker-content-digest").and_then(sha256))
    }

    /// Returns the bytes and the verified digest of the manifest or index that a tag or digest names.
    pub(crate) fn pull_manifest(&self, version: &str) -> Result<(Vec<u8>, Digest), ImageError> {
        let response = self.expect_success(self.request(&self.manifest_query(version))?)?;
        let bytes = self.http.read_document(response, "manifest", MANIFEST_MAX_BYTES)?;
        let digest = digest_of(&bytes);
        match sha256(version) {
            Some(expected) if expected != digest => Err(self.damaged(expected)),
            _ => Ok((bytes, digest)),
        }
    }

    /// Returns the verified bytes of an image's configuration.
    pub(crate) fn pull_config(&self, digest: Digest) -> Result<Vec<u8>, ImageError> {
        let response = self.expect_success(self.request(&Query::document(self.blob_url(digest)))?)?;
        let bytes = self.http.read_document(response, "configuration", CONFIG_MAX_BYTES)?;
        if digest_of(&bytes) != digest {
            return Err(self.damaged(digest));
        }
        Ok(bytes)
    }

    /// Checks by HEAD that the repository shows a blob. The size tells it from a page that asks for a login.
    pub(crate) fn confirm_blob(&self, digest: Digest, size: u64) -> Result<(), ImageError> {
        let response = self.request(&Query { method: Method::HEAD, ..Query::document(self.blob_url(digest)) })?;
        let response = self.expect_success(response)?;
        let length = header(&response, "content-length").and_then(|length| length.parse::<u64>().ok());
        if length == Some(size) { Ok(()) } else { Err(self.damaged(digest)) }
    }

    /// Passes the bytes of a blob from `offset` on to `write`, and never more than a blob of `size` bytes has.
    ///
    /// The caller must verify the digest. The answer may end early, with or without an error.
    pub(crate) fn pull_blob(
        &self,
        digest: Digest,
        size: u64,
        offset: u64,
        mut write: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<(), ImageError> {
        let response = self.request(&Query { offset, timeout: None, ..Query::document(self.blob_url(digest)) })?;
        if response.status() == StatusCode::RANGE_NOT_SATISFIABLE {
            return Err(self.damaged(digest));
        }
        let mut response = self.expect_success(response)?;
        let Some(mut position) = first_byte(&response).filter(|first| *first <= offset) else {
            let text = format!("{} sent another part of a blob than was asked for", host_of(response.url()));
            return Err(ImageError::new(Cause::Other, text));
        };
        while let Some(piece) = self.http.next_piece(&mut response)? {
            // A server that ignores `Range` repeats the bytes before `offset`.
            let repeated = offset.saturating_sub(position).min(piece.len() as u64);
            position += piece.len() as u64;
            if position > size {
                return Err(self.damaged(digest));
            }
            write(&piece[repeated as usize..])?;
        }
        Ok(())
    }

    /// Returns the error for a blob or manifest that does not match its digest or size.
    pub(crate) fn damaged(&self, digest: Digest) -> ImageError {
        ImageError::new(Cause::Damaged, format!("its blob sha256:{digest} is damaged in {}", self.endpoint.host()))
    }

    fn manifest_query(&self, version: &str) -> Query {
        let url = self.endpoint.url(&format!("{}/manifests/{version}", self.path));
        Query { accept: MANIFEST_MEDIA_TYPES, ..Query::document(url) }
    }

    /// Only a digest selects a blob. The `urls` of a manifest's descriptor, which name other hosts, are never used.
    fn blob_url(&self, digest: Digest) -> Url {
        self.endpoint.url(&format!("{}/blobs/sha256:{digest}", self.path))
    }

    fn expect_success(&self, response: Response) -> Result<Response, ImageError> {
        if response.status().is_success() {
            return Ok(response);
        }
        let responder = if self.endpoint.serves(response.url()) { Responder::Registry } else { Responder::OtherHost };
        Err(self.refusal(response, responder))
    }

    /// Turns a response that is not a success into an error with its host, its status and its own words.
    fn refusal(&self, mut response: Response, responder: Responder) -> ImageError {
        // A registry on the internet can redirect to a web server inside the campus, whose pages users must not read.
        let body = if self.endpoint.is_downgrade(response.url()) {
            Vec::new()
        } else {
            self.http.read_start(&mut response, ERROR_MAX_BYTES).unwrap_or_default()
        };
        ImageError::answered(responder, &host_of(response.url()), response.status(), &body)
            .with_retry_after(header(&response, "retry-after"))
    }
}

fn header<'a>(response: &'a Response, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

fn redirect_target(response: &Response) -> Option<Url> {
    if !response.status().is_redirection() {
        return None;
    }
    response.url().join(header(response, "location")?).ok()
}

/// Returns where in the blob a response's body begins.
fn first_byte(response: &Response) -> Option<u64> {
    if response.status() != StatusCode::PARTIAL_CONTENT {
        return Some(0);
    }
    let range = header(response, "content-range")?.strip_prefix("bytes ")?;
    range.split_once('-')?.0.parse().ok()
}

pub(crate) fn digest_of(bytes: &[u8]) -> Digest {
    Digest(Sha256::digest(bytes).into())
}

/// Parses a digest of the form `sha256:HEX`.
pub(crate) fn parse_digest(text: &str) -> Result<Digest, ImageError> {
    sha256(text).ok_or_else(|| ImageError::new(Cause::Other, "it has a digest that is not SHA-256"))
}
