//! Checks this machine's files of settings, compares `gpunion.toml` with the cluster's settings, and brings it up to date.

use std::{fs, io::ErrorKind, os::unix::fs::PermissionsExt, path::Path, process::Command, time::Duration};

use anyhow::{Context, ensure};
use gpun_compat::cluster_keys::{ClusterKeys, Difference};
use gpun_host::{file, folders};
use gpun_proto::{caller::ReloadOptions, core::settings::SettingsSource, pb, peers, quick::BlockingClient};

use super::{
    daemon::{self, Daemon},
    nodefile,
};
use crate::{
    cluster, controller,
    out::{Out, complain},
};

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) const NO_CONTROLLER: &str =
    "this machine has no controller, so its file holds no cluster settings: run this on a controller's machine";

pub(crate) fn has_controller(dir: &Path) -> bool {
    !dir.join(folders::JOINED_FILE).exists()
}

/// Fails with a daemon's own message if it would not start again with this machine's files.
pub(crate) fn check_files(dir: &Path) -> anyhow::Result<()> {
    if has_controller(dir) {
        run_check(dir)?;
    }
    let mut nodes = nodefile::read(dir, &gpun_proto::host_name())?;
    nodes.dedup_by(|node, previous| node.args == previous.args);
    for node in nodes {
        let mut check = Command::new(daemon::program("gpund")?);
        check.args(["check-config", "--controller=none", "--node", &node.name, "--dir"]).arg(dir).args(&node.args);
        require_success(&mut check)?;
    }
    Ok(())
}

/// Fails if a controller on this machine would refuse a file with this text.
pub(crate) fn check_text(text: &str) -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    file::replace_unsynced(&dir.path().join(cluster::CONFIG_FILE), text.as_bytes(), 0o600)?;
    run_check(dir.path())
}

fn run_check(dir: &Path) -> anyhow::Result<()> {
    require_success(Command::new(daemon::program("gpunctld")?).args(["--check-restart", "--dir"]).arg(dir))
}

