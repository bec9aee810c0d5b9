//! A registry with a token service on a loopback port, whose answers a test can change.
//!
//! The registry's root is open, and each repository asks for a token. A user's token is the user's name.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::Arc,
    thread,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use gpun_core::Digest;
use parking_lot::Mutex;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

use crate::registry::digest_of;

pub(crate) const ANONYMOUS: &str = "anonymous";

/// An endless body stalls after this many bytes, so that a client without a bound fails its test and not the machine.
const ENDLESS_MAX_BYTES: usize = 128 << 20;

pub(crate) fn password_of(user: &str) -> String {
    format!("secret-of-{user}")
}

#[derive(Clone, Debug, Default)]
pub(super) struct Request {
    pub method: String,
    pub path: String,
    /// The user that the header `Authorization` names. It is empty without that header.
    pub user: String,
    pub has_wrong_password: bool,
    /// The first byte that the header `Range` asks for.
    pub offset: usize,
}

impl Request {
    pub(crate) fn is_for(&self, part: &str) -> bool {
        self.path.contains(part)
    }
}

pub(super) enum Ending {
    Whole,
    CutAfter(usize),
    Endless,
}

pub(super) struct Answer {
    pub status: u16,
    pub headers: Vec<(&'static str, String)>,
    pub body: Vec<u8>,
    pub ending: Ending,
}

impl Answer {
    pub(super) fn new(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self { status, headers: Vec::new(), body: body.into(), ending: Ending::Whole }
    }

    /// Returns an error in the form of the distribution protocol.
    pub(super) fn error(status: u16, message: &str) -> Self {
        Self::new(status, json!({ "errors": [{ "code": "UNKNOWN", "message": message }] }).to_string())
    }

    pub(crate) fn challenge(host: &str) -> Self {
        let challenge = format!(r#"Bearer realm="http://{host}/token",service="mock""#);
        Self::error(401, "authentication required").with_header("WWW-Authenticate", challenge)
    }

    pub(crate) fn with_header(mut self, name: &'static str, value: String) -> Self {
        self.headers.push((name, value));
        self
    }
}

/// Receives a request and the right answer, and returns the answer that is sent.
type Fault = dyn Fn(&Request, Answer) -> Answer + Send + Sync;

#[derive(Default)]
struct MockState {
    /// Manifests and blobs by their paths.
    files: BTreeMap<String, Vec<u8>>,
    /// The users who may read each private repository.
    readers: BTreeMap<String, Vec<String>>,
    requests: Vec<Request>,
    fault: Option<Arc<Fault>>,
    tunnel: Option<Arc<ServerConfig>>,
}

#[derive(Clone)]
pub(super) struct MockRegistry {
    pub host: String,
    state: Arc<Mutex<MockState>>,
}

pub(super) struct PushedImage {
    pub digest: Digest,
    pub layers: Vec<Digest>,
    /// The size of the configuration and the layers.
    pub bytes: u64,
}

impl MockRegistry {
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let registry = Self { host: listener.local_addr().unwrap().to_string(), state: Arc::default() };
        let server = registry.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let server = server.clone();
                thread::spawn(move || server.serve(stream));
            }
        });
        registry
    }

    /// Stores an index with one image for `x86_64`, under `REPOSITORY:TAG`.
    pub(super) fn push(&self, name: &str, layers: &[&[u8]], env: &[&str]) -> PushedImage {
        let (repository, tag) = name.split_once(':').unwrap();
        let config = json!({ "architecture": "amd64", "os": "linux", "config": { "Env": env } }).to_string();
        let descriptors: Vec<Value> = layers.iter().map(|layer| self.put(repository, "blobs", layer)).collect();
        let manifest = json!({ "config": self.put(repository, "blobs", config.as_bytes()), "layers": descriptors });
        let mut entry = self.put(repository, "manifests", manifest.to_string().as_bytes());
        entry["platform"] = json!({ "architecture": "amd64", "os": "linux" });
        let index = json!({ "manifests": [entry] }).to_string().into_bytes();
        self.put(repository, "manifests", &index);
        let digest = digest_of(&index);
        self.state.lock().files.insert(format!("/v2/{repository}/manifests/{tag}"), index);
        let bytes = config.len() + layers.iter().map(|layer| layer.len()).sum::<usize>();
        PushedImage { digest, layers: layers.iter().map(|layer| digest_of(layer)).collect(), bytes: bytes as u64 }
    }

    /// Stores a blob or a manifest, and returns its descriptor.
    pub(super) fn put(&self, repository: &str, kind: &str, bytes: &[u8]) -> Value {
        let digest = format!("sha256:{}", digest_of(bytes));
        self.state.lock().files.insert(format!("/v2/{repository}/{kind}/{digest}"), bytes.to_vec());
        json!({ "digest": digest, "size": bytes.len() })
    }

    pub(crate) fn make_private(&self, repository: &str, readers: &[&str]) {
        self.state.lock().readers.insert(repository.to_owned(), readers.iter().map(|user| user.to_string()).collect());
    }

    pub(crate) fn set_fault(&self, fault: impl Fn(&Request, Answer) -> Answer + Send + Sync + 'static) {
        self.state.lock().fault = Some(Arc::new(fault));
    }

    /// Refuses each request whose path contains `part`.
    pub(super) fn refuse(&self, part: &'static str, status: u16, message: &'static str) {
        self.set_fault(move |request, right| if request.is_for(part) { Answer::error(status, message) } else { right });
    }

    pub(crate) fn mend(&self) {
        self.state.lock().fault = None;
    }

    /// Makes the port a proxy too. Each of its tunnels leads to this registry, with TLS.
    pub(crate) fn accept_tunnels(&self, config: ServerConfig) {
        self.state.lock().tunnel = Some(Arc::new(config));
    }

    /// Returns the requests since the last call.
    pub(crate) fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut self.state.lock().requests)
    }

    fn serve(&self, mut stream: TcpStream) -> io::Result<()> {
        let request = read_request(&mut stream)?;
        if request.method != "CONNECT" {
            return self.respond(&request, &mut stream);
        }
        let Some(config) = self.state.lock().tunnel.clone() else {
            return stream.write_all(b"HTTP/1.1 403 Forbidden\r\n\r\n");
        };
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
        let mut tunnel = StreamOwned::new(ServerConnection::new(config).unwrap(), stream);
        let request = read_request(&mut tunnel)?;
        self.respond(&request, &mut tunnel)
    }

    fn respond(&self, request: &Request, stream: &mut impl Write) -> io::Result<()> {
        let mut answer = self.right_answer(request);
        let mut state = self.state.lock();
        state.requests.push(request.clone());
        let fault = state.fault.clone();
        drop(state);
        if let Some(fault) = fault {
            answer = fault(request, answer);
        }
        write_answer(stream, request, answer)?;
        stream.flush()
    }

    fn right_answer(&self, request: &Request) -> Answer {
        if request.path.starts_with("/token") {
            if request.has_wrong_password {
                return Answer::new(401, r#"{"details": "incorrect password"}"#);
            }
            let token = if request.user.is_empty() { ANONYMOUS } else { request.user.as_str() };
            return Answer::new(200, json!({ "token": token }).to_string());
        }
        if request.path == "/v2/" {
            return Answer::new(200, "{}");
        }
        let state = self.state.lock();
        let readers = state.readers.iter().find(|(name, _)| request.path.starts_with(&format!("/v2/{name}/")));
        if request.user.is_empty() || readers.is_some_and(|(_, readers)| !readers.contains(&request.user)) {
            return Answer::challenge(&self.host);
        }
        let Some(bytes) = state.files.get(&request.path) else { return Answer::error(404, "manifest unknown") };
        if request.is_for("/manifests/") {
            let digest = format!("sha256:{}", digest_of(bytes));
            return Answer::new(200, bytes.clone()).with_header("Docker-Content-Digest", digest);
        }
        if request.offset == 0 {
            return Answer::new(200, bytes.clone());
        }
        let range = format!("bytes {}-{}/{}", request.offset, bytes.len() - 1, bytes.len());
        Answer::new(206, &bytes[request.offset..]).with_header("Content-Range", range)
    }
}

