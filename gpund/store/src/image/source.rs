//! Opens an image where it is stored: in the depot, in a folder (OCI layout), or in one file. That file is a tar
//! archive (`oci-archive`, `docker save`), a SquashFS file system or a SIF file.
//!
//! Blobs are read in place. Only a file that is compressed as a whole, or that comes from the depot, is copied to the
//! node's disk, and that copy shrinks while it is unpacked.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::Path;

use gpun_depot::client::{BUFFER, is_passing, patiently};
use gpun_depot::image_file::{self, FORMATS_ADVICE, ImageFormat};
use gpun_depot::platform::{Document, find_manifest};
use gpun_depot::{list, walk::SINGLE};
use gpun_host::log::Discard as _;
use gpund_sys::budget::{BadImage, Budget};
use gpund_sys::identity::Identity;
use gpund_sys::layer::is_disk_fault;
use gpund_sys::text::to_hex;
use gpund_sys::{Linux, Sys};
use nix::fcntl::{FallocateFlags, fallocate};
use sha2::{Digest, Sha256};

use super::compression;
use super::download::{DepotAccess, Download};
use super::manifest::{self, Image, Layer};

/// At most this much of an index, a manifest or a configuration is read.
const JSON_MAX_BYTES: u64 = 8 << 20;

/// The least space of an image's copy that is freed at once.
const RELEASE_MIN_BYTES: u64 = 4 << 20;

/// The image that a job asks for.
#[derive(Clone, Copy)]
pub(super) struct Wanted<'a> {
    /// The path or the name in a registry, for messages.
    pub name: &'a Path,
    pub tag: Option<&'a str>,
    pub digest: Option<&'a str>,
}

/// The place that a job names for its image.
pub(super) enum Origin<'a> {
    Depot(DepotAccess<'a>),
    File(File),
    Folder { user: &'a Identity, path: &'a Path },
}

/// An image that is known to be one file or many.
pub(super) enum Located<'a> {
    Blobs(BlobSource<'a>),
    LocalFile(File),
    SentFile(DepotAccess<'a>, SentFile),
}

/// An image that is ready to be read.
pub(super) enum Opened<'a> {
    Blobs(BlobSource<'a>),
    /// A SquashFS file system that begins at `offset`.
    FileSystem {
        file: ImageFile,
        offset: u64,
    },
}

/// The place from which an image's blobs are read.
pub(super) enum BlobSource<'a> {
    /// An OCI layout, whose files are opened with the rights of `user`.
    Folder { user: &'a Identity, path: &'a Path },
    /// An image that the depot has fetched from a registry.
    Registry(DepotAccess<'a>),
    /// A folder that its user has sent to the depot, with its plain files by name.
    SentFolder { access: DepotAccess<'a>, files: BTreeMap<String, SentFile> },
    /// An uncompressed tar file, with its plain files by name.
    Archive { file: ImageFile, members: BTreeMap<String, ArchiveMember> },
}

/// A file in the depot.
#[derive(Clone, Copy)]
pub(super) struct SentFile {
    name: gpun_core::Digest,
    bytes: u64,
}

/// The position of a file's content in a tar file, in bytes.
pub(super) struct ArchiveMember {
    offset: u64,
    length: u64,
}

/// An image in one uncompressed file on this machine.
pub(super) struct ImageFile {
    pub file: File,
    /// The file is the node's own copy, which has no name.
    is_copy: bool,
}

/// A part of an [`ImageFile`] that is not read again. If the file is a copy, the part's disk space is freed.
pub(super) struct Consumed<'a> {
    copy: Option<&'a File>,
    /// The position up to which the space has been freed.
    released_to: u64,
}

impl ImageFile {
    /// Decompresses a stream into an unnamed file in `scratch`.
    fn copy_of(stream: impl Read, scratch: &Path, budget: &Budget) -> io::Result<Self> {
        let (_, plain) = compression::decompress(stream)?;
        let mut copy = BufWriter::with_capacity(BUFFER, Linux.unnamed_file(scratch)?);
        io::copy(&mut budget.reader(plain), &mut copy)?;
        Ok(Self { file: copy.into_inner().map_err(io::IntoInnerError::into_error)?, is_copy: true })
    }

    /// Returns an empty part that begins at `start`.
    pub(crate) fn consumed_from(&self, start: u64) -> Consumed<'_> {
        Consumed { copy: self.is_copy.then_some(&self.file), released_to: start }
    }
}

