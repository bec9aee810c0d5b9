//! Collects the licence notices of the crates, and of the C libraries in them, from which the programs are built.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::path::Path;

use anyhow::Result;

use crate::metadata::Dependency;

/// The beginnings of the names of files with notices, in upper case.
const NOTICE_NAMES: [&str; 5] = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE"];

/// Returns the text of the notices. A notice that several crates share appears once, under all their names.
pub(super) fn collect(dependencies: &[Dependency]) -> Result<String> {
    let mut text =
        "gpunion's programs are built and tested with these libraries. Their notices follow the list.\n\n".to_owned();
    let mut sources_by_notice: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for Dependency { name, license, folder } in dependencies {
        writeln!(text, "{name}: {license}")?;
        for (path, notice) in find_notices(folder)? {
            sources_by_notice.entry(notice).or_default().push(format!("{name}: {path}"));
        }
    }
    for (notice, sources) in sources_by_notice {
        write!(text, "\n==========\n{}\n\n{notice}", sources.join("\n"))?;
    }
    Ok(text)
}

/// Returns the relative path and the text of each notice in `root` and below it.
fn find_notices(root: &Path) -> Result<Vec<(String, String)>> {
    let mut notices = Vec::new();
    let mut folders = vec![root.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().to_uppercase();
            let path = entry.path();
            if entry.file_type()?.is_dir() {
                folders.push(path);
            } else if NOTICE_NAMES.iter().any(|start| name.starts_with(start)) {
                let notice = String::from_utf8_lossy(&fs::read(&path)?).into_owned();
                notices.push((path.strip_prefix(root)?.display().to_string(), notice));
            }
        }
    }
    notices.sort();
    Ok(notices)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_notice_stands_once_and_a_bundled_librarys_is_found() {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in [("a/LICENSE", "same"), ("b/License.md", "same"), ("b/c/COPYING", "own"), ("b/x", "code")] {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let dependencies = ["a", "b"].map(|name| Dependency {
            name: name.to_owned(),
            license: "MIT".to_owned(),
            folder: root.path().join(name),
        });
        let text = collect(&dependencies).unwrap();
        let (_, notices) = text.split_once("a: MIT\nb: MIT\n").unwrap();
        assert_eq!(notices, "\n==========\nb: c/COPYING\n\nown\n==========\na: LICENSE\nb: License.md\n\nsame");
    }
}
