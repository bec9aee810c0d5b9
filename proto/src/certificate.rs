//! The certificate that browsers get. Its files are read at each handshake, so a renewal needs no restart.

use std::{
    fmt::{self, Display},
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use rustls::{
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use tokio_rustls::TlsAcceptor;

/// Returns a TLS acceptor for a certificate chain and its key, both in PEM files, which may be replaced later.
pub fn acceptor(certificate: &Path, key: &Path) -> io::Result<TlsAcceptor> {
    let resolver = Arc::new(Resolver::open(certificate, key)?);
    let config = rustls::ServerConfig::builder_with_provider(provider().into()).with_safe_default_protocol_versions();
    Ok(Arc::new(config.map_err(io::Error::other)?.with_no_client_auth().with_cert_resolver(resolver)).into())
}

/// Serves the latest certificate and key that fitted each other: a renewal replaces one file after the other.
struct Resolver {
    certificate: PathBuf,
    key: PathBuf,
    latest: Mutex<Latest>,
}

struct Latest {
    /// The hashes of the files when they were last tried.
    tried: [Option<blake3::Hash>; 2],
    served: Arc<CertifiedKey>,
}

impl Resolver {
    fn open(certificate: &Path, key: &Path) -> io::Result<Self> {
        let latest = Latest { tried: [hash(certificate), hash(key)], served: load(certificate, key)?.into() };
        Ok(Self { certificate: certificate.to_owned(), key: key.to_owned(), latest: Mutex::new(latest) })
    }

    fn current(&self) -> Arc<CertifiedKey> {
        let hashes = [hash(&self.certificate), hash(&self.key)];
        let mut latest = self.latest.lock();
        if latest.tried != hashes {
            latest.tried = hashes;
            match load(&self.certificate, &self.key) {
                Ok(renewed) => {
                    tracing::info!(file = %self.certificate.display(), "loaded the renewed certificate");
                    latest.served = renewed.into();
                }
                Err(error) => tracing::warn!(%error, "keeping the previous certificate"),
            }
        }
        latest.served.clone()
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.certificate.display())
    }
}

/// Returns `None` for a file that cannot be read. [`load`] then says why.
fn hash(path: &Path) -> Option<blake3::Hash> {
    fs::read(path).ok().map(|bytes| blake3::hash(&bytes))
}

fn load(certificate: &Path, key: &Path) -> io::Result<CertifiedKey> {
    let chain = CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect);
    let chain = chain.map_err(|why| unreadable("certificates", certificate, why))?;
    let key = PrivateKeyDer::from_pem_file(key).map_err(|why| unreadable("a key", key, why))?;
    CertifiedKey::from_der(chain, key, &provider())
        .map_err(|why| io::Error::other(format!("cannot use the certificate and the key: {why}")))
}

#[expect(deprecated, reason = "the other provider needs cmake")]
fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

fn unreadable(what: &str, path: &Path, why: impl Display) -> io::Error {
    io::Error::other(format!("cannot read {what} in {}: {why}", path.display()))
}

#[cfg(test)]
mod tests {
    use base64::{Engine, engine::general_purpose::STANDARD};

    use super::*;

    /// Returns a certificate and its key.
    fn issue() -> (Vec<u8>, Vec<u8>) {
        let issued = rcgen::generate_simple_self_signed(["gpu.example.edu".to_owned()]).unwrap();
        (issued.cert.der().to_vec(), issued.signing_key.serialize_der())
    }

    fn write(path: &Path, label: &str, der: &[u8]) {
        let text = format!("-----BEGIN {label}-----\r\n{}\r\n-----END {label}-----\r\n", STANDARD.encode(der));
        fs::write(path, text).unwrap();
    }

    #[test]
    fn a_renewal_counts_once_both_files_are_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let [certificate, key] = ["certificate", "key"].map(|name| folder.path().join(name));
        let ((old, old_key), (new, new_key)) = (issue(), issue());
        write(&certificate, "CERTIFICATE", &old);
        write(&key, "PRIVATE KEY", &old_key);
        let resolver = Resolver::open(&certificate, &key).unwrap();
        let served = || resolver.current().cert[0].to_vec();
        assert_eq!(served(), old);

        fs::remove_file(&certificate).unwrap();
        assert_eq!(served(), old);
        write(&certificate, "CERTIFICATE", &new);
        assert_eq!(served(), old);
        write(&key, "PRIVATE KEY", &new_key);
        assert_eq!(served(), new);
    }
}