impl Consumed<'_> {
    /// Extends the part up to `position`.
    pub(crate) fn advance_to(&mut self, position: u64) {
        let length = position.saturating_sub(self.released_to);
        if let Some(copy) = self.copy
            && length >= RELEASE_MIN_BYTES
            && let Ok(start) = i64::try_from(self.released_to)
            && let Ok(length) = i64::try_from(length)
        {
            // On a file system without holes, the copy keeps its space until it is closed.
            let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
            fallocate(copy, flags, start, length).log_err();
            self.released_to = position;
        }
    }
}

/// Reads a member of an archive by positions, so that several threads can share the file.
struct MemberReader<'a> {
    file: &'a File,
    position: u64,
    end: u64,
    consumed: Option<Consumed<'a>>,
}

impl<'a> MemberReader<'a> {
    fn new(archive: &'a ImageFile, member: &ArchiveMember) -> Self {
        let end = member.offset.saturating_add(member.length);
        Self { file: &archive.file, position: member.offset, end, consumed: None }
    }
}

impl Read for MemberReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = usize::try_from(self.end - self.position).unwrap_or(usize::MAX).min(buffer.len());
        let count = self.file.read_at(&mut buffer[..length], self.position)?;
        self.position += count as u64;
        if let Some(consumed) = &mut self.consumed {
            consumed.advance_to(self.position);
        }
        Ok(count)
    }
}

/// Reads a file of the depot, and fails at its end unless the content has the file's name as its hash. A SquashFS file
/// system has no digests of its own.
struct VerifyingReader<R> {
    inner: R,
    name: gpun_core::Digest,
    hasher: blake3::Hasher,
}

impl<R: Read> VerifyingReader<R> {
    fn new(inner: R, name: gpun_core::Digest) -> Self {
        Self { inner, name, hasher: blake3::Hasher::new() }
    }
}

impl<R: Read> Read for VerifyingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        if count == 0 && !buffer.is_empty() && self.hasher.finalize() != self.name.0 {
            return Err(BadImage("the depot's copy of it is corrupt; tell the administrator".to_owned()).into());
        }
        Ok(count)
    }
}

impl<'a> Origin<'a> {
    /// Asks the depot which files a sent image has.
    pub(super) fn locate(self) -> io::Result<Located<'a>> {
        let access = match self {
            Self::File(file) => return Ok(Located::LocalFile(file)),
            Self::Folder { user, path } => return Ok(Located::Blobs(BlobSource::Folder { user, path })),
            Self::Depot(access) if !access.image.is_sent => return Ok(Located::Blobs(BlobSource::Registry(access))),
            Self::Depot(access) => access,
        };
        let list_name = gpun_core::Digest(access.image.digest);
        let sent = patiently(access.patience, || list::fetch(&mut (access.open_depot)()?, list_name))?;
        let mut files = BTreeMap::new();
        for (entry, name) in list::files(&sent).zip(list::contents(&sent)) {
            files.insert(list::path(entry).to_string_lossy().into_owned(), SentFile { name, bytes: entry.size });
        }
        Ok(match files.get(SINGLE).copied() {
            Some(file) if files.len() == 1 => Located::SentFile(access, file),
            _ => Located::Blobs(BlobSource::SentFolder { access, files }),
        })
    }
}

impl<'a> Located<'a> {
    /// Returns the size of an image that is one file, and otherwise 0.
    pub(super) fn file_bytes(&self) -> u64 {
        match self {
            Self::Blobs(_) => 0,
            Self::LocalFile(file) => file.metadata().map_or(0, |meta| meta.len()),
            Self::SentFile(_, file) => file.bytes,
        }
    }