fn read_request(stream: &mut impl Read) -> io::Result<Request> {
    let mut lines = BufReader::new(stream).lines();
    let first = lines.next().unwrap_or(Err(io::ErrorKind::UnexpectedEof.into()))?;
    let words: Vec<&str> = first.split(' ').collect();
    let mut request = Request { method: words[0].to_owned(), path: words[1].to_owned(), ..Request::default() };
    for line in lines {
        let line = line?;
        let Some((name, value)) = line.split_once(": ") else { break };
        if let Some(token) = value.strip_prefix("Bearer ") {
            request.user = token.to_owned();
        } else if let Some(encoded) = value.strip_prefix("Basic ") {
            let login = String::from_utf8(BASE64_STANDARD.decode(encoded).unwrap()).unwrap();
            let (user, password) = login.split_once(':').unwrap();
            request.user = user.to_owned();
            request.has_wrong_password = password != password_of(user);
        } else if name.eq_ignore_ascii_case("range") {
            request.offset = value.trim_start_matches("bytes=").trim_end_matches('-').parse().unwrap();
        }
    }
    Ok(request)
}

fn write_answer(stream: &mut impl Write, request: &Request, mut answer: Answer) -> io::Result<()> {
    if !matches!(answer.ending, Ending::Endless) {
        answer.headers.push(("Content-Length", answer.body.len().to_string()));
    }
    let mut head = format!("HTTP/1.1 {} Mock\r\nConnection: close\r\n", answer.status);
    for (name, value) in &answer.headers {
        head += &format!("{name}: {value}\r\n");
    }
    stream.write_all(format!("{head}\r\n").as_bytes())?;
    if request.method == "HEAD" {
        return Ok(());
    }
    match answer.ending {
        Ending::Whole => stream.write_all(&answer.body),
        Ending::CutAfter(bytes) => stream.write_all(&answer.body[..bytes.min(answer.body.len())]),
        Ending::Endless => {
            stream.write_all(&answer.body)?;
            let padding = vec![b' '; 1 << 16];
            for _ in 0..ENDLESS_MAX_BYTES / padding.len() {
                stream.write_all(&padding)?;
            }
            loop {
                thread::park();
            }
        }
    }
}
