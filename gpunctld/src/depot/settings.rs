//! `[depot]` of `gpunion.toml`.

use std::path::PathBuf;

use gpun_depot::name::{self, Name};
use serde::Deserialize;

/// Every key may be left out. Sizes are in GiB, and may have a fraction.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// None: `depot` in the cluster's folder.
    pub folder: Option<PathBuf>,
    /// The only ones that are dialled. One that begins with `http://` is spoken to without TLS.
    pub registries: Vec<String>,
    /// For sealed jobs that name none.
    pub default_image: String,
    /// The most that a workspace holds on its way out.
    pub workspace_gib: f64,
    /// The same, in files.
    pub workspace_files: u64,
    /// Larger results wait for `gpun workspace pull`.
    pub results_gib: f64,
    /// What one user may have in the depot.
    pub user_gib: f64,
    /// What the images of registries may take together.
    pub images_gib: f64,
    /// Results that no porter has taken for so long wait for a pull, and their job ends.
    pub deliver_within_s: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            folder: None,
            registries: ["docker.io", "ghcr.io", "nvcr.io", "quay.io"].map(str::to_owned).into(),
            default_image: "ubuntu:24.04".to_owned(),
            workspace_gib: 2.0,
            workspace_files: 50_000,
            results_gib: 20.0,
            user_gib: 100.0,
            images_gib: 500.0,
            deliver_within_s: 3600,
        }
    }
}

/// A size of the settings, in bytes.
pub fn bytes(gib: f64) -> u64 {
    (gib * f64::from(1 << 30)) as u64
}

impl Settings {
    /// Finds what the types let pass.
    ///
    /// # Errors
    /// Which key is wrong.
    pub fn check(&self) -> Result<(), String> {
        if self.folder.as_ref().is_some_and(|folder| folder.is_relative()) {
            return Err("depot.folder is not an absolute path".to_owned());
        }
        let sizes = [self.workspace_gib, self.results_gib, self.user_gib, self.images_gib];
        if sizes.into_iter().any(|gib| bytes(gib) == 0) {
            return Err("a size in [depot] is not above 0".to_owned());
        }
        Name::parse(&self.default_image).map(drop).map_err(|why| format!("depot.default_image: {why}"))
    }

    /// Whether that registry is spoken to without TLS.
    ///
    /// # Errors
    /// It may not be dialled.
    pub fn is_plain(&self, registry: &str) -> Result<bool, String> {
        let found = self.registries.iter().find(|one| name::registry(one) == registry);
        found.map(|one| one.starts_with("http://")).ok_or_else(|| {
            let all = self.registries.join(", ");
            format!("this cluster takes no images from {registry}: `registries` in [depot] of gpunion.toml names {all}")
        })
    }
}
