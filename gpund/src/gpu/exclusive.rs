//! Keeps two clusters on one machine from giving away the same GPU.
//!
//! Each node's daemon holds a shared lock on a file for each GPU that it offers. The file names the cluster's folder.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::NodeGpus;
use super::offer::has_running_jobs;

/// The folder of the locks, below the driver's root.
const FOLDER: &str = "run/gpunion-gpus";

impl NodeGpus {
    /// Reserves the GPUs for the cluster in `cluster_dir`, for as long as the returned files are open.
    ///
    /// # Errors
    /// Fails if another cluster offers one, unless this node has jobs to look after.
    pub fn reserve(&self, cluster_dir: &Path) -> io::Result<Vec<File>> {
        let folder = self.found.root.join(FOLDER);
        let mut locks = Vec::new();
        for unit in self.found.units.iter().filter(|unit| !unit.is_left_out) {
            match lock(&folder, &unit.uuid, cluster_dir) {
                Ok(file) => locks.push(file),
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy && !has_running_jobs(&self.node_dir) => {
                    return Err(error);
                }
                Err(error) => tracing::warn!(%error, gpu = unit.uuid, "cannot reserve a GPU for this cluster"),
            }
        }
        Ok(locks)
    }
}

fn lock(folder: &Path, uuid: &str, cluster_dir: &Path) -> io::Result<File> {
    fs::create_dir_all(folder)?;
    let open = |name: &str| OpenOptions::new().create(true).append(true).mode(0o600).open(folder.join(name));
    // A file lock cannot become a shared one atomically, so daemons take turns.
    let turn = open("turn")?;
    turn.lock()?;
    let mut file = open(uuid)?;
    let own = cluster_dir.as_os_str().as_bytes();
    match file.try_lock() {
        Ok(()) => {
            file.set_len(0)?;
            file.write_all(own)?;
        }
        Err(TryLockError::Error(error)) => return Err(error),
        Err(TryLockError::WouldBlock) => {
            let holder = fs::read(folder.join(uuid))?;
            if holder != own {
                let other = String::from_utf8_lossy(&holder);
                let message = format!(
                    "the cluster in {other} already offers this machine's GPU {uuid}, and two clusters would give it to \
                     two jobs: leave or stop that one first, or set `find_gpus = false` in this one's gpund.toml"
                );
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, message));
            }
        }
    }
    file.lock_shared()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_belongs_to_one_cluster_until_its_last_node_has_stopped() {
        let folder = tempfile::tempdir().unwrap();
        let lock = |uuid, cluster| lock(folder.path(), uuid, Path::new(cluster));
        let nodes = [lock("GPU-1", "/lab").unwrap(), lock("GPU-1", "/lab").unwrap()];
        assert!(lock("GPU-1", "/campus").unwrap_err().to_string().contains("the cluster in /lab already"));
        lock("GPU-2", "/campus").unwrap();
        drop(nodes);
        let _campus = lock("GPU-1", "/campus").unwrap();
        assert!(lock("GPU-1", "/lab").unwrap_err().to_string().contains("/campus"));
    }
}
