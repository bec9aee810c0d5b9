//! Resolves an image's name: reads its OCI manifests and configurations, and lists the blobs that the cluster needs.
//!
//! Docker Hub limits the GETs of manifests, but not HEAD. So a name is asked for by HEAD, and the manifests of an image
//! that the depot knows are read from its disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
};

use gpun_core::{Digest, cuda::CudaVersion};
use gpun_depot::{
    name::{Name, sha256},
    platform::{Document, IndexEntry, Platform, find_manifest},
    size,
};
use serde::{Deserialize, de::DeserializeOwned};

use super::{
    ImageRecord, ImageStore,
    routes::{Access, Route},
    with_digest,
};
use crate::registry::{CONFIG_MAX_BYTES, Cause, ImageError, Repository, one_line, parse_digest};

/// An OCI manifest, which has `config` and `layers`, or an index, which has `manifests` for several platforms.
#[derive(Deserialize)]
struct Manifest {
    #[serde(default)]
    manifests: Vec<IndexEntry>,
    config: Option<Descriptor>,
    #[serde(default)]
    layers: Vec<Descriptor>,
}

/// A reference to a blob.
#[derive(Deserialize)]
struct Descriptor {
    digest: String,
    size: u64,
}

/// The part of an image's configuration that says which CUDA version it needs.
#[derive(Deserialize)]
struct ImageConfig {
    config: Option<ContainerConfig>,
}

#[derive(Deserialize)]
struct ContainerConfig {
    #[serde(rename = "Env")]
    env: Option<Vec<String>>,
}

/// An image for one architecture.
struct Variant {
    config: Digest,
    /// The configuration and the layers.
    blobs: Vec<Descriptor>,
    cuda: Option<CudaVersion>,
}

impl ImageStore {
    /// Returns the digest and the record of the image that `name` refers to, restricted to the `wanted` architectures.
    ///
    /// Manifests and configurations are stored as blobs on the way. Layers are left to the download.
    pub(super) fn resolve(
        &self,
        route: &Route,
        name: &Name,
        wanted: &BTreeSet<String>,
    ) -> Result<(Digest, ImageRecord), ImageError> {
        let repository = &route.repository;
        let mut reader =
            DocumentReader { images: self, repository, name, known: BTreeSet::new(), record: ImageRecord::default() };
        let mut version = name.version.clone();
        // A mirror must send the manifests themselves. Its word alone must not open an image that a login has fetched.
        if !route.is_mirror
            && let Some(digest) = announced_digest(repository, &version)?
        {
            version = format!("sha256:{digest}");
            reader.known = self.known_blobs(name, digest);
        }
        let (_, digest) = reader.manifest(&version)?;
        let variants = reader.variants(digest, wanted)?;
        if route.access == Access::SiteIfPublic {
            confirm_public(&repository.without_login(), digest, &variants)?;
        }
        let mut record = reader.record;
        add_variants(&mut record, variants)?;
        let limit = self.settings.get().images_bytes();
        if record.bytes > limit {
            let text =
                format!("its size is {}, but the depot keeps at most {} of images", size(record.bytes), size(limit));
            return Err(ImageError::new(Cause::Other, text));
        }
        // A tag may move to another image, so the record names the digest.
        record.name = with_digest(name, digest).to_string();
        Ok((digest, record))
    }

    /// Returns the blobs of an image that the depot has from the repository of `name`. Any repository can announce any
    /// digest, so another one has to send the manifests before its users get the image.
    fn known_blobs(&self, name: &Name, image: Digest) -> BTreeSet<Digest> {
        let record = self.read_record(image).unwrap_or_default();
        record.blobs().map(|(blob, _)| blob).filter(|blob| self.has_blob(name, *blob)).collect()
    }
}

/// Returns the digest that the registry announces for a tag or digest, or `None` if a GET has to tell.
fn announced_digest(repository: &Repository, version: &str) -> Result<Option<Digest>, ImageError> {
    match repository.head_manifest(version) {
        Ok(Some(digest)) if sha256(version).is_none_or(|asked| asked == digest) => Ok(Some(digest)),
        Err(error) if error.cause == Cause::Unreachable => Err(error),
        // A refusal of HEAD has no body with the reason, and some registries do not support HEAD.
        _ => Ok(None),
    }
}

/// Checks that the registry shows an image without a login.
fn confirm_public(
    anonymous: &Repository,
    image: Digest,
    variants: &BTreeMap<String, Variant>,
) -> Result<(), ImageError> {
    match anonymous.head_manifest(&format!("sha256:{image}")) {
        Ok(Some(digest)) if digest == image => return Ok(()),
        Err(error) if error.cause != Cause::Busy => return Err(error),
        _ => {}
    }
    // The limit of anonymous pulls may be used up. It applies to manifests, while access applies to blobs too.
    for variant in variants.values() {
        anonymous.pull_config(variant.config)?;
    }
    Ok(())
}

fn add_variants(record: &mut ImageRecord, variants: BTreeMap<String, Variant>) -> Result<(), ImageError> {
    if let Some(Some(least)) = variants.values().map(|variant| variant.cuda).min() {
        record.cuda = least.to_string();
    }
    for (architecture, variant) in variants {
        let mut bytes = 0_u64;
        for blob in &variant.blobs {
            record.add_blob(parse_digest(&blob.digest)?, blob.size);
            bytes = bytes.saturating_add(blob.size);
        }
        record.bytes = record.bytes.max(bytes);
        record.architectures.push(architecture);
    }
    Ok(())
}

