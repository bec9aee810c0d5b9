//! The cluster's own key: who has it decides who belongs to the cluster.

use std::io;
use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ED25519, PublicKeyData, SanType, SignatureAlgorithm, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, Der, TrustAnchor};

use super::{Role, Who, file};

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

/// The cluster's own key, whole.
pub struct Authority {
    key: PublicKey,
    issuer: Issuer<'static, KeyPair>,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Authority({})", self.key)
    }
}

impl Authority {
    /// Reads the key from its file; a missing one is made.
    ///
    /// # Errors
    /// The file can't be read or written, or holds something else.
    pub fn open(path: &Path) -> io::Result<Self> {
        match file::read(path, ["key"]) {
            Ok([key]) => Self::new(KeyPair::try_from(key).map_err(io::Error::other)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let key = KeyPair::generate_for(&PKCS_ED25519).map_err(io::Error::other)?;
                file::write(
                    path,
                    "Decides who belongs to the cluster: keep it secret.",
                    [("key", key.serialized_der())],
                )?;
                Self::new(key)
            }
            Err(error) => Err(error),
        }
    }

    fn new(key: KeyPair) -> io::Result<Self> {
        let public = PublicKey::of(&key)?;
        let mut params = params();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        Ok(Self { key: public, issuer: Issuer::new(params, key) })
    }

    /// What everybody may know: by it the cluster's machines are told from others.
    pub fn public(&self) -> PublicKey {
        self.key
    }

    /// A certificate for a machine.
    ///
    /// # Errors
    /// Its name can't stand in one.
    pub fn certify(&self, who: &Who) -> io::Result<CertificateDer<'static>> {
        let mut params = params();
        let name = |text: String| text.try_into().map_err(|_| io::Error::other("it is not a valid name for a machine"));
        params.subject_alt_names = vec![SanType::URI(name(uri(who.role, &who.name))?)];
        if who.role == Role::Controller {
            params.subject_alt_names.push(SanType::DnsName(name(CONTROLLER.to_owned())?));
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
        let made = params.signed_by(&who.key, &self.issuer).map_err(io::Error::other)?;
        Ok(made.der().clone())
    }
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
