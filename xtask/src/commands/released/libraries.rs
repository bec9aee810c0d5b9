//! Finds the files of the libraries that the debug build has left.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use gpun_testkit::shell;
use serde_json::Value;

use crate::commands::build::EVERYTHING;
use crate::context::Context;
use crate::metadata::{Metadata, array_field, string_field};

/// The release's versions of libraries whose interface has changed since. Our crates expose none of their types, so a
/// program keeps its own version. The build has these because other dependencies use them.
const RELEASED_VERSIONS: [&str; 2] = ["rand@0.9.", "sha2@0.10."];

/// The workspace's libraries and their direct dependencies.
pub struct Libraries {
    /// By the name that a program uses.
    files: BTreeMap<String, PathBuf>,
    /// The folders in which rustc finds the indirect dependencies.
    folders: BTreeSet<PathBuf>,
}

impl Libraries {
    /// Asks cargo, because the target folder also holds the files of earlier builds.
    pub fn of_build(context: &Context) -> Result<Self> {
        let mut cargo = context.cargo();
        cargo.args(["build", "--quiet", "--message-format=json"]).args(EVERYTHING).args(context.locked());
        let metadata = Metadata::load(context)?;
        let mut ours = BTreeMap::new();
        let mut released = BTreeMap::new();
        let mut folders = BTreeSet::new();
        let mut others: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
        for line in shell::read(&mut cargo)?.lines() {
            let message: Value = serde_json::from_str(line)?;
            let built = array_field(&message, "filenames").filter_map(Value::as_str);
            folders.extend(built.map(|file| Path::new(file).with_file_name("")));
            let Some(file) = library_file(&message) else { continue };
            let name = string_field(&message["target"], "name").to_owned();
            let package = string_field(&message, "package_id");
            if metadata.is_member(package) {
                ours.insert(name, file);
            } else if RELEASED_VERSIONS.iter().any(|version| package.contains(&format!("#{version}"))) {
                released.insert(name, file);
            } else if metadata.is_direct_dependency(package) {
                others.entry(name).or_default().push(file);
            }
        }
        let mut files = ours.clone();
        for (name, mut builds) in others {
            // A crate that a build script or a macro also uses is built twice, and cargo does not say which is which.
            // The choice matters only if our libraries use its types, and then they name the file's hash.
            builds.sort();
            if builds.len() > 1 {
                builds.sort_by_cached_key(|build| is_used(build, &ours));
            }
            files.extend(builds.pop().map(|file| (name, file)));
        }
        files.extend(released);
        Ok(Self { files, folders })
    }

    pub fn replace(&mut self, name: &str, file: PathBuf) {
        self.files.insert(name.to_owned(), file);
    }

    /// Returns the arguments with which rustc finds them. It reads only those that a program uses.
    pub fn arguments(&self) -> Vec<String> {
        let mut arguments =
            Vec::from_iter(self.folders.iter().map(|folder| format!("-Ldependency={}", folder.display())));
        arguments.extend(self.files.iter().map(|(name, file)| format!("--extern={name}={}", file.display())));
        arguments
    }
}

/// Returns the file that rustc needs of a library, or `None` if cargo's message is about something else.
fn library_file(message: &Value) -> Option<PathBuf> {
    let extension = match message["target"]["kind"][0].as_str()? {
        "lib" | "rlib" => ".rmeta",
        "proc-macro" => ".so",
        _ => return None,
    };
    array_field(message, "filenames").filter_map(Value::as_str).find(|file| file.ends_with(extension)).map(Into::into)
}

fn is_used(build: &Path, users: &BTreeMap<String, PathBuf>) -> bool {
    let stem = build.file_stem().unwrap_or_default().to_string_lossy();
    let hash = stem.rsplit('-').next().unwrap_or_default();
    Command::new("grep").args(["-qF", hash]).args(users.values()).status().is_ok_and(|status| status.success())
}
