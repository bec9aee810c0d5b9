//! `gpun leave` takes this machine out of the cluster that it has joined, and removes the cluster's folder.

use std::{fs, io::ErrorKind, path::Path, time::Duration};

use anyhow::{Context, bail, ensure};
use clap::Args;
use gpun_host::folders;
use gpun_proto::{core::command::Act, pb};

use crate::{
    catalog::examples,
    cluster, controller,
    machine::{
        daemon::{self, Daemon},
        eviction, handover, membership,
        nodefile::{self, Node},
        outbox, own_cluster, reach, service, stop,
    },
    out::{Out, complain},
};

/// Take this machine out of the cluster that it has joined.
///
/// Running jobs are saved first and continue elsewhere. Then the cluster's files are removed from this machine. A
/// machine that came with its lab returns to the lab's own cluster.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun leave", "return the machine to its lab"),
]))]
pub(crate) struct Options {
    /// Leave even if jobs were submitted here or cannot be saved, their results are not sent, or no controller answers
    #[arg(long)]
    force: bool,
}

impl Options {
    /// Passes on the result of a step. With `--force`, an error is only printed. `failure` says what went wrong.
    fn unless_forced(&self, failure: &str, result: anyhow::Result<()>) -> anyhow::Result<()> {
        match result {
            // The cluster takes nothing more from a machine that an operator has removed.
            Err(error) if membership::is_removed(&error) => Ok(()),
            Err(error) if self.force => {
                complain(&format!("gpun leave: {failure}: {error:#}"));
                Ok(())
            }
            result => result.with_context(|| format!("{failure} (use `gpun leave --force` to leave anyway)")),
        }
    }
}

/// How long `--force` waits for the jobs: the grace period, and half a minute to store their checkpoints.
const FORCED_TIMEOUT: Duration = Duration::from_secs(eviction::GRACE_S + 30);

/// How long a machine that an operator has removed waits for its jobs. The cluster takes none of their checkpoints.
const REMOVED_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let dir = cluster::dir();
    if own_cluster::finish_move(&dir)? {
        return own_cluster::start_again(&dir, &crate::command::catalog(), out).map(|()| 0);
    }
    check_may_leave(&dir)?;
    let nodes = nodefile::read(&dir, &gpun_proto::host_name())?;
    let next_job = check_cluster_lets_go(args, &dir, &nodes)?;
    // The jobs leave first: once the node is dismissed, the cluster refuses its messages.
    send_jobs_away(args, &dir, &nodes, out).context("the machine takes no jobs until `gpun resume`")?;
    for node in &nodes {
        let failure = if args.force {
            format!("cannot notify the controller, so an operator must run `gpun machines remove {}`", node.name)
        } else {
            "cannot notify the controller".to_owned()
        };
        args.unless_forced(&failure, dismiss_node(&dir, &node.name))?;
    }
    if service::exists(&dir) {
        args.unless_forced("cannot disable the service", service::disable())?;
    }
    {
        let _lock = daemon::wait_for_lock(&dir)?;
        stop::stop(&dir)?;
    }
    for node in &nodes {
        daemon::chore("clean", &dir, Some(&node.name))?;
    }
    // `remove_dir_all` would descend into a mount, and delete files that are not the cluster's.
    if let Some(inside) = own_cluster::mounts_below(&dir).first() {
        bail!("{} is still mounted: stop whatever is using it, then run `gpun leave --force`", inside.display());
    }
    if own_cluster::is_aside(&dir) {
        out.line("This machine has left the cluster.");
        own_cluster::restore(&dir, next_job)?;
        own_cluster::start_again(&dir, &crate::command::catalog(), out)?;
    } else {
        remove_folder(&dir)?;
        out.line("This machine has left the cluster, and the cluster's files have been removed.");
    }
    Ok(0)
}

/// Finds the reasons for a refusal that are known before any job is disturbed. Returns the cluster's next job id.
fn check_cluster_lets_go(args: &Options, dir: &Path, nodes: &[Node]) -> anyhow::Result<Option<u32>> {
    let patience = if args.force { Duration::ZERO } else { controller::QUERY_PATIENCE };
    let answered = controller::connect_to(dir, patience).and_then(|mut client| {
        let next_job = controller::show_cluster(&mut client)?.next_job;
        Ok((client, next_job))
    });
    let (mut client, next_job) = match answered {
        Ok(answered) => answered,
        Err(error) => return args.unless_forced("cannot ask the controller", Err(error.into())).map(|()| None),
    };
    for node in nodes {
        let desk = client.show_desk(&pb::ShowDeskRequest { machine: node.name.clone() }).unwrap_or_default();
        let failure =
            "leaving cancels the jobs in place, and cuts the others that were submitted here off from their folders";
        args.unless_forced(failure, handover::check_desk_is_done(dir, &desk))?;
    }
    Ok(Some(next_job))
}

fn check_may_leave(dir: &Path) -> anyhow::Result<()> {
    if let Some(number) = folders::controllers(dir).first()
        && !folders::peers(dir).is_empty()
    {
        bail!("this machine runs one of the cluster's controllers: run `gpun controller remove {number}` first");
    }
    ensure!(
        membership::controllers(dir)?.is_some(),
        "this machine has not joined a cluster in {}: to stop a cluster of its own, use `gpun down`",
        dir.display()
    );
    ensure!(nix::unistd::geteuid().is_root(), "only root can remove the cluster's files: run `sudo gpun leave`");
    Ok(())
}

/// Saves the running jobs so that they continue elsewhere, and checks that no job's results remain unsent.
fn send_jobs_away(args: &Options, dir: &Path, nodes: &[Node], out: &mut Out) -> anyhow::Result<()> {
    if nodes.iter().any(|node| Daemon::node(dir, &node.name).pid().is_some()) {
        let is_removed = reach::ask_briefly(dir, |client| {
            controller::show_cluster(client).is_err_and(|error| membership::is_removed(&error))
        });
        let timeout = match is_removed {
            Some(true) => REMOVED_TIMEOUT,
            _ if args.force => FORCED_TIMEOUT,
            _ => eviction::STORE_TIMEOUT,
        };
        let result = eviction::send_all_away("the machine is leaving the cluster", timeout, out);
        args.unless_forced("cannot move the jobs to other nodes", result)?;
    }
    let failure = if args.force { "results of jobs are lost" } else { "results of jobs would be lost" };
    for node in nodes {
        args.unless_forced(failure, outbox::check_empty(dir, &node.name))?;
    }
    Ok(())
}

/// Asks the controller to remove a node from the cluster's machines.
fn dismiss_node(dir: &Path, name: &str) -> anyhow::Result<()> {
    let mut client = controller::connect_to(dir, controller::QUERY_PATIENCE)?;
    membership::change(&mut client, &Act::Dismiss { name: name.to_owned() })
}

/// Removes `dir`. If that is a mount point, it is only emptied.
fn remove_folder(dir: &Path) -> anyhow::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == ErrorKind::ResourceBusy && is_empty_folder(dir) => Ok(()),
        result => result.with_context(|| format!("cannot remove {}", dir.display())),
    }
}

fn is_empty_folder(dir: &Path) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none())
}
