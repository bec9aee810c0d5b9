//! `cargo xtask package` builds the Debian package, which is the same for every machine of a cluster, and an RPM and a
//! tarball with the same files and scripts.

mod notices;
mod portability;
mod rpm;
#[cfg(test)]
mod tests;
mod toolchain;
pub(super) mod version;

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use clap::Args;
use gpun_testkit::shell;

use super::{book, build, setup};
use crate::conda;
use crate::context::Context;
use crate::metadata::{Dependency, Metadata};
use crate::rocksdb::{self, Archive};

#[derive(Args)]
pub struct Options {
    /// The cargo profile; `dev` is quick to build and slow to run
    #[arg(long, default_value = "release")]
    profile: String,
}

/// The folder in the package for gpunion's own programs. SELinux would confine a service from below `/usr/lib` as if it
/// were systemd itself (ADR 0084).
const PROGRAM_DIR: &str = "usr/libexec/gpunion";

/// The folder in the package for the rest, with a link to `gpun`.
const LIBRARY_DIR: &str = "usr/lib/gpunion";

/// The entries of [`LIBRARY_DIR`] that the programs look for in their own folder. Only x86-64 has all of them.
const BESIDE_PROGRAMS: [&str; 4] = ["book", "criu", "pasta", "runc"];

/// The folder in the package for the files with Slurm's names, laid out like `/usr`. `packaging/slurm-names` links them
/// into `/usr` unless Slurm is installed.
const SLURM_NAMES_DIR: &str = "usr/lib/gpunion/slurm";

const COMPLETIONS_DIR: &str = "share/bash-completion/completions";

/// The files that are copied unchanged: the path in the clone, the path in the package, and the mode.
const FILES: &[(&str, &str, u32)] = &[
    ("packaging/gpunion.service", "usr/lib/systemd/system/gpunion.service", 0o644),
    ("packaging/gpunion-gate.service", "usr/lib/systemd/system/gpunion-gate.service", 0o644),
    ("packaging/gpunion-login.service", "usr/lib/systemd/system/gpunion-login.service", 0o644),
    ("packaging/udev.rules", "usr/lib/udev/rules.d/90-gpunion.rules", 0o644),
    ("packaging/alerts.yml", "usr/lib/gpunion/alerts.yml", 0o644),
    ("packaging/apparmor-profile", "usr/lib/gpunion/apparmor-profile", 0o644),
    ("packaging/create-account", "usr/lib/gpunion/create-account", 0o755),
    ("packaging/install-criu", "usr/lib/gpunion/install-criu", 0o755),
    ("packaging/slurm-epilog", "usr/lib/gpunion/slurm-epilog", 0o755),
    ("packaging/slurm-prolog", "usr/lib/gpunion/slurm-prolog", 0o755),
    ("packaging/slurm-names", "usr/lib/gpunion/slurm-names", 0o755),
    ("packaging/sshd.conf", "usr/lib/gpunion/sshd.conf", 0o644),
    ("packaging/triggers", "DEBIAN/triggers", 0o644),
    ("packaging/postinst", "DEBIAN/postinst", 0o755),
    ("packaging/preinst", "DEBIAN/preinst", 0o755),
    ("packaging/prerm", "DEBIAN/prerm", 0o755),
    ("README.md", "usr/share/doc/gpunion/README.md", 0o644),
    ("CHANGELOG.md", "usr/share/doc/gpunion/CHANGELOG.md", 0o644),
    ("LICENSE", "usr/share/doc/gpunion/copyright", 0o644),
];

/// The files that a build leaves.
pub struct Packages {
    pub debian: PathBuf,
    pub rpm: PathBuf,
    pub tarball: PathBuf,
}

pub fn run(context: &mut Context, options: &Options) -> Result<()> {
    let packages = build(context, &options.profile)?;
    println!("{}\n{}\n{}", packages.tarball.display(), packages.rpm.display(), packages.debian.display());
    Ok(())
}

