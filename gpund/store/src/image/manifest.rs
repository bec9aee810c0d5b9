//! Parses an image's description into an [`Image`]: the OCI index, manifest and configuration, or the `manifest.json`
//! of `docker save`. The texts are untrusted, and there is no I/O.

use std::collections::BTreeMap;

use gpun_depot::platform::{IndexEntry, Platform, own_architecture};
use gpund_sys::budget::BadImage;
use serde::{Deserialize, Serialize};

/// A resolved image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// Digest of the manifest (OCI), the configuration (`docker save`) or the file (SquashFS, SIF).
    pub digest: String,
    /// The environment, as `NAME=value`.
    pub env: Vec<String>,
    /// The shell script from which each job gets `env`, for an image of Apptainer. See [`super::environment`].
    #[serde(default)]
    pub env_script: String,
    /// The working directory. Empty means `/`.
    pub work_dir: String,
    pub entrypoint: Vec<String>,
    /// The image's `USER`, as `USER[:GROUP]` by name or number. Empty means root. `None` only in a record of an earlier
    /// version.
    #[serde(default)]
    pub user: Option<String>,
    /// The layers, lowest first.
    pub layers: Vec<Layer>,
}

/// A layer of an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layer {
    /// The digest of the uncompressed tar (`sha256:...`), after which the layer is named in the store. Once the image
    /// is unpacked, this is the store's own id for a layer that has no tar or depends on those below it.
    pub diff_id: String,
    /// The digest of the blob as it is stored, if the manifest states one.
    pub blob: Option<String>,
    /// The blob's name in the layout or archive.
    pub name: String,
    /// The size of the blob. 0 means that it is not known.
    #[serde(default)]
    pub bytes: u64,
}

/// An OCI descriptor: a reference to a blob.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    #[serde(default)]
    media_type: String,
    digest: String,
    #[serde(default)]
    size: u64,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
    platform: Option<Platform>,
}

#[derive(Deserialize)]
struct Index {
    manifests: Vec<Descriptor>,
}

#[derive(Deserialize)]
struct Manifest {
    config: Descriptor,
    layers: Vec<Descriptor>,
}

/// An entry in the `manifest.json` of `docker save`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SavedImage {
    config: String,
    #[serde(default)]
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

#[derive(Deserialize)]
struct ImageConfig {
    #[serde(default)]
    config: Option<RunSettings>,
    rootfs: RootFs,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RunSettings {
    env: Option<Vec<String>>,
    working_dir: Option<String>,
    entrypoint: Option<Vec<String>>,
    user: Option<String>,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Vec<String>,
}

/// A layer as a manifest lists it, before its `diff_id` is known.
struct ListedLayer {
    name: String,
    blob_digest: Option<String>,
    bytes: u64,
}

impl Descriptor {
    pub fn digest(&self) -> &str {
        &self.digest
    }

    /// Returns true if the blob is another index rather than a manifest.
    pub(crate) fn is_index(&self) -> bool {
        self.media_type.ends_with("image.index.v1+json") || self.media_type.ends_with("manifest.list.v2+json")
    }

    /// Returns the image's names, each of which is a tag or ends with one.
    fn names(&self) -> impl Iterator<Item = &str> {
        let keys = ["org.opencontainers.image.ref.name", "io.containerd.image.name"];
        keys.into_iter().filter_map(|key| self.annotations.get(key).map(String::as_str))
    }
}

/// Returns the path of a blob in an OCI layout. Accepts only well-formed sha256 digests, so the path stays in the
/// layout.
pub fn blob_path(digest: &str) -> Result<String, BadImage> {
    match digest.strip_prefix("sha256:") {
        Some(hex) if hex.len() == 64 && hex.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f')) => {
            Ok(format!("blobs/sha256/{hex}"))
        }
        _ => Err(BadImage(format!("the digest {digest:?} is not a lower-case sha256 digest"))),
    }
}

/// Returns the only entry of an index that has the tag, if one is given, and is not for another platform.
pub fn choose(index: &[u8], tag: Option<&str>) -> Result<Descriptor, BadImage> {
    let mut tagged = parse::<Index>("index", index)?.manifests;
    if let Some(tag) = tag {
        tagged.retain(|entry| entry.names().any(|name| has_tag(name, tag)));
    }
    if tagged.is_empty() {
        return Err(no_such_tag(tag));
    }
    let runnable: Vec<&Descriptor> =
        tagged.iter().filter(|entry| entry.platform.as_ref().is_none_or(Platform::is_this_machine)).collect();
    match runnable[..] {
        [] => Err(no_image_for_this_machine()),
        [only] => Ok(only.clone()),
        _ => {
            let tags: Vec<&str> = tagged.iter().flat_map(Descriptor::names).collect();
            Err(BadImage(format!("the layout holds several images; name one by its tag: {}", tags.join(", "))))
        }
    }
}

