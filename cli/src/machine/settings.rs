//! Compares this machine's `gpunion.toml` with the cluster's settings, and can make the file replace them.
//!
//! The *base* is the version of the cluster's settings on which the file was built. The controller refuses a file that
//! would undo changes made since its base.

use std::{
    fs,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use gpun_compat::cluster_keys::{ClusterKeys, Difference};
use gpun_host::folders;
use gpun_proto::{core::settings::SettingsSource, quick::BlockingClient};

use super::daemon::{self, POLL_INTERVAL};
use crate::{
    cluster, controller,
    out::{Out, complain},
};

/// How long this machine's controller may take to record the file as the cluster's settings.
const RECORD_TIMEOUT: Duration = Duration::from_secs(30);

/// Warns if the controller refuses the file because it is outdated.
pub(crate) fn warn_if_outdated(dir: &Path, client: &mut BlockingClient) {
    // The base must be read before the cluster's settings, because the controller updates it once it has recorded
    // the file.
    let base = folders::settings_base(dir);
    let Ok(file) = file_keys(dir) else { return };
    let Ok(source) = cluster_source(client) else { return };
    let Ok(cluster_keys) = source.text.parse() else { return };
    let base_keys = base.and_then(|base| base.text.parse().ok());
    let undone = file.undone(&cluster_keys, base_keys.as_ref());
    if undone.is_empty() {
        return;
    }
    complain(&format!(
        "gpun up: {} is not in effect, because it would undo changes that were made on another machine:\n{}\
         Put the cluster's values into the file, then run `gpun down --keep-jobs && gpun up`.\n\
         To replace them with the file's instead, run `gpun controller settings --force`.",
        dir.join(cluster::CONFIG_FILE).display(),
        format_differences(&undone)
    ));
}

/// Runs `gpun controller settings`. The exit status is 1 if the file differs.
pub(crate) fn compare(out: &mut Out) -> anyhow::Result<u8> {
    let dir = cluster::dir();
    let file = valid_file_keys(&dir)?;
    let source = cluster_source(&mut controller::connect()?)?;
    let differences = file.differences(&source.text.parse()?);
    let path = dir.join(cluster::CONFIG_FILE);
    if differences.is_empty() {
        out.line(&format!("{} matches the cluster's settings", path.display()));
        return Ok(0);
    }
    out.text(&format!("{} differs from the cluster's settings:\n{}", path.display(), format_differences(&differences)));
    Ok(1)
}

/// Runs `gpun controller settings --force`. It makes the cluster's current settings the file's base, after which the
/// controller records the file.
pub(crate) fn force(out: &mut Out) -> anyhow::Result<u8> {
    let dir = cluster::dir();
    let file = valid_file_keys(&dir)?;
    let mut client = controller::connect()?;
    let source = cluster_source(&mut client)?;
    let differences = file.differences(&source.text.parse()?);
    folders::set_settings_base(&dir, &source)
        .with_context(|| format!("cannot write in {}: run this as root", dir.display()))?;
    let started = Instant::now();
    while !file.differences(&cluster_source(&mut client)?.text.parse()?).is_empty() {
        ensure!(
            started.elapsed() < RECORD_TIMEOUT,
            "the file is not in effect yet: this machine's controller reads it when it starts, so run `gpun down \
             --keep-jobs && gpun up`. If you already did, see the controller's log in {}",
            dir.join("log").display()
        );
        thread::sleep(POLL_INTERVAL * 10);
    }
    out.line(&format!("{} is in effect", dir.join(cluster::CONFIG_FILE).display()));
    if !differences.is_empty() {
        out.text(&format!("The differences were:\n{}", format_differences(&differences)));
    }
    Ok(0)
}

/// Works like [`file_keys`], but fails with the controller's own message if the controller would not start with the
/// file.
fn valid_file_keys(dir: &Path) -> anyhow::Result<ClusterKeys> {
    let keys = file_keys(dir)?;
    let mut check = Command::new(daemon::program("gpunctld")?);
    let output = check.arg("--check-config").arg("--dir").arg(dir).output().context("cannot start gpunctld")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(keys)
}

/// Reads the cluster-wide settings in this machine's file.
fn file_keys(dir: &Path) -> anyhow::Result<ClusterKeys> {
    ensure!(
        !dir.join(folders::JOINED_FILE).exists(),
        "this machine has no controller, so its file holds no cluster settings: run this on a controller's machine"
    );
    let path = dir.join(cluster::CONFIG_FILE);
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    text.parse().with_context(|| format!("{} is invalid", path.display()))
}

/// Returns the text from which the cluster's current settings were recorded.
fn cluster_source(client: &mut BlockingClient) -> anyhow::Result<SettingsSource> {
    controller::show_cluster(client)?.settings.source.context(
        "an earlier version recorded the cluster's settings, so they cannot be compared: upgrade all controllers. If \
         you already did, the next change to gpunion.toml is accepted without this check",
    )
}

fn format_differences(differences: &[Difference]) -> String {
    differences.iter().map(|difference| format!("  {difference}\n")).collect()
}
