//! Installs the pinned compiler with which the package is built, and makes the programs of others that it brings.
//!
//! A program needs the glibc that it was linked against, so the machine's own compiler would tie the package to this
//! machine's system. conda-forge's GCC has a sysroot with an old glibc instead. All that it builds, RocksDB included,
//! is kept in a folder of the cache that no other task uses.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use gpun_testkit::shell;

use crate::commands::setup::COPY_RUNC_SCRIPT;
use crate::conda::{self, make_once};
use crate::context::Context;

const TOOLS_SCRIPT: &str = "packaging/build-tools";
const TOOLS_README: &str = "packaging/bundled.txt";
const TRIPLE: &str = "x86_64-conda-linux-gnu";

/// The names by which rustc and build scripts call the toolchain's programs, and their names in the toolchain.
const COMPILERS: [(&str, &str); 3] = [("cc", "gcc"), ("c++", "g++"), ("ar", "ar")];

/// Installs the toolchain if it is missing or its pins have changed. Returns a context whose cargo calls use it.
pub(super) fn prepare(context: &Context) -> Result<Context> {
    let folder = context.cache.join("package");
    let specs = conda::read_pins(context)?;
    // Cargo does not notice another compiler, so its target folder is removed together with the old one.
    make_once(&folder, &specs.join("\n"), || install(&folder, &specs))?;
    Ok(Context {
        root: context.root.clone(),
        target: folder.join("target"),
        ci: context.ci,
        rocksdb: None,
        compilers: Some(folder.join("compilers")),
        cache: folder,
    })
}

/// Makes CRIU, runc and pasta if they are missing or their recipe has changed. Returns the folder that has their `usr`.
/// `portable` is the context that [`prepare`] returned.
pub(crate) fn prepare_tools(context: &Context, portable: &Context) -> Result<PathBuf> {
    let folder = portable.cache.join("tools");
    let mut recipe = String::new();
    for file in [TOOLS_SCRIPT, COPY_RUNC_SCRIPT, TOOLS_README] {
        recipe += &fs::read_to_string(context.root.join(file))?;
    }
    make_once(&folder, &recipe, || {
        eprintln!("package: building CRIU once into {}, about a minute", folder.display());
        let mut command = Command::new(context.root.join(TOOLS_SCRIPT));
        command.arg(portable.cache.join("toolchain")).arg(context.cache.join("downloads")).arg(&folder);
        shell::run(command.stdin(Stdio::null()).stdout(std::io::stderr()))
    })?;
    Ok(folder)
}

fn install(folder: &Path, specs: &[String]) -> Result<()> {
    let toolchain = folder.join("toolchain");
    eprintln!("package: installing the compiler once into {}, about 1 GB", toolchain.display());
    conda::install(&toolchain, specs)?;

    for version in fs::read_dir(toolchain.join("lib/gcc").join(TRIPLE))? {
        let libraries = version?.path();
        // The first file makes programs look for libraries in the toolchain. Without the second, the linker takes the
        // static libstdc++.
        for name in ["specs", "libstdc++.so"] {
            let file = libraries.join(name);
            fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))?;
        }
    }
    let compilers = folder.join("compilers");
    fs::create_dir(&compilers)?;
    for (name, program) in COMPILERS {
        symlink(toolchain.join(format!("bin/{TRIPLE}-{program}")), compilers.join(name))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    const PINS: &str = include_str!("../../../../packaging/toolchain.txt");

    #[test]
    fn the_package_names_the_sources_of_the_pinned_versions() {
        let readme = include_str!("../../../../packaging/bundled.txt");
        let script = include_str!("../../../../packaging/build-tools");
        let criu = script.lines().find_map(|line| line.strip_prefix("criu_version=")).unwrap();
        assert!(readme.contains(&format!("criu_{criu}.orig.tar.xz")));
        for (package, source) in [
            ("libnl", "libnl"),
            ("protobuf-c", "protobuf-c"),
            ("passt", "pasta"),
            ("runc", "runc"),
            ("libseccomp", "libseccomp"),
            ("gxx_impl_linux-64", "libstdc++"),
        ] {
            let pin = PINS.lines().find_map(|line| line.strip_prefix(&format!("{package}="))).unwrap();
            let version = pin.split('=').next().unwrap();
            assert!(readme.contains(&format!("\n{source} {version}: ")), "{package} {version}");
        }
    }
}
