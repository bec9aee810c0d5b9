//! Where the controllers of a cluster live on one machine, and where each daemon finds what it shows to others.

use std::path::{Path, PathBuf};

/// Below the cluster's folder: a folder for each controller but the first, by number.
const OTHERS: &str = "controllers";

/// Most controllers of a cluster.
pub const CONTROLLERS_MAX: u64 = 7;

/// Below a controller's `state`: it came out of a backup, and the controller it was taken of may still be elsewhere.
pub const RESTORED_FILE: &str = "restored";

/// Below the cluster's folder, where controllers are: the cluster's own key ([`crate::trust::Authority`]).
pub const CLUSTER_KEY_FILE: &str = "cluster.key";

/// Below the cluster's folder: the public half of that key, for everybody to read.
pub const CLUSTER_PUBLIC_FILE: &str = "cluster.pub";

/// Below a node's folder: what it shows to others ([`crate::trust::Badge`]).
pub const BADGE_FILE: &str = "badge";

/// In a node's folder: what `gpun doctor --gpu` has found.
pub const GPU_PROOF_FILE: &str = "gpu-proof.json";

/// Where an upgrade keeps the `gpun` of that size which it replaces, for saved jobs whose `srun` it is. `packaging/preinst` writes
/// there too.
pub fn earlier_gpun(cluster: &Path, size: u64) -> PathBuf {
    cluster.join(format!("earlier/gpun-{size}"))
}

/// The folder of a controller. The first one's is the cluster's own.
pub fn controller_dir(cluster: &Path, number: u64) -> PathBuf {
    if number <= 1 { cluster.to_owned() } else { cluster.join(OTHERS).join(number.to_string()) }
}

/// The file that says that a controller other than the first has had a state. It lies outside of that controller's folder, which may
/// be a disk of its own.
pub fn started_mark(cluster: &Path, number: u64) -> PathBuf {
    controller_dir(cluster, number).with_extension("started")
}

/// The controllers of this machine besides the first, by number.
pub fn other_controllers(cluster: &Path) -> Vec<(u64, PathBuf)> {
    let numbers = 2..=CONTROLLERS_MAX;
    let folders = numbers.map(|number| (number, controller_dir(cluster, number)));
    // Most clusters have none.
    if cluster.join(OTHERS).is_dir() { folders.filter(|(_, folder)| folder.is_dir()).collect() } else { Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controllers_are_found_by_number() {
        let dir = tempfile::tempdir().unwrap();
        assert!(other_controllers(dir.path()).is_empty());
        for name in ["3", "2", "x", "99"] {
            std::fs::create_dir_all(dir.path().join(OTHERS).join(name)).unwrap();
        }
        let found: Vec<u64> = other_controllers(dir.path()).into_iter().map(|(number, _)| number).collect();
        assert_eq!(found, [2, 3]);
        assert_eq!(controller_dir(dir.path(), 1), dir.path());
    }
}
