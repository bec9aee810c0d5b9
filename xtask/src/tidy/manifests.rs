//! Checks that the manifests, the lock file, the list of dependencies, the changelog and the Python package agree.

use std::collections::{BTreeMap, BTreeSet};

use toml::{Table, Value};

use super::{Files, Finding};

const DEPENDENCY_LIST: &str = "docs/dev/dependencies.md";
const CHANGELOG: &str = "CHANGELOG.md";
const PYTHON_PACKAGE: &str = "python/gpunion/__init__.py";
const DEPENDENCY_KINDS: &[&str] = &["dependencies", "dev-dependencies", "build-dependencies"];

/// The direct dependencies that may appear in the lock file in more than one version, each with the reason.
const TWO_VERSIONS: &[(&str, &str)] = &[
    ("base64", "0.22 comes with tonic"),
    ("jiff", "0.2 comes with s3s, in tests"),
    ("libloading", "0.8 comes with nvml-wrapper and bindgen"),
    ("nix", "0.31 comes with russh"),
    ("object", "0.40 comes with s3s, in tests"),
    ("parking_lot", "0.12 comes with crossterm and mlua"),
    ("rand", "0.9 comes with turmoil"),
    ("sha2", "0.10 comes with openraft"),
    ("thiserror", "1 comes with nvml-wrapper"),
    ("walkdir", "2 comes with ignore and object_store"),
];

/// Returns all findings about the workspace's manifests.
pub(super) fn check(files: &Files) -> Vec<Finding> {
    check_with_exceptions(files, TWO_VERSIONS)
}

fn check_with_exceptions(files: &Files, exceptions: &[(&str, &str)]) -> Vec<Finding> {
    let mut found = Vec::new();
    let Some(root) = parse(files, "Cargo.toml", &mut found) else { return found };
    let workspace = root.get("workspace").and_then(Value::as_table).cloned().unwrap_or_default();
    let third_party = outside_dependencies(&workspace);
    let mut used = BTreeSet::new();
    for member in strings(workspace.get("members")) {
        let path = format!("{member}/Cargo.toml");
        if let Some(manifest) = parse(files, &path, &mut found) {
            check_member(&path, &manifest, &mut used, &mut found);
        }
    }
    for name in third_party.difference(&used) {
        found.push(file_finding("Cargo.toml", format!("no crate uses the workspace dependency {name}: remove it")));
    }
    found.extend(check_documented(files, &third_party));
    found.extend(check_single_versions(files, &third_party, exceptions));
    let version = workspace.get("package").and_then(|package| string_field(package, "version")).unwrap_or_default();
    found.extend(check_changelog(files, version));
    found.extend(check_python_version(files, version));
    found
}

/// Parses a TOML file. If it is missing or invalid, adds a finding and returns `None`.
fn parse(files: &Files, path: &str, found: &mut Vec<Finding>) -> Option<Table> {
    let parsed = files.get(path).map(|text| text.parse::<Table>());
    match parsed {
        Some(Ok(table)) => return Some(table),
        Some(Err(error)) => found.push(file_finding(path, format!("invalid TOML: {}", error.message()))),
        None => found.push(file_finding(path, "is missing".to_owned())),
    }
    None
}

/// Returns the names in `[workspace.dependencies]` that are not our own crates.
fn outside_dependencies(workspace: &Table) -> BTreeSet<String> {
    let all = workspace.get("dependencies").and_then(Value::as_table).into_iter().flatten();
    all.filter(|(_, value)| value.get("path").is_none()).map(|(name, _)| name.clone()).collect()
}

/// Checks that a member inherits its lints and dependency versions. Adds the inherited dependencies to `used`.
fn check_member(path: &str, manifest: &Table, used: &mut BTreeSet<String>, found: &mut Vec<Finding>) {
    let lints = manifest.get("lints").and_then(|lints| lints.get("workspace")).and_then(Value::as_bool);
    if lints != Some(true) {
        found.push(file_finding(path, "does not take the workspace's lints: [lints] workspace = true".to_owned()));
    }
    for table in dependency_tables(manifest) {
        for (name, value) in table {
            let inherited = value.get("workspace").and_then(Value::as_bool) == Some(true);
            if inherited {
                used.insert(name.clone());
            } else if value.get("path").is_none() {
                let message = "names a version of its own: put it in [workspace.dependencies], workspace = true here";
                found.push(file_finding(path, format!("{name} {message}")));
            }
        }
    }
}

