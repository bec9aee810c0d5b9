//! Sorts what a job has written into its image, such as `/scratch/ana/run`, from what it has installed there.
//!
//! Those files are in the upper folder of the image's overlay. They travel in the list of the job's home, below
//! [`IMAGE_FOLDER`], so a depot of any version keeps them.

use std::path::Path;

use gpun_core::project::SPARE_HOME;
use gpun_proto::pb::{FileEntry, FileList};

use super::scan::is_in_home_cache;
use crate::{folder::OpenFolder, list};

/// The folder in the list of a job's home that has the files of its image.
pub(crate) const IMAGE_FOLDER: &str = ".gpun-image";

/// The paths in an image that belong to its system, its package managers or the node.
const SYSTEM_PATHS: [&str; 16] = [
    ".gpun",
    ".singularity.d",
    "boot",
    "dev",
    "nix",
    "opt/conda",
    "proc",
    "run",
    "sys",
    "tmp",
    "var/backups",
    "var/cache",
    "var/lock",
    "var/mail",
    "var/run",
    "var/spool",
];

/// The folders of `/`, `/usr` and `/usr/local` into which programs are installed.
const PROGRAM_FOLDERS: [&str; 7] = ["bin", "etc", "lib", "lib32", "lib64", "libx32", "sbin"];

/// Further such folders of `/usr` and `/usr/local`. In `/`, a site may keep its data under these names.
const PREFIX_FOLDERS: [&str; 3] = ["include", "libexec", "man"];

/// The folders of `/usr/local/share` that pip, npm and the scripts of packages fill.
const SHARED_BY_PACKAGES: [&str; 12] = [
    "applications",
    "bash-completion",
    "ca-certificates",
    "doc",
    "fonts",
    "icons",
    "info",
    "jupyter",
    "locale",
    "man",
    "sgml",
    "xml",
];

/// How the names begin that installing packages leaves in `/var/lib` and `/var/log`. Others may be a program's results.
const PACKAGE_STATE: [&str; 14] = [
    "alternatives",
    "apk",
    "apt",
    "dnf",
    "dpkg",
    "faillog",
    "fontconfig",
    "hawkey",
    "lastlog",
    "pam",
    "rpm",
    "systemd",
    "ucf",
    "yum",
];

/// The folders that hold downloads or packages wherever they are.
const PACKAGE_FOLDERS: [&str; 5] = [".cache", "__pycache__", "dist-packages", "node_modules", "site-packages"];

/// True if a path in the image is a cache, or holds installed programs.
pub(super) fn is_installed(top: &OpenFolder, path: &[u8], is_folder: bool) -> bool {
    let relative = list::as_path(path);
    let spare_home = SPARE_HOME.trim_start_matches('/');
    if SYSTEM_PATHS.iter().any(|system| relative == Path::new(system))
        || ["root", spare_home].iter().any(|home| relative.strip_prefix(home).is_ok_and(is_in_home_cache))
    {
        return true;
    }
    let is_named = |names: &[&str]| names.iter().any(|name| relative.ends_with(name));
    match list::split_path(path) {
        // These look like environments, and have programs' own folders too, such as `/usr/src/app`.
        (b"", b"usr") | (b"usr", b"local") => return false,
        (b"" | b"usr" | b"usr/local", _) if is_named(&PROGRAM_FOLDERS) => return true,
        (b"usr", b"share") => return has_system_packages(top),
        (b"usr/local/share", _) if is_named(&SHARED_BY_PACKAGES) => return true,
        (b"usr" | b"usr/local", _) if is_named(&PREFIX_FOLDERS) => return true,
        (b"var/lib" | b"var/log", name) => return PACKAGE_STATE.iter().any(|start| name.starts_with(start.as_bytes())),
        _ => {}
    }
    is_folder && (is_named(&PACKAGE_FOLDERS) || top.is_environment(path) || has_python_packages(top, path))
}

/// True if the job has used the image's package manager. Otherwise what it has put into `/usr/share` is its own.
fn has_system_packages(top: &OpenFolder) -> bool {
    let is_changed = |folder: &&str| matches!(top.find_subfolder(folder.as_bytes()), Ok(Some(_)));
    ["var/lib/dpkg", "var/lib/rpm", "lib/apk"].iter().any(is_changed)
}

/// True for an environment of the image to which packages were added. Its own marks are in a lower layer.
fn has_python_packages(top: &OpenFolder, path: &[u8]) -> bool {
    let libraries = top.scan(&list::join_path(path, b"lib")).unwrap_or_default();
    libraries
        .iter()
        .filter(|library| library.name().starts_with(b"python"))
        .any(|python| matches!(top.find_subfolder(&list::join_path(&python.entry.path, b"site-packages")), Ok(Some(_))))
}

/// Returns the path in the image that a path in the list of a job's home stands for, without the first slash.
pub fn path_in_image(path: &[u8]) -> Option<&[u8]> {
    path.strip_prefix(IMAGE_FOLDER.as_bytes())?.strip_prefix(b"/")
}

/// Splits the checked list of a job's home into the lists of the home itself and of the image.
pub(super) fn split(list: FileList) -> [FileList; 2] {
    let [mut home, mut image]: [FileList; 2] = Default::default();
    for entry in list.entries {
        if let Some(path) = path_in_image(&entry.path).map(<[u8]>::to_vec) {
            image.entries.push(FileEntry { path, ..entry });
        } else if entry.path != IMAGE_FOLDER.as_bytes() {
            home.entries.push(entry);
        }
    }
    [home, image]
}

/// The reverse of [`split`].
pub(super) fn join(mut home: FileList, image: FileList) -> FileList {
    if !image.entries.is_empty() {
        home.entries.push(list::folder_entry(IMAGE_FOLDER.as_bytes()));
    }
    for entry in image.entries {
        home.entries.push(FileEntry { path: list::join_path(IMAGE_FOLDER.as_bytes(), &entry.path), ..entry });
    }
    home
}
