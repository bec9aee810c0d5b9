//! Checks that every test that the page of promises names exists, so that no promise loses its test unnoticed.
//!
//! The last cell of each table row names a promise's tests. Each text in backticks there is the name of a test
//! function, or `vm` for `cargo xtask vm`. A row without any must say "no test".

use std::collections::BTreeSet;

use super::{Files, Finding};

const PAGE: &str = "docs/dev/promises.md";

/// Returns a finding for each name that is not a test's, and for each row that names no test.
pub(super) fn check(files: &Files) -> Vec<Finding> {
    let Some(page) = files.get(PAGE) else { return Vec::new() };
    let sources = files.iter().filter(|(path, _)| path.ends_with(".rs"));
    let tests: BTreeSet<&str> = sources.flat_map(|(_, text)| test_names(text)).collect();
    let mut found = Vec::new();
    for (index, line) in page.lines().enumerate() {
        let Some((_, cell)) = line.strip_suffix(" |").and_then(|row| row.rsplit_once("| ")) else { continue };
        for message in check_cell(cell, &tests) {
            found.push(Finding { path: PAGE.to_owned(), line: index + 1, message });
        }
    }
    found
}

fn check_cell(cell: &str, tests: &BTreeSet<&str>) -> Vec<String> {
    let names: Vec<&str> = cell.split('`').skip(1).step_by(2).collect();
    let is_heading = ["tests", "---"].contains(&cell);
    if names.is_empty() && !is_heading && !cell.contains("no test") {
        return vec!["the promise names no test; name one in backticks, or write \"no test\"".to_owned()];
    }
    let unknown = names.into_iter().filter(|name| *name != "vm" && !tests.contains(name));
    unknown.map(|name| format!("there is no test {name}; name the test that checks this promise now")).collect()
}

/// Returns the names of the functions that follow a test attribute.
fn test_names(source: &str) -> Vec<&str> {
    let mut names = Vec::new();
    let mut is_test = false;
    for line in source.lines().map(str::trim_start) {
        if line.starts_with("#[") {
            is_test |= line == "#[test]" || line.starts_with("#[tokio::test");
        } else if std::mem::take(&mut is_test)
            && let Some(signature) = line.trim_start_matches("async ").strip_prefix("fn ")
        {
            names.extend(signature.split('(').next());
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_promise_names_tests_that_exist() {
        let source =
            "#[test]\nfn plain() {}\n    #[tokio::test]\n    #[cfg(unix)]\n    async fn waiting() {}\nfn helper() {}\n";
        let rows = [
            ("| `gpun drain` works | `plain`, `waiting`; the reboot only in `vm` |", 0),
            ("| promise | tests |", 0),
            ("| --- | --- |", 0),
            ("Text with `code`.", 0),
            ("| it works | no test |", 0),
            ("| it works | `helper`, `plain`, `renamed` |", 2),
            ("| it works | plain |", 1),
        ];
        for (row, findings) in rows {
            let files = [(PAGE, row), ("a/src/lib.rs", source)].map(|(path, text)| (path.to_owned(), text.to_owned()));
            assert_eq!(check(&files.into()).len(), findings, "{row}");
        }
    }
}