/// Returns all dependency tables of a manifest, including the target-specific ones.
fn dependency_tables(manifest: &Table) -> Vec<&Table> {
    let targets = manifest.get("target").and_then(Value::as_table).into_iter().flatten();
    let holders = targets.filter_map(|(_, target)| target.as_table()).chain([manifest]);
    holders.flat_map(|holder| DEPENDENCY_KINDS.iter().filter_map(|kind| holder.get(*kind)?.as_table())).collect()
}

/// Checks that the list of dependencies has a row for each of `names`, and no other rows.
fn check_documented(files: &Files, names: &BTreeSet<String>) -> Vec<Finding> {
    let Some(text) = files.get(DEPENDENCY_LIST) else {
        return vec![file_finding(DEPENDENCY_LIST, "is missing: it says why each dependency was chosen".to_owned())];
    };
    let mut rows = BTreeMap::new();
    for (line, row) in (1..).zip(text.lines()) {
        // The first cell may name several, each in backticks.
        let cell = row.strip_prefix('|').and_then(|rest| rest.split('|').next()).unwrap_or_default();
        rows.extend(cell.split('`').skip(1).step_by(2).map(|name| (name.to_owned(), line)));
    }
    let mut found = Vec::new();
    for name in names {
        if !rows.contains_key(name) {
            found.push(file_finding(DEPENDENCY_LIST, format!("has no row for `{name}`: say why it was chosen")));
        }
    }
    for (name, line) in rows {
        if !names.contains(&name) {
            let message = format!("`{name}` is not a dependency of the workspace: remove its row");
            found.push(Finding { path: DEPENDENCY_LIST.to_owned(), line, message });
        }
    }
    found
}

/// Checks that the lock file has only one version of each of `names`, unless it is among the `exceptions`. An exception
/// that is not needed is a finding too.
fn check_single_versions(files: &Files, names: &BTreeSet<String>, exceptions: &[(&str, &str)]) -> Vec<Finding> {
    let mut found = Vec::new();
    let Some(lock) = parse(files, "Cargo.lock", &mut found) else { return found };
    let mut versions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for package in lock.get("package").and_then(Value::as_array).into_iter().flatten() {
        if let (Some(name), Some(version)) = (string_field(package, "name"), string_field(package, "version")) {
            versions.entry(name).or_default().push(version);
        }
    }
    for name in names {
        let several = versions.get(name.as_str()).filter(|versions| versions.len() > 1);
        let excepted = exceptions.iter().any(|(exception, _)| exception == name);
        match several {
            Some(versions) if !excepted => {
                let message = "in more than one version; take the one that others need, or list the reason in \
                               xtask/src/tidy/manifests.rs";
                found.push(file_finding("Cargo.lock", format!("holds {name} {} {message}", versions.join(" and "))));
            }
            None if excepted => {
                found.push(file_finding("Cargo.lock", format!("holds {name} once: remove its exception")));
            }
            _ => {}
        }
    }
    found
}

/// Checks that the changelog has a heading for the workspace's version.
fn check_changelog(files: &Files, version: &str) -> Vec<Finding> {
    let Some(changes) = files.get(CHANGELOG) else {
        return vec![file_finding(CHANGELOG, "is missing: it tells users what changes for them".to_owned())];
    };
    let heading = format!("## [{version}]");
    if changes.lines().any(|line| line.starts_with(&heading)) {
        return Vec::new();
    }
    vec![file_finding(CHANGELOG, format!("has no heading {heading}, the workspace's version"))]
}

fn check_python_version(files: &Files, version: &str) -> Option<Finding> {
    let line = format!("__version__ = \"{version}\"");
    if files.get(PYTHON_PACKAGE).is_some_and(|source| source.contains(&line)) {
        return None;
    }
    Some(file_finding(PYTHON_PACKAGE, format!("is missing {line}, the workspace's version")))
}

fn string_field<'a>(value: &'a Value, key: &str) -> Option<&'a str> {
    value.get(key)?.as_str()
}

