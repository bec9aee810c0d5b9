//! Reads and writes single objects: a header that everybody can read, and contents that are encrypted and verified.

use std::io;

use blake3::Hash;
use gpun_host::log::Discard as _;

use super::direct::VaultPeer;
use super::error::{clearer_error, object_error};
use super::list::ContentList;
use super::secret::SecretName;
use super::{CHUNK_BYTES, LISTS, Vault, damaged, is_unreachable, run_blocking};

/// The size of the longest list that is read, which describes a checkpoint of some terabytes.
pub(super) const LIST_BYTES_MAX: u64 = 1 << 30;

/// The salt of the names of lists. It need not be random, because each list contains its job's random salt.
pub(super) const LIST_SALT: [u8; 32] = [0; 32];

/// The most bytes that encryption adds to the contents of an object.
const OVERHEAD_BYTES: u64 = 1 << 16;

/// Returns the size of the longest contents that an object of this kind can have.
fn contents_limit(kind: &str) -> u64 {
    if kind == LISTS { LIST_BYTES_MAX } else { CHUNK_BYTES as u64 }
}

/// Returns the size of the longest object of this kind, as it is stored.
pub(super) fn object_limit(kind: &str) -> u64 {
    contents_limit(kind) + OVERHEAD_BYTES
}

/// Returns the unencrypted beginning of an object that refers to these public names.
pub(super) fn object_header(references: &[Hash]) -> io::Result<Vec<u8>> {
    let mut header = u32::try_from(references.len()).map_err(io::Error::other)?.to_le_bytes().to_vec();
    for reference in references {
        header.extend_from_slice(reference.as_bytes());
    }
    Ok(header)
}

impl Vault {
    /// Encrypts `contents`, and stores them behind the public names of the chunks that they refer to.
    pub(super) async fn write_object(
        &self,
        kind: &str,
        secret: SecretName,
        contents: Vec<u8>,
        references: &[Hash],
    ) -> io::Result<()> {
        let header = object_header(references)?;
        let object = run_blocking(move || secret.encrypt(header, &contents)).await?;
        self.count_transfer(&object);
        self.backend.put(kind, &secret.public_name(), object).await
    }

    pub(super) async fn read_list(&self, manifest: &str, peer: Option<&VaultPeer>) -> io::Result<ContentList> {
        Ok(serde_json::from_slice(&self.read_list_text(manifest, peer).await?)?)
    }

    /// Returns the verified JSON of a list. Asks `peer` if the vault cannot supply it.
    pub(super) async fn read_list_text(&self, manifest: &str, peer: Option<&VaultPeer>) -> io::Result<Vec<u8>> {
        let secret = SecretName::parse(manifest)?;
        let text = match (self.read_local_object(LISTS, LIST_SALT, secret).await, peer) {
            (Err(local), Some(peer)) => match self.ask_peer(peer, LISTS, secret).await {
                Ok(object) => decode_object(LISTS, LIST_SALT, secret, object).await,
                Err(remote) => Err(clearer_error(local, remote)),
            },
            (local, _) => local,
        };
        text.map_err(|error| object_error(LISTS, &secret.public_name(), &error))
    }

    /// Returns the verified contents with this secret name. A damaged object is removed.
    pub(super) async fn read_local_object(
        &self,
        kind: &str,
        salt: [u8; 32],
        secret: SecretName,
    ) -> io::Result<Vec<u8>> {
        let public_name = secret.public_name();
        let object = self.backend.get(kind, &public_name, object_limit(kind)).await?;
        if !self.backend.is_folder() {
            self.count_transfer(&object);
        }
        let contents = decode_object(kind, salt, secret, object).await;
        if contents.is_err() {
            // The next writer of these contents must not rely on the damaged object.
            self.backend.delete(kind, &public_name).await.log_err();
        }
        contents
    }

    /// Returns an object as another node has stored it. It is not verified yet.
    pub(super) async fn ask_peer(&self, peer: &VaultPeer, kind: &str, secret: SecretName) -> io::Result<Vec<u8>> {
        let object = peer.get(kind, &secret.public_name()).await?;
        self.count_transfer(&object);
        self.backend.throttle(object.len()).await?;
        Ok(object)
    }

    /// Works like [`Vault::references_of`], for the list of a checkpoint.
    pub fn referenced_by(&self, manifest: &str) -> io::Result<Vec<Hash>> {
        self.runtime.block_on(self.references_of(&SecretName::parse(manifest)?.public_name()))
    }

    /// Returns the public names in the header of a list: those of its chunks, and one or two that name no chunk. A list
    /// that the vault lacks has none.
    pub(super) async fn references_of(&self, list: &Hash) -> io::Result<Vec<Hash>> {
        let read = self.backend.get(LISTS, list, LIST_BYTES_MAX).await;
        let error = match read.and_then(|mut object| Ok(ObjectParts::split(&mut object)?.references)) {
            // Each list refers to something, but a power cut may leave zeros in its place.
            Ok(references) if references.is_empty() => damaged(),
            Ok(references) => return Ok(references),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) if is_unreachable(&error) => return Err(error),
            Err(error) => error,
        };
        let why = format!(
            "cannot read the checkpoint {}: {error}; no chunk that it may need is removed until you repair or delete it",
            self.backend.location_of(LISTS, list)
        );
        Err(io::Error::new(error.kind(), why))
    }
}

/// Decrypts an object, and verifies that its contents have the name `secret`.
pub(super) async fn decode_object(
    kind: &str,
    salt: [u8; 32],
    secret: SecretName,
    mut object: Vec<u8>,
) -> io::Result<Vec<u8>> {
    let limit = contents_limit(kind);
    run_blocking(move || {
        let contents = secret.decrypt(ObjectParts::split(&mut object)?.encrypted, limit)?;
        if SecretName::of(&salt, &contents) != secret {
            return Err(damaged());
        }
        Ok(contents)
    })
    .await
}

/// The two parts of a stored object.
pub(super) struct ObjectParts<'a> {
    /// The public names of the chunks that the object refers to, and for a list the name of its pin and the hash of
    /// its removal token. Everybody can read these.
    pub(super) references: Vec<Hash>,
    pub(super) encrypted: &'a mut [u8],
}

impl<'a> ObjectParts<'a> {
    pub(super) fn split(object: &'a mut [u8]) -> io::Result<Self> {
        let (count, rest) = object.split_first_chunk_mut::<4>().ok_or_else(damaged)?;
        let names_length = (u32::from_le_bytes(*count) as usize).checked_mul(blake3::OUT_LEN).ok_or_else(damaged)?;
        let (names, encrypted) = rest.split_at_mut_checked(names_length).ok_or_else(damaged)?;
        let (names, _) = names.as_chunks::<{ blake3::OUT_LEN }>();
        Ok(Self { references: names.iter().copied().map(Hash::from_bytes).collect(), encrypted })
    }
}