/// Returns the digest of this machine's manifest in a registry's index, or `None` if the text is not an index. Of
/// several variants it chooses the first, as earlier depots did.
pub(crate) fn for_this_machine(text: &[u8]) -> Result<Option<String>, BadImage> {
    let Ok(index) = parse::<Index>("index", text) else { return Ok(None) };
    for entry in index.manifests {
        if entry.platform.as_ref().is_some_and(Platform::is_this_machine) {
            return Ok(Some(entry.digest));
        }
    }
    Err(no_image_for_this_machine())
}

/// Returns the entries of an index, or `None` if the text has none.
pub(super) fn index_entries(text: &[u8]) -> Option<Vec<IndexEntry>> {
    let entries = parse::<Index>("index", text).ok()?.manifests;
    if entries.is_empty() {
        return None;
    }
    Some(entries.into_iter().map(|entry| IndexEntry { digest: entry.digest, platform: entry.platform }).collect())
}

/// Returns the platform that an image's configuration names.
pub(super) fn platform_of(config: &[u8]) -> Option<Platform> {
    parse("configuration", config).ok()
}

/// Returns true if `name` is the tag itself or `REPOSITORY:TAG`.
fn has_tag(name: &str, tag: &str) -> bool {
    name == tag || name.ends_with(&format!(":{tag}"))
}

fn no_such_tag(tag: Option<&str>) -> BadImage {
    BadImage(format!("there is no image with the tag {}", tag.unwrap_or("(none)")))
}

pub(super) fn no_image_for_this_machine() -> BadImage {
    BadImage(format!("there is no image for linux/{}", own_architecture()))
}

/// Returns the digest of the configuration that a manifest names.
pub fn config_digest(manifest: &[u8]) -> Result<String, BadImage> {
    Ok(parse::<Manifest>("manifest", manifest)?.config.digest)
}

/// Builds an image from an OCI manifest, which has the digest `digest`, and its configuration.
pub fn from_oci(digest: &str, manifest: &[u8], config: &[u8]) -> Result<Image, BadImage> {
    let manifest: Manifest = parse("manifest", manifest)?;
    let mut layers = Vec::new();
    for layer in manifest.layers {
        layers.push(ListedLayer {
            name: blob_path(&layer.digest)?,
            blob_digest: Some(layer.digest),
            bytes: layer.size,
        });
    }
    build_image(digest, layers, config)
}

/// Returns the file names of an image's configuration and layers, from the `manifest.json` of `docker save`.
pub fn saved_config(manifest: &[u8], tag: Option<&str>) -> Result<(String, Vec<String>), BadImage> {
    let mut images: Vec<SavedImage> = parse("manifest.json", manifest)?;
    if let Some(tag) = tag {
        images.retain(|image| image.repo_tags.iter().flatten().any(|name| has_tag(name, tag)));
    }
    let Some(image) = images.pop() else { return Err(no_such_tag(tag)) };
    if !images.is_empty() {
        return Err(BadImage("the archive holds several images; name one by its tag".into()));
    }
    // A name must not lead out of the image's folder.
    for name in image.layers.iter().chain([&image.config]) {
        if name.starts_with('/') || name.split('/').any(|part| part == "..") {
            let why = format!("its manifest.json names {name:?}, which is outside the image; save it again");
            return Err(BadImage(why));
        }
    }
    Ok((image.config, image.layers))
}

/// Builds an image from the layers' file names and the configuration in an archive of `docker save`.
pub fn from_saved(digest: &str, layers: Vec<String>, config: &[u8]) -> Result<Image, BadImage> {
    build_image(
        digest,
        layers.into_iter().map(|name| ListedLayer { name, blob_digest: None, bytes: 0 }).collect(),
        config,
    )
}

fn build_image(digest: &str, listed: Vec<ListedLayer>, config: &[u8]) -> Result<Image, BadImage> {
    let config: ImageConfig = parse("configuration", config)?;
    let diff_ids = config.rootfs.diff_ids;
    if diff_ids.len() != listed.len() || listed.is_empty() {
        let why = format!("its manifest has {} layers, but its configuration has {}", listed.len(), diff_ids.len());
        return Err(BadImage(why));
    }
    let mut layers = Vec::new();
    for (layer, diff_id) in listed.into_iter().zip(diff_ids) {
        // The id names a folder in the store, so it must be a well-formed digest.
        blob_path(&diff_id)?;
        layers.push(Layer { diff_id, blob: layer.blob_digest, name: layer.name, bytes: layer.bytes });
    }
    let settings = config.config.unwrap_or_default();
    Ok(Image {
        digest: digest.to_owned(),
        env: settings.env.unwrap_or_default(),
        env_script: String::new(),
        work_dir: settings.working_dir.unwrap_or_default(),
        entrypoint: settings.entrypoint.unwrap_or_default(),
        user: Some(settings.user.unwrap_or_default()),
        layers,
    })
}

