//! The cluster's own key: who has it decides who belongs to the cluster.
//!
//! It is replaced in two steps, each of which all controllers take before the next: first they show certificates of the next key and
//! still trust the present one, then the present one is a former one. Former keys certify the newest, so that a machine which was
//! away still knows its controllers; they never make anybody a controller again.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ED25519, PublicKeyData, SanType, SignatureAlgorithm, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, Der, TrustAnchor};

use super::{Key, Role, Tls, Who, file, wire::Roots};

/// A machine that has missed more changes of the key has to join again.
const FORMER_MAX: usize = 8;

/// The first year that a certificate can name: machines whose clock has stopped begin there.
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
    /// Reads what [`PublicKey::to_string`] gives.
    pub fn parse(text: &str) -> Option<Self> {
        file::unhex(text)?.try_into().ok().map(Self)
    }

    /// Reads the file in which everybody on a machine finds the cluster's key.
    ///
    /// # Errors
    /// It can't be read, or holds something else.
    pub fn read(path: &Path) -> io::Result<Self> {
        let wrong =
            || io::Error::new(io::ErrorKind::InvalidData, format!("{} is not the key of a cluster", path.display()));
        Self::parse(std::fs::read_to_string(path)?.trim()).ok_or_else(wrong)
    }

    /// Writes that file.
    ///
    /// # Errors
    /// It can't be written.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        crate::file::replace(path, format!("{self}\n").as_bytes(), 0o644)
    }

    pub(super) fn of(key: &KeyPair) -> io::Result<Self> {
        key.public_key_raw().try_into().map(Self).map_err(|_| io::Error::other("it is not a valid key for a machine"))
    }

    /// What checks certificates that the holder of this key gave.
    pub(super) fn anchor(&self) -> TrustAnchor<'static> {
        // As DER has them: an empty name; the number of Ed25519, and the bits of the key.
        let info = [&[0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 3, 33, 0][..], &self.0].concat();
        TrustAnchor { subject: Der::from_slice(&[]), subject_public_key_info: info.into(), name_constraints: None }
    }
}

impl std::fmt::Display for PublicKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&file::hex(&self.0))
    }
}

/// One key, whole.
struct Signer {
    public: PublicKey,
    issuer: Issuer<'static, KeyPair>,
}

impl Signer {
    fn new(key: KeyPair) -> io::Result<Self> {
        Ok(Self { public: PublicKey::of(&key)?, issuer: Issuer::new(issuer_params(), key) })
    }

    fn generate() -> io::Result<Self> {
        Self::new(KeyPair::generate_for(&PKCS_ED25519).map_err(io::Error::other)?)
    }

    fn sign(&self, params: &CertificateParams, key: &PublicKey) -> io::Result<CertificateDer<'static>> {
        Ok(params.signed_by(key, &self.issuer).map_err(io::Error::other)?.der().clone())
    }
}

/// The cluster's own key, whole.
#[derive(Clone)]
pub struct Authority {
    key: Arc<Signer>,
    /// The one that is about to replace it.
    next: Option<Arc<Signer>>,
    /// Those that it has replaced, the latest first.
    former: Vec<Arc<Signer>>,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Authority({})", self.key.public)
    }
}

impl Authority {
    /// Reads the key from its file; a missing one is made.
    ///
    /// # Errors
    /// The file can't be read or written, or holds something else.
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
    ///
    /// # Errors
    /// The file can't be read, or holds something else.
    pub fn read(path: &Path) -> io::Result<Self> {
        Self::parse(&std::fs::read_to_string(path)?)
    }

    /// Reads what [`Authority::to_text`] gives.
    ///
    /// # Errors
    /// It is something else.
    pub fn parse(text: &str) -> io::Result<Self> {
        let signer = |key: Vec<u8>| Signer::new(KeyPair::try_from(key).map_err(io::Error::other)?).map(Arc::new);
        let missing = || io::Error::new(io::ErrorKind::InvalidData, "the cluster's key is damaged");
        Ok(Self {
            key: signer(file::values(text, "key").next().ok_or_else(missing)?)?,
            next: file::values(text, "next").next().map(signer).transpose()?,
            former: file::values(text, "former").map(signer).collect::<io::Result<_>>()?,
        })
    }

    /// The secret itself.
    pub fn to_text(&self) -> String {
        let next = self.next.iter().map(|one| ("next", one));
        let all = [("key", &self.key)].into_iter().chain(next).chain(self.former.iter().map(|one| ("former", one)));
        let values = all.map(|(name, one)| (name, one.issuer.key().serialized_der()));
        file::text("Decides who belongs to the cluster: keep it secret.", values)
    }

