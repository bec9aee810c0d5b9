//! Packs the Debian package's files and scripts as an RPM, by `packaging/gpunion.spec`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use gpun_testkit::shell;

/// Packs the tree `root`, which has its `DEBIAN` folder, and returns the package, which is beside that tree.
pub(crate) fn pack(clone: &Path, root: &Path, version: &str, is_compressed: bool) -> Result<PathBuf> {
    let folder = root.parent().context("no folder")?;
    let work = tempfile::tempdir_in(folder)?;
    let spec = work.path().join("gpunion.spec");
    fs::write(&spec, fill_in(&fs::read_to_string(clone.join("packaging/gpunion.spec"))?, root, version)?)?;
    let name = format!("gpunion-{version}-1.{}.rpm", std::env::consts::ARCH);
    let mut rpmbuild = Command::new("rpmbuild");
    for definition in [
        format!("tree {}", root.display()),
        format!("_topdir {}", work.path().display()),
        format!("_dbpath {}", work.path().display()),
        format!("_rpmdir {}", folder.display()),
        format!("_rpmfilename {name}"),
        format!("_binary_payload {}", if is_compressed { "w6.xzdio" } else { "w0.gzdio" }),
        "_buildhost localhost".to_owned(),
    ] {
        rpmbuild.args(["--define", &definition]);
    }
    shell::run(rpmbuild.args(["-bb", "--quiet"]).arg(&spec))?;
    Ok(folder.join(name))
}

fn fill_in(template: &str, root: &Path, version: &str) -> Result<String> {
    // rpmbuild would take a single percent sign for the start of a macro.
    let read = |name: &str| fs::read_to_string(root.join("DEBIAN").join(name)).map(|text| text.replace('%', "%%"));
    let control = read("control")?;
    let description: Vec<&str> = control
        .lines()
        .filter_map(|line| line.strip_prefix(' '))
        .map(|line| if line == "." { "" } else { line })
        .collect();
    let mut spec = template
        .replace("@VERSION@", version)
        .replace("@LICENSE@", env!("CARGO_PKG_LICENSE"))
        .replace("@DESCRIPTION@", &description.join("\n"));
    for script in ["preinst", "postinst", "prerm"] {
        spec = spec.replace(&format!("@{}@", script.to_uppercase()), &read(script)?);
    }
    Ok(spec)
}
