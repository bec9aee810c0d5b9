//! Makes and accepts TLS connections between machines, and bridges them to local streams for code that knows no TLS.

use std::io;
use std::os::unix::net::UnixStream as StdStream;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use gpun_host::log::Discard as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{WebPkiClientVerifier, danger::ClientCertVerifier};
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    crypto::{CryptoProvider, ring},
    version::TLS13,
};
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional, copy_bidirectional_with_sizes};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use webpki::EndEntityCert;

use super::authority::{CONTROLLER_DNS_NAME, parse_uri};
use super::{MachineIdentity, PublicKey, Role};
use crate::background::{SMALL_BUFFER_BYTES, TrafficClass};
use crate::step::enable_keepalive;

/// How long connecting and the TLS handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The name in ALPN for [`Purpose::Peer`] with [`TrafficClass::Background`]. A client offers the plain name too, which
/// a controller of an earlier version chooses.
const BACKGROUND_PEER: &[u8] = b"gpun-peer-background";

/// A connection to another machine.
pub type RemoteStream = TlsStream<TcpStream>;

/// The purpose of a connection. It is agreed on in the handshake, by ALPN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A node's own stream to a controller, in gRPC.
    Node,
    /// Traffic between controllers, and users' connections that other machines pass on.
    Peer,
    /// A machine asks to join, and so has no credential yet.
    Join,
}

impl Purpose {
    const ALL: [Self; 3] = [Self::Node, Self::Peer, Self::Join];

    fn alpn_name(self) -> &'static [u8] {
        match self {
            Self::Node => b"h2",
            Self::Peer => b"gpun-peer",
            Self::Join => b"gpun-join",
        }
    }
}

/// The peer of an accepted connection, and its purpose.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub purpose: Purpose,
    /// `None` if the peer has shown no valid certificate, which is allowed only for [`Purpose::Join`].
    pub who: Option<MachineIdentity>,
}

/// The cluster's keys whose certificates a machine accepts.
pub(super) struct TrustedKeys {
    /// Certificates from these keys are valid for every role.
    pub present: Vec<PublicKey>,
    /// Certificates from these keys are never valid for controllers, and for other machines only if the state lists
    /// their own keys.
    pub former: Vec<PublicKey>,
}

impl TrustedKeys {
    pub(super) fn of(cluster: PublicKey) -> Self {
        Self { present: vec![cluster], former: Vec::new() }
    }
}

/// A machine's TLS configuration. Clones share it, so [`Tls::replace`] affects all of them.
#[derive(Clone)]
pub struct Tls {
    configs: watch::Sender<TlsConfigs>,
    /// The class of the connections that this clone dials.
    class: TrafficClass,
}

#[derive(Clone)]
struct TlsConfigs {
    client: Arc<ClientConfig>,
    /// `None` for a machine without a certificate.
    server: Option<ServerSide>,
}

#[derive(Clone)]
struct ServerSide {
    /// Accepts certificates from present and former keys, and clients without any.
    acceptor: TlsAcceptor,
    /// Checks a controller's certificate once more, against the present keys only.
    controller_verifier: Arc<dyn ClientCertVerifier>,
}

