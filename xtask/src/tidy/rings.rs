//! Checks that the imports between the top-level modules of a crate form no cycle. Test code does not count.
//!
//! Without cycles, each module can be understood without those that use it.

use std::collections::{BTreeMap, BTreeSet};

use super::source::is_test;
use super::text::{Keep, blank_ranges, find_module_paths, mask, test_items};
use super::{Files, Finding};

/// The source folders of the crates that are checked.
const CRATES: &[&str] = &["gpund/src/", "cli/src/", "compat/src/"];

/// Modules that may import anything: the crate's roots.
const EXEMPT: &[&str] = &["lib", "main", "bin"];

/// Maps each top-level module to the modules that it imports, each with the first file that has such an import.
type ImportGraph<'a> = BTreeMap<&'a str, BTreeMap<&'a str, &'a str>>;

/// Returns a finding for each import that is part of a cycle.
pub(super) fn check(files: &Files) -> Vec<Finding> {
    let mut found = Vec::new();
    for source_dir in CRATES {
        let imports = import_graph(files, source_dir);
        for (from, targets) in &imports {
            for (to, path) in targets.iter().filter(|(to, _)| reaches(&imports, to, from)) {
                let message =
                    format!("{from} imports {to}, which leads back to {from}; move what both need below them");
                found.push(Finding { path: (*path).to_owned(), line: 1, message });
            }
        }
    }
    found
}

fn import_graph<'a>(files: &'a Files, source_dir: &str) -> ImportGraph<'a> {
    let modules: BTreeSet<&str> = files.keys().filter_map(|path| top_module(path, source_dir)).collect();
    let mut imports = ImportGraph::new();
    for (path, text) in files {
        let Some(from) = top_module(path, source_dir) else { continue };
        let code = mask(text, Keep::Code);
        let code = blank_ranges(&code, &test_items(&code));
        // In the root file of a top-level module, `super` means the same as `crate`.
        let is_module_root = [".rs", "/mod.rs"].iter().any(|end| *path == format!("{source_dir}{from}{end}"));
        for &to in &modules {
            if to == from || !code.contains(to) {
                continue;
            }
            if !find_module_paths(&code, "crate", to).is_empty()
                || (is_module_root && !find_module_paths(&code, "super", to).is_empty())
            {
                imports.entry(from).or_default().entry(to).or_insert(path);
            }
        }
    }
    imports
}

/// Returns the top-level module that a file belongs to, or `None` if the file is exempt, a test or not in `source_dir`.
fn top_module<'a>(path: &'a str, source_dir: &str) -> Option<&'a str> {
    let name = path.strip_prefix(source_dir)?.strip_suffix(".rs")?.split('/').next()?;
    if EXEMPT.contains(&name) || is_test(path) { None } else { Some(name) }
}

/// Returns whether a chain of imports leads from `from` to `goal`.
fn reaches(imports: &ImportGraph<'_>, from: &str, goal: &str) -> bool {
    let mut seen = BTreeSet::new();
    let mut next = vec![from];
    while let Some(module) = next.pop() {
        if seen.insert(module) {
            next.extend(imports.get(module).into_iter().flat_map(BTreeMap::keys));
        }
    }
    seen.contains(goal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_imports_on_a_ring_are_found() {
        let rows: [(&str, &str, &[&str]); 6] = [
            ("c/mod.rs", "", &[]),
            ("c/mod.rs", "use crate::{a::A, c};", &["a.rs", "b/x.rs", "c/mod.rs"]),
            ("c/mod.rs", "fn f() { super::b::g() }", &["b/x.rs", "c/mod.rs"]),
            ("c/y.rs", "use super::b;", &[]),
            ("c/mod.rs", "// crate::a\n#[cfg(test)]\nmod tests { use crate::a; }", &[]),
            ("c/tests.rs", "use crate::a;", &[]),
        ];
        for (path, text, expected) in rows {
            let files = [("a.rs", "use crate::b::x;"), ("b/x.rs", "use crate::c::C;"), (path, text)];
            let files = files.iter().map(|(path, text)| (format!("gpund/src/{path}"), (*text).to_owned())).collect();
            let found: Vec<_> = check(&files).iter().map(|finding| finding.path.replace("gpund/src/", "")).collect();
            assert_eq!(found, expected, "{path}: {text}");
        }
    }
}
