//! The platform of an OCI image, which the depot and the nodes both read to choose among the entries of an index.

use serde::Deserialize;

/// The architectures that OCI and `uname -m` name differently, with OCI's name first.
const ARCHITECTURES: [(&str, &str); 2] = [("amd64", "x86_64"), ("arm64", "aarch64")];

/// The platform of an index's entry. An image's configuration has the same two fields.
#[derive(Clone, Debug, Deserialize)]
pub struct Platform {
    architecture: String,
    os: String,
}

impl Platform {
    /// Returns whether this is Linux on the architecture for which this program was built.
    pub fn is_this_machine(&self) -> bool {
        self.os == "linux" && self.architecture == own_architecture()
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
