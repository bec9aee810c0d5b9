//! Checks that each file of tests belongs to its crate's test program.
//!
//! A crate with `tests/main.rs` has `autotests = false`, so cargo would silently skip a file that `main.rs` does not
//! declare as a module.

use super::{Files, Finding};

/// Returns one finding for each file of tests that is never compiled.
pub fn check(files: &Files) -> Vec<Finding> {
    let mut found = Vec::new();
    for path in files.keys() {
        let Some((krate, file)) = path.split_once("/tests/") else { continue };
        let Some(main) = files.get(&format!("{krate}/tests/main.rs")) else { continue };
        let Some(module) = top_level_module(file) else { continue };
        let declaration = format!("mod {module};");
        let is_declared = main.lines().any(|line| line == declaration);
        let manifest = files.get(&format!("{krate}/Cargo.toml"));
        let is_own_program = manifest.is_some_and(|manifest| manifest.contains(&format!("name = \"{module}\"")));
        if !is_declared && !is_own_program {
            let message = format!("these tests never run: add `{declaration}` to {krate}/tests/main.rs");
            found.push(Finding { path: path.clone(), line: 1, message });
        }
    }
    found
}

/// Returns the module that `main.rs` must declare for `file`, which is a path below `tests/`.
fn top_level_module(file: &str) -> Option<&str> {
    let module = file.strip_suffix("/mod.rs").or_else(|| file.strip_suffix(".rs"))?;
    if module == "main" || module.contains('/') { None } else { Some(module) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_no_program_includes_is_found() {
        let rows = [
            ("a/tests/listed.rs", 0),
            ("a/tests/listed/mod.rs", 0),
            ("a/tests/listed/part.rs", 0),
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