    /// Finds out a file's format. The parts of an image are not read in their order, so a file that is only a stream
    /// is first copied into `scratch`.
    pub(super) fn open(self, scratch: &Path, budget: &Budget) -> io::Result<Opened<'a>> {
        let mut file = match self {
            Self::Blobs(source) => return Ok(Opened::Blobs(source)),
            Self::SentFile(access, file) => {
                ImageFile::copy_of(VerifyingReader::new(Download::new(access, file.name), file.name), scratch, budget)?
            }
            Self::LocalFile(mut file) => {
                if image_file::detect(&mut file)? == ImageFormat::Compressed {
                    file.rewind()?;
                    ImageFile::copy_of(file, scratch, budget)?
                } else {
                    ImageFile { file, is_copy: false }
                }
            }
        };
        let format = image_file::detect(&mut file.file)?;
        file.file.rewind()?;
        if let ImageFormat::SquashFs { offset } = format {
            return Ok(Opened::FileSystem { file, offset });
        }
        let members = index_archive(&file.file)?;
        Ok(Opened::Blobs(BlobSource::Archive { file, members }))
    }
}

impl BlobSource<'_> {
    /// Opens a blob by its path in the layout or archive.
    fn open_blob(&self, name: &str) -> io::Result<Box<dyn Read + '_>> {
        match self {
            Self::Folder { user, path } => Ok(Box::new(Linux.open_as(&path.join(name), user)?)),
            Self::Registry(access) => {
                let digest = name.rsplit('/').next().and_then(gpun_core::Digest::from_hex);
                Ok(Box::new(Download::new(*access, digest.ok_or(io::ErrorKind::NotFound)?)))
            }
            Self::SentFolder { access, files } => {
                let file = files.get(name.trim_start_matches("./")).ok_or(io::ErrorKind::NotFound)?;
                Ok(Box::new(Download::new(*access, file.name)))
            }
            Self::Archive { file, members } => {
                Ok(Box::new(MemberReader::new(file, members.get(name).ok_or(io::ErrorKind::NotFound)?)))
            }
        }
    }

    /// Opens a blob that is read only once.
    pub(crate) fn open_layer(&self, name: &str) -> io::Result<Box<dyn Read + '_>> {
        if let Self::Archive { file, members } = self
            && let Some(member) = members.get(name)
        {
            let consumed = Some(file.consumed_from(member.offset));
            return Ok(Box::new(MemberReader { consumed, ..MemberReader::new(file, member) }));
        }
        self.open_blob(name)
    }

    /// Returns the size of a layer's blob. Where only the manifest states it, it may be wrong or 0.
    pub(super) fn stored_bytes(&self, layer: &Layer) -> u64 {
        let found = match self {
            Self::Folder { user, path } => {
                let file = Linux.open_as(&path.join(&layer.name), user);
                file.and_then(|file| file.metadata()).ok().map(|meta| meta.len())
            }
            Self::Registry(_) => None,
            Self::SentFolder { files, .. } => files.get(&layer.name).map(|file| file.bytes),
            Self::Archive { members, .. } => members.get(&layer.name).map(|member| member.length),
        };
        found.unwrap_or(layer.bytes)
    }

    /// Reads the description of the wanted image. Every file that is named by a digest is verified.
    pub(crate) fn read_image(&self, wanted: Wanted<'_>) -> io::Result<Image> {
        let image = if let Self::Registry(access) = self {
            self.read_registry_image(&format!("sha256:{}", to_hex(&access.image.digest)))?
        } else if self.has_blob("index.json") {
            self.read_layout_image(wanted.tag)?
        } else if self.has_blob("manifest.json") {
            self.read_saved_image(wanted.tag)?
        } else {
            return Err(BadImage(format!("it is not an OCI image: {FORMATS_ADVICE}")).into());
        };
        if let Some(digest) = wanted.digest
            && digest != image.digest
        {
            return Err(BadImage(format!("it has the digest {}, not {digest}", image.digest)).into());
        }
        Ok(image)
    }

    /// Reads an image whose digest names either its manifest or an index of platforms.
    fn read_registry_image(&self, digest: &str) -> io::Result<Image> {
        self.read_for_this_machine(digest).or_else(|error| {
            // An earlier depot has stored only the first of several variants.
            match manifest::for_this_machine(&self.read_by_digest(digest)?) {
                Ok(first) => self.read_manifest(first.as_deref().unwrap_or(digest)).or(Err(error)),
                Err(_) => Err(error),
            }
        })
    }

    fn read_for_this_machine(&self, top: &str) -> io::Result<Image> {
        let found = find_manifest(top, std::env::consts::ARCH, |digest| self.read_document(digest))?;
        self.read_manifest(&found.ok_or_else(manifest::no_image_for_this_machine)?)
    }

    fn read_document(&self, digest: &str) -> io::Result<Document> {
        let text = self.read_by_digest(digest)?;
        if let Some(entries) = manifest::index_entries(&text) {
            return Ok(Document::Index(entries));
        }
        let config = self.read_by_digest(&manifest::config_digest(&text)?)?;
        Ok(Document::Image(manifest::platform_of(&config)))
    }

    fn read_layout_image(&self, tag: Option<&str>) -> io::Result<Image> {
        let mut chosen = manifest::choose(&self.read_json("index.json")?, tag)?;
        if chosen.is_index() {
            match manifest::choose(&self.read_by_digest(chosen.digest())?, None) {
                Ok(only) if !only.is_index() => chosen = only,
                _ => return self.read_for_this_machine(chosen.digest()),
            }
        }
        self.read_manifest(chosen.digest())
    }

    /// Reads an image that `docker save` has written. Its configuration may have any name, and is verified only if that
    /// name is a digest.
    fn read_saved_image(&self, tag: Option<&str>) -> io::Result<Image> {
        let (config_name, layers) = manifest::saved_config(&self.read_json("manifest.json")?, tag)?;
        let stem = config_name.rsplit('/').next().unwrap_or_default().trim_end_matches(".json");
        let stated_digest = format!("sha256:{stem}");
        let config = if manifest::blob_path(&stated_digest).is_ok() {
            self.read_verified(&config_name, &stated_digest)?
        } else {
            self.read_json(&config_name)?
        };
        Ok(manifest::from_saved(&digest_of(&config), layers, &config)?)
    }

    fn read_manifest(&self, digest: &str) -> io::Result<Image> {
        let manifest = self.read_by_digest(digest)?;
        let config = self.read_by_digest(&manifest::config_digest(&manifest)?)?;
        Ok(manifest::from_oci(digest, &manifest, &config)?)
    }

    fn has_blob(&self, name: &str) -> bool {
        self.open_blob(name).is_ok()
    }

    fn read_json(&self, name: &str) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        match self.open_blob(name).and_then(|blob| blob.take(JSON_MAX_BYTES).read_to_end(&mut bytes)) {
            Ok(_) => Ok(bytes),
            Err(error) if is_passing(&error) || is_disk_fault(&error) => Err(error),
            Err(error) => Err(BadImage(format!("cannot read its file {name}: {error}")).into()),
        }
    }

    fn read_verified(&self, name: &str, digest: &str) -> io::Result<Vec<u8>> {
        let bytes = self.read_json(name)?;
        let found = digest_of(&bytes);
        if found == digest { Ok(bytes) } else { Err(digest_mismatch(name, digest, &found).into()) }
    }

    fn read_by_digest(&self, digest: &str) -> io::Result<Vec<u8>> {
        self.read_verified(&manifest::blob_path(digest)?, digest)
    }
}

