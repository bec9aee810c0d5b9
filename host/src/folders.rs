//! The layout of a cluster's folder on one machine: the folders of its controllers, and the files with keys and
//! addresses.
//!
//! The machine's *first* controller lives in the cluster's folder itself, and each other one in `controllers/NUMBER`. A
//! machine without a controller has the file [`JOINED_FILE`] instead.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use gpun_core::settings::SettingsSource;

use crate::file::{self, ignore_not_found};

/// In the cluster's folder: holds a folder for each controller except the first, named by its number.
const OTHER_CONTROLLERS_DIR: &str = "controllers";

/// In the cluster's folder: the number of the first controller. A missing file means 1, and 0 means that this machine
/// has no first controller.
pub const NUMBER_FILE: &str = "number";

/// In the cluster's folder: see [`peers`].
const PEERS_FILE: &str = "peers";

/// In the cluster's folder: see [`settings_base`]. The first line is [`REVISION_PREFIX`] and the revision.
const SETTINGS_BASE_FILE: &str = "gpunion.toml.base";
const REVISION_PREFIX: &str = "# revision ";

/// In the cluster's folder of a machine without a controller: the controllers' addresses at the time when it joined.
pub const JOINED_FILE: &str = "joined";

/// In a controller's folder: the address that nodes and other controllers dial.
pub const LINK_FILE: &str = "link.addr";

/// In a controller's folder: marks a new controller that the others have not added yet.
pub const JOINING_FILE: &str = "joining";

/// Most controllers of a cluster.
pub const CONTROLLERS_MAX: u64 = 7;

/// In a controller's `state` folder: marks a state restored from a backup, whose original controller may still exist.
/// The next start makes it a cluster of one, skips the job numbers that may have been used since, and removes the mark.
pub const RESTORED_FILE: &str = "restored";

/// In the cluster's folder of a machine with controllers: the cluster's secret key (`gpun_proto::trust::Authority`).
pub const CLUSTER_KEY_FILE: &str = "cluster.key";

/// In the cluster's folder: the public half of that key, readable by everybody.
pub const CLUSTER_PUBLIC_FILE: &str = "cluster.pub";

/// In a node's folder: its key and certificate (`gpun_proto::trust::Credential`).
pub const CREDENTIAL_FILE: &str = "badge";
/// The owner's policy, in a node's folder.
pub const POLICY_FILE: &str = "policy";

/// In a node's folder: the results of `gpun doctor --gpu`.
pub const GPU_PROOF_FILE: &str = "gpu-proof.json";

/// A copy of `gpun` in a cluster's `bin`, if `gpun` itself is a link there. In an image, that link leads nowhere.
pub const GPUN_COPY: &str = ".gpun-copy";

/// In a cluster's `bin`: the login shell of people who have a key instead of a shell account (ADR 0056).
pub const KEY_SHELL: &str = "gpun-shell";
/// The group of these people.
pub const KEY_GROUP: &str = "gpunion-keys";

/// Returns where an upgrade keeps the replaced `gpun` program of this size. Saved jobs that run it as `srun` need it to
/// be restored. `packaging/preinst` writes there too.
pub fn earlier_gpun(cluster: &Path, size: u64) -> PathBuf {
    cluster.join(format!("earlier/gpun-{size}"))
}

/// Returns the number of the controller that lives in the cluster's own folder, if one does.
pub fn first_controller(cluster: &Path) -> Option<u64> {
    let number = fs::read_to_string(cluster.join(NUMBER_FILE)).ok().and_then(|text| text.trim().parse().ok());
    let number = number.unwrap_or(1);
    if number == 0 || cluster.join(JOINED_FILE).exists() { None } else { Some(number) }
}

/// Sets the number that [`first_controller`] returns.
pub fn set_first_controller(cluster: &Path, number: Option<u64>) -> io::Result<()> {
    file::replace(&cluster.join(NUMBER_FILE), format!("{}\n", number.unwrap_or(0)).as_bytes(), 0o644)
}

