//! Keeps a job's view of a vault that is a folder the same as the daemon's.
//!
//! A job is saved in its supervisor's mount namespace. A file system that is mounted on the vault later appears there
//! only if the machine's mounts are shared. Otherwise checkpoints would land below it, where no restore finds them.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use gpund_sys::raw;

use super::Vault;

impl Vault {
    /// Mounts the folder that the daemon of the node in `node_dir` sees on the vault, if this process sees another.
    /// Does nothing while no daemon runs.
    pub fn follow_daemon(&self, node_dir: &Path) -> io::Result<()> {
        let (Some(folder), Some(daemon)) = (self.backend.folder(), Daemon::find(node_dir)) else { return Ok(()) };
        let folder = fs::canonicalize(folder)?;
        let ours = fs::metadata(&folder)?;
        let seen_by_daemon = daemon.root.join(folder.strip_prefix("/").unwrap_or(&folder));
        if fs::metadata(seen_by_daemon).is_ok_and(|theirs| is_same_file(&ours, &theirs)) || !daemon.root.exists() {
            return Ok(());
        }
        raw::mount_from(&daemon.mounts, &folder).map_err(|error| {
            let why = "a file system was mounted or unmounted at the vault after the job started";
            io::Error::other(format!("{why}, and the job cannot use the new vault: {error}"))
        })
    }
}

/// The node's running daemon.
struct Daemon {
    /// The path `/proc/PID/root` of the daemon.
    root: PathBuf,
    /// The daemon's mount namespace.
    mounts: File,
}

impl Daemon {
    fn find(node_dir: &Path) -> Option<Self> {
        let pid: u32 = fs::read_to_string(node_dir.join("gpund.pid")).ok()?.trim().parse().ok()?;
        let process = PathBuf::from(format!("/proc/{pid}"));
        let mounts = File::open(process.join("ns/mnt")).ok()?;
        // After a crash the pid may be any process's, also a job's. Only the daemon has the lock file open.
        let lock_file = fs::canonicalize(node_dir.join("gpund.lock")).ok()?;
        let lock = fs::metadata(&lock_file).ok()?;
        let is_lock = |link: &Path| {
            // The name is compared first, because another open file may be on a server that does not answer.
            fs::read_link(link).is_ok_and(|target| target.file_name() == lock_file.file_name())
                && fs::metadata(link).is_ok_and(|file| is_same_file(&file, &lock))
        };
        let has_lock = fs::read_dir(process.join("fd")).ok()?.flatten().any(|link| is_lock(&link.path()));
        let is_root = fs::metadata(&process).ok()?.uid() == 0;
        (has_lock && is_root).then(|| Self { root: process.join("root"), mounts })
    }
}

fn is_same_file(first: &Metadata, second: &Metadata) -> bool {
    first.dev() == second.dev() && first.ino() == second.ino()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    use gpund_sys::{Linux, Sys};

    use super::*;
    use crate::vault::VaultLocation;

    #[test]
    fn a_saver_follows_only_the_daemon_to_a_file_system_on_the_vault() {
        if !nix::unistd::geteuid().is_root() {
            return;
        }
        for (open_file, is_followed) in [("gpund.lock", true), ("other", false)] {
            let dir = tempfile::tempdir().unwrap();
            let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
            fs::write(dir.path().join("gpund.lock"), "").unwrap();
            let script =
                "exec 3>$0 && mount -t tmpfs tmpfs vault && touch vault/new && echo $$ >gpund.pid && echo && cat";
            let mut command = Command::new("unshare");
            command.args(["--mount", "sh", "-c", script, open_file]).current_dir(dir.path());
            let mut daemon = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            assert_eq!(BufReader::new(daemon.stdout.take().unwrap()).read_line(&mut String::new()).unwrap(), 1);
            let sees_new_vault = || {
                Linux.private_mounts().unwrap();
                vault.follow_daemon(dir.path()).unwrap();
                dir.path().join("vault/new").exists()
            };
            assert_eq!(std::thread::scope(|scope| scope.spawn(sees_new_vault).join().unwrap()), is_followed);
            daemon.wait().unwrap();
        }
    }
}
