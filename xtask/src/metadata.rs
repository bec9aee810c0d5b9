//! Reads the parts of `cargo metadata` that the tasks need.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use gpun_testkit::shell;
use serde_json::Value;

use crate::context::Context;

/// The resolved graph of the workspace.
pub(crate) struct Metadata(Value);

/// A crate that is not ours.
pub(crate) struct Dependency {
    /// The name and the version.
    pub name: String,
    pub license: String,
    pub folder: PathBuf,
}

impl Metadata {
    /// Runs `cargo metadata`, which may fetch the index and the manifests of crates that were never built here.
    pub(crate) fn load(context: &Context) -> Result<Self> {
        let mut command = context.cargo();
        command.args(["metadata", "--format-version", "1"]).args(context.locked());
        let text = shell::read(&mut command)?;
        Ok(Self(serde_json::from_str(&text).context("cargo metadata printed no JSON")?))
    }

    /// Returns the name and the manifest path of each workspace member.
    pub(crate) fn members(&self) -> Vec<(String, String)> {
        let member_ids: Vec<&str> = array_field(&self.0, "workspace_members").filter_map(Value::as_str).collect();
        let mut members = Vec::new();
        for package in array_field(&self.0, "packages") {
            if member_ids.contains(&string_field(package, "id")) {
                let name = string_field(package, "name").to_owned();
                let manifest_path = string_field(package, "manifest_path").to_owned();
                members.push((name, manifest_path));
            }
        }
        members
    }

    /// Returns all crates that are not ours, including those that only tests or other systems need.
    pub(crate) fn dependencies(&self) -> Vec<Dependency> {
        let mut dependencies = Vec::new();
        for package in array_field(&self.0, "packages") {
            if string_field(package, "source").is_empty() {
                continue;
            }
            dependencies.push(Dependency {
                name: format!("{} {}", string_field(package, "name"), string_field(package, "version")),
                license: string_field(package, "license").to_owned(),
                folder: Path::new(string_field(package, "manifest_path")).with_file_name(""),
            });
        }
        dependencies
    }

    /// Returns the source folder of the package with this name.
    pub(crate) fn folder(&self, name: &str) -> Option<PathBuf> {
        let package = self.package(name)?;
        Path::new(string_field(package, "manifest_path")).parent().map(Path::to_path_buf)
    }

    /// Returns the version and the enabled features of the package with this name, or `None` if nothing depends on it.
    pub(crate) fn resolved(&self, name: &str) -> Option<(String, Vec<String>)> {
        let package = self.package(name)?;
        let node = array_field(self.0.get("resolve")?, "nodes")
            .find(|node| string_field(node, "id") == string_field(package, "id"))?;
        let features = array_field(node, "features").filter_map(Value::as_str).map(str::to_owned).collect();
        Some((string_field(package, "version").to_owned(), features))
    }

    /// Returns the first package with this name. Callers only ask for packages that exist in one version.
    fn package(&self, name: &str) -> Option<&Value> {
        array_field(&self.0, "packages").find(|package| string_field(package, "name") == name)
    }
}

/// Returns the string under `key`, or an empty string if `key` holds no string.
pub(crate) fn string_field<'a>(value: &'a Value, key: &str) -> &'a str {
    value.get(key).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the elements of the array under `key`, or no elements if `key` holds no array.
pub(crate) fn array_field<'a>(value: &'a Value, key: &str) -> impl Iterator<Item = &'a Value> {
    value.get(key).and_then(Value::as_array).into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_package_is_found_with_its_features() {
        let metadata = Metadata(serde_json::json!({
            "packages": [
                { "id": "a 1", "name": "a", "version": "1.0.0", "manifest_path": "/w/a/Cargo.toml" },
                { "id": "r 2", "name": "librocksdb-sys", "version": "0.19.0+11.8.1", "manifest_path": "/r/Cargo.toml" },
            ],
            "workspace_members": ["a 1"],
            "resolve": { "nodes": [
                { "id": "a 1", "features": [] },
                { "id": "r 2", "features": ["bindgen-runtime", "lz4"] },
            ] },
        }));
        assert_eq!(metadata.members(), [("a".to_owned(), "/w/a/Cargo.toml".to_owned())]);
        let found = metadata.resolved("librocksdb-sys");
        assert_eq!(found, Some(("0.19.0+11.8.1".to_owned(), vec!["bindgen-runtime".to_owned(), "lz4".to_owned()])));
        assert_eq!(metadata.resolved("none"), None);
        assert_eq!(metadata.folder("librocksdb-sys"), Some(PathBuf::from("/r")));
    }
}