impl ServerSide {
    fn new(
        provider: &Arc<CryptoProvider>,
        keys: &TrustedKeys,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> io::Result<Self> {
        let all_keys = [&keys.present[..], &keys.former].concat();
        let mut config = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .with_client_cert_verifier(client_verifier(provider, &all_keys)?)
            .with_single_cert(chain, key)
            .map_err(io::Error::other)?;
        // rustls chooses the first of these names that the client offers.
        config.alpn_protocols = vec![BACKGROUND_PEER.to_vec()];
        config.alpn_protocols.extend(Purpose::ALL.map(|purpose| purpose.alpn_name().to_vec()));
        let controller_verifier = client_verifier(provider, &keys.present)?;
        Ok(Self { acceptor: TlsAcceptor::from(Arc::new(config)), controller_verifier })
    }

    /// Returns the identity in a chain that the handshake has accepted. Returns `None` for a controller's certificate
    /// from a former key.
    fn identify(&self, chain: &[CertificateDer<'_>]) -> Option<MachineIdentity> {
        let (own, intermediates) = chain.split_first()?;
        let who = identity_in(own)?;
        if who.role == Role::Controller {
            self.controller_verifier.verify_client_cert(own, intermediates, UnixTime::now()).ok()?;
        }
        Some(who)
    }
}

fn root_store(keys: &[PublicKey]) -> Arc<RootCertStore> {
    Arc::new(RootCertStore { roots: keys.iter().map(PublicKey::anchor).collect() })
}

fn client_verifier(provider: &Arc<CryptoProvider>, keys: &[PublicKey]) -> io::Result<Arc<dyn ClientCertVerifier>> {
    let builder = WebPkiClientVerifier::builder_with_provider(root_store(keys), provider.clone());
    // A machine that asks to join has no certificate. `Tls::welcome` refuses such a client for any other purpose.
    builder.allow_unauthenticated().build().map_err(io::Error::other)
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Tls")
    }
}

impl Tls {
    /// Returns a configuration without a certificate, for a machine that has no credential of this cluster or must not
    /// show it.
    pub fn stranger(cluster: PublicKey) -> io::Result<Self> {
        Self::new(&TrustedKeys::of(cluster), None)
    }

    #[expect(deprecated, reason = "the other provider needs cmake, and the tree has this one for all that it sends")]
    pub(super) fn new(
        keys: &TrustedKeys,
        credential: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    ) -> io::Result<Self> {
        let provider = Arc::new(ring::default_provider());
        let client = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13]);
        let client = client.map_err(io::Error::other)?.with_root_certificates(root_store(&keys.present));
        let Some((chain, key)) = credential else {
            return Ok(Self::of(TlsConfigs { client: Arc::new(client.with_no_client_auth()), server: None }));
        };
        let client = client.with_client_auth_cert(chain.clone(), key.clone_key()).map_err(io::Error::other)?;
        let server = Some(ServerSide::new(&provider, keys, chain, key)?);
        Ok(Self::of(TlsConfigs { client: Arc::new(client), server }))
    }

    fn of(configs: TlsConfigs) -> Self {
        Self { configs: watch::Sender::new(configs), class: TrafficClass::Normal }
    }

    /// Returns a clone that dials connections of this class. For [`Purpose::Peer`], the controller applies it too.
    pub fn with_class(&self, class: TrafficClass) -> Self {
        Self { configs: self.configs.clone(), class }
    }

    pub fn class(&self) -> TrafficClass {
        self.class
    }

    /// Makes new connections use the configuration of `other`.
    pub fn replace(&self, other: &Self) {
        let configs = other.configs.borrow().clone();
        self.configs.send_replace(configs);
    }

    /// Returns a future that completes at the next [`Tls::replace`].
    ///
    /// TLS checks a certificate only in the handshake, so controllers use this to drop their connections to each other
    /// after a change of the cluster's key.
    pub fn replaced(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut configs = self.configs.subscribe();
        async move {
            // An error means that all clones are dropped, so no replacement can come.
            if configs.changed().await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Dials a controller. Fails with `PermissionDenied` if the server is not a controller of this cluster.
    pub async fn dial(&self, address: &str, purpose: Purpose) -> io::Result<RemoteStream> {
        let mut config = ClientConfig::clone(&self.configs.borrow().client);
        config.alpn_protocols = vec![purpose.alpn_name().to_vec()];
        if purpose == Purpose::Peer && self.class == TrafficClass::Background {
            config.alpn_protocols.push(BACKGROUND_PEER.to_vec());
        }
        let name = ServerName::try_from(CONTROLLER_DNS_NAME).map_err(io::Error::other)?;
        within_handshake_timeout(async {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            enable_keepalive(&stream)?;
            self.class.apply_to(&stream);
            TlsConnector::from(Arc::new(config))
                .connect(name, stream)
                .await
                .map(TlsStream::Client)
                .map_err(explain_certificate_error)
        })
        .await
    }

    /// Performs the server's side of the handshake, and identifies the peer. Fails if the peer's purpose is unknown, or
    /// if it does not belong to the cluster and is not asking to join.
    pub async fn welcome(&self, stream: TcpStream) -> io::Result<(RemoteStream, Peer)> {
        let server = self.configs.borrow().server.clone();
        let server = server.ok_or_else(|| io::Error::other("a machine without a certificate accepts no connection"))?;
        stream.set_nodelay(true)?;
        enable_keepalive(&stream)?;
        let stream = within_handshake_timeout(server.acceptor.accept(stream)).await?;
        let (socket, session) = stream.get_ref();
        let class = class_named(session.alpn_protocol());
        class.apply_to(socket);
        let purpose = match class {
            TrafficClass::Background => Some(Purpose::Peer),
            TrafficClass::Normal => {
                Purpose::ALL.into_iter().find(|purpose| session.alpn_protocol() == Some(purpose.alpn_name()))
            }
        };
        let purpose = purpose.ok_or_else(|| io::Error::other("the peer names no known purpose for its connection"))?;
        let who = session.peer_certificates().and_then(|chain| server.identify(chain));
        if who.is_none() && purpose != Purpose::Join {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "the peer has no certificate of this cluster"));
        }
        Ok((TlsStream::Server(stream), Peer { purpose, who }))
    }
}

