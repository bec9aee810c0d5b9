//! Chooses among the entries of an OCI index. The depot and the nodes must make the same choice.

use serde::Deserialize;

/// The architectures that OCI and `uname -m` name differently, with OCI's name first.
const ARCHITECTURES: [(&str, &str); 2] = [("amd64", "x86_64"), ("arm64", "aarch64")];

/// The most indexes and manifests that one search reads.
const DOCUMENTS_MAX: usize = 16;

/// The platform of an index's entry. An image's configuration has the same fields.
#[derive(Clone, Debug, Deserialize)]
pub struct Platform {
    architecture: String,
    os: String,
    variant: Option<String>,
}

/// An entry of an index.
#[derive(Clone, Debug, Deserialize)]
pub struct IndexEntry {
    pub digest: String,
    pub platform: Option<Platform>,
}

/// The document that a digest names.
pub enum Document {
    Index(Vec<IndexEntry>),
    /// A manifest, with the platform that its configuration names.
    Image(Option<Platform>),
}

/// Returns the digest of the manifest for `architecture`, which is `top` or is listed by it, perhaps through further
/// indexes.
///
/// The lowest variant is preferred, because every processor runs it. Entries without a platform come last.
pub fn find_manifest<E>(
    top: &str,
    architecture: &str,
    mut read: impl FnMut(&str) -> Result<Document, E>,
) -> Result<Option<String>, E> {
    let fits = |platform: &Platform| platform.uname_architecture() == architecture;
    let mut pending = vec![IndexEntry { digest: top.to_owned(), platform: None }];
    for _ in 0..DOCUMENTS_MAX {
        let Some(entry) = pending.pop() else { break };
        match read(&entry.digest)? {
            Document::Image(own) => {
                if entry.platform.or(own).as_ref().is_some_and(fits) {
                    return Ok(Some(entry.digest));
                }
            }
            Document::Index(mut entries) => {
                entries.retain(|entry| entry.platform.as_ref().is_none_or(fits));
                entries.sort_by_cached_key(|entry| {
                    (entry.platform.is_none(), entry.platform.as_ref().map(Platform::higher_variant))
                });
                pending.extend(entries.into_iter().take(DOCUMENTS_MAX).rev());
            }
        }
    }
    Ok(None)
}

impl Platform {
    /// Returns the variant, unless it is the baseline of amd64 or arm64.
    fn higher_variant(&self) -> Option<String> {
        self.variant.clone().filter(|variant| !matches!(variant.as_str(), "" | "v1" | "v8"))
    }

    /// Returns whether this is Linux on the architecture for which this program was built. Like the depot, it accepts
    /// the name that `uname -m` prints as well as OCI's.
    pub fn is_this_machine(&self) -> bool {
        self.uname_architecture() == std::env::consts::ARCH
    }

    /// Returns the architecture as `uname -m` names it. Other systems than Linux get a name that no node has.
    pub fn uname_architecture(&self) -> String {
        if self.os != "linux" {
            return format!("{}/{}", self.os, self.architecture);
        }
        match ARCHITECTURES.into_iter().find(|&(oci, _)| oci == self.architecture) {
            Some((_, uname)) => uname.to_owned(),
            None => self.architecture.clone(),
        }
    }
}

/// Returns OCI's name for this machine's architecture.
pub fn own_architecture() -> &'static str {
    let own = std::env::consts::ARCH;
    match ARCHITECTURES.into_iter().find(|&(_, uname)| uname == own) {
        Some((oci, _)) => oci,
        None => own,
    }
}

#[cfg(test)]
mod tests {
    use std::env::consts::ARCH;

    use super::*;

    #[test]
    fn a_node_runs_what_the_depot_chooses_for_it() {
        let rows = [
            ("linux", own_architecture(), true),
            ("linux", ARCH, true),
            ("linux", "unknown", false),
            ("windows", own_architecture(), false),
            ("windows", ARCH, false),
        ];
        for (os, architecture, expected) in rows {
            let platform = Platform { architecture: architecture.to_owned(), os: os.to_owned(), variant: None };
            assert_eq!(platform.uname_architecture() == ARCH, expected, "the depot: {platform:?}");
            assert_eq!(platform.is_this_machine(), expected, "the node: {platform:?}");
        }
    }
}
