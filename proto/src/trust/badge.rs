//! What a machine has to show who it is.

use std::io;
use std::path::Path;

use rcgen::{KeyPair, PKCS_ED25519};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::{
    PublicKey, file,
    wire::{Roots, Tls},
};

/// A machine's own key, before anybody has certified it.
pub struct Key(KeyPair);

impl Key {
    /// A new one.
    ///
    /// # Errors
    /// The system gives no random numbers.
    pub fn new() -> io::Result<Self> {
        KeyPair::generate_for(&PKCS_ED25519).map(Self).map_err(io::Error::other)
    }

    /// What others may know of it.
    ///
    /// # Errors
    /// None that a new key has.
    pub fn public(&self) -> io::Result<PublicKey> {
        PublicKey::of(&self.0)
    }

    pub(super) fn into_der(self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(self.0.serialize_der().into())
    }

    /// The badge, once somebody has certified the key.
    pub fn certified(self, cluster: PublicKey, certificate: Vec<u8>) -> Badge {
        Badge { cluster, key: self.0.serialize_der(), certificate }
    }
}

/// A machine's key, its certificate, and the key of the cluster that gave it.
#[derive(Clone)]
pub struct Badge {
    /// The cluster.
    pub cluster: PublicKey,
    key: Vec<u8>,
    certificate: Vec<u8>,
}

impl Badge {
    /// Reads its file.
    ///
    /// # Errors
    /// It is not there, or is damaged.
    pub fn read(path: &Path) -> io::Result<Self> {
        let [cluster, key, certificate] = file::read(path, ["cluster", "key", "certificate"])?;
        let wrong = |_| io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged", path.display()));
        Ok(Self { cluster: PublicKey(cluster.try_into().map_err(wrong)?), key, certificate })
    }

    /// Writes its file.
    ///
    /// # Errors
    /// It can't be written.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        let values = [("cluster", &self.cluster.0[..]), ("key", &self.key), ("certificate", &self.certificate)];
        file::write(path, "Shows the cluster who this machine is: keep it secret.", values)
    }

    /// The same machine's after the cluster has changed its key.
    pub fn renewed(self, cluster: PublicKey, certificate: Vec<u8>) -> Self {
        Self { cluster, certificate, ..self }
    }

    /// The badge in use.
    ///
    /// # Errors
    /// It is none.
    pub fn tls(&self) -> io::Result<Tls> {
        let certificate = CertificateDer::from(self.certificate.clone());
        let key = PrivateKeyDer::Pkcs8(self.key.clone().into());
        Tls::new(&Roots::of(self.cluster), Some((vec![certificate], key)))
    }
}