/// Returns the class that a name in ALPN selects.
fn class_named(alpn_name: Option<&[u8]>) -> TrafficClass {
    if alpn_name == Some(BACKGROUND_PEER) { TrafficClass::Background } else { TrafficClass::Normal }
}

/// Returns the class on which both sides of a connection have agreed.
pub fn agreed_class(stream: &RemoteStream) -> TrafficClass {
    class_named(stream.get_ref().1.alpn_protocol())
}

/// Returns the identity in a certificate, which must have been verified already.
fn identity_in(certificate: &CertificateDer<'_>) -> Option<MachineIdentity> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let (role, name) = certificate.valid_uri_names().find_map(parse_uri)?;
    let info = certificate.subject_public_key_info();
    // The encoded information ends with the 32 bytes of the Ed25519 key.
    let key = PublicKey(*info.last_chunk()?);
    Some(MachineIdentity { role, name: name.to_owned(), key })
}

/// Replaces rustls's error about an invalid certificate with one that a user understands.
fn explain_certificate_error(error: io::Error) -> io::Error {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    if matches!(cause, Some(rustls::Error::InvalidCertificate(_))) {
        let why = "the server is not a controller of this cluster, so it is ignored";
        return io::Error::new(io::ErrorKind::PermissionDenied, why);
    }
    error
}