fn parse<'a, T: Deserialize<'a>>(what: &str, text: &'a [u8]) -> Result<T, BadImage> {
    serde_json::from_slice(text).map_err(|error| BadImage(format!("its {what} is damaged: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(c: char) -> String {
        format!("sha256:{}", c.to_string().repeat(64))
    }

    #[test]
    fn only_plain_digests_lead_to_a_file() {
        assert_eq!(blob_path(&digest('a')).unwrap(), format!("blobs/sha256/{}", "a".repeat(64)));
        for wrong in ["", "sha256:", "sha512:aa", "sha256:../../../etc/passwd", &digest('g'), &digest('A')] {
            assert!(blob_path(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_index_gives_one_image_or_says_what_to_do() {
        let entry = |c, tag: &str, arch: &str| {
            let platform = if arch.is_empty() {
                String::new()
            } else {
                format!(r#","platform":{{"os":"linux","architecture":"{arch}"}}"#)
            };
            format!(
                r#"{{"digest":"{}","annotations":{{"org.opencontainers.image.ref.name":"{tag}"}}{platform}}}"#,
                digest(c)
            )
        };
        let index = |entries: &[String]| format!(r#"{{"manifests":[{}]}}"#, entries.join(","));
        let here = own_architecture();
        type Row<'a> = (&'a [String], Option<&'a str>, Result<char, &'a str>);
        let rows: [Row<'_>; 6] = [
            (&[entry('a', "x", "")], None, Ok('a')),
            (&[entry('a', "x", ""), entry('b', "y", "")], Some("y"), Ok('b')),
            (&[entry('a', "x", ""), entry('b', "y", "")], None, Err("name one by its tag: x, y")),
            (&[entry('a', "x", "")], Some("z"), Err("no image with the tag z")),
            (&[entry('a', "x", "s390x"), entry('b', "x", here)], Some("x"), Ok('b')),
            (&[entry('a', "x", "s390x")], None, Err("no image for linux/")),
        ];
        for (entries, tag, expected) in rows {
            match (choose(index(entries).as_bytes(), tag), expected) {
                (Ok(found), Ok(c)) => assert_eq!(found.digest, digest(c)),
                (Err(e), Err(text)) => assert!(e.to_string().contains(text), "{e}"),
                (found, _) => panic!("{found:?} for {expected:?}"),
            }
        }
        assert!(choose(b"{", None).unwrap_err().to_string().contains("damaged"));
    }

    #[test]
    fn a_saved_image_names_only_its_own_files() {
        let names = |config: &str, layer: &str| {
            saved_config(format!(r#"[{{"Config":"{config}","Layers":["{layer}"]}}]"#).as_bytes(), None)
        };
        assert!(names("config.json", "l/layer.tar").is_ok());
        for outside in ["/x.json", "../x.json", "l/../../x"] {
            assert!(names(outside, "layer.tar").is_err(), "{outside}");
            assert!(names("config.json", outside).is_err(), "{outside}");
        }
    }

    #[test]
    fn layers_and_diff_ids_must_agree() {
        let manifest =
            format!(r#"{{"config":{{"digest":"{}"}},"layers":[{{"digest":"{}"}}]}}"#, digest('c'), digest('1'));
        let config = |ids: &str| {
            format!(
                r#"{{"config":{{"Env":["A=1"],"WorkingDir":"/w","Entrypoint":["/e"]}},"rootfs":{{"diff_ids":[{ids}]}}}}"#
            )
        };
        let one = config(&format!("\"{}\"", digest('2')));
        let image = from_oci("sha256:m", manifest.as_bytes(), one.as_bytes()).unwrap();
        assert_eq!((image.env, image.work_dir, image.entrypoint), (vec!["A=1".into()], "/w".into(), vec!["/e".into()]));
        assert_eq!(image.layers[0].diff_id, digest('2'));
        assert!(from_oci("m", manifest.as_bytes(), config("").as_bytes()).is_err());
        let null = format!(r#"{{"config":null,"rootfs":{{"diff_ids":["{}"]}}}}"#, digest('2'));
        assert!(from_saved("m", vec!["l/layer.tar".into()], null.as_bytes()).unwrap().env.is_empty());
    }
}
