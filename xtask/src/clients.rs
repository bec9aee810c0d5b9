//! Installs the Python packages that the end-to-end tests need: clients of Slurm, and NVIDIA's headers.
//!
//! The packages are pinned by version and digest, and live in a virtual environment that outlives the clone.

use std::{fs, path::Path, process::Command};

use anyhow::{Context as _, Result, bail};
use gpun_testkit::shell::{self, is_root};

use crate::context::Context;

/// The virtual environment, in a place that ordinary users and their jobs can read. `e2e/tests/slurm/clients.rs` has the same
/// path.
const VENV_DIR: &str = "/opt/gpunion-clients";
/// The system's own interpreter, which jobs can run because they see `/usr`.
pub const PYTHON: &str = "/usr/bin/python3";

/// Installs the packages if they are missing or the pins have changed.
///
/// A copy of the pins marks a complete installation. It is written last, so an interrupted installation is repeated.
pub fn prepare(context: &Context) -> Result<()> {
    let pins = context.root.join("e2e/clients/requirements.txt");
    let wanted = fs::read(&pins).with_context(|| format!("cannot read {}", pins.display()))?;
    let installed = Path::new(VENV_DIR);
    let stamp = installed.join("requirements.txt");
    if fs::read(&stamp).is_ok_and(|stamped| stamped == wanted) {
        return Ok(());
    }
    if !is_root() {
        bail!("only root may install the tests' Python clients in {VENV_DIR}: run `cargo xtask setup` as root once");
    }
    eprintln!("setup: Python clients for the end-to-end tests, in {VENV_DIR}");
    if installed.exists() {
        fs::remove_dir_all(installed).with_context(|| format!("cannot remove {VENV_DIR}"))?;
    }
    shell::run(print_to_stderr(Command::new(PYTHON).args(["-m", "venv", VENV_DIR])))?;
    let pip = ["install", "--quiet", "--disable-pip-version-check", "--no-input", "--require-hashes", "--requirement"];
    shell::run(print_to_stderr(Command::new(installed.join("bin/pip")).args(pip).arg(&pins)))?;
    fs::write(&stamp, wanted).with_context(|| format!("cannot write {}", stamp.display()))
}

/// Sends a command's output to standard error, so that the output of `cargo xtask env` stays valid shell code.
fn print_to_stderr(command: &mut Command) -> &mut Command {
    command.stdin(std::process::Stdio::null()).stdout(std::io::stderr())
}
