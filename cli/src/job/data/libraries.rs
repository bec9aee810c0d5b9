//! Finds the libraries of this machine's system that a job's software is linked against.
//!
//! Copies of them go along, and the job gets links to those in folders that the loader searches last. So a library of
//! the image always wins.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    ffi::OsStr,
    fs::{self, File},
    io::{self, Read},
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

use gpun_depot::{data::DataScan, list};
use object::{Object, ReadCache, read::elf::ElfFile64};

/// The loader's last folder on Debian and its kind, and on Red Hat and its kind.
pub(super) const FOLDERS_IN_JOB: [&str; 2] = ["/usr/lib", "/usr/lib64"];

/// The starts of the names of the C and C++ runtime, which must be the image's, and of the libraries of a GPU's driver,
/// which must be the node's.
const NEVER_SENT: &str = "ld-linux libc. libdl. libm. libmvec. libpthread. libresolv. librt. libutil. libgcc_s. \
                          libstdc++. libz. libcuda. libcudadebugger. libnvidia- libnvcuvid. libnvoptix.";

/// A larger library belongs to a toolkit such as CUDA's, which an environment brings itself if it needs that.
const LIBRARY_MAX_BYTES: u64 = 64 << 20;
const LIBRARIES_MAX: usize = 300;

/// The path of each file, by that of its copy. For a library, that is the name that programs ask for.
pub(super) type SystemFiles = BTreeMap<String, PathBuf>;

pub(super) fn system_folders() -> Vec<PathBuf> {
    let of_architecture = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    ["/usr/local/lib", &of_architecture, "/usr/lib64", "/usr/lib"].map(PathBuf::from).into()
}

/// Returns the libraries in `system` that the programs of `software` need, directly or through others.
pub(super) fn find(software: &[&DataScan], system: &[PathBuf]) -> SystemFiles {
    let mut pending = BTreeSet::new();
    for scan in software {
        let own: HashSet<&OsStr> = scan.list.entries.iter().filter_map(|entry| list::path(entry).file_name()).collect();
        let programs = list::files(&scan.list).map(list::path).filter(|path| may_be_linked(path));
        let needed = programs.flat_map(|path| needed_by(&scan.root.join(path)));
        pending.extend(needed.filter(|name| !own.contains(OsStr::new(name))));
    }
    let mut found = SystemFiles::new();
    while found.len() < LIBRARIES_MAX
        && let Some(name) = pending.pop_first()
    {
        let is_barred = name.contains('/') || NEVER_SENT.split(' ').any(|start| name.starts_with(start));
        if is_barred || found.contains_key(&name) {
            continue;
        }
        let real = system.iter().find_map(|folder| folder.join(&name).canonicalize().ok());
        if let Some(real) = real.filter(|real| is_fit_to_send(real)) {
            pending.extend(needed_by(&real));
            found.insert(name, real);
        }
    }
    found
}

fn may_be_linked(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.ends_with(".so") || name.contains(".so.") || path.parent().is_some_and(|folder| folder.ends_with("bin"))
}

pub(super) fn is_fit_to_send(library: &Path) -> bool {
    let is_public = |mode: u32| mode & 0o004 != 0;
    library.metadata().is_ok_and(|file| file.is_file() && is_public(file.mode()) && file.len() <= LIBRARY_MAX_BYTES)
}

pub(super) fn is_compiled(program: &Path) -> bool {
    let mut start = [0; 4];
    program.is_file()
        && File::open(program).and_then(|mut file| file.read_exact(&mut start)).is_ok()
        && start == *b"\x7fELF"
}

/// Returns nothing for a file that is no program.
fn needed_by(program: &Path) -> Vec<String> {
    let Ok(file) = File::open(program).map(ReadCache::new) else { return Vec::new() };
    let Ok(elf) = ElfFile64::<object::Endianness, _>::parse(&file) else { return Vec::new() };
    let libraries = elf.import_libraries().into_iter().flatten().flatten();
    libraries.map(|library| String::from_utf8_lossy(library.name()).into_owned()).collect()
}

/// Returns a folder in `cache` with copies of the files. It never changes, because a waiting job may need it again.
pub(super) fn copy(files: &SystemFiles, cache: &Path) -> io::Result<PathBuf> {
    let mut versions = blake3::Hasher::new();
    for (name, real) in files {
        let file = real.metadata()?;
        versions.update(real.as_os_str().as_bytes());
        versions.update(format!("\0{name} {} {}\0", file.len(), file.mtime()).as_bytes());
    }
    let folder = cache.join(&versions.finalize().to_hex()[..12]);
    if folder.is_dir() {
        return Ok(folder);
    }
    fs::create_dir_all(cache)?;
    let new = tempfile::tempdir_in(cache)?;
    for (name, real) in files {
        let copy = new.path().join(name);
        fs::create_dir_all(copy.parent().unwrap_or(new.path()))?;
        fs::copy(real, &copy)?;
        // Python uses bytecode only if its source has the same time.
        File::open(copy)?.set_modified(real.metadata()?.modified()?)?;
    }
    match fs::rename(new.path(), &folder) {
        // Another submission has made the same folder meanwhile.
        Err(_) if folder.is_dir() => Ok(folder),
        renamed => renamed.map(|()| folder),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::job::data::tests::Tree;

    #[test]
    fn what_the_software_needs_and_lacks_is_copied_with_all_that_that_needs() {
        let tree = Tree::new("e/lib/ e/bin/script=text system/ empty.c=");
        // Each row is a library, and those that it is linked against.
        let rows = [
            ("system/libdeep.so.1", ""),
            ("system/libGL.so.1", "system/libdeep.so.1"),
            ("system/libcuda.so.1", ""),
            ("system/libown.so.1", ""),
            ("system/libunused.so.1", ""),
            ("e/lib/libown.so.1", ""),
            ("e/lib/cv2.abi3.so", "system/libGL.so.1 system/libcuda.so.1 e/lib/libown.so.1"),
        ];
        for (path, needed) in rows {
            let mut compile = Command::new("cc");
            compile.args(["-shared", "empty.c", "-Wl,--no-as-needed", "-o", path]).args(needed.split_whitespace());
            compile.arg(format!("-Wl,-soname,{}", path.rsplit('/').next().unwrap()));
            assert!(compile.current_dir(tree.path("")).status().unwrap().success());
        }
        let scan = gpun_depot::data::scan(&tree.path("e"), None).unwrap();
        let found = find(&[&scan], &[tree.path("system")]);
        assert_eq!(Vec::from_iter(found.keys()), ["libGL.so.1", "libdeep.so.1"]);

        let folder = copy(&found, &tree.path("cache")).unwrap();
        assert_eq!(needed_by(&folder.join("libGL.so.1")).first().unwrap(), "libdeep.so.1");
        assert_eq!(copy(&found, &tree.path("cache")).unwrap(), folder);
        fs::write(tree.path("system/libdeep.so.1"), "upgraded").unwrap();
        assert_ne!(copy(&found, &tree.path("cache")).unwrap(), folder);
    }
}
