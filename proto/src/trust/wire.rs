//! TLS between machines.

use std::io;
use std::os::unix::net::UnixStream as StdStream;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{WebPkiClientVerifier, danger::ClientCertVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig, crypto::ring, version::TLS13};
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use webpki::EndEntityCert;

use super::authority::{CONTROLLER, named};
use super::{PublicKey, Role, Who};

/// How long two machines may take until they know each other.
const HANDSHAKE_WAIT: Duration = Duration::from_secs(5);

/// A connection to another machine.
pub type Far = TlsStream<TcpStream>;

/// What a connection is for. It is agreed on before anything else is said.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A node's own stream to a controller, in gRPC.
    Node,
    /// What controllers have to say to each other, and what submit hosts pass on for their users.
    Peer,
    /// Somebody wants to be taken in: whoever dials has no badge yet.
    Join,
}

impl Purpose {
    const ALL: [Self; 3] = [Self::Node, Self::Peer, Self::Join];

    fn word(self) -> &'static [u8] {
        match self {
            Self::Node => b"h2",
            Self::Peer => b"gpun-peer",
            Self::Join => b"gpun-join",
        }
    }
}

/// Who is at the other end, and what for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// What for.
    pub purpose: Purpose,
    /// Who; for whoever wants to join, perhaps nobody.
    pub who: Option<Who>,
}

/// The keys of a cluster.
pub(super) struct Roots {
    /// Their certificates count.
    pub present: Vec<PublicKey>,
    /// Theirs count only for machines that the state lists by their own keys.
    pub former: Vec<PublicKey>,
}

impl Roots {
    pub(super) fn of(cluster: PublicKey) -> Self {
        Self { present: vec![cluster], former: Vec::new() }
    }
}

/// What a machine speaks TLS with. Clones are the same, also after [`Tls::replace`].
#[derive(Clone)]
pub struct Tls(watch::Sender<Sides>);

#[derive(Clone)]
struct Sides {
    client: Arc<ClientConfig>,
    /// With what checks the certificates of controllers once more.
    server: Option<(TlsAcceptor, Arc<dyn ClientCertVerifier>)>,
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Tls")
    }
}

impl Tls {
    /// For a machine that has no badge of this cluster, or one that must not show it.
    ///
    /// # Errors
    /// There are no ciphers.
    pub fn stranger(cluster: PublicKey) -> io::Result<Self> {
        Self::new(&Roots::of(cluster), None)
    }

    #[expect(deprecated, reason = "the other provider needs cmake, and the tree has this one for all that it sends")]
    pub(super) fn new(
        keys: &Roots,
        badge: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    ) -> io::Result<Self> {
        let provider = Arc::new(ring::default_provider());
        let store =
            |keys: &[PublicKey]| Arc::new(RootCertStore { roots: keys.iter().map(PublicKey::anchor).collect() });
        let client = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13]);
        let client = client.map_err(io::Error::other)?.with_root_certificates(store(&keys.present));
        let Some((chain, key)) = badge else {
            return Ok(Self(watch::Sender::new(Sides {
                client: Arc::new(client.with_no_client_auth()),
                server: None,
            })));
        };
        let client = client.with_client_auth_cert(chain.clone(), key.clone_key()).map_err(io::Error::other)?;
        let verifier = |keys: &[PublicKey]| {
            let known = WebPkiClientVerifier::builder_with_provider(store(keys), provider.clone());
            known.allow_unauthenticated().build().map_err(io::Error::other)
        };
        let server = ServerConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13]);
        let server = server.map_err(io::Error::other)?;
        let server = server.with_client_cert_verifier(verifier(&[&keys.present[..], &keys.former].concat())?);
        let mut server = server.with_single_cert(chain, key).map_err(io::Error::other)?;
        server.alpn_protocols = Purpose::ALL.map(|purpose| purpose.word().to_vec()).into();
        let server = Some((TlsAcceptor::from(Arc::new(server)), verifier(&keys.present)?));
        Ok(Self(watch::Sender::new(Sides { client: Arc::new(client), server })))
    }

    /// New connections are made as by `other`.
    pub fn replace(&self, other: &Self) {
        let sides = other.0.borrow().clone();
        self.0.send_replace(sides);
    }

    /// Ends at the next [`Tls::replace`].
    pub fn replaced(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut sides = self.0.subscribe();
        async move {
            if sides.changed().await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Dials a controller.
    ///
    /// # Errors
    /// Nobody is there, or somebody who is no controller of the cluster.
    pub async fn dial(&self, address: &str, purpose: Purpose) -> io::Result<Far> {
        let mut config = ClientConfig::clone(&self.0.borrow().client);
        config.alpn_protocols = vec![purpose.word().to_vec()];
        let name = ServerName::try_from(CONTROLLER).map_err(io::Error::other)?;
        in_time(async {
            let stream = patient(TcpStream::connect(address).await?)?;
            TlsConnector::from(Arc::new(config)).connect(name, stream).await.map(TlsStream::Client).map_err(in_words)
        })
        .await
    }

    /// Finds out who dials.
    ///
    /// # Errors
    /// They don't belong to the cluster, or want something that is not known here.
    pub async fn welcome(&self, stream: TcpStream) -> io::Result<(Far, Peer)> {
        let server = self.0.borrow().server.clone();
        let (server, controllers) =
            server.ok_or_else(|| io::Error::other("a machine without a certificate accepts no connection"))?;
        let stream = in_time(server.accept(patient(stream)?)).await?;
        let (_, session) = stream.get_ref();
        let purpose = Purpose::ALL.into_iter().find(|purpose| session.alpn_protocol() == Some(purpose.word()));
        let purpose = purpose.ok_or_else(|| io::Error::other("it does not say what it wants"))?;
        let who = session.peer_certificates().and_then(<[_]>::split_first).and_then(|(own, above)| {
            let is_present = || controllers.verify_client_cert(own, above, UnixTime::now()).is_ok();
            read(own).filter(|who| who.role != Role::Controller || is_present())
        });
        if who.is_none() && purpose != Purpose::Join {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "it has no certificate of this cluster"));
        }
        Ok((TlsStream::Server(stream), Peer { purpose, who }))
    }
}

