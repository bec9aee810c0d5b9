//! Installs the packages of conda-forge that `packaging/toolchain.txt` pins.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use gpun_testkit::shell::on_path;

use crate::context::Context;

/// The architecture that the pins are for.
pub(crate) const ARCH: &str = "x86_64";

const PINS_FILE: &str = "packaging/toolchain.txt";

/// Returns the pins as micromamba's specifications, each of which matches only the file with that checksum.
pub(crate) fn read_pins(context: &Context) -> Result<Vec<String>> {
    parse_pins(&fs::read_to_string(context.root.join(PINS_FILE))?)
}

fn parse_pins(text: &str) -> Result<Vec<String>> {
    let mut specs = Vec::new();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (package, sha256) = line.split_once(' ').unwrap_or_default();
        ensure!(
            package.matches('=').count() == 2 && sha256.len() == 64,
            "{PINS_FILE}: `{line}` is not of the form NAME=VERSION=BUILD SHA256"
        );
        specs.push(format!("{package}[sha256={sha256}]"));
    }
    Ok(specs)
}

/// Makes an environment with exactly these packages in `prefix`.
pub(crate) fn install(prefix: &Path, specs: &[String]) -> Result<()> {
    ensure!(
        on_path("micromamba"),
        "micromamba is missing: it installs the package's compiler from conda-forge; put it on the PATH and try again"
    );
    let mut command = Command::new("micromamba");
    command.args(["create", "--yes", "--quiet", "--no-deps", "--override-channels", "--channel", "conda-forge"]);
    command.arg("--prefix").arg(prefix).args(specs);
    let status = command.stdin(Stdio::null()).stdout(std::io::stderr()).status().context("cannot start micromamba")?;
    ensure!(status.success(), "micromamba cannot install the packages of {PINS_FILE}: {status}");
    Ok(())
}

/// Empties `folder` and calls `make`, unless the folder was made with this recipe.
pub(crate) fn make_once(folder: &Path, recipe: &str, make: impl FnOnce() -> Result<()>) -> Result<()> {
    let recipe_file = folder.join("recipe");
    if fs::read_to_string(&recipe_file).is_ok_and(|made| made == recipe) {
        return Ok(());
    }
    if folder.exists() {
        fs::remove_dir_all(folder).with_context(|| format!("cannot remove {}", folder.display()))?;
    }
    fs::create_dir_all(folder).with_context(|| format!("cannot make {}", folder.display()))?;
    make()?;
    // The recipe is written last, so that an interrupted build is repeated.
    Ok(fs::write(recipe_file, recipe)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PINS: &str = include_str!("../../packaging/toolchain.txt");

    #[test]
    fn every_pin_has_a_build_and_a_checksum() {
        let sha256 = "a".repeat(64);
        let specs = parse_pins(&format!("# A comment.\n\nmake=4=h1 {sha256}\n")).unwrap();
        assert_eq!(specs, [format!("make=4=h1[sha256={sha256}]")]);
        for line in ["make=4=h1", "make=4=h1 abc", &format!("make=4 {sha256}")] {
            assert!(parse_pins(line).is_err(), "{line}");
        }
        assert!(parse_pins(PINS).unwrap().iter().any(|spec| spec.starts_with("sysroot_linux-64=2.34=")));
    }

    #[test]
    fn a_folder_is_made_again_for_another_recipe_or_after_a_failure() {
        let scratch = tempfile::tempdir().unwrap();
        let folder = scratch.path().join("made");
        make_once(&folder, "one", || Ok(fs::write(folder.join("old"), "")?)).unwrap();
        make_once(&folder, "one", || anyhow::bail!("it is there")).unwrap();
        assert!(folder.join("old").exists());
        for _ in 0..2 {
            assert!(make_once(&folder, "two", || anyhow::bail!("it fails")).is_err());
        }
        assert!(!folder.join("old").exists());
    }
}