/// Builds the packages with this cargo profile.
pub fn build(context: &mut Context, profile: &str) -> Result<Packages> {
    let folder = context.target.join("package");
    let root = folder.join("root");
    // Files of an earlier build must not get into the package. The first build finds no folder.
    let _ = fs::remove_dir_all(&root);

    setup::install_rpmbuild()?;
    let version = version::of_clone(&context.root, env!("CARGO_PKG_VERSION"))?;
    let libraries = if std::env::consts::ARCH == conda::ARCH {
        install_portable_programs(context, profile, &version, &root)?
    } else {
        install_native_programs(context, profile, &version, &root)?
    };
    let completion = shell::read(Command::new(root.join(PROGRAM_DIR).join("gpun")).args(["completion", "bash"]))?;
    install_manual(context, &root)?;
    install_other_files(&context.root, &root, &completion)?;
    let mut dependencies = Metadata::load(context)?.dependencies();
    let folder_of_uplot = context.root.join("gpunctld/web/uplot");
    dependencies.push(Dependency { name: "uPlot".to_owned(), license: "MIT".to_owned(), folder: folder_of_uplot });
    let notices = notices::collect(&dependencies)?;
    fs::write(root.join("usr/share/doc/gpunion/NOTICES"), notices + book::NOTICE)?;

    // Unoptimised programs are large and their package is not distributed, so it is not worth compressing.
    let (compression, extension) = if profile == "release" { ("-Zxz", "tar.xz") } else { ("-Znone", "tar") };
    let debian = folder.join(write_control_file(context, &root, &version::for_packages(&version), &libraries)?);
    let mut command = Command::new("dpkg-deb");
    shell::run(command.args(["--build", "--root-owner-group", compression]).arg(&root).arg(&debian))?;
    let rpm = rpm::pack(&context.root, &root, &version::for_packages(&version), profile == "release")?;
    let name = format!("gpunion-{version}-{}", std::env::consts::ARCH);
    let tarball = folder.join(format!("{name}.{extension}"));
    write_tarball(context, &root, &name, &tarball)?;
    Ok(Packages { debian, rpm, tarball })
}

/// Builds the programs with the pinned toolchain, and puts them into the package together with CRIU, runc and pasta.
/// Returns the Debian packages of the libraries that they need.
pub(super) fn install_portable_programs(
    context: &Context,
    profile: &str,
    version: &str,
    root: &Path,
) -> Result<String> {
    setup::install_packages()?;
    let mut portable = toolchain::prepare(context)?;
    let tools = toolchain::prepare_tools(context, &portable)?;
    rocksdb::prepare(&mut portable, Archive::of(profile == "release"))?;
    install_programs(&portable, profile, version, root)?;
    shell::run(Command::new("cp").arg("-R").arg(tools.join("usr")).arg(root))?;
    // gpund embeds this library and loads it into CRIU. The other embedded programs are static.
    let preload = format!("embedded/preload/{}-unknown-linux-gnu/init/libgpun_preload.so", conda::ARCH);
    portability::check(&root.join("usr"), &portable.target.join(preload))?;
    Ok(format!("libc6 (>= {}), libuuid1", portability::GLIBC_MAX))
}

/// Works like [`install_portable_programs`] on an architecture for which nothing is pinned.
fn install_native_programs(context: &mut Context, profile: &str, version: &str, root: &Path) -> Result<String> {
    eprintln!(
        "package: no toolchain is pinned for this architecture; it needs this system's glibc, CRIU, runc and pasta"
    );
    setup::prepare(context, Archive::of(profile == "release"))?;
    install_programs(context, profile, version, root)?;
    let libc = shell::read(Command::new("dpkg-query").args(["--show", "--showformat=${Version}", "libc6"]))?;
    Ok(format!("libc6 (>= {}), libstdc++6", libc.split(['-', '+']).next().unwrap_or_default()))
}

fn install_programs(context: &Context, profile: &str, version: &str, root: &Path) -> Result<()> {
    shell::run(build::command_for_programs(context, profile, &[]).env(version::VARIABLE, version))?;
    let built = context.binaries(profile);
    for program in build::PROGRAMS {
        let installed = root.join(PROGRAM_DIR).join(program);
        install_file(&built.join(program), &installed, 0o755)?;
        shell::run(Command::new("strip").arg("--strip-debug").arg(&installed))?;
    }
    Ok(())
}

/// Writes a tarball with the folder `name`, which holds the package's files, its scripts, and the script `install`.
fn write_tarball(context: &Context, root: &Path, name: &str, tarball: &Path) -> Result<()> {
    let mut tar = Command::new("tar");
    tar.args(["--create", "--auto-compress", "--sort=name", "--owner=root:0", "--group=root:0", "--file"]).arg(tarball);
    // The flag `S` leaves the targets of links alone.
    tar.args(["--transform", &format!("s,^DEBIAN,scripts,S;s,^,{name}/,S")]);
    tar.arg("--directory").arg(root).args(["usr", "DEBIAN/preinst", "DEBIAN/postinst", "DEBIAN/prerm"]);
    shell::run(tar.arg("--directory").arg(context.root.join("packaging")).arg("install"))
}

/// Puts everything but the programs and the control file into the package. `completion` is gpun's script for bash.
fn install_other_files(clone: &Path, root: &Path, completion: &str) -> Result<()> {
    for (from, to, mode) in FILES {
        install_file(&clone.join(from), &root.join(to), *mode)?;
    }
    let slurm_names = install_manual_pages(clone, root)?;
    link_folders(root)?;
    link_commands(root, &slurm_names)?;
    install_completions(root, &slurm_names, completion)
}

