//! Ends the daemons of a cluster's folder.

use std::{fs, path::Path, time::Duration};

use super::{daemon::Daemon, hostnames};

/// Why nodes are drained while the cluster stops; `gpun up` lends nodes with this reason again.
pub const REASON: &str = "gpun down";

/// How long a daemon may take to end.
pub(crate) const DAEMON_WAIT: Duration = Duration::from_secs(20);

/// Ends the daemons of the cluster in `dir`, and tells how many there were.
///
/// # Errors
/// One does not end in time.
pub fn stop(dir: &Path) -> anyhow::Result<usize> {
    let stopped = end_daemons(&node_daemons(dir))? + end_daemons(&Daemon::controllers(dir))?;
    // Without root's rights there are none.
    let _ = hostnames::set(dir, &[]);
    Ok(stopped)
}

/// Ends those that run, all at once, and tells how many there were.
fn end_daemons(daemons: &[Daemon]) -> anyhow::Result<usize> {
    let asked: Vec<_> = daemons.iter().filter_map(|daemon| Some((daemon, daemon.ask_to_end()?))).collect();
    for (daemon, pid) in &asked {
        daemon.wait_end(*pid, DAEMON_WAIT)?;
    }
    Ok(asked.len())
}

/// Daemons of nodes, running or not, by their pid files.
fn node_daemons(dir: &Path) -> Vec<Daemon> {
    let Ok(files) = fs::read_dir(dir.join("run")) else { return Vec::new() };
    let mut names: Vec<String> = files
        .flatten()
        .filter_map(|file| file.file_name().into_string().ok())
        .filter_map(|name| Some(name.strip_prefix("gpund-")?.strip_suffix(".pid")?.to_owned()))
        .collect();
    names.sort();
    names.iter().map(|name| Daemon::node(dir, name)).collect()
}