fn require_success(check: &mut Command) -> anyhow::Result<()> {
    let output = check.output().with_context(|| format!("cannot start {}", check.get_program().display()))?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// Fails if the caller may not read the cluster's key.
pub(crate) fn require_root(dir: &Path) -> anyhow::Result<()> {
    let key = fs::File::open(dir.join(folders::CLUSTER_KEY_FILE));
    let is_denied = key.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
    ensure!(!is_denied, "you may not change the settings in {}: run this as root", dir.display());
    Ok(())
}

/// Makes each running controller of this machine read the file, and returns the answer of the first.
pub(crate) fn reload(dir: &Path, options: ReloadOptions) -> anyhow::Result<pb::Reloaded> {
    let reply = ask_controllers(dir, options)?;
    ensure!(reply.error.is_empty(), "{}", reply.error);
    Ok(reply)
}

fn ask_controllers(dir: &Path, options: ReloadOptions) -> anyhow::Result<pb::Reloaded> {
    require_root(dir)?;
    // A controller would take a missing or empty file for the defaults.
    ensure!(
        options.force || !read_file(dir)?.is_empty(),
        "{} is empty: use --force to apply the defaults",
        cluster::CONFIG_FILE
    );
    let mut first = None;
    for number in folders::controllers(dir) {
        if Daemon::controller_of(dir, number).pid().is_none() {
            continue;
        }
        let address = folders::link_address(dir, number).unwrap_or_default();
        let reply = peers::reload(dir, &address, options).with_context(|| {
            format!("controller {number} does not answer; after an upgrade, run `gpun down --keep-jobs && gpun up`")
        })?;
        if options.dry_run || !reply.error.is_empty() {
            return Ok(reply);
        }
        first.get_or_insert(reply);
    }
    first.context("no controller is running on this machine: `gpun up` starts it with the file")
}

pub(crate) fn describe_refusal(dir: &Path, reply: &pb::Reloaded) -> String {
    format!(
        "{} is not in effect, because it would undo changes that were made on another machine:\n{}\
         To put them into the file, run `gpun reload --pull`, and then `gpun reload`.\n\
         To undo them instead, run `gpun reload --force` or `gpun controller settings --force`.",
        dir.join(cluster::CONFIG_FILE).display(),
        indented(&reply.lacking)
    )
}

/// Warns if the controller refuses the file because it is outdated, or cannot use something that it names.
pub(crate) fn warn_about_file(dir: &Path) {
    let Ok(reply) = ask_controllers(dir, ReloadOptions { dry_run: true, force: false }) else { return };
    for problem in &reply.problems {
        complain(&format!("gpun up: {problem}"));
    }
    if reply.is_refused {
        complain(&format!("gpun up: {}", describe_refusal(dir, &reply)));
    }
}

/// Returns what should be corrected in the controllers' files. Only operators learn that, and not from a leader of an
/// earlier version.
pub(crate) fn problems(client: &mut BlockingClient) -> Vec<String> {
    client.compare_settings(&pb::CompareSettingsRequest {}).unwrap_or_default().problems
}

/// Runs `gpun controller settings`. The exit status is 1 if the file differs.
pub(crate) fn compare(out: &mut Out) -> anyhow::Result<u8> {
    let dir = cluster::dir();
    let differences = differences(&dir)?;
    let path = dir.join(cluster::CONFIG_FILE);
    if differences.is_empty() {
        out.line(&format!("{} matches the cluster's settings", path.display()));
        return Ok(0);
    }
    out.text(&format!("{} differs from the cluster's settings:\n{differences}", path.display()));
    Ok(1)
}

/// Runs `gpun controller settings --force`.
pub(crate) fn force(out: &mut Out) -> anyhow::Result<u8> {
    let dir = cluster::dir();
    let differences = differences(&dir)?;
    reload(&dir, ReloadOptions { force: true, dry_run: false })?;
    out.line(&format!("{} is in effect", dir.join(cluster::CONFIG_FILE).display()));
    if !differences.is_empty() {
        out.text(&format!("The differences were:\n{differences}"));
    }
    Ok(0)
}

/// Runs `gpun reload --pull`.
pub(crate) fn pull(dir: &Path, out: &mut Out) -> anyhow::Result<u8> {
    let whole = read_file(dir)?;
    let base = folders::settings_base(dir);
    let source = cluster_source(dir)?;
    let in_cluster: ClusterKeys = source.text.parse()?;
    let in_file = ClusterKeys::of_file(&whole, in_cluster.has_services());
    let base = base.and_then(|base| in_file.parse_base(&base.text));
    let merged = in_file.merged(&in_cluster, base.as_ref().unwrap_or(&in_file));
    let path = dir.join(cluster::CONFIG_FILE);
    if merged == in_file {
        out.line(&format!("{} lacks none of the cluster's changes.", path.display()));
    } else {
        let mut copies = (1..u32::MAX).map(|number| path.with_added_extension(format!("old{number}")));
        let copy = copies.find(|copy| !copy.exists()).context("there are too many copies of the file")?;
        fs::copy(&path, &copy).with_context(|| format!("cannot write in {}: run this as root", dir.display()))?;
        let mode = fs::metadata(&path)?.permissions().mode();
        file::replace(&fs::canonicalize(&path)?, merged.put_into(&whole).to_string().as_bytes(), mode)?;
        let changes: Vec<String> = merged.differences(&in_file).iter().map(Difference::as_change).collect();
        out.text(&format!("Changed in {}:\n{}", path.display(), indented(&changes)));
        // Without a base, each value in the file may be an edit.
        let conflicts = in_file.conflicts(&merged, &base.unwrap_or_default());
        if !conflicts.is_empty() {
            out.line("These edits of yours conflicted with the cluster's changes, and were replaced:");
            out.text(&indented(&conflicts));
            out.line("To use your values, write them again and run `gpun reload`.");
        }
        out.line(&format!("The previous file, with its comments, is {}.", copy.display()));
    }
    folders::set_settings_base(dir, &source).with_context(|| format!("cannot write in {}", dir.display()))?;
    if merged != in_cluster {
        out.line("Run `gpun reload` to apply your own changes.");
    }
    Ok(0)
}

/// Returns one line for each key in which the file differs from the cluster. Fails if the file is invalid.
fn differences(dir: &Path) -> anyhow::Result<String> {
    let file = read_file(dir)?;
    run_check(dir)?;
    let in_cluster: ClusterKeys = cluster_source(dir)?.text.parse()?;
    Ok(indented(&ClusterKeys::of_file(&file, in_cluster.has_services()).differences(&in_cluster)))
}

fn read_file(dir: &Path) -> anyhow::Result<toml::Table> {
    ensure!(has_controller(dir), NO_CONTROLLER);
    let path = dir.join(cluster::CONFIG_FILE);
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    text.parse().with_context(|| format!("{} is invalid", path.display()))
}

/// Returns the text from which the cluster's current settings were recorded.
fn cluster_source(dir: &Path) -> anyhow::Result<SettingsSource> {
    controller::show_cluster(&mut controller::connect_to(dir, CONNECT_TIMEOUT)?)?.settings.source.context(
        "an earlier version recorded the cluster's settings, so they cannot be compared. The next change to gpunion.toml is accepted without this check",
    )
}

pub(crate) fn indented(lines: &[impl std::fmt::Display]) -> String {
    lines.iter().map(|line| format!("  {line}\n")).collect()
}
