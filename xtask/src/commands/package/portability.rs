//! Checks with `readelf` that the package's programs need nothing that the oldest supported systems lack. Those are
//! Ubuntu 22.04 and Rocky Linux 9.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use gpun_testkit::shell;

pub(crate) const GLIBC_MAX: &str = "2.34";

/// The newest symbol versions that a program may need, each after the prefix of its library.
const VERSIONS_MAX: [(&str, &str); 2] = [("GLIBC_", GLIBC_MAX), ("GCC_", "7.0.0")];

/// The libraries that a program may take from the system.
const SYSTEM_LIBRARIES: [&str; 10] = [
    "ld-linux-x86-64.so.2",
    "libc.so.6",
    "libdl.so.2",
    "libm.so.6",
    "libpthread.so.0",
    "libresolv.so.2",
    "librt.so.1",
    "libutil.so.1",
    "libgcc_s.so.1",
    "libuuid.so.1",
];

/// The folder of runc, which cannot name it by `$ORIGIN`. `packaging/copy-runc` says why.
const RUNC_FOLDER: &str = "/usr/lib/gpunion/runc";

/// Checks every program and library below `folder`, and the library `embedded`, which is inside one of the programs.
pub(super) fn check(folder: &Path, embedded: &Path) -> Result<()> {
    let mut files = elf_files(folder)?;
    files.push(embedded.to_owned());
    let mut report = Vec::new();
    for file in &files {
        let mut readelf = Command::new("readelf");
        let listing = shell::read(readelf.env("LC_ALL", "C").args(["--wide", "--dynamic", "-V"]).arg(file))?;
        for fault in find_faults(&listing, |library| file.with_file_name(library).is_file()) {
            report.push(format!("{} {fault}", file.display()));
        }
    }
    ensure!(
        report.is_empty(),
        "the package would not run on older systems; is a linker or RUSTFLAGS set for cargo?\n  {}",
        report.join("\n  ")
    );
    eprintln!("package: {} programs and libraries need no glibc above {GLIBC_MAX}, and no libstdc++", files.len());
    Ok(())
}

fn elf_files(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(elf_files(&path)?);
            continue;
        }
        let mut magic = [0; 4];
        if File::open(&path)?.read_exact(&mut magic).is_ok() && magic == *b"\x7fELF" {
            files.push(path);
        }
    }
    Ok(files)
}

/// Returns what is wrong with a file, from the output of `readelf --dynamic -V`. `is_beside` says whether a library is
/// in the file's own folder.
fn find_faults(listing: &str, is_beside: impl Fn(&str) -> bool) -> Vec<String> {
    let mut faults = Vec::new();
    let mut searches_own_folder = false;
    for search_path in dynamic_entries(listing, "(RPATH)").chain(dynamic_entries(listing, "(RUNPATH)")) {
        for folder in search_path.split(':') {
            searches_own_folder |= matches!(folder, "$ORIGIN" | "$ORIGIN/." | RUNC_FOLDER);
            if !folder.starts_with("$ORIGIN") && folder != RUNC_FOLDER {
                faults.push(format!("looks for libraries in {folder}"));
            }
        }
    }
    for library in dynamic_entries(listing, "(NEEDED)") {
        let is_bundled = searches_own_folder && is_beside(library);
        if !is_bundled && !SYSTEM_LIBRARIES.contains(&library) {
            faults.push(format!("needs {library}"));
        }
    }
    let (_, needs) = listing.split_once("Version needs section").unwrap_or_default();
    for version in needs.lines().filter_map(|line| line.split_once("Name: ")?.1.split(' ').next()) {
        if is_too_new(version) {
            faults.push(format!("needs {version}"));
        }
    }
    faults
}

/// Returns the values, which readelf puts in brackets, of the dynamic section's entries with this tag.
fn dynamic_entries<'a>(listing: &'a str, tag: &'a str) -> impl Iterator<Item = &'a str> {
    listing.lines().filter_map(move |line| line.split_once(tag)?.1.split_once('[')?.1.strip_suffix(']'))
}

fn is_too_new(version: &str) -> bool {
    VERSIONS_MAX.iter().any(|(prefix, max)| version.strip_prefix(prefix).is_some_and(|own| numbers(own) > numbers(max)))
}

/// Returns the parts of a version. A name such as `ABI_DT_RELR` counts as newer than any number.
fn numbers(version: &str) -> Vec<u32> {
    version.split('.').map(|part| part.parse().unwrap_or(u32::MAX)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(library: &str, search_path: Option<&str>, version: &str) -> String {
        let mut text = format!(" 0x0000000000000001 (NEEDED)             Shared library: [{library}]\n");
        if let Some(path) = search_path {
            text += &format!(" 0x000000000000001d (RUNPATH)            Library runpath: [{path}]\n");
        }
        text + &format!(
            "\nVersion needs section '.gnu.version_r' contains 1 entry:\n  000000: Version: 1  File: {library}  Cnt: 1\n  \
             0x0010:   Name: {version}  Flags: none  Version: 2\n"
        )
    }

    #[test]
    fn a_program_may_need_only_what_old_systems_or_the_package_have() {
        let rows: [(&str, Option<&str>, &str, &[&str]); 12] = [
            ("libc.so.6", None, "GLIBC_2.34", &[]),
            ("libc.so.6", None, "GLIBC_2.4", &[]),
            ("libc.so.6", None, "GLIBC_2.35", &["needs GLIBC_2.35"]),
            ("libc.so.6", None, "GLIBC_ABI_DT_RELR", &["needs GLIBC_ABI_DT_RELR"]),
            ("libgcc_s.so.1", None, "GCC_4.2.0", &[]),
            ("libgcc_s.so.1", None, "GCC_12.0.0", &["needs GCC_12.0.0"]),
            ("libstdc++.so.6", None, "GLIBCXX_3.4.30", &["needs libstdc++.so.6"]),
            ("libnl-3.so.200", Some("$ORIGIN"), "libnl_3", &[]),
            ("libnl-3.so.200", Some(RUNC_FOLDER), "libnl_3", &[]),
            ("libnl-3.so.200", None, "libnl_3", &["needs libnl-3.so.200"]),
            ("libnet.so.9", Some("$ORIGIN"), "none", &["needs libnet.so.9"]),
            ("libc.so.6", Some("$ORIGIN:/home/a/lib"), "GLIBC_2.17", &["looks for libraries in /home/a/lib"]),
        ];
        for (library, search_path, version, expected) in rows {
            let faults = find_faults(&listing(library, search_path, version), |name| name == "libnl-3.so.200");
            assert_eq!(faults, expected, "{library} {search_path:?} {version}");
        }
        assert!(find_faults("\nThere is no dynamic section in this file.\n", |_| false).is_empty());
    }

    #[test]
    fn a_program_that_this_machine_linked_with_libstdcxx_is_refused() {
        let scratch = tempfile::tempdir().unwrap();
        let programs = scratch.path().join("programs");
        fs::create_dir_all(programs.join("deep")).unwrap();
        fs::write(programs.join("script"), "#!/bin/sh\n").unwrap();
        let source = scratch.path().join("main.cc");
        fs::write(&source, "int main() { throw 1; }\n").unwrap();
        shell::run(Command::new("c++").arg(&source).arg("-o").arg(programs.join("deep/program"))).unwrap();
        let error = check(&programs, Path::new("/bin/true")).unwrap_err().to_string();
        assert!(error.contains("deep/program needs libstdc++.so.6"), "{error}");
    }
}
