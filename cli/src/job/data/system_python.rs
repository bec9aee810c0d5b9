//! Sends the system's Python for a venv that was made with it.
//!
//! As with [`super::libraries`], the job gets links to a copy, and only where its image has no Python of that version.

use std::{
    ffi::OsStr,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use gpun_depot::{data::DataScan, list};
use gpun_proto::pb::file_entry::Kind;

use super::libraries::{SystemFiles, is_fit_to_send};

/// The starts of the names in the standard library's folder that are not sent.
const LEFT_OUT: [&str; 4] = ["site-packages", "dist-packages", "test", "config-"];

/// Returns the paths of a Python's program, library and headers, or nothing if `program` has no library beside it.
pub(super) fn parts_of(program: &Path) -> Vec<PathBuf> {
    let (Some(prefix), Some(name)) = (program.ancestors().nth(2), program.file_name()) else { return Vec::new() };
    let of_architecture = format!("include/{}-linux-gnu", std::env::consts::ARCH);
    let folders = ["lib", "lib64", "include", &of_architecture].map(|folder| prefix.join(folder).join(name));
    if !folders.iter().any(|folder| folder.join("os.py").is_file()) {
        return Vec::new();
    }
    folders.into_iter().filter(|folder| folder.is_dir()).chain([program.to_owned()]).collect()
}

/// Returns the files of these parts, each under its own path without the first slash.
pub(super) fn files_of(parts: &[PathBuf]) -> SystemFiles {
    let is_left_out = |name: &OsStr| LEFT_OUT.iter().any(|start| name.as_bytes().starts_with(start.as_bytes()));
    let walks = parts.iter().map(|part| walkdir::WalkDir::new(part).into_iter());
    let entries =
        walks.flat_map(|walk| walk.filter_entry(|entry| entry.depth() != 1 || !is_left_out(entry.file_name())));
    let paths = entries.flatten().map(walkdir::DirEntry::into_path).filter(|path| is_fit_to_send(path));
    paths.map(|path| (path.to_string_lossy().trim_start_matches('/').to_owned(), path)).collect()
}

/// Points a venv's links straight at `program`, because the image's `python3` may be of another version.
pub(super) fn link_directly(venv: &mut DataScan, program: &Path) {
    for entry in venv.list.entries.iter_mut().filter(|entry| entry.kind() == Kind::Link) {
        let is_program = || venv.root.join(list::path(entry)).canonicalize().is_ok_and(|real| real == program);
        if entry.path.starts_with(b"bin/") && entry.content.starts_with(b"/") && is_program() {
            entry.content = program.as_os_str().as_bytes().to_vec();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::data::tests::Tree;

    #[test]
    fn a_python_is_sent_without_its_packages_and_the_venv_names_its_version() {
        let tree = Tree::new(
            "u/bin/python3.9=x u/bin/python3>python3.9 u/bin/other=x u/lib64/python3.9/os.py=x u/lib64/python3.9/test/a=x \
             u/lib64/python3.9/site-packages/a=x u/include/python3.9/Python.h=x v/bin/python3>@/u/bin/python3 \
             v/bin/python>python3 v/bin/other>@/u/bin/other",
        );
        let program = tree.path("u/bin/python3.9");
        let files = files_of(&parts_of(&program));
        let sent = tree.names(files.values().map(PathBuf::as_path));
        assert_eq!(sent, "u/bin/python3.9 u/include/python3.9/Python.h u/lib64/python3.9/os.py");
        assert!(parts_of(&tree.path("u/bin/other")).is_empty());

        let mut venv = gpun_depot::data::scan(&tree.path("v"), None).unwrap();
        link_directly(&mut venv, &program);
        let targets = ["bin/python3", "bin/python", "bin/other"]
            .map(|link| list::as_path(&list::by_path(&venv.list)[link.as_bytes()].content).to_owned());
        assert_eq!(targets, [program, "python3".into(), tree.path("u/bin/other")]);
    }
}
