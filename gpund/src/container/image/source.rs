//! Where an image's blobs lie: in the depot, in a folder (OCI layout) or in a tar file (`oci-archive`, `docker save`).

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use gpun_depot::client::{Source as _, patiently};
use gpun_depot::{list, unpack::unpack, walk::SINGLE};
use gpun_proto::pb::{depot_ask::Ask, file_entry::Kind};
use sha2::{Digest, Sha256};

use super::compression::Compression;
use super::manifest::{self, Image};
use crate::launch::spec::{AWAY, ImageRoot, InDepot, LaunchSpec};
use crate::sys::budget::{BadImage, Budget};
use crate::sys::identity::Identity;
use crate::sys::text::to_hex;
use crate::sys::{Linux, Sys, tree};

/// The biggest manifest or configuration that is read.
const TEXT_MAX: u64 = 8 << 20;

/// Where an image's blobs lie.
pub enum Source<'a> {
    /// An OCI layout.
    Folder {
        /// For opening files as the user.
        sys: &'a dyn Sys,
        /// Whose image it is.
        who: &'a Identity,
        /// The layout.
        path: PathBuf,
    },
    /// An image of a registry, which the depot has fetched.
    Depot {
        /// The job for which the depot gives it.
        spec: &'a LaunchSpec,
        /// Which.
        image: InDepot,
        /// A blob lies in this folder, without a name, while it is read.
        scratch: PathBuf,
    },
    /// A tar file, uncompressed: where each member lies in it.
    Archive {
        /// The tar file.
        file: File,
        /// Name → offset and length.
        members: BTreeMap<String, (u64, u64)>,
    },
}

impl<'a> Source<'a> {
    /// A folder is a layout. A tar file is indexed; a compressed one is first unpacked to an unnamed file in `scratch`.
    pub fn open(sys: &'a dyn Sys, who: &'a Identity, path: &Path, scratch: &Path, budget: &Budget) -> io::Result<Self> {
        let mut file = sys.open_as(path, who)?;
        if file.metadata()?.is_dir() {
            return Ok(Self::Folder { sys, who, path: path.into() });
        }
        let mut start = Vec::new();
        Read::by_ref(&mut file).take(4).read_to_end(&mut start)?;
        let compression = Compression::of(&start);
        if compression != Compression::None {
            file.rewind()?;
            let mut plain = sys.unnamed_file(scratch)?;
            io::copy(&mut budget.reader(compression.decoder(BufReader::new(file))?), &mut plain)?;
            file = plain;
        }
        file.rewind()?;
        let mut members = BTreeMap::new();
        for entry in tar::Archive::new(&file).entries_with_seek()? {
            let entry = entry?;
            if entry.header().entry_type().is_file() {
                let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
                let name = name.trim_start_matches("./").to_owned();
                members.insert(name, (entry.raw_file_position(), entry.size()));
            }
        }
        Ok(Self::Archive { file, members })
    }