/// Returns the folder of one of this machine's controllers. The number 1 always means the first, whatever its real
/// number.
pub fn controller_dir(cluster: &Path, number: u64) -> PathBuf {
    let is_first = number <= 1 || first_controller(cluster) == Some(number);
    if is_first { cluster.to_owned() } else { cluster.join(OTHER_CONTROLLERS_DIR).join(number.to_string()) }
}

/// Returns the address at which one of this machine's controllers listened when it last ran.
pub fn link_address(cluster: &Path, number: u64) -> Option<String> {
    let text = fs::read_to_string(controller_dir(cluster, number).join(LINK_FILE)).ok()?;
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}

/// Returns whether one of this machine's controllers has not been added by the others yet.
pub fn is_joining(cluster: &Path, number: u64) -> bool {
    controller_dir(cluster, number).join(JOINING_FILE).exists()
}

/// Returns the file which records that a controller other than the first has had a state. It is outside that
/// controller's folder, which may be a disk of its own.
///
/// A controller that finds the mark but no state refuses to start, because it has forgotten its votes.
pub fn started_mark(cluster: &Path, number: u64) -> PathBuf {
    controller_dir(cluster, number).with_extension("started")
}

/// Returns the numbers and folders of this machine's controllers other than the first, sorted by number.
pub fn other_controllers(cluster: &Path) -> Vec<(u64, PathBuf)> {
    let entries = fs::read_dir(cluster.join(OTHER_CONTROLLERS_DIR)).into_iter().flatten().flatten();
    let numbered = entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())));
    let mut others: Vec<_> = numbered.filter(|(number, folder)| *number > 1 && folder.is_dir()).collect();
    others.sort();
    others
}

/// Returns the numbers of all of this machine's controllers, beginning with the first.
pub fn controllers(cluster: &Path) -> Vec<u64> {
    let others = other_controllers(cluster).into_iter().map(|(number, _)| number);
    first_controller(cluster).into_iter().chain(others).collect()
}

/// Returns the addresses of the controllers on other machines.
pub fn peers(cluster: &Path) -> Vec<String> {
    fs::read_to_string(cluster.join(PEERS_FILE)).unwrap_or_default().lines().map(str::to_owned).collect()
}

/// Sets the addresses that [`peers`] returns. The file is written only if they have changed.
pub fn set_peers(cluster: &Path, addresses: &[String]) -> io::Result<()> {
    if peers(cluster) == addresses {
        return Ok(());
    }
    file::replace(&cluster.join(PEERS_FILE), addresses.join("\n").as_bytes(), 0o644)
}

/// Returns the cluster's settings as they were when this machine's `gpunion.toml` last agreed with them.
///
/// It shows whether the file was edited since then, so that an outdated file does not undo other machines' changes.
pub fn settings_base(cluster: &Path) -> Option<SettingsSource> {
    let kept = fs::read_to_string(cluster.join(SETTINGS_BASE_FILE)).ok()?;
    let (revision, text) = kept.strip_prefix(REVISION_PREFIX)?.split_once('\n')?;
    Some(SettingsSource { revision: revision.parse().ok()?, text: text.to_owned() })
}

/// Sets what [`settings_base`] returns.
pub fn set_settings_base(cluster: &Path, base: &SettingsSource) -> io::Result<()> {
    let kept = format!("{REVISION_PREFIX}{}\n{}", base.revision, base.text);
    file::replace(&cluster.join(SETTINGS_BASE_FILE), kept.as_bytes(), 0o644)
}

/// Removes the base, when `gpunion.toml` is replaced by a file of unknown age.
pub fn forget_settings_base(cluster: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(cluster.join(SETTINGS_BASE_FILE)))
}

/// Returns whether the cluster has another controller that may answer when one does not.
pub fn has_several_controllers(cluster: &Path) -> bool {
    !other_controllers(cluster).is_empty() || !peers(cluster).is_empty()
}