/// Reads the manifests and configurations of one image, and stores those that it has to fetch.
struct DocumentReader<'a> {
    images: &'a ImageStore,
    repository: &'a Repository,
    name: &'a Name,
    /// The blobs that may be read from the depot's disk instead of the registry.
    known: BTreeSet<Digest>,
    /// The image's record, to which each manifest is added.
    record: ImageRecord,
}

impl DocumentReader<'_> {
    /// Returns the image for each `wanted` architecture that `top` offers. Fails if it offers none of them.
    fn variants(&mut self, top: Digest, wanted: &BTreeSet<String>) -> Result<BTreeMap<String, Variant>, ImageError> {
        let mut selected = BTreeMap::new();
        let mut offered = BTreeSet::new();
        let top = format!("sha256:{top}");
        for architecture in wanted {
            if let Some(digest) = find_manifest(&top, architecture, |digest| self.document(digest, &mut offered))? {
                let (manifest, _) = self.manifest(&digest)?;
                selected.insert(architecture.clone(), self.variant(manifest)?.0);
            }
        }
        if offered.is_empty() {
            return Err(ImageError::new(Cause::Other, "it is not a container image: it names no platform"));
        }
        if selected.is_empty() {
            let text = format!("it is built for {}, but the cluster's nodes are {}", join(&offered), join(wanted));
            return Err(ImageError::new(Cause::Other, text));
        }
        Ok(selected)
    }

    /// Reads an index or a manifest, and adds the architectures that it names to `offered`.
    fn document(&mut self, digest: &str, offered: &mut BTreeSet<String>) -> Result<Document, ImageError> {
        let (manifest, _) = self.manifest(&format!("sha256:{}", parse_digest(digest)?))?;
        if !manifest.manifests.is_empty() {
            offered
                .extend(manifest.manifests.iter().flat_map(|entry| &entry.platform).map(Platform::uname_architecture));
            return Ok(Document::Index(manifest.manifests));
        }
        let (variant, config) = self.variant(manifest)?;
        // A node repeats the search, and so reads the configurations of other architectures too.
        self.record.add_blob(variant.config, config.len() as u64);
        let platform = parse_json::<Platform>(&config).ok();
        offered.extend(platform.as_ref().map(Platform::uname_architecture));
        Ok(Document::Image(platform))
    }

    /// Returns the image that a manifest describes, and the bytes of its configuration.
    fn variant(&mut self, manifest: Manifest) -> Result<(Variant, Vec<u8>), ImageError> {
        let Some(descriptor) = manifest.config else {
            return Err(ImageError::new(Cause::Other, "it is not a container image: it has no configuration"));
        };
        let config = parse_digest(&descriptor.digest)?;
        let json = match self.read_known(config) {
            Some(json) => json,
            None => {
                let json = self.repository.pull_config(config)?;
                self.store(config, &json)?;
                json
            }
        };
        let env = parse_json::<ImageConfig>(&json)?.config.and_then(|container| container.env).unwrap_or_default();
        let mut blobs = manifest.layers;
        blobs.push(descriptor);
        Ok((Variant { config, blobs, cuda: CudaVersion::required_by(&env) }, json))
    }

    /// Returns the manifest that a tag or digest names, and adds its blob to the record.
    fn manifest(&mut self, version: &str) -> Result<(Manifest, Digest), ImageError> {
        if let Some(digest) = sha256(version)
            && let Some(bytes) = self.read_known(digest)
        {
            self.record.add_blob(digest, bytes.len() as u64);
            return Ok((parse_json(&bytes)?, digest));
        }
        let (bytes, digest) = self.repository.pull_manifest(version)?;
        let manifest = parse_json(&bytes)?;
        self.store(digest, &bytes)?;
        self.record.add_blob(digest, bytes.len() as u64);
        Ok((manifest, digest))
    }

    /// Reads a known blob from the disk. An index may name a layer as a manifest, so the size is checked first.
    fn read_known(&self, blob: Digest) -> Option<Vec<u8>> {
        let path = self.images.blob_path(blob);
        if !self.known.contains(&blob) || self.images.files.size(&path)? > CONFIG_MAX_BYTES {
            return None;
        }
        self.images.files.read(&path).ok()
    }

    fn store(&mut self, blob: Digest, bytes: &[u8]) -> Result<(), ImageError> {
        let mut new = self.images.store.begin(&self.images.blob_path(blob), bytes.len() as u64)?;
        new.write_all(bytes)?;
        new.sync()?;
        self.images.note_delivery(self.name, blob)?;
        new.keep(&self.images.blob_path(blob))?;
        self.known.insert(blob);
        Ok(())
    }
}

fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ImageError> {
    serde_json::from_slice(bytes).map_err(|error| {
        ImageError::new(Cause::Other, format!("it is not a container image: {}", one_line(&error.to_string())))
    })
}

fn join(architectures: &BTreeSet<String>) -> String {
    one_line(&architectures.iter().map(String::as_str).collect::<Vec<_>>().join(", "))
}
