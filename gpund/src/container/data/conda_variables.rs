//! Reads the variables that a conda environment declares: those of its packages, and those of `conda env config vars`.
//!
//! Root reads a user's files here. So no link leads out of the environment, and their number and sizes are bounded.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::sys::raw;

/// Each file in this folder is a JSON object with the variables of one package.
const PACKAGES_FOLDER: &str = "etc/conda/env_vars.d";

/// The user's variables are under the key `env_vars` in this JSON file.
const STATE_FILE: &str = "conda-meta/state";

/// `conda env config vars unset` leaves this value.
const UNSET: &str = "***unset***";

const FILES_MAX: usize = 64;
const FILE_BYTES_MAX: u64 = 64 << 10;

/// Returns the variables of the environment whose files are at `root`. A file that is not valid declares none.
pub(super) fn read(root: &Path) -> BTreeMap<String, String> {
    let mut objects: Vec<Value> = package_files(root).iter().filter_map(|path| read_json(root, path)).collect();
    objects.extend(read_json(root, Path::new(STATE_FILE)).and_then(|state| state.get("env_vars").cloned()));
    let mut variables = BTreeMap::new();
    for (name, value) in objects.iter().filter_map(Value::as_object).flatten() {
        if let Some(value) = value.as_str() {
            variables.insert(name.clone(), value.to_owned());
        }
    }
    variables.retain(|name, value| can_be_set(name, value));
    variables
}

fn can_be_set(name: &str, value: &str) -> bool {
    // Another `PATH` would hide `srun` and the image's programs.
    let is_valid_name = !name.is_empty() && name != "PATH" && !name.contains(['=', '\0']);
    is_valid_name && value != UNSET && !value.contains('\0')
}

/// Returns the paths of the packages' files, of which a later one overrides an earlier one.
fn package_files(root: &Path) -> Vec<PathBuf> {
    let Ok(folder) = raw::open_in_root(root, Path::new(PACKAGES_FOLDER)) else { return Vec::new() };
    let Ok(entries) = fs::read_dir(raw::descriptor_path(&folder)) else { return Vec::new() };
    let mut paths = Vec::new();
    for entry in entries.flatten().take(FILES_MAX) {
        paths.push(Path::new(PACKAGES_FOLDER).join(entry.file_name()));
    }
    paths.sort();
    paths
}

fn read_json(root: &Path, path: &Path) -> Option<Value> {
    let file = raw::open_in_root(root, path).ok()?;
    serde_json::from_reader(BufReader::new(file.take(FILE_BYTES_MAX))).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_users_variables_override_the_packages_and_no_link_leads_outside() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().join("env");
        let packages = root.join(PACKAGES_FOLDER);
        assert!(read(&root).is_empty());

        fs::create_dir_all(&packages).unwrap();
        fs::create_dir(root.join("conda-meta")).unwrap();
        fs::write(packages.join("a.json"), r#"{"A": "a", "B": "a", "C": "a", "GONE": "a"}"#).unwrap();
        fs::write(packages.join("b.json"), r#"{"B": "b", "PATH": "/x", "X=Y": "b", "N": 1, "Z": "\u0000"}"#).unwrap();
        fs::write(packages.join("c.json"), "{").unwrap();
        fs::write(root.join(STATE_FILE), r#"{"env_vars": {"C": "one\ntwo", "GONE": "***unset***"}}"#).unwrap();
        let outside = temp.path().join("outside.json");
        fs::write(&outside, r#"{"SECRET": "x"}"#).unwrap();
        std::os::unix::fs::symlink(&outside, packages.join("d.json")).unwrap();

        let found: Vec<String> = read(&root).iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(found, ["A=a", "B=b", "C=one\ntwo"]);
    }
}
