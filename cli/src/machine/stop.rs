//! Stops the daemons of a cluster's folder.

use std::{fs, path::Path, time::Duration};

use super::{daemon::Daemon, hostnames};

/// The reason with which `gpun down` drains nodes. `gpun up` resumes the nodes that are drained with it.
pub const REASON: &str = "gpun down";

/// How long a daemon may take to exit after SIGTERM.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Stops the node daemons and then the controllers of the cluster in `dir`. Returns how many were running.
pub fn stop(dir: &Path) -> anyhow::Result<usize> {
    let stopped = end_daemons(&node_daemons(dir))? + end_daemons(&Daemon::controllers(dir))?;
    #[expect(
        clippy::let_underscore_must_use,
        reason = "only root can write `/etc/hosts`, so a cluster of another user has no names there to remove"
    )]
    let _ = hostnames::set(dir, &[]);
    Ok(stopped)
}

/// Signals all running daemons before it waits for any, and returns how many there were.
fn end_daemons(daemons: &[Daemon]) -> anyhow::Result<usize> {
    let signalled: Vec<_> = daemons.iter().filter_map(|daemon| Some((daemon, daemon.ask_to_end()?))).collect();
    for (daemon, pid) in &signalled {
        daemon.wait_end(*pid, EXIT_TIMEOUT)?;
    }
    Ok(signalled.len())
}

/// Returns the node daemons that have a pid file, whether or not they are running.
pub(crate) fn node_daemons(dir: &Path) -> Vec<Daemon> {
    let Ok(files) = fs::read_dir(dir.join("run")) else { return Vec::new() };
    let mut names = Vec::new();
    for file in files.flatten() {
        let Ok(file_name) = file.file_name().into_string() else { continue };
        if let Some(node) = file_name.strip_prefix("gpund-").and_then(|rest| rest.strip_suffix(".pid")) {
            names.push(node.to_owned());
        }
    }
    names.sort();
    names.iter().map(|name| Daemon::node(dir, name)).collect()
}