/// Removes the files of a controller that has left the cluster and exited. The first controller's database is kept as
/// `state/removed`.
///
/// If it was the machine's last controller, the machine becomes one that has merely joined, and loses the cluster's
/// key.
pub fn retire_controller(cluster: &Path, number: u64) -> io::Result<()> {
    if first_controller(cluster) == Some(number) {
        set_first_controller(cluster, None)?;
        set_state_aside(cluster)?;
    } else {
        ignore_not_found(fs::remove_file(started_mark(cluster, number)))?;
        ignore_not_found(fs::remove_dir_all(controller_dir(cluster, number)))?;
    }
    let peers = peers(cluster);
    if controllers(cluster).is_empty() && !peers.is_empty() {
        file::replace(&cluster.join(JOINED_FILE), peers.join("\n").as_bytes(), 0o644)?;
        ignore_not_found(fs::remove_file(cluster.join(CLUSTER_KEY_FILE)))?;
    }
    Ok(())
}

/// Prepares the folder of a new controller, and retires the one that it `replaces`. It gets the cluster's own folder if
/// that is vacant or belongs to the replaced controller.
pub fn prepare_controller(cluster: &Path, number: u64, replaces: Option<u64>) -> io::Result<()> {
    let first = first_controller(cluster);
    if first.is_none() || first == replaces {
        // The folder is marked as vacant meanwhile, so that neither controller can start with the other's state.
        set_first_controller(cluster, None)?;
        set_state_aside(cluster)?;
        file::replace(&cluster.join(JOINING_FILE), b"", 0o644)?;
        set_first_controller(cluster, Some(number))?;
        return ignore_not_found(fs::remove_file(cluster.join(JOINED_FILE)));
    }
    let folder = controller_dir(cluster, number);
    fs::create_dir_all(&folder)?;
    file::replace(&folder.join(JOINING_FILE), b"", 0o644)?;
    if let Some(replaced) = replaces {
        retire_controller(cluster, replaced)?;
    }
    Ok(())
}

/// Moves the first controller's database aside. It stays within `state`, which may be a disk of its own.
fn set_state_aside(cluster: &Path) -> io::Result<()> {
    let database = cluster.join("state/db");
    let aside = cluster.join("state/removed");
    if database.exists() {
        ignore_not_found(fs::remove_dir_all(&aside))?;
        fs::rename(database, aside)?;
    }
    ignore_not_found(fs::remove_file(cluster.join(JOINING_FILE)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controllers_are_found_by_number() {
        let dir = tempfile::tempdir().unwrap();
        assert!(other_controllers(dir.path()).is_empty());
        for name in ["3", "2", "x", "0", "102"] {
            std::fs::create_dir_all(dir.path().join(OTHER_CONTROLLERS_DIR).join(name)).unwrap();
        }
        let found: Vec<u64> = other_controllers(dir.path()).into_iter().map(|(number, _)| number).collect();
        assert_eq!(found, [2, 3, 102]);
        assert_eq!(controller_dir(dir.path(), 1), dir.path());
    }

    #[test]
    fn controllers_are_replaced_in_place_until_the_machine_has_none() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        fs::create_dir_all(dir.join("state/db")).unwrap();
        fs::write(dir.join(CLUSTER_KEY_FILE), "").unwrap();
        assert!(!has_several_controllers(dir));
        prepare_controller(dir, 2, None).unwrap();
        prepare_controller(dir, 3, Some(1)).unwrap();
        prepare_controller(dir, 4, Some(2)).unwrap();
        assert_eq!(controllers(dir), [3, 4]);
        assert_eq!(controller_dir(dir, 3), dir);
        assert!(is_joining(dir, 3) && is_joining(dir, 4));
        assert!(dir.join("state/removed").exists() && !dir.join("state/db").exists());

        set_peers(dir, &["10.0.0.6:6817".to_owned()]).unwrap();
        retire_controller(dir, 3).unwrap();
        assert_eq!(controllers(dir), [4]);
        assert!(dir.join(CLUSTER_KEY_FILE).exists());
        retire_controller(dir, 4).unwrap();
        assert_eq!(fs::read_to_string(dir.join(JOINED_FILE)).unwrap(), "10.0.0.6:6817");
        assert!(controllers(dir).is_empty() && !dir.join(CLUSTER_KEY_FILE).exists());
        prepare_controller(dir, 5, None).unwrap();
        assert_eq!((controllers(dir), controller_dir(dir, 5)), (vec![5], dir.to_owned()));
    }
}
