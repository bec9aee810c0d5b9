//! Checks that each file of tests belongs to its crate's test program.
//!
//! A crate with `tests/main.rs` has `autotests = false`, so cargo would silently skip a file that nothing
//! declares as a module.

use super::{Files, Finding};

/// Returns one finding for each file of tests that is never compiled.
pub(super) fn check(files: &Files) -> Vec<Finding> {
    let mut found = Vec::new();
    for path in files.keys() {
        let Some((krate, file)) = path.split_once("/tests/") else { continue };
        if file == "main.rs" || !files.contains_key(&format!("{krate}/tests/main.rs")) {
            continue;
        }
        let Some((folder, module)) = folder_and_module(path) else { continue };
        let declaration = format!("mod {module};");
        let parents = ["/main.rs", "/mod.rs", ".rs"].into_iter().filter_map(|end| files.get(&format!("{folder}{end}")));
        let is_declared = parents
            .flat_map(|parent| parent.lines())
            .any(|line| line.ends_with(&declaration) && !line.starts_with("//"));
        let manifest = files.get(&format!("{krate}/Cargo.toml"));
        let is_own_program = manifest.is_some_and(|manifest| manifest.contains(&format!("name = \"{module}\"")));
        if !is_declared && !is_own_program {
            let message = format!("these tests never run: add `{declaration}` to the root file of {folder}");
            found.push(Finding { path: path.clone(), line: 1, message });
        }
    }
    found
}

fn folder_and_module(path: &str) -> Option<(&str, &str)> {
    path.strip_suffix("/mod.rs").or_else(|| path.strip_suffix(".rs"))?.rsplit_once('/')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_no_program_includes_is_found() {
        let rows = [
            ("a/tests/listed.rs", 0),
            ("a/tests/listed/mod.rs", 0),
            ("a/tests/listed/part.rs", 1),
            ("a/tests/own.rs", 0),
            ("a/tests/data.txt", 0),
            ("b/tests/found_by_cargo.rs", 0),
            ("a/tests/forgotten.rs", 1),
            ("a/tests/forgotten/mod.rs", 1),
        ];
        for (path, findings) in rows {
            let files = [
                ("a/Cargo.toml", "[[test]]\nname = \"own\"\n"),
                ("a/tests/main.rs", "mod listed;\n// mod forgotten;\n"),
                (path, ""),
            ];
            let files = files.into_iter().map(|(path, text)| (path.to_owned(), text.to_owned())).collect();
            assert_eq!(check(&files).len(), findings, "{path}");
        }
    }
}
