//! The format of files with keys and certificates: a comment, then one line `name hexadecimal` for each value.

use std::{fmt::Write as _, fs, io, path::Path};

/// Replaces a file atomically with one that only its owner can read. `about` becomes the comment.
pub(super) fn write<const N: usize>(path: &Path, about: &str, values: [(&str, &[u8]); N]) -> io::Result<()> {
    gpun_host::file::replace(path, text(about, values).as_bytes(), 0o600)
}

/// Returns the contents of such a file.
pub(super) fn text<'a>(about: &str, values: impl IntoIterator<Item = (&'a str, &'a [u8])>) -> String {
    let mut text = format!("# {about}\n");
    for (name, value) in values {
        #[expect(clippy::let_underscore_must_use, reason = "writing to memory cannot fail")]
        let _ = writeln!(text, "{name} {}", hex(value));
    }
    text
}

/// Reads the first value of each name. Fails if one is missing.
pub(super) fn read<const N: usize>(path: &Path, names: [&str; N]) -> io::Result<[Vec<u8>; N]> {
    let text = fs::read_to_string(path)?;
    let found: Option<Vec<Vec<u8>>> = names.into_iter().map(|name| values(&text, name).next()).collect();
    found.and_then(|found| found.try_into().ok()).ok_or_else(|| damaged(path))
}

pub(super) fn damaged(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged", path.display()))
}

/// Returns all values with this name.
pub(super) fn values(text: &str, name: &str) -> impl Iterator<Item = Vec<u8>> {
    text.lines().filter_map(move |line| unhex(line.strip_prefix(name)?.strip_prefix(' ')?.trim()))
}

/// Encodes bytes as lower-case hexadecimal digits.
pub(super) fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

/// Decodes pairs of hexadecimal digits. Returns `None` for any other text.
pub(crate) fn unhex(text: &str) -> Option<Vec<u8>> {
    hex::decode(text).ok()
}
