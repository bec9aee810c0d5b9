//! A machine's credentials: its key and its certificate.

use std::io;
use std::path::Path;

use rcgen::{KeyPair, PKCS_ED25519};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::{
    PublicKey, file,
    wire::{Tls, TrustedKeys},
};

/// A machine's own key, before anybody has certified it.
pub struct MachineKey(KeyPair);

impl MachineKey {
    /// Generates a key.
    pub fn new() -> io::Result<Self> {
        KeyPair::generate_for(&PKCS_ED25519).map(Self).map_err(io::Error::other)
    }

    /// Returns the key's public half.
    pub fn public(&self) -> io::Result<PublicKey> {
        PublicKey::of(&self.0)
    }

    pub(super) fn into_der(self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(self.0.serialize_der().into())
    }

    /// Combines the key with the certificate that `cluster` has issued for it.
    pub fn certified(self, cluster: PublicKey, certificate: Vec<u8>) -> Credential {
        Credential { cluster, key: self.0.serialize_der(), certificate }
    }
}

/// A machine's key and certificate, with the public key of the cluster that issued the certificate.
#[derive(Clone)]
pub struct Credential {
    pub cluster: PublicKey,
    key: Vec<u8>,
    certificate: Vec<u8>,
}

impl Credential {
    /// Reads a credential from its file.
    pub fn read(path: &Path) -> io::Result<Self> {
        let [cluster, key, certificate] = file::read(path, ["cluster", "key", "certificate"])?;
        let cluster = PublicKey(cluster.try_into().map_err(|_| file::damaged(path))?);
        Ok(Self { cluster, key, certificate })
    }

    /// Writes the credential to a file that only its owner can read.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        let values = [("cluster", &self.cluster.0[..]), ("key", &self.key), ("certificate", &self.certificate)];
        file::write(path, "Shows the cluster who this machine is: keep it secret.", values)
    }

    /// Returns the credential with the new certificate that the machine got after the cluster changed its key.
    pub fn renewed(self, cluster: PublicKey, certificate: Vec<u8>) -> Self {
        Self { cluster, certificate, ..self }
    }

    /// Returns the TLS configuration that presents this credential. Fails if its key or certificate is malformed.
    pub fn tls(&self) -> io::Result<Tls> {
        let certificate = CertificateDer::from(self.certificate.clone());
        let key = PrivateKeyDer::Pkcs8(self.key.clone().into());
        Tls::new(&TrustedKeys::of(self.cluster), Some((vec![certificate], key)))
    }
}
