//! The cluster's secret key. Its holder decides which machines belong to the cluster.
//!
//! The key is replaced in two steps, and all controllers take the first before any takes the second:
//!
//! - Controllers show certificates from the next key, and still trust the present one.
//! - The next key becomes the present one, and the old one becomes a *former* key.
//!
//! Former keys certify the newest, so a machine that was away during the change still recognises its controllers. A
//! certificate from a former key never makes anyone a controller.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ED25519, PublicKeyData, SanType, SignatureAlgorithm, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, Der, TrustAnchor};

use super::{MachineIdentity, MachineKey, Role, Tls, file, wire::TrustedKeys};

/// Most former keys that are kept. A machine that has missed more changes of the key must join again.
const FORMER_KEYS_MAX: usize = 8;

/// Certificates are valid from this year on, because a machine whose clock was reset starts there.
const FIRST_YEAR: i32 = 1970;

/// The public half of a machine's key, or of the cluster's own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PublicKey(pub [u8; 32]);

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ED25519
    }
}

impl PublicKey {
    /// Parses the hexadecimal form that `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        file::unhex(text)?.try_into().ok().map(Self)
    }

    /// Reads the file in which every user of a machine finds the cluster's public key.
    pub fn read(path: &Path) -> io::Result<Self> {
        Self::parse(std::fs::read_to_string(path)?.trim()).ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidData, format!("{} is not a cluster key", path.display()))
        })
    }

    /// Writes the file that [`PublicKey::read`] reads.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        gpun_host::file::replace(path, format!("{self}\n").as_bytes(), 0o644)
    }

    pub(super) fn of(key: &KeyPair) -> io::Result<Self> {
        key.public_key_raw().try_into().map(Self).map_err(|_| io::Error::other("it is not a valid key for a machine"))
    }

    /// Returns the trust anchor for certificates that this key has signed.
    pub(super) fn anchor(&self) -> TrustAnchor<'static> {
        // The subject is empty. The key's information in DER is Ed25519's object identifier, then the key as a bit
        // string.
        let info = [&[0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 3, 33, 0][..], &self.0].concat();
        TrustAnchor { subject: Der::from_slice(&[]), subject_public_key_info: info.into(), name_constraints: None }
    }
}

impl std::fmt::Display for PublicKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&file::hex(&self.0))
    }
}

/// A secret key that can sign certificates.
struct Signer {
    public: PublicKey,
    issuer: Issuer<'static, KeyPair>,
}

impl Signer {
    fn new(key: KeyPair) -> io::Result<Self> {
        Ok(Self { public: PublicKey::of(&key)?, issuer: Issuer::new(issuer_params(), key) })
    }

    fn from_der(der: Vec<u8>) -> io::Result<Arc<Self>> {
        Self::new(KeyPair::try_from(der).map_err(io::Error::other)?).map(Arc::new)
    }

    fn generate() -> io::Result<Self> {
        Self::new(KeyPair::generate_for(&PKCS_ED25519).map_err(io::Error::other)?)
    }

    fn secret(&self) -> &[u8] {
        self.issuer.key().serialized_der()
    }

    fn sign(&self, params: &CertificateParams, key: &PublicKey) -> io::Result<CertificateDer<'static>> {
        Ok(params.signed_by(key, &self.issuer).map_err(io::Error::other)?.der().clone())
    }
}

/// The cluster's secret key, with its successor and its predecessors.
#[derive(Clone)]
pub struct Authority {
    key: Arc<Signer>,
    /// The key that is about to replace it, between the two steps of a change.
    next: Option<Arc<Signer>>,
    /// The keys that it has replaced, the latest first.
    former: Vec<Arc<Signer>>,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Authority({})", self.key.public)
    }
}

