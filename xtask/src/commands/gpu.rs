//! `cargo xtask gpu` makes the archive that tests gpunion on a borrowed machine with a GPU. `e2e/gpu/suite` runs there.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use gpun_testkit::shell;

use super::package::{self, version};
use crate::context::Context;
use crate::{clients, conda};

const NAME: &str = "gpunion-gpu";

/// Some lenders limit what can be copied to their machine.
const ARCHIVE_MIB_MAX: u64 = 38;

pub fn run(context: &Context) -> Result<()> {
    ensure!(std::env::consts::ARCH == conda::ARCH, "the archive is for x86-64, and has to be made there");
    let root = context.target.join(NAME);
    // Files of an earlier archive must not get into this one. The first run finds no folder.
    let _ = fs::remove_dir_all(&root);

    // With the commit in their version, the programs would be compiled again after each one.
    package::install_portable_programs(context, "gpu", concat!(env!("CARGO_PKG_VERSION"), "-dev"), &root)?;
    package::link_folders(&root)?;
    clients::prepare(context)?;
    shell::run(Command::new(context.root.join("e2e/gpu/fill-archive")).arg(&root))?;
    fs::write(root.join("version"), version::of_clone(&context.root, env!("CARGO_PKG_VERSION"))?)?;

    let archive = root.with_extension("tar.xz");
    pack(&context.target, &archive)?;
    let mib = fs::metadata(&archive)?.len().div_ceil(1 << 20);
    ensure!(mib <= ARCHIVE_MIB_MAX, "{} has {mib} MiB, and may have {ARCHIVE_MIB_MAX}", archive.display());
    println!("{} ({mib} MiB)", archive.display());
    println!("On the machine, as root: tar -xf {NAME}.tar.xz && python3 {NAME}/suite/run.py");
    Ok(())
}

fn pack(parent: &Path, archive: &Path) -> Result<()> {
    let mut tar = Command::new("tar");
    // The large dictionary finds the code that the programs share.
    tar.arg("--use-compress-program=xz --threads=2 --block-size=72M --x86 --lzma2=preset=2,dict=64M");
    tar.args(["--create", "--owner=root:0", "--group=root:0", "--file"]);
    shell::run(tar.arg(archive).arg("--directory").arg(parent).arg(NAME))
}
