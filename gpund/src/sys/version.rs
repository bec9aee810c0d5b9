//! Reads the version of another program or of the kernel.

/// A major and a minor version.
pub(crate) type Version = (u32, u32);

/// Returns the first word that looks like a version, and its first two numbers.
pub(crate) fn find_version(text: &str) -> Option<(&str, Version)> {
    text.split_whitespace().find_map(|word| {
        let mut numbers = word.split(|c: char| !c.is_ascii_digit());
        let major = numbers.next()?.parse().ok()?;
        let minor = numbers.next()?.parse().ok()?;
        Some((word, (major, minor)))
    })
}