    /// Writes its file.
    ///
    /// # Errors
    /// It can't be written.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        crate::file::replace(path, self.to_text().as_bytes(), 0o600)
    }

    /// The two steps to a new key; a change that was begun is taken up.
    ///
    /// # Errors
    /// The system gives no random numbers.
    pub fn steps_to_new_key(&self) -> io::Result<[Self; 2]> {
        let next = self.next.clone().map_or_else(|| Signer::generate().map(Arc::new), Ok)?;
        let former = [&self.key].into_iter().chain(&self.former).take(FORMER_MAX).cloned().collect();
        Ok([Self { next: Some(next.clone()), ..self.clone() }, Self { key: next, next: None, former }])
    }

    /// What everybody may know: by it the cluster's machines are told from others.
    pub fn public(&self) -> PublicKey {
        self.key.public
    }

    /// The key of the REST interface's tokens. It is text, so that it can be kept wherever a service keeps its secrets.
    pub fn token_key(&self) -> Vec<u8> {
        let key =
            blake3::derive_key("gpunion 2026-12 tokens of the REST interface", self.key.issuer.key().serialized_der());
        blake3::Hash::from_bytes(key).to_string().into_bytes()
    }

    /// The key of the dashboard's logins.
    pub fn login_key(&self) -> [u8; 32] {
        blake3::derive_key("gpunion 2026-12 logins of the dashboard", self.key.issuer.key().serialized_der())
    }

    /// The host key of the SSH servers in a user's jobs. It tells nothing of the cluster's key, or of another user's.
    pub fn ssh_key(&self, uid: u32) -> [u8; 32] {
        let material = [self.key.issuer.key().serialized_der(), &uid.to_be_bytes()].concat();
        blake3::derive_key("gpunion 2026-12 SSH host key of a user", &material)
    }

    /// True for a key that the cluster has had before.
    pub fn has_replaced(&self, key: PublicKey) -> bool {
        self.former.iter().any(|one| one.public == key)
    }

    /// What a controller of that name speaks TLS with, by a new key of its own.
    ///
    /// # Errors
    /// The system gives no random numbers.
    pub fn controller(&self, name: &str) -> io::Result<Tls> {
        let own = Key::new()?;
        let who = Who { role: Role::Controller, name: name.to_owned(), key: own.public()? };
        let newest = self.next.as_ref().unwrap_or(&self.key);
        let older = [&self.key].into_iter().chain(&self.former).filter(|one| one.public != newest.public);
        let bridges = older.map(|one| one.sign(&issuer_params(), &newest.public));
        let chain = [newest.sign(&machine_params(&who)?, &who.key)].into_iter().chain(bridges);
        let roots = Roots {
            present: self.next.iter().chain([&self.key]).map(|one| one.public).collect(),
            former: self.former.iter().map(|one| one.public).collect(),
        };
        Tls::new(&roots, Some((chain.collect::<io::Result<_>>()?, own.into_der())))
    }

    /// A certificate for a machine.
    ///
    /// # Errors
    /// Its name can't stand in one.
    pub fn certify(&self, who: &Who) -> io::Result<CertificateDer<'static>> {
        self.key.sign(&machine_params(who)?, &who.key)
    }
}

fn issuer_params() -> CertificateParams {
    let mut params = params();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

fn machine_params(who: &Who) -> io::Result<CertificateParams> {
    let mut params = params();
    let name = |text: String| text.try_into().map_err(|_| io::Error::other("it is not a valid name for a machine"));
    params.subject_alt_names = vec![SanType::URI(name(uri(who.role, &who.name))?)];
    if who.role == Role::Controller {
        params.subject_alt_names.push(SanType::DnsName(name(CONTROLLER.to_owned())?));
    }
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
    Ok(params)
}

/// What every controller's certificate names, and no other.
pub(super) const CONTROLLER: &str = "controller.gpunion";

/// How a certificate says whose it is.
fn uri(role: Role, name: &str) -> String {
    format!("gpunion:{}/{name}", role.name())
}

/// Takes apart what [`uri`] made.
pub(super) fn named(uri: &str) -> Option<(Role, &str)> {
    let (role, name) = uri.strip_prefix("gpunion:")?.split_once('/')?;
    Some((Role::named(role)?, name))
}

fn params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.not_before = date_time_ymd(FIRST_YEAR, 1, 1);
    params
}
