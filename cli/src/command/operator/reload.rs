//! `gpun reload` applies a changed `gpunion.toml` while the cluster runs.

use std::{fs, path::Path, time::SystemTime};

use anyhow::{Context, ensure};
use clap::Args;
use gpun_proto::{caller::ReloadOptions, pb};

use crate::{
    catalog::examples,
    cluster, controller,
    machine::{
        daemon::Daemon,
        folder::Folder,
        nodefile,
        settings::{self, indented},
        stop,
    },
    out::{Out, complain},
};

/// Check gpunion.toml, show what changes, and apply it to the whole cluster.
///
/// Edit the file on any controller's machine, and run this there as root. Nothing is stopped, and a file with an error
/// changes nothing. The few keys that need a restart are named. Partitions in the file lose what scontrol has changed.
///
/// The other controllers need no copy of the file. Only keys that name an address, a path, a program or a secret stay
/// with their machine, and you are told where the controllers differ in them. A file that would undo a change from
/// another machine is refused.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun reload --dry-run", "see what an edit would change"),
    ("gpun reload --pull", "before you edit on another machine than last time"),
]))]
pub(crate) struct Options {
    #[command(flatten)]
    dir: Folder,
    /// Check the files and show the changes, but apply nothing
    #[arg(long)]
    dry_run: bool,
    /// Apply the file even if it undoes changes from other machines
    #[arg(long)]
    force: bool,
    /// Write other machines' changes into this machine's file, and apply nothing
    #[arg(long, conflicts_with_all = ["dry_run", "force"])]
    pull: bool,
}

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let dir = args.dir.path()?;
    settings::require_root(&dir)?;
    if args.pull {
        return settings::pull(&dir, out);
    }
    let (changes, warnings) = reload(&dir, ReloadOptions { force: args.force, dry_run: args.dry_run })?;
    out.text(&changes);
    out.text(&warnings);
    Ok(0)
}

/// Runs `scontrol reconfigure`. As in Slurm, it prints nothing if all is well.
pub(crate) fn reconfigure() -> anyhow::Result<()> {
    let dir = cluster::dir();
    ensure!(settings::has_controller(&dir), settings::NO_CONTROLLER);
    let (_, warnings) = reload(&dir, ReloadOptions::default())?;
    for line in warnings.lines() {
        complain(line);
    }
    Ok(())
}

/// Returns a text about the changes, and one about what is left to do.
fn reload(dir: &Path, options: ReloadOptions) -> anyhow::Result<(String, String)> {
    ensure!(dir.join(cluster::CONFIG_FILE).exists(), "there is no {} in {}", cluster::CONFIG_FILE, dir.display());
    settings::check_files(dir).context("nothing was changed")?;
    let mut reply = pb::Reloaded::default();
    let mut problems = Vec::new();
    let mut changes = "The files are valid. The cluster's settings are changed on a controller's machine.\n".to_owned();
    if settings::has_controller(dir) {
        reply = settings::reload(dir, options)?;
        ensure!(!reply.is_refused, settings::describe_refusal(dir, &reply));
        let verb = if options.dry_run { "Would change" } else { "Changed" };
        changes = section(&format!("{verb} in the whole cluster"), &reply.cluster_changes)
            + &section(&format!("{verb} on this machine"), &reply.machine_changes);
        if options.dry_run {
            problems.extend(reply.problems.iter().chain(&reply.empty_partitions).cloned());
        } else {
            problems = settings::problems(&mut controller::connect_to(dir, settings::CONNECT_TIMEOUT)?);
        }
    }
    reply.need_restart.extend(node_changes(dir)?);
    if changes.is_empty() && reply.need_restart.is_empty() {
        changes.push_str("Nothing to change.\n");
    }
    let warnings = [
        section("Needs `gpun down --keep-jobs && gpun up` on this machine", &reply.need_restart),
        section("The cluster keeps these changes, which `gpun reload --pull` writes into this file", &reply.lacking),
        section("To correct", &problems),
    ];
    Ok((changes, warnings.concat()))
}

fn section(title: &str, lines: &[String]) -> String {
    if lines.is_empty() { String::new() } else { format!("{title}:\n{}", indented(lines)) }
}

/// Names the settings that have changed since this machine's node daemons started.
fn node_changes(dir: &Path) -> anyhow::Result<Vec<String>> {
    let mut running = stop::node_daemons(dir);
    running.retain(|daemon| daemon.pid().is_some());
    let mut changes = Vec::new();
    if running.iter().any(|daemon| modified(&dir.join("gpund.toml")) > modified(&daemon.pid_file)) {
        changes.push("gpund.toml".to_owned());
    }
    for node in nodefile::read(dir, &gpun_proto::host_name())? {
        let daemon = Daemon::node(dir, &node.name);
        if stated_arguments(&daemon).as_ref() != Some(&node.args) {
            changes.push(format!("[[node]] {}", node.name));
        }
        running.retain(|other| *other != daemon);
    }
    changes.extend(running.iter().map(|daemon| format!("{}, which is no longer in the file", daemon.title)));
    Ok(changes)
}

fn modified(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).ok()?.modified().ok()
}

/// Returns the arguments that a running node daemon has got from its `[[node]]`.
fn stated_arguments(daemon: &Daemon) -> Option<Vec<String>> {
    let line = fs::read_to_string(format!("/proc/{}/cmdline", daemon.pid()?)).ok()?;
    let after_name = line.split_terminator('\0').skip_while(|word| *word != "--node").skip(2);
    Some(after_name.take_while(|word| *word != "--controller").map(str::to_owned).collect())
}