/// Whose certificate it is. The cluster has given it: that was seen to before.
fn read(certificate: &CertificateDer<'_>) -> Option<Who> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let (role, name) = certificate.valid_uri_names().find_map(named)?;
    let info = certificate.subject_public_key_info();
    let key = PublicKey(*info.last_chunk()?);
    Some(Who { role, name: name.to_owned(), key })
}

/// What a certificate of somebody else means.
fn in_words(error: io::Error) -> io::Error {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    if matches!(cause, Some(rustls::Error::InvalidCertificate(_))) {
        let why = "the server is not a controller of this cluster, so it is ignored";
        return io::Error::new(io::ErrorKind::PermissionDenied, why);
    }
    error
}

async fn in_time<T>(talk: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(HANDSHAKE_WAIT, talk).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// A connection on which small messages do not wait, and that breaks within a minute when the other machine is gone.
fn patient(stream: TcpStream) -> io::Result<TcpStream> {
    stream.set_nodelay(true)?;
    setsockopt(&stream, sockopt::KeepAlive, &true)?;
    setsockopt(&stream, sockopt::TcpKeepIdle, &30)?;
    setsockopt(&stream, sockopt::TcpKeepInterval, &10)?;
    setsockopt(&stream, sockopt::TcpKeepCount, &3)?;
    Ok(stream)
}

/// The other end as a stream within this machine, for code and processes that know no TLS. This process carries the bytes.
///
/// # Errors
/// There are no more file descriptors.
pub fn carry(far: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> io::Result<UnixStream> {
    carry_until(far, std::future::pending())
}

/// The same, but it breaks when `end` does.
///
/// # Errors
/// There are no more file descriptors.
pub fn carry_until(
    mut far: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    end: impl Future<Output = ()> + Send + 'static,
) -> io::Result<UnixStream> {
    let (mut near, ours) = UnixStream::pair()?;
    tokio::spawn(async move {
        // Whoever reads finds out that it broke.
        tokio::select! {
            _ = copy_bidirectional(&mut far, &mut near) => {}
            () = end => {}
        }
    });
    Ok(ours)
}

/// Dials a controller for a program that knows neither TLS nor tokio, and wants to join. A thread carries the bytes.
///
/// # Errors
/// Nobody is there within `wait`, or somebody who is no controller of the cluster.
pub fn reach(cluster: PublicKey, address: &str, wait: Duration) -> io::Result<StdStream> {
    reach_by(Tls::stranger(cluster)?.dial(address, Purpose::Join), wait)
}

/// The same for a connection of any kind.
pub(crate) fn reach_by(dial: impl Future<Output = io::Result<Far>>, wait: Duration) -> io::Result<StdStream> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut far = runtime.block_on(async { timeout(wait, dial).await? })?;
    let (near, ours) = StdStream::pair()?;
    near.set_nonblocking(true)?;
    thread::Builder::new().name("carry".to_owned()).spawn(move || {
        runtime.block_on(async move {
            if let Ok(mut near) = UnixStream::from_std(near) {
                let _ = copy_bidirectional(&mut far, &mut near).await;
            }
        });
    })?;
    Ok(ours)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::super::{Authority, Badge, Key};
    use super::*;

    /// Only ends a hang.
    const HANG: Duration = Duration::from_secs(120);

    fn badge(authority: &Authority, role: Role, name: &str) -> (Badge, Who) {
        let key = Key::new().unwrap();
        let who = Who { role, name: name.to_owned(), key: key.public().unwrap() };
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
            carry(dials.dial(&address, purpose).await?)?.read_to_string(&mut heard).await?;
            io::Result::Ok(heard)
        };
        let (visited, answered) = tokio::join!(visit, answer);
        match (visited, answered) {
            (Ok(heard), Ok(peer)) if heard == "come in" => Ok(peer),
            (visited, answered) => Err(format!("{visited:?} {answered:?}")),
        }
    }

    #[tokio::test]
    async fn machines_know_each_other_and_nobody_else() {
        let dir = tempfile::tempdir().unwrap();
        let [ours, theirs] = ["ours", "theirs"].map(|name| Authority::open(&dir.path().join(name)).unwrap());
        let (controller, _) = badge(&ours, Role::Controller, "1");
        let file = dir.path().join("badge");
        controller.write(&file).unwrap();
        let controller = Badge::read(&file).unwrap().tls().unwrap();
        let (node, who) = badge(&ours, Role::Provider, "gpu_box-1.lab");
        let node = node.tls().unwrap();
        let stranger = || Tls::stranger(ours.public()).unwrap();

        let peer = meet(node.clone(), controller.clone(), Purpose::Node).await.unwrap();
        assert_eq!(peer, Peer { purpose: Purpose::Node, who: Some(who) });
        let purpose = Purpose::Join;
        assert_eq!(meet(stranger(), controller.clone(), purpose).await.unwrap(), Peer { purpose, who: None });
        for purpose in [Purpose::Node, Purpose::Peer] {
            meet(stranger(), controller.clone(), purpose).await.unwrap_err();
        }
        let (foreign, _) = badge(&theirs, Role::Controller, "1");
        let foreign = foreign.tls().unwrap();
        meet(foreign.clone(), controller.clone(), Purpose::Peer).await.unwrap_err();
        let refused = meet(node.clone(), foreign, Purpose::Node).await.unwrap_err();
        assert!(refused.contains("not a controller of this cluster"), "{refused}");
        // A node gives no orders.
        meet(node.clone(), node, Purpose::Node).await.unwrap_err();
    }

    #[tokio::test]
    async fn a_former_key_makes_no_controller_and_still_shows_machines_the_way() {
        let dir = tempfile::tempdir().unwrap();
        let first = Authority::open(&dir.path().join("key")).unwrap();
        let [between, second] = first.steps_to_new_key().unwrap().map(|one| Authority::parse(&one.to_text()).unwrap());
        assert_eq!(between.steps_to_new_key().unwrap()[1].public(), second.public(), "a change is taken up");
        let [_, third] = second.steps_to_new_key().unwrap();
        let keys = [&first, &between, &second, &third];
        let controller = |at: usize| keys[at].controller("1").unwrap();
        // Controllers that are one step apart speak with each other, and no others.
        for (dials, answers) in (0..4_usize).flat_map(|dials| (0..4).map(move |answers| (dials, answers))) {
            let is_near = dials == answers || (dials.abs_diff(answers) == 1 && dials.max(answers) < 3);
            let met = meet(controller(dials), controller(answers), Purpose::Peer).await;
            assert_eq!(met.is_ok(), is_near, "{dials} dials {answers}: {met:?}");
        }
        // Whoever has the first key trusts the second one too, and is no controller for all that.
        let leaked = Key::new().unwrap();
        let who = Who { role: Role::Controller, name: "1".to_owned(), key: leaked.public().unwrap() };
        let leaked = leaked.certified(second.public(), first.certify(&who).unwrap().to_vec()).tls().unwrap();
        meet(leaked, controller(2), Purpose::Peer).await.unwrap_err();

        let (away, who) = badge(&first, Role::Provider, "n1");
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
        let controller = badge(&authority, Role::Controller, "1").0.tls().unwrap();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        runtime.spawn(async move {
            let (stream, _) = controller.welcome(listener.accept().await.unwrap().0).await.unwrap();
            let mut stream = carry(stream).unwrap();
            let mut said = vec![0; 100_000];
            stream.read_exact(&mut said).await.unwrap();
            stream.write_all(&said).await.unwrap();
        });
        let mut stream = reach(authority.public(), &address, HANG).unwrap();
        io::Write::write_all(&mut stream, &[7; 100_000]).unwrap();
        let mut heard = Vec::new();
        io::Read::read_to_end(&mut stream, &mut heard).unwrap();
        assert_eq!(heard, vec![7; 100_000]);
    }
}