/// Puts the book into the package, and beside the README the pages and examples that it links to.
fn install_manual(context: &Context, root: &Path) -> Result<()> {
    book::build_beside(context, &root.join(LIBRARY_DIR))?;
    let documents = root.join("usr/share/doc/gpunion");
    symlink("../../../lib/gpunion/book", documents.join("html"))?;
    for path in
        shell::read(Command::new("git").current_dir(&context.root).args(["ls-files", "docs", "examples"]))?.lines()
    {
        install_file(&context.root.join(path), &documents.join(path), 0o644)?;
    }
    Ok(())
}

pub(super) fn link_folders(root: &Path) -> Result<()> {
    symlink("../../libexec/gpunion/gpun", root.join(LIBRARY_DIR).join("gpun"))?;
    for name in BESIDE_PROGRAMS {
        if root.join(LIBRARY_DIR).join(name).exists() {
            symlink(format!("../../lib/gpunion/{name}"), root.join(PROGRAM_DIR).join(name))?;
        }
    }
    Ok(())
}

fn link_commands(root: &Path, slurm_names: &[String]) -> Result<()> {
    fs::create_dir_all(root.join("usr/bin"))?;
    symlink("../libexec/gpunion/gpun", root.join("usr/bin/gpun"))?;
    let bin = root.join(SLURM_NAMES_DIR).join("bin");
    fs::create_dir_all(&bin)?;
    for name in slurm_names {
        symlink("../../gpun", bin.join(name))?;
    }
    Ok(())
}

/// Writes each command's part of the completion script into its own file. With the whole script, completing `gpun`
/// would replace the completions of Slurm's own commands in that shell.
fn install_completions(root: &Path, slurm_names: &[String], script: &str) -> Result<()> {
    write_completion(&root.join("usr"), "gpun", script)?;
    for name in slurm_names {
        write_completion(&root.join(SLURM_NAMES_DIR), name, script)?;
    }
    Ok(())
}

fn write_completion(prefix: &Path, command: &str, script: &str) -> Result<()> {
    // A command's part is one function and the `if` that registers it.
    let start = script.find(&format!("_{command}() {{\n")).with_context(|| format!("{command} has no completion"))?;
    let (part, _) = script[start..].split_once("\nfi").with_context(|| format!("{command}'s completion has no end"))?;
    let folder = prefix.join(COMPLETIONS_DIR);
    fs::create_dir_all(&folder)?;
    Ok(fs::write(folder.join(command), format!("{part}\nfi\n"))?)
}

/// Copies a file and sets its mode. Missing folders are created.
fn install_file(from: &Path, to: &Path, mode: u32) -> Result<()> {
    fs::create_dir_all(to.parent().context("no folder")?)?;
    fs::copy(from, to).with_context(|| format!("cannot copy {}", from.display()))?;
    fs::set_permissions(to, fs::Permissions::from_mode(mode))?;
    Ok(())
}

/// Copies the manual pages into the package. Returns the sorted names of Slurm's commands that have a page, which are
/// exactly the implemented ones.
fn install_manual_pages(clone: &Path, root: &Path) -> Result<Vec<String>> {
    let mut slurm_names = Vec::new();
    for section in ["man1", "man5", "man8"] {
        let Ok(pages) = fs::read_dir(clone.join("man").join(section)) else { continue };
        for page in pages {
            let page = page?;
            let name = page.file_name().to_string_lossy().into_owned();
            let mut prefix = "usr";
            if let Some(command) = name.strip_suffix(".1")
                && !command.starts_with("gpun")
            {
                slurm_names.push(command.to_owned());
                prefix = SLURM_NAMES_DIR;
            }
            install_file(&page.path(), &root.join(prefix).join("share/man").join(section).join(&name), 0o644)?;
        }
    }
    slurm_names.sort();
    Ok(slurm_names)
}

/// Writes `DEBIAN/control` from its template, and returns the package's file name.
fn write_control_file(context: &Context, root: &Path, version: &str, libraries: &str) -> Result<String> {
    let architecture = shell::read(Command::new("dpkg").arg("--print-architecture"))?;
    let text = fs::read_to_string(context.root.join("packaging/control"))?;
    let text = text
        .replace("@VERSION@", version)
        .replace("@ARCHITECTURE@", architecture.trim())
        .replace("@LIBRARIES@", libraries);
    fs::write(root.join("DEBIAN/control"), text)?;
    Ok(format!("gpunion_{version}_{}.deb", architecture.trim()))
}