    /// A blob, to be read from its start.
    pub fn blob(&self, name: &str) -> io::Result<Box<dyn Read + '_>> {
        match self {
            Self::Folder { sys, who, path } => Ok(Box::new(sys.open_as(&path.join(name), who)?)),
            Self::Depot { spec, image, scratch } => patiently(AWAY, || {
                let blob =
                    name.rsplit('/').next().and_then(gpun_core::Digest::from_hex).ok_or(io::ErrorKind::NotFound)?;
                let (mut depot, mut file) = (spec.open_depot()?, Linux.unnamed_file(scratch)?);
                depot.ask(Ask::Image(image.digest.to_vec()))?;
                depot.get(&[blob], &mut |_, _, contents| io::copy(contents, &mut file).map(drop))?;
                file.rewind().map(|()| Box::new(file) as Box<dyn Read>)
            }),
            Self::Archive { file, members } => {
                let (offset, len) = members.get(name).ok_or(io::ErrorKind::NotFound)?;
                let mut file = file.try_clone()?;
                file.seek(SeekFrom::Start(*offset))?;
                Ok(Box::new(file.take(*len)))
            }
        }
    }

    fn has(&self, name: &str) -> bool {
        self.blob(name).is_ok()
    }

    fn text(&self, name: &str) -> Result<Vec<u8>, BadImage> {
        let mut bytes = Vec::new();
        let read = self.blob(name).and_then(|b| b.take(TEXT_MAX).read_to_end(&mut bytes));
        read.map_err(|e| BadImage(format!("cannot read {name} of it: {e}")))?;
        Ok(bytes)
    }

    fn verified(&self, name: &str, digest: &str) -> Result<Vec<u8>, BadImage> {
        let bytes = self.text(name)?;
        let found = digest_of(&bytes);
        if found == digest { Ok(bytes) } else { Err(corrupt(name, digest, &found)) }
    }

    fn by_digest(&self, digest: &str) -> Result<Vec<u8>, BadImage> {
        self.verified(&manifest::blob_path(digest)?, digest)
    }

    fn of_manifest(&self, digest: &str) -> Result<Image, BadImage> {
        let manifest = self.by_digest(digest)?;
        manifest::from_oci(digest, &manifest, &self.by_digest(&manifest::config_digest(&manifest)?)?)
    }

    /// Returns the digest and text of the configuration in a `docker save` archive. It may have any name; one that is a digest is verified.
    fn saved_config(&self, name: &str) -> Result<(String, Vec<u8>), BadImage> {
        let stem = name.rsplit('/').next().unwrap_or_default().trim_end_matches(".json");
        let stated = format!("sha256:{stem}");
        let config =
            if manifest::blob_path(&stated).is_ok() { self.verified(name, &stated)? } else { self.text(name)? };
        Ok((digest_of(&config), config))
    }

    /// Reads what image it is; every text that is named by a digest is verified.
    pub fn image(&self, wanted: &ImageRoot) -> Result<Image, BadImage> {
        let tag = wanted.tag.as_deref();
        let image = if let Self::Depot { image, .. } = self {
            let top = format!("sha256:{}", to_hex(&image.digest));
            self.of_manifest(&manifest::for_this_machine(&self.by_digest(&top)?)?.unwrap_or(top))?
        } else if self.has("index.json") {
            let mut chosen = manifest::choose(&self.text("index.json")?, tag)?;
            if chosen.is_index() {
                chosen = manifest::choose(&self.by_digest(chosen.digest())?, None)?;
            }
            self.of_manifest(chosen.digest())?
        } else if self.has("manifest.json") {
            let (config_name, layers) = manifest::saved_config(&self.text("manifest.json")?, tag)?;
            let (digest, config) = self.saved_config(&config_name)?;
            manifest::from_saved(&digest, layers, &config)?
        } else {
            return Err(BadImage(
                "it is neither an OCI layout, nor an archive of one, nor made by `docker save`".into(),
            ));
        };
        match &wanted.digest {
            Some(digest) if *digest != image.digest => {
                Err(BadImage(format!("it has the digest {}, not {digest}", image.digest)))
            }
            _ => Ok(image),
        }
    }
}

fn digest_of(bytes: &[u8]) -> String {
    format!("sha256:{}", to_hex(&Sha256::digest(bytes)))
}

/// Fetches an image that its user has sent to the depot into a new folder, and gives its path there.
pub fn fetch_sent(spec: &LaunchSpec, image: InDepot, into: &Path) -> io::Result<PathBuf> {
    patiently(AWAY, || {
        let mut depot = spec.open_depot()?;
        let mut files = list::fetch(&mut depot, gpun_core::Digest(image.digest))?;
        // Root reads them here.
        files.entries.retain(|entry| entry.kind() != Kind::Link);
        tree::remove(into).and_then(|()| unpack(&mut depot, &files, into, (0, 0)))?;
        Ok(if files.entries.len() == 1 { into.join(SINGLE) } else { into.to_owned() })
    })
}

/// What is said of a blob whose bytes are not what its name promises.
pub fn corrupt(name: &str, expected: &str, found: &str) -> BadImage {
    BadImage(format!("{name} is corrupt: it should have {expected} and has {found}; copy the image again"))
}