async fn within_handshake_timeout<T>(handshake: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(HANDSHAKE_TIMEOUT, handshake).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Returns a local stream that is connected to `far`, for code and processes that know no TLS. A task copies the bytes.
pub fn bridge(far: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> io::Result<UnixStream> {
    carry_until(far, std::future::pending())
}

/// Works like [`bridge`], but breaks the connection when `end` completes.
pub fn carry_until(
    far: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    end: impl Future<Output = ()> + Send + 'static,
) -> io::Result<UnixStream> {
    carry_buffered(SMALL_BUFFER_BYTES, far, end)
}

/// Works like [`carry_until`], with a buffer of this size for each direction.
pub fn carry_buffered(
    buffer_bytes: usize,
    mut far: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    end: impl Future<Output = ()> + Send + 'static,
) -> io::Result<UnixStream> {
    let (mut near, ours) = UnixStream::pair()?;
    tokio::spawn(async move {
        // Errors are dropped, because the reader of the local stream notices that it has ended.
        tokio::select! {
            _ = copy_bidirectional_with_sizes(&mut far, &mut near, buffer_bytes, buffer_bytes) => {}
            () = end => {}
        }
    });
    Ok(ours)
}

/// Dials a controller in order to join, for a program that knows neither TLS nor tokio. A thread copies the bytes.
pub fn dial_to_join(cluster: PublicKey, address: &str, wait: Duration) -> io::Result<StdStream> {
    dial_blocking(Tls::stranger(cluster)?.dial(address, Purpose::Join), wait)
}

/// Runs `dial` on a runtime of its own, and returns a blocking local stream to the peer. A thread copies the bytes.
pub(crate) fn dial_blocking(
    dial: impl Future<Output = io::Result<RemoteStream>>,
    wait: Duration,
) -> io::Result<StdStream> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut far = runtime.block_on(async { timeout(wait, dial).await? })?;
    let (near, ours) = StdStream::pair()?;
    near.set_nonblocking(true)?;
    thread::Builder::new().name("carry".to_owned()).spawn(move || {
        runtime.block_on(async move {
            if let Ok(mut near) = UnixStream::from_std(near) {
                copy_bidirectional(&mut far, &mut near).await.log_err();
            }
        });
    })?;
    Ok(ours)
}

#[cfg(test)]
mod tests {
    use nix::sys::socket::{getsockopt, sockopt};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::super::{Authority, Credential, MachineKey};
    use super::*;

    /// This timeout is reached only if a test hangs.
    const HANG: Duration = Duration::from_secs(120);

    fn credential(authority: &Authority, role: Role, name: &str) -> (Credential, MachineIdentity) {
        let key = MachineKey::new().unwrap();
        let who = MachineIdentity { role, name: name.to_owned(), key: key.public().unwrap() };
        let certificate = authority.certify(&who).unwrap();
        (key.certified(authority.public(), certificate.to_vec()), who)
    }

    async fn meet(dials: Tls, answers: Tls, purpose: Purpose) -> Result<Peer, String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let answer = async {
            let (mut stream, peer) = answers.welcome(listener.accept().await?.0).await?;
            stream.write_all(b"come in").await?;
            stream.shutdown().await?;
            io::Result::Ok(peer)
        };
        let visit = async {
            let mut heard = String::new();
            bridge(dials.dial(&address, purpose).await?)?.read_to_string(&mut heard).await?;
            io::Result::Ok(heard)
        };
        let (visited, answered) = tokio::join!(visit, answer);
        match (visited, answered) {
            (Ok(heard), Ok(peer)) if heard == "come in" => Ok(peer),
            (visited, answered) => Err(format!("{visited:?} {answered:?}")),
        }
    }

    #[tokio::test]
    async fn both_sides_mark_a_connection_that_is_dialled_for_the_background() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::open(&dir.path().join("key")).unwrap();
        let controller = credential(&authority, Role::Controller, "1").0.tls().unwrap();
        let node = credential(&authority, Role::Provider, "lab").0.tls().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        for class in [TrafficClass::Normal, TrafficClass::Background] {
            let tls = node.with_class(class);
            let welcome = async { controller.welcome(listener.accept().await?.0).await };
            let (dialled, welcomed) = tokio::join!(tls.dial(&address, Purpose::Peer), welcome);
            let (accepted, peer) = welcomed.unwrap();
            assert_eq!(peer.purpose, Purpose::Peer);
            for stream in [dialled.unwrap(), accepted] {
                let is_marked = getsockopt(stream.get_ref().0, sockopt::Ipv4Tos).unwrap() != 0;
                assert_eq!((agreed_class(&stream), is_marked), (class, class == TrafficClass::Background));
            }
        }
    }

    #[tokio::test]
    async fn machines_know_each_other_and_nobody_else() {
        let dir = tempfile::tempdir().unwrap();
        let [ours, theirs] = ["ours", "theirs"].map(|name| Authority::open(&dir.path().join(name)).unwrap());
        let (controller, _) = credential(&ours, Role::Controller, "1");
        let file = dir.path().join("badge");
        controller.write(&file).unwrap();
        let controller = Credential::read(&file).unwrap().tls().unwrap();
        let (node, who) = credential(&ours, Role::Provider, "gpu_box-1.lab");
        let node = node.tls().unwrap();
        let stranger = || Tls::stranger(ours.public()).unwrap();

        let peer = meet(node.clone(), controller.clone(), Purpose::Node).await.unwrap();
        assert_eq!(peer, Peer { purpose: Purpose::Node, who: Some(who) });
        let purpose = Purpose::Join;
        assert_eq!(meet(stranger(), controller.clone(), purpose).await.unwrap(), Peer { purpose, who: None });
        for purpose in [Purpose::Node, Purpose::Peer] {
            meet(stranger(), controller.clone(), purpose).await.unwrap_err();
        }
        let (foreign, _) = credential(&theirs, Role::Controller, "1");
        let foreign = foreign.tls().unwrap();
        meet(foreign.clone(), controller.clone(), Purpose::Peer).await.unwrap_err();
        let refused = meet(node.clone(), foreign, Purpose::Node).await.unwrap_err();
        assert!(refused.contains("not a controller of this cluster"), "{refused}");
        // A node is not accepted as a server.
        meet(node.clone(), node, Purpose::Node).await.unwrap_err();
    }

    #[tokio::test]
    async fn a_former_key_makes_no_controller_and_still_shows_machines_the_way() {
        let dir = tempfile::tempdir().unwrap();
        let first = Authority::open(&dir.path().join("key")).unwrap();
        let [between, second] =
            first.steps_to_new_key().unwrap().map(|authority| Authority::parse(&authority.to_text()).unwrap());
        assert_eq!(between.steps_to_new_key().unwrap()[1].public(), second.public(), "a change is taken up");
        let [_, third] = second.steps_to_new_key().unwrap();
        let keys = [&first, &between, &second, &third];
        let controller = |at: usize| keys[at].controller("1").unwrap();
        // Only controllers that are at most one step of a key change apart accept each other.
        for (dials, answers) in (0..4_usize).flat_map(|dials| (0..4).map(move |answers| (dials, answers))) {
            let is_near = dials == answers || (dials.abs_diff(answers) == 1 && dials.max(answers) < 3);
            let met = meet(controller(dials), controller(answers), Purpose::Peer).await;
            assert_eq!(met.is_ok(), is_near, "{dials} dials {answers}: {met:?}");
        }
        // The holder of a leaked first key may trust the second, but cannot pass as a controller.
        let leaked = MachineKey::new().unwrap();
        let who = MachineIdentity { role: Role::Controller, name: "1".to_owned(), key: leaked.public().unwrap() };
        let leaked = leaked.certified(second.public(), first.certify(&who).unwrap().to_vec()).tls().unwrap();
        meet(leaked, controller(2), Purpose::Peer).await.unwrap_err();

        let (away, who) = credential(&first, Role::Provider, "n1");
        let tls = away.tls().unwrap();
        assert_eq!(meet(tls.clone(), controller(3), Purpose::Node).await.unwrap().who.as_ref(), Some(&who));
        tls.replace(&away.renewed(third.public(), third.certify(&who).unwrap().to_vec()).tls().unwrap());
        meet(tls.clone(), controller(3), Purpose::Node).await.unwrap();
        meet(tls, controller(0), Purpose::Node).await.unwrap_err();
    }

    #[test]
    fn a_program_without_tls_reaches_a_controller() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let authority = Authority::open(&path).unwrap();
        assert_eq!(Authority::open(&path).unwrap().public(), authority.public());
        assert_eq!(PublicKey::parse(&authority.public().to_string()), Some(authority.public()));
        let controller = credential(&authority, Role::Controller, "1").0.tls().unwrap();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        runtime.spawn(async move {
            let (stream, _) = controller.welcome(listener.accept().await.unwrap().0).await.unwrap();
            let mut stream = bridge(stream).unwrap();
            let mut said = vec![0; 100_000];
            stream.read_exact(&mut said).await.unwrap();
            stream.write_all(&said).await.unwrap();
        });
        let mut stream = dial_to_join(authority.public(), &address, HANG).unwrap();
        io::Write::write_all(&mut stream, &[7; 100_000]).unwrap();
        let mut heard = Vec::new();
        io::Read::read_to_end(&mut stream, &mut heard).unwrap();
        assert_eq!(heard, vec![7; 100_000]);
    }
}