impl Authority {
    /// Reads the key from its file. If the file does not exist, generates a key and writes it there.
    pub fn open(path: &Path) -> io::Result<Self> {
        match Self::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let new = Self { key: Arc::new(Signer::generate()?), next: None, former: Vec::new() };
                new.write(path).map(|()| new)
            }
            read => read,
        }
    }

    /// Reads the key from its file.
    pub fn read(path: &Path) -> io::Result<Self> {
        Self::parse(&std::fs::read_to_string(path)?)
    }

    /// Parses the text that [`Authority::to_text`] returns.
    pub fn parse(text: &str) -> io::Result<Self> {
        let Some(key) = file::values(text, "key").next() else {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the cluster's key is damaged"));
        };
        Ok(Self {
            key: Signer::from_der(key)?,
            next: file::values(text, "next").next().map(Signer::from_der).transpose()?,
            former: file::values(text, "former").map(Signer::from_der).collect::<io::Result<_>>()?,
        })
    }

    /// Returns the text of the key file, which contains the secret keys.
    pub fn to_text(&self) -> String {
        let mut values = vec![("key", self.key.secret())];
        values.extend(self.next.iter().map(|signer| ("next", signer.secret())));
        values.extend(self.former.iter().map(|signer| ("former", signer.secret())));
        file::text("Decides who belongs to the cluster: keep it secret.", values)
    }

    /// Writes the key to a file that only its owner can read.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        gpun_host::file::replace(path, self.to_text().as_bytes(), 0o600)
    }

    /// Returns the authority after each of the two steps to a new key. A change that has begun is continued with its
    /// key.
    pub fn steps_to_new_key(&self) -> io::Result<[Self; 2]> {
        let next = match &self.next {
            Some(next) => next.clone(),
            None => Arc::new(Signer::generate()?),
        };
        let former = [&self.key].into_iter().chain(&self.former).take(FORMER_KEYS_MAX).cloned().collect();
        Ok([Self { next: Some(next.clone()), ..self.clone() }, Self { key: next, next: None, former }])
    }

    /// Returns the public key, by which the cluster's machines are told from others.
    pub fn public(&self) -> PublicKey {
        self.key.public
    }

    /// Returns the key that signs the REST interface's tokens. It is text, so that it can be stored wherever a service
    /// keeps its secrets.
    pub fn token_key(&self) -> Vec<u8> {
        let key = blake3::derive_key("gpunion 2026-12 tokens of the REST interface", self.key.secret());
        blake3::Hash::from_bytes(key).to_string().into_bytes()
    }

    /// Returns the key that signs the dashboard's logins.
    pub fn login_key(&self) -> [u8; 32] {
        blake3::derive_key("gpunion 2026-12 logins of the dashboard", self.key.secret())
    }

    /// Returns the host key of the SSH servers in a user's jobs. It reveals nothing about the cluster's key or another
    /// user's.
    ///
    /// It is the same on every node, so an SSH client still recognises a job that has moved.
    pub fn ssh_key(&self, uid: u32) -> [u8; 32] {
        let material = [self.key.secret(), &uid.to_be_bytes()].concat();
        blake3::derive_key("gpunion 2026-12 SSH host key of a user", &material)
    }

    /// Returns whether `key` is one of the cluster's former keys.
    pub fn has_replaced(&self, key: PublicKey) -> bool {
        self.former.iter().any(|signer| signer.public == key)
    }

    /// Returns a TLS configuration for the controller `name`, with a newly generated key of its own.
    pub fn controller(&self, name: &str) -> io::Result<Tls> {
        let own = MachineKey::new()?;
        let who = MachineIdentity { role: Role::Controller, name: name.to_owned(), key: own.public()? };
        let newest = self.next.as_ref().unwrap_or(&self.key);
        let mut chain = vec![newest.sign(&machine_params(&who)?, &who.key)?];
        // Each older key certifies the newest, for machines that trust only the older one.
        for older in [&self.key].into_iter().chain(&self.former) {
            if older.public != newest.public {
                chain.push(older.sign(&issuer_params(), &newest.public)?);
            }
        }
        let roots = TrustedKeys {
            present: self.next.iter().chain([&self.key]).map(|signer| signer.public).collect(),
            former: self.former.iter().map(|signer| signer.public).collect(),
        };
        Tls::new(&roots, Some((chain, own.into_der())))
    }

    /// Issues a certificate for a machine. Fails if its name cannot be encoded in one.
    pub fn certify(&self, who: &MachineIdentity) -> io::Result<CertificateDer<'static>> {
        self.key.sign(&machine_params(who)?, &who.key)
    }
}

fn issuer_params() -> CertificateParams {
    let mut params = base_params();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

fn machine_params(who: &MachineIdentity) -> io::Result<CertificateParams> {
    let mut params = base_params();
    params.subject_alt_names = vec![SanType::URI(identity_uri(who.role, &who.name).try_into().map_err(invalid_name)?)];
    if who.role == Role::Controller {
        params.subject_alt_names.push(SanType::DnsName(CONTROLLER_DNS_NAME.try_into().map_err(invalid_name)?));
    }
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
    Ok(params)
}

fn invalid_name(_: rcgen::Error) -> io::Error {
    io::Error::other("it is not a valid name for a machine")
}

/// The DNS name that every controller's certificate has, and no other certificate.
///
/// Clients ask for this name whatever address they dial, so TLS's check of the name refuses a node that poses as a
/// controller.
pub(super) const CONTROLLER_DNS_NAME: &str = "controller.gpunion";

/// Returns the URI by which a certificate states its holder's role and name.
fn identity_uri(role: Role, name: &str) -> String {
    format!("gpunion:{}/{name}", role.name())
}

/// Parses the result of [`identity_uri`].
pub(super) fn parse_uri(uri: &str) -> Option<(Role, &str)> {
    let (role, name) = uri.strip_prefix("gpunion:")?.split_once('/')?;
    Some((Role::named(role)?, name))
}

fn base_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.not_before = date_time_ymd(FIRST_YEAR, 1, 1);
    params
}
