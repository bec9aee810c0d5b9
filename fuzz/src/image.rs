//! Targets for container images, which may come from anybody.

use std::{
    fs,
    io::{Cursor, Read as _},
};

use gpun_depot::image_file::{self, ImageFormat};
use gpund::{
    container::image::{compression::Compression, environment, manifest},
    sys::{budget::Budget, layer},
};

/// The most bytes that a layer may unpack to here. Without it, only the disk would bound the decompression.
const UNPACKED_MAX: u64 = 1 << 20;

/// Parses an index or a manifest, and an image configuration.
///
/// A line `---` separates the two. Without one, the whole input serves as both.
pub(crate) fn manifest(data: &[u8]) {
    let separator: &[u8] = b"\n---\n";
    let (first, second) = match data.windows(separator.len()).position(|part| part == separator) {
        Some(at) => (&data[..at], &data[at + separator.len()..]),
        None => (data, data),
    };
    for tag in [None, Some("latest")] {
        let _ = manifest::choose(first, tag);
        if let Ok((config, layers)) = manifest::saved_config(first, tag) {
            let _ = manifest::from_saved(&config, layers, second);
        }
    }
    let _ = manifest::config_digest(first);
    let Ok(image) = manifest::from_oci("sha256:0", first, second) else { return };
    // A layer's name must be the path of its blob below the layout, and nothing else.
    for layer in &image.layers {
        let path = manifest::blob_path(layer.blob.as_deref().unwrap_or(""));
        assert!(path.as_ref() == Ok(&layer.name));
    }
}

/// Detects a file's format, and checks that a file system is found only where one begins.
pub(crate) fn format(data: &[u8]) {
    if let Ok(ImageFormat::SquashFs { offset }) = image_file::detect(&mut Cursor::new(data)) {
        let rest = usize::try_from(offset).ok().and_then(|offset| data.get(offset..));
        assert!(rest.is_some_and(|rest| rest.starts_with(b"hsqs")));
    }
}

/// Evaluates a script of Apptainer, and checks that it yields only variables with proper names.
pub(crate) fn environment(data: &[u8]) {
    for entry in environment::evaluate(&String::from_utf8_lossy(data), &["HOME=/home/a".to_owned()]) {
        let name = entry.split_once('=').map_or("", |(name, _)| name);
        assert!(!name.is_empty() && name.chars().all(|sign| sign.is_ascii_alphanumeric() || sign == '_'), "{entry}");
    }
}

/// Unpacks a layer and copies it to a second folder, and checks that nothing outside the two has changed.
pub(crate) fn layer(data: &[u8]) {
    let Ok(dir) = tempfile::tempdir() else { return };
    let root = dir.path().join("root");
    let copy = dir.path().join("copy");
    let canary = dir.path().join("canary");
    let prepared =
        fs::create_dir(&root).and_then(|()| fs::create_dir(&copy)).and_then(|()| fs::write(&canary, "whole"));
    if prepared.is_err() {
        return;
    }
    let Ok(stream) = Compression::of(data).decoder(data) else { return };
    let budget = Budget::new(UNPACKED_MAX, UNPACKED_MAX);
    let unpacked = layer::unpack(&mut stream.take(UNPACKED_MAX), &root, &budget);
    if unpacked.is_ok() {
        let _ = layer::copy_layer(&root, &copy);
    }
    assert_eq!(fs::read_to_string(&canary).ok().as_deref(), Some("whole"));
    assert_eq!(fs::read_dir(dir.path()).map(Iterator::count).ok(), Some(3), "something was created outside the layer");
}