fn strings(value: Option<&Value>) -> Vec<String> {
    value.and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Returns a finding about a file as a whole.
fn file_finding(path: &str, message: String) -> Finding {
    Finding { path: path.to_owned(), line: 1, message }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: &str = "[workspace]\nmembers = [\"a\"]\n[workspace.package]\nversion = \"0.1.0\"\n\
                        [workspace.dependencies]\ngpun-a = { path = \"a\" }\nserde = \"1\"\n";
    const MEMBER: &str = "[lints]\nworkspace = true\n[dependencies]\nserde.workspace = true\n\
                          [target.'cfg(unix)'.dev-dependencies]\ngpun-a.workspace = true\n";
    const LOCK: &str = "[[package]]\nname = \"serde\"\nversion = \"1.0.0\"\n";

    fn good() -> Files {
        let rows = [
            ("Cargo.toml", ROOT),
            ("a/Cargo.toml", MEMBER),
            ("Cargo.lock", LOCK),
            (DEPENDENCY_LIST, "| crate | why |\n| --- | --- |\n| `serde` | data |\n"),
            (CHANGELOG, "# Changelog\n\n## [0.1.0] - unreleased\n"),
            (PYTHON_PACKAGE, "__version__ = \"0.1.0\"\n"),
        ];
        rows.map(|(path, text)| (path.to_owned(), text.to_owned())).into()
    }

    #[test]
    fn agreeing_files_pass() {
        assert_eq!(check_with_exceptions(&good(), &[]), []);
    }

    #[test]
    fn each_disagreement_is_found() {
        for (path, from, to, word) in [
            ("Cargo.toml", "serde = \"1\"", "serde = \"1\"\nrand = \"1\"", "no crate uses"),
            ("Cargo.toml", "0.1.0", "0.2.0", "has no heading ## [0.2.0]"),
            (PYTHON_PACKAGE, "0.1.0", "0.2.0", "is missing __version__"),
            ("Cargo.toml", "[workspace]", "[workspace", "invalid TOML"),
            ("a/Cargo.toml", "[lints]\nworkspace = true\n", "", "lints"),
            ("a/Cargo.toml", "[dependencies]", "[dependencies]\nlibc = \"0.2\"", "libc names a version of its own"),
            ("a/Cargo.toml", "serde.workspace = true", "serde = { version = \"1\" }", "serde names a version"),
            ("Cargo.lock", LOCK, "[[package]]\nname = \"serde\"\nversion = \"2.0.0\"\n", ""),
            (DEPENDENCY_LIST, "| `serde` | data |\n", "", "has no row for `serde`"),
            (DEPENDENCY_LIST, "data |", "data |\n| `nom` | parsing |", "`nom` is not a dependency"),
        ] {
            let mut files = good();
            let text = files.get_mut(path).expect("the file");
            assert!(text.contains(from), "{path} holds no {from}");
            *text = text.replacen(from, to, 1);
            let found =
                check_with_exceptions(&files, &[]).iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
            assert_eq!(found.is_empty(), word.is_empty(), "{path}: {to}");
            assert!(found.contains(word), "{found}");
        }
        for path in good().keys().filter(|path| path.as_str() != "Cargo.toml") {
            let mut files = good();
            files.remove(path);
            let found =
                check_with_exceptions(&files, &[]).iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
            assert!(found.contains(&format!("{path}:1: is missing")), "{found}");
        }
    }

    #[test]
    fn two_versions_need_a_reason_and_a_reason_needs_two_versions() {
        let mut files = good();
        let names = BTreeSet::from(["serde".to_owned()]);
        let reason: &[(&str, &str)] = &[("serde", "the old one is needed by x")];
        assert_eq!(check_single_versions(&files, &names, &[]), []);
        assert_eq!(check_single_versions(&files, &names, reason).len(), 1);
        files.insert("Cargo.lock".to_owned(), format!("{LOCK}{}", LOCK.replace("1.0.0", "2.0.0")));
        assert_eq!(check_single_versions(&files, &names, reason), []);
        let found = check_single_versions(&files, &names, &[]);
        assert!(found[0].to_string().contains("serde 1.0.0 and 2.0.0"), "{found:?}");
    }
}
