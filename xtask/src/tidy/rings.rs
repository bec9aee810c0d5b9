//! Imports between the top modules of a crate go one way: none of them leads back to where it began.

use std::collections::{BTreeMap, BTreeSet};

use super::source::is_test;
use super::text::{Keep, mask, paths, test_items, without};
use super::{Files, Finding};

/// The crates that are held to it.
const CRATES: &[&str] = &["gpund/src/", "cli/src/", "compat/src/"];

/// What stands above all modules, and the paths of released versions, which lead everywhere.
const EXEMPT: &[&str] = &["lib", "main", "bin", "former"];

/// For each top module, those that it imports, each with a file that does.
type Imports<'a> = BTreeMap<&'a str, BTreeMap<&'a str, &'a str>>;

/// One finding for each import that lies on a ring.
pub fn check(files: &Files) -> Vec<Finding> {
    let mut found = Vec::new();
    for imports in CRATES.iter().map(|source| imports(files, source)) {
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

fn imports<'a>(files: &'a Files, source: &str) -> Imports<'a> {
    let top = |path: &'a str| {
        let name = path.strip_prefix(source)?.strip_suffix(".rs")?.split('/').next()?;
        (!EXEMPT.contains(&name) && !is_test(path)).then_some(name)
    };
    let modules: BTreeSet<&str> = files.keys().filter_map(|path| top(path)).collect();
    let mut imports = Imports::new();
    for (path, text) in files {
        let Some(from) = top(path) else { continue };
        let code = mask(text, Keep::Code);
        let code = without(&code, &test_items(&code));
        let is_top = [".rs", "/mod.rs"].iter().any(|end| *path == format!("{source}{from}{end}"));
        let names = |root: &str, to: &str| !paths(&code, root, to).is_empty();
        for to in modules.iter().filter(|to| **to != from && (names("crate", to) || (is_top && names("super", to)))) {
            imports.entry(from).or_default().entry(to).or_insert(path);
        }
    }
    imports
}

fn reaches(imports: &Imports<'_>, from: &str, goal: &str) -> bool {
    let (mut seen, mut next) = (BTreeSet::new(), vec![from]);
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
            let found: Vec<_> = check(&files).iter().map(|one| one.path.replace("gpund/src/", "")).collect();
            assert_eq!(found, expected, "{path}: {text}");
        }
    }
}
