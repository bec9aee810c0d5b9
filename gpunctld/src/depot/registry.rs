//! One registry, spoken to by `oci-client`. Calls block.

use std::{
    io::{self, ErrorKind, Write},
    time::Duration,
};

use gpun_core::Digest;
use gpun_depot::name::{Name, sha256};
use gpun_proto::log::with_causes;
use oci_client::{
    Client, Reference, RegistryOperation,
    client::{ClientConfig, ClientProtocol},
    errors::{OciDistributionError as Fault, OciErrorCode},
    manifest::{
        IMAGE_MANIFEST_LIST_MEDIA_TYPE, IMAGE_MANIFEST_MEDIA_TYPE, OCI_IMAGE_INDEX_MEDIA_TYPE, OCI_IMAGE_MEDIA_TYPE,
    },
    secrets::RegistryAuth,
};
use tokio::runtime::Handle;
use tokio_stream::StreamExt;

const CONNECT_WAIT: Duration = Duration::from_secs(10);
const READ_WAIT: Duration = Duration::from_secs(60);

/// A user's name and password. It stays in memory.
#[derive(Clone, Default)]
pub struct Login {
    /// Empty: none.
    pub user: String,
    /// Or a token.
    pub password: String,
}

/// A repository, as one user may see it.
pub struct Repository {
    client: Client,
    name: Name,
    login: RegistryAuth,
    runtime: Handle,
}

impl Repository {
    /// Nothing is dialled yet. `is_plain`: without TLS.
    pub fn new(name: &Name, is_plain: bool, login: &Login, runtime: Handle) -> io::Result<Self> {
        #[expect(deprecated, reason = "the other one needs cmake")]
        let provider = rustls::crypto::ring::default_provider();
        // Failing, there is one already.
        let _ = provider.install_default();
        let config = ClientConfig {
            protocol: if is_plain { ClientProtocol::Http } else { ClientProtocol::Https },
            connect_timeout: Some(CONNECT_WAIT),
            read_timeout: Some(READ_WAIT),
            ..ClientConfig::default()
        };
        let login = match login.user.is_empty() {
            true => RegistryAuth::Anonymous,
            false => RegistryAuth::Basic(login.user.clone(), login.password.clone()),
        };
        let client = Client::try_from(config).map_err(|fault| io::Error::other(with_causes(&fault)))?;
        Ok(Self { client, name: name.clone(), login, runtime })
    }

    fn reference(&self, version: &str) -> Reference {
        let with = if sha256(version).is_some() { Reference::with_digest } else { Reference::with_tag };
        with(self.name.registry.clone(), self.name.repository.clone(), version.to_owned())
    }

    /// `PermissionDenied` and `NotFound` are the registry's word; `TimedOut`: it has said nothing, or is busy.
    fn error(&self, fault: Fault) -> io::Error {
        let has = |codes: &[OciErrorCode]| match &fault {
            Fault::RegistryError { envelope, .. } => envelope.errors.iter().any(|error| codes.contains(&error.code)),
            _ => false,
        };
        let (registry, said) = (&self.name.registry, with_causes(&fault).chars().take(300).collect::<String>());
        let (kind, why) = match &fault {
            Fault::UnauthorizedError { .. }
            | Fault::AuthenticationFailure(_)
            | Fault::ServerError { code: 403, .. } => (ErrorKind::PermissionDenied, "refuses".to_owned()),
            _ if has(&[OciErrorCode::Denied, OciErrorCode::Unauthorized]) => {
                (ErrorKind::PermissionDenied, "refuses".to_owned())
            }
            _ if has(&[OciErrorCode::Toomanyrequests]) => (ErrorKind::TimedOut, format!("is busy: {said}")),
            Fault::RegistryError { .. } | Fault::ServerError { code: 404, .. } => {
                (ErrorKind::NotFound, "has no such image or tag".to_owned())
            }
            Fault::RequestError(_) | Fault::ServerError { .. } => {
                (ErrorKind::TimedOut, format!("does not answer the depot: {said}"))
            }
            _ => (ErrorKind::InvalidData, format!("answers wrongly: {said}")),
        };
        let advice = match (kind, &self.login) {
            (ErrorKind::PermissionDenied, RegistryAuth::Anonymous) => {
                format!(": there is no such image, or it needs `gpun login {registry}`")
            }
            (ErrorKind::PermissionDenied, _) => ": there is no such image, or your login does not open it".to_owned(),
            _ => String::new(),
        };
        io::Error::new(kind, format!("{registry} {why}{advice}"))
    }

    /// Checks the login.
    pub fn log_in(&self) -> io::Result<()> {
        let reference = self.reference(&self.name.version);
        let token = self.runtime.block_on(self.client.auth(&reference, &self.login, RegistryOperation::Pull));
        // Without tokens, only a request shows whether the password holds.
        let tried = token.map_err(|fault| self.error(fault)).and_then(|token| match token {
            Some(_) => Ok(()),
            None => self.manifest(&self.name.version).map(drop),
        });
        match tried {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                Err(io::Error::other(format!("{} does not accept this name and password", self.name.registry)))
            }
            tried => gpun_proto::file::gone_is_fine(tried),
        }
    }

    /// A manifest or an index by its tag or digest, with its digest, which is verified.
    pub fn manifest(&self, version: &str) -> io::Result<(Vec<u8>, Digest)> {
        let kinds = [
            OCI_IMAGE_INDEX_MEDIA_TYPE,
            IMAGE_MANIFEST_LIST_MEDIA_TYPE,
            OCI_IMAGE_MEDIA_TYPE,
            IMAGE_MANIFEST_MEDIA_TYPE,
        ];
        let pulled =
            self.runtime.block_on(self.client.pull_manifest_raw(&self.reference(version), &self.login, &kinds));
        let (bytes, digest) = pulled.map_err(|fault| self.error(fault))?;
        Ok((bytes.into(), digest_of(&digest)?))
    }

    /// Writes a blob of that size. It is verified at its end: after an error, what was written is not to be used.
    pub fn blob(
        &self,
        digest: Digest,
        size: u64,
        to: &mut impl Write,
        mut progress: impl FnMut(u64),
    ) -> io::Result<()> {
        let (reference, name) = (self.reference(&self.name.version), format!("sha256:{digest}"));
        let damaged =
            || io::Error::new(ErrorKind::InvalidData, format!("its blob {name} is damaged in {}", self.name.registry));
        self.runtime.block_on(async {
            self.client.store_auth_if_needed(reference.resolve_registry(), &self.login).await;
            // By its digest alone: a manifest may name other hosts for it.
            let pulled = self.client.pull_blob_stream(&reference, name.as_str()).await;
            let (mut pieces, mut got) = (pulled.map_err(|fault| self.error(fault))?.stream, 0);
            while let Some(piece) = pieces.next().await {
                let piece = piece.map_err(|error| match error.get_ref() {
                    Some(cause) if cause.is::<oci_client::errors::DigestError>() => damaged(),
                    _ => {
                        io::Error::new(ErrorKind::TimedOut, format!("the download broke off: {}", with_causes(&error)))
                    }
                })?;
                got += piece.len() as u64;
                if got > size {
                    return Err(damaged());
                }
                to.write_all(&piece)?;
                progress(piece.len() as u64);
            }
            Ok(())
        })
    }
}

/// The digest in `sha256:HEX`.
pub fn digest_of(text: &str) -> io::Result<Digest> {
    sha256(text).ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "it has a digest that is not SHA-256"))
}
