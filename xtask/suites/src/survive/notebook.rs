//! Runs `e2e/src/bin/gpun-campus-notebook`, and installs what that needs: oauth2-proxy, a mock of an OpenID provider,
//! a name server and an image with JupyterLab.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use gpun_testkit::shell;
use xtask::clients::PYTHON;
use xtask::context::Context;

use super::{install_from_conda_forge, make_python_image};

/// The program's argument and a description.
type Row = (&'static str, &'static str);

const ROWS: [Row; 4] = [
    ("drain", "a notebook in a browser, behind oauth2-proxy"),
    ("failover", "notebooks on three controllers, whose leader restarts and is lost"),
    IDLE_ROW,
    KEY_ROW,
];
/// The only row without a campus login.
const IDLE_ROW: Row = ("idle", "idle notebooks give their GPUs to a waiting job");
/// The only row without JupyterLab.
const KEY_ROW: Row = ("key", "a pasted key instead of a shell account");

const PROXY_PACKAGE: &str = "oauth2-proxy=7.15.1";
/// Later versions of the provider need a newer Python than Debian 12 has, and this one fails with a later Authlib.
const PROVIDER_PACKAGES: [&str; 3] = ["oidc-provider-mock==0.3.4", "authlib==1.6.12", "dnslib==0.9.26"];

pub(super) fn select(filter: &str) -> Vec<Row> {
    ROWS.into_iter().filter(|(_, description)| description.contains(filter)).collect()
}

/// `gpun` must be in a target folder in which the whole workspace is built.
pub(super) fn run(context: &Context, gpun: &Path, rows: &[Row]) -> Result<()> {
    // The sandbox hides `/var/tmp`, but never the target folder.
    let folder = gpun.with_file_name("campus-notebook");
    println!("\n==> the notebooks' programs are in {}", folder.display());
    fs::create_dir_all(&folder)?;
    if rows != [IDLE_ROW] {
        install_from_conda_forge(&folder.join("proxy"), &[PROXY_PACKAGE])?;
        install_provider(&folder.join("provider"))?;
    }
    if rows != [KEY_ROW] {
        make_image(context, &folder.join("jupyterlab.tar"))?;
    }

    for (name, description) in rows {
        println!("\n==> {description}");
        let mut sandbox = Command::new(context.root.join("e2e/sandbox"));
        sandbox.current_dir(&context.root).arg(gpun.with_file_name("gpun-campus-notebook"));
        shell::run(sandbox.arg(&folder).arg(name))?;
    }
    Ok(())
}

fn install_provider(venv: &Path) -> Result<()> {
    if !venv.join("bin/pip").is_file() {
        shell::run(Command::new(PYTHON).args(["-m", "venv"]).arg(venv))?;
    }
    let pip = ["install", "--quiet", "--disable-pip-version-check", "--no-input"];
    shell::run(Command::new(venv.join("bin/pip")).args(pip).args(PROVIDER_PACKAGES))
}

/// Writes the image with JupyterLab, unless it exists.
fn make_image(context: &Context, image: &Path) -> Result<()> {
    if image.is_file() {
        return Ok(());
    }
    let additions = tempfile::tempdir()?;
    shell::run(Command::new(context.root.join("e2e/programs/stage-jupyterlab")).arg(additions.path()))?;
    let unfinished = image.with_extension("new");
    make_python_image(&unfinished, Some(additions.path()))?;
    Ok(fs::rename(unfinished, image)?)
}
