//! `gpun leave`: this machine leaves the cluster that it has joined.

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use clap::Args;
use gpun_proto::core::command::Act;

use crate::{
    catalog::examples,
    cluster, controller,
    machine::{
        daemon::{self, Daemon},
        eviction,
        membership::{self, controllers},
        nodefile, outbox, service, stop,
    },
    out::{Out, complain},
};

/// Take this machine out of the cluster that it has joined.
///
/// Running jobs are saved first and continue elsewhere. Then all that the cluster had here is removed.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun leave", "return the machine to its lab"),
]))]
pub struct Options {
    /// Leave even if jobs cannot be saved, their results are not sent, or no controller answers
    #[arg(long)]
    force: bool,
}

/// How long the jobs have with `--force`: the grace period, and half a minute to store their checkpoints.
const FORCED_WAIT: Duration = Duration::from_secs(eviction::GRACE_S + 30);

/// Leaves the cluster.
///
/// # Errors
/// Jobs can't be saved, or no controller answers.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let dir = cluster::dir();
    if let Some(number) = gpun_proto::folders::controllers(&dir).first()
        && !gpun_proto::folders::peers(&dir).is_empty()
    {
        bail!("this machine runs a controller of the cluster: `gpun controller remove {number}` first");
    }
    ensure!(
        controllers(&dir)?.is_some(),
        "this machine has not joined a cluster with {}: `gpun down` stops one of its own",
        dir.display()
    );
    ensure!(nix::unistd::geteuid().is_root(), "only root can remove the cluster's files: run `sudo gpun leave`");
    let force = args.force;
    let forgive = |what: &str, done: anyhow::Result<()>| match done {
        Err(error) if force => {
            complain(&format!("gpun leave: {what}: {error:#}"));
            Ok(())
        }
        done => done.with_context(|| format!("{what} (`gpun leave --force` continues without that)")),
    };
    let nodes = nodefile::read(&dir, &gpun_proto::host_name())?;
    if nodes.iter().any(|node| Daemon::node(&dir, &node.name).pid().is_some()) {
        let patience = if force { FORCED_WAIT } else { eviction::STORING_WAIT };
        let sent = eviction::send_all_away_within("the machine leaves the cluster", patience, out);
        forgive("cannot send the jobs elsewhere", sent)?;
    }
    for node in &nodes {
        let loss = if force { "results of jobs are lost" } else { "results of jobs would be lost" };
        forgive(loss, outbox::check_empty(&dir, &node.name))?;
    }
    for node in &nodes {
        let dismiss = || {
            let mut quick = controller::connect_to(&dir, controller::QUERY_PATIENCE)?;
            membership::change(&mut quick, &Act::Dismiss { name: node.name.clone() })
        };
        let advice =
            format!("cannot notify the controller, so an operator must run `gpun machines remove {}`", node.name);
        forgive(if force { &advice } else { "cannot notify the controller" }, dismiss())?;
    }
    if service::exists(&dir) {
        forgive("the service can't be disabled", service::disable())?;
    }
    {
        let _lock = daemon::wait_for_lock(&dir)?;
        stop::stop(&dir)?;
    }
    for node in &nodes {
        daemon::chore("clean", &dir, Some(&node.name))?;
    }
    remove(&dir)?;
    out.line("This machine has left the cluster; nothing of it remains here.");
    Ok(0)
}

/// Removes the folder, but nothing that is mounted into it. A folder that is a mount point stays, empty.
fn remove(dir: &Path) -> anyhow::Result<()> {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mounted = mounts.lines().filter_map(|line| line.split(' ').nth(4)).map(PathBuf::from);
    if let Some(inside) = mounted.into_iter().find(|path| path != dir && path.starts_with(dir)) {
        bail!("{} is still mounted: end what uses it, then remove {}", inside.display(), dir.display());
    }
    let is_empty = || fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none());
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == ErrorKind::ResourceBusy && is_empty() => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {}", dir.display())),
    }
}
