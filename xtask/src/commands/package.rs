//! `cargo xtask package`: one Debian package for every machine of a cluster.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use clap::Args;

use super::{build, setup};
use crate::context::{self, Context};
use crate::rocksdb::Archive;

/// How to build it.
#[derive(Args)]
pub struct Options {
    /// The cargo profile; `dev` is quick to build and slow to run
    #[arg(long, default_value = "release")]
    profile: String,
}

/// Where programs lie, each beside the others.
const PROGRAMS: &str = "usr/lib/gpunion";

/// What goes in as it is: from the clone, to the package, with these rights.
const FILES: &[(&str, &str, u32)] = &[
    ("packaging/gpunion.service", "usr/lib/systemd/system/gpunion.service", 0o644),
    ("packaging/gpunion-gate.service", "usr/lib/systemd/system/gpunion-gate.service", 0o644),
    ("packaging/install-criu", "usr/lib/gpunion/install-criu", 0o755),
    ("packaging/postinst", "DEBIAN/postinst", 0o755),
    ("packaging/preinst", "DEBIAN/preinst", 0o755),
    ("packaging/prerm", "DEBIAN/prerm", 0o755),
    ("README.md", "usr/share/doc/gpunion/README.md", 0o644),
    ("CHANGELOG.md", "usr/share/doc/gpunion/CHANGELOG.md", 0o644),
    ("LICENSE", "usr/share/doc/gpunion/copyright", 0o644),
];

/// Runs the command.
pub fn run(context: &mut Context, options: &Options) -> Result<()> {
    println!("{}", build(context, &options.profile)?.display());
    Ok(())
}

/// Builds the package with this cargo profile, and returns its file.
pub fn build(context: &mut Context, profile: &str) -> Result<PathBuf> {
    let is_release = profile == "release";
    setup::prepare(context, Archive::of(is_release))?;
    let built = build::programs(context, profile, &[])?;
    let folder = context.target.join("package");
    let root = folder.join("root");
    let _ = fs::remove_dir_all(&root);

    for program in build::PROGRAMS {
        let to = put(&built.join(program), &root.join(PROGRAMS).join(program), 0o755)?;
        context::run(Command::new("strip").arg("--strip-debug").arg(&to))?;
    }
    for (from, to, mode) in FILES {
        put(&context.root.join(from), &root.join(to), *mode)?;
    }
    let commands = pages(context, &root)?;
    let shell = root.join("usr/share/bash-completion/completions");
    fs::create_dir_all(&shell)?;
    fs::write(shell.join("gpun"), context::read(Command::new(built.join("gpun")).args(["completion", "bash"]))?)?;
    fs::create_dir_all(root.join("usr/bin"))?;
    for command in &commands {
        symlink("../lib/gpunion/gpun", root.join("usr/bin").join(command))?;
        if command != "gpun" {
            symlink("gpun", shell.join(command))?;
        }
    }
    let package = control(context, &folder, &root)?;
    let mut command = Command::new("dpkg-deb");
    // Unoptimised programs are large, and their package goes nowhere.
    command
        .args(["--build", "--root-owner-group", if is_release { "-Zxz" } else { "-Znone" }])
        .arg(&root)
        .arg(&package);
    context::run(&mut command)?;
    Ok(package)
}

/// Copies a file.
fn put(from: &Path, to: &Path, mode: u32) -> Result<PathBuf> {
    fs::create_dir_all(to.parent().context("no folder")?)?;
    fs::copy(from, to).with_context(|| format!("cannot copy {}", from.display()))?;
    fs::set_permissions(to, fs::Permissions::from_mode(mode))?;
    Ok(to.to_owned())
}

/// Puts the manual pages in. Gives the commands that have one: those that exist.
fn pages(context: &Context, root: &Path) -> Result<Vec<String>> {
    let mut commands = Vec::new();
    for section in ["man1", "man5", "man8"] {
        let Ok(pages) = fs::read_dir(context.root.join("man").join(section)) else { continue };
        for page in pages {
            let page = page?;
            let name = page.file_name().to_string_lossy().into_owned();
            put(&page.path(), &root.join("usr/share/man").join(section).join(&name), 0o644)?;
            // Those of gpun's own commands are called gpun-up and the like.
            commands.extend(name.strip_suffix(".1").filter(|name| !name.starts_with("gpun-")).map(str::to_owned));
        }
    }
    commands.sort();
    Ok(commands)
}

/// Writes what dpkg has to know, and gives the package's file name.
fn control(context: &Context, folder: &Path, root: &Path) -> Result<PathBuf> {
    let version = env!("CARGO_PKG_VERSION");
    let architecture = context::read(Command::new("dpkg").arg("--print-architecture"))?;
    let libc = context::read(Command::new("dpkg-query").args(["--show", "--showformat=${Version}", "libc6"]))?;
    let libc = libc.split(['-', '+']).next().unwrap_or_default().to_owned();
    let text = fs::read_to_string(context.root.join("packaging/control"))?;
    let text =
        text.replace("@VERSION@", version).replace("@ARCHITECTURE@", architecture.trim()).replace("@LIBC@", &libc);
    fs::write(root.join("DEBIAN/control"), text)?;
    Ok(folder.join(format!("gpunion_{version}_{}.deb", architecture.trim())))
}