fn index_archive(file: &File) -> io::Result<BTreeMap<String, ArchiveMember>> {
    let mut members = BTreeMap::new();
    for entry in tar::Archive::new(file).entries_with_seek()? {
        let entry = entry.map_err(explain_tar_error)?;
        if entry.header().entry_type().is_file() {
            let name = String::from_utf8_lossy(&entry.path_bytes()).trim_start_matches("./").to_owned();
            members.insert(name, ArchiveMember { offset: entry.raw_file_position(), length: entry.size() });
        }
    }
    Ok(members)
}

/// Says what an error of the tar parser means for the user. An error of the system is returned unchanged.
fn explain_tar_error(error: io::Error) -> io::Error {
    if error.raw_os_error().is_some() {
        return error;
    }
    // After a colon, the parser quotes the bytes that it could not read.
    let text = error.to_string();
    let why = text.split(':').next().unwrap_or_default();
    io::Error::new(error.kind(), format!("it is not an OCI image, or its archive is damaged ({why}): {FORMATS_ADVICE}"))
}

fn digest_of(bytes: &[u8]) -> String {
    format!("sha256:{}", to_hex(&Sha256::digest(bytes)))
}

/// Returns the error for a blob whose content does not have the expected digest.
pub(super) fn digest_mismatch(name: &str, expected: &str, found: &str) -> BadImage {
    BadImage(format!("{name} is corrupt: expected {expected}, found {found}; copy the image again"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_no_tar_archive_is_said_to_be_no_image() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("image.tar");
        // The first text is shorter than a tar header, and the second is longer.
        for lines in [1, 100] {
            std::fs::write(&path, "plain text\n".repeat(lines)).unwrap();
            let error = index_archive(&File::open(&path).unwrap()).map(drop).unwrap_err().to_string();
            assert!(error.starts_with("it is not an OCI image, or its archive is damaged ("), "{error}");
            assert!(!error.contains("text\n"), "{error}");
        }
    }

    #[test]
    fn a_node_finds_the_manifest_that_this_or_an_earlier_depot_has_stored() {
        use serde_json::{Value, json};

        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("blobs/sha256")).unwrap();
        let put = |document: Value| {
            let digest = digest_of(document.to_string().as_bytes());
            std::fs::write(dir.path().join(manifest::blob_path(&digest).unwrap()), document.to_string()).unwrap();
            digest
        };
        let own = std::env::consts::ARCH;
        let [right, other] = [own, "other"].map(|architecture| {
            let layer = digest_of(b"layer");
            let config = put(json!({ "architecture": architecture, "os": "linux", "rootfs": { "diff_ids": [layer] } }));
            put(json!({ "config": { "digest": config }, "layers": [{ "digest": layer }] }))
        });
        let labelled = |digest: &str, variant: &str| json!({ "digest": digest, "platform": { "architecture": own, "os": "linux", "variant": variant } });
        let rows = [
            json!([{ "digest": other }, { "digest": put(json!({ "manifests": [{ "digest": right }] })) }]),
            json!([labelled(&other, "v4"), labelled(&right, "v1")]),
            json!([labelled(&right, "v4"), labelled(&digest_of(b"not stored"), "v1")]),
        ];
        let user =
            Identity { uid: 0, gid: 0, groups: Vec::new(), user_name: "root".to_owned(), home: dir.path().into() };
        let source = BlobSource::Folder { user: &user, path: dir.path() };
        for entries in rows {
            let image = source.read_registry_image(&put(json!({ "manifests": entries }))).unwrap();
            assert_eq!(image.digest, right, "{entries}");
        }
    }

    #[test]
    fn a_sent_file_must_have_the_content_that_its_name_says() {
        let name = gpun_core::Digest(*blake3::hash(b"sent").as_bytes());
        for (content, is_whole) in [("sent", true), ("bent", false), ("sen", false)] {
            let read = VerifyingReader::new(content.as_bytes(), name).read_to_end(&mut Vec::new());
            assert_eq!(read.is_ok(), is_whole, "{content}");
        }
    }

    #[test]
    fn an_error_of_the_system_is_not_blamed_on_the_archive() {
        let error = explain_tar_error(io::Error::from_raw_os_error(libc::EIO));
        assert_eq!(error.raw_os_error(), Some(libc::EIO));
    }
}
