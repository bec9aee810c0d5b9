//! Where the controllers of a cluster live on one machine, and where each daemon finds what it shows to others.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use gpun_core::settings::SettingsSource;

use crate::file::{self, gone_is_fine};

/// Below the cluster's folder: a folder for each controller but the first, by number.
const OTHERS: &str = "controllers";

/// Below the cluster's folder: the number of the controller that lives there, if it is not 1; 0 if none does any more.
pub const NUMBER_FILE: &str = "number";

/// Below the cluster's folder: see [`peers`].
const PEERS_FILE: &str = "peers";

/// Below the cluster's folder: see [`settings_base`]. The first line is [`REVISION_PREFIX`] and the revision.
const SETTINGS_BASE_FILE: &str = "gpunion.toml.base";
const REVISION_PREFIX: &str = "# revision ";

/// Below the folder of a machine that has joined a cluster, and has no controller: where controllers were then.
pub const JOINED_FILE: &str = "joined";

/// Below a controller's folder: the address that nodes and other controllers dial.
pub const LINK_FILE: &str = "link.addr";

/// Below a controller's folder: it is new, and the others have yet to take it in.
pub const JOINING_FILE: &str = "joining";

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

/// The number of the controller that lives in the cluster's own folder, if one does.
pub fn first_controller(cluster: &Path) -> Option<u64> {
    let number = fs::read_to_string(cluster.join(NUMBER_FILE)).ok().and_then(|text| text.trim().parse().ok());
    Some(number.unwrap_or(1)).filter(|number| *number > 0 && !cluster.join(JOINED_FILE).exists())
}

/// Sets that number.
///
/// # Errors
/// It can't be written.
pub fn set_first_controller(cluster: &Path, number: Option<u64>) -> io::Result<()> {
    file::replace(&cluster.join(NUMBER_FILE), format!("{}\n", number.unwrap_or(0)).as_bytes(), 0o644)
}

/// The folder of a controller of this machine. The first one's is the cluster's own, and 1 means that one whatever its number.
pub fn controller_dir(cluster: &Path, number: u64) -> PathBuf {
    let is_first = number <= 1 || first_controller(cluster) == Some(number);
    if is_first { cluster.to_owned() } else { cluster.join(OTHERS).join(number.to_string()) }
}

/// Where a controller of this machine was dialled when it last ran.
pub fn link_address(cluster: &Path, number: u64) -> Option<String> {
    let text = fs::read_to_string(controller_dir(cluster, number).join(LINK_FILE)).ok()?;
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}

/// True for a controller of this machine that the others have yet to take in.
pub fn is_joining(cluster: &Path, number: u64) -> bool {
    controller_dir(cluster, number).join(JOINING_FILE).exists()
}

/// The file that says that a controller other than the first has had a state. It lies outside of that controller's folder, which may
/// be a disk of its own.
pub fn started_mark(cluster: &Path, number: u64) -> PathBuf {
    controller_dir(cluster, number).with_extension("started")
}

/// The controllers of this machine besides the first, by number.
pub fn other_controllers(cluster: &Path) -> Vec<(u64, PathBuf)> {
    let entries = fs::read_dir(cluster.join(OTHERS)).into_iter().flatten().flatten();
    let numbered = entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())));
    let mut others: Vec<_> = numbered.filter(|(number, folder)| *number > 1 && folder.is_dir()).collect();
    others.sort();
    others
}

/// The numbers of all controllers of this machine; the first one's first.
pub fn controllers(cluster: &Path) -> Vec<u64> {
    let others = other_controllers(cluster).into_iter().map(|(number, _)| number);
    first_controller(cluster).into_iter().chain(others).collect()
}

/// Where the controllers of other machines are dialled, if the cluster has several.
pub fn peers(cluster: &Path) -> Vec<String> {
    fs::read_to_string(cluster.join(PEERS_FILE)).unwrap_or_default().lines().map(str::to_owned).collect()
}

/// Keeps that, unless it is what is kept.
///
/// # Errors
/// It can't be written.
pub fn set_peers(cluster: &Path, addresses: &[String]) -> io::Result<()> {
    if peers(cluster) == addresses {
        return Ok(());
    }
    file::replace(&cluster.join(PEERS_FILE), addresses.join("\n").as_bytes(), 0o644)
}

/// Returns the cluster's settings as they were when this machine's `gpunion.toml` last agreed with them.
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
    gone_is_fine(fs::remove_file(cluster.join(SETTINGS_BASE_FILE)))
}

/// True if another controller may answer when one does not.
pub fn has_several_controllers(cluster: &Path) -> bool {
    !other_controllers(cluster).is_empty() || !peers(cluster).is_empty()
}

/// Takes away a controller of this machine that has left the cluster and ended. The first one's database stays as `state/removed`.
/// A machine whose last controller it was is one that has joined, and gives up the cluster's key.
///
/// # Errors
/// The folder can't be changed.
pub fn retire_controller(cluster: &Path, number: u64) -> io::Result<()> {
    if first_controller(cluster) == Some(number) {
        set_first_controller(cluster, None)?;
        set_state_aside(cluster)?;
    } else {
        gone_is_fine(fs::remove_file(started_mark(cluster, number)))?;
        gone_is_fine(fs::remove_dir_all(controller_dir(cluster, number)))?;
    }
    let peers = peers(cluster);
    if controllers(cluster).is_empty() && !peers.is_empty() {
        file::replace(&cluster.join(JOINED_FILE), peers.join("\n").as_bytes(), 0o644)?;
        gone_is_fine(fs::remove_file(cluster.join(CLUSTER_KEY_FILE)))?;
    }
    Ok(())
}

/// Makes the folder of a new controller: the cluster's own if none lives there, or only the one that it `replaces`.
///
/// # Errors
/// The folder can't be changed.
pub fn prepare_controller(cluster: &Path, number: u64, replaces: Option<u64>) -> io::Result<()> {
    let first = first_controller(cluster);
    if first.is_none() || first == replaces {
        // Vacant meanwhile: neither number may start with the other's state.
        set_first_controller(cluster, None)?;
        set_state_aside(cluster)?;
        file::replace(&cluster.join(JOINING_FILE), b"", 0o644)?;
        set_first_controller(cluster, Some(number))?;
        return gone_is_fine(fs::remove_file(cluster.join(JOINED_FILE)));
    }
    let folder = controller_dir(cluster, number);
    fs::create_dir_all(&folder)?;
    file::replace(&folder.join(JOINING_FILE), b"", 0o644)?;
    replaces.map_or(Ok(()), |old| retire_controller(cluster, old))
}

/// Within `state`, which may be a disk of its own.
fn set_state_aside(cluster: &Path) -> io::Result<()> {
    let (database, aside) = (cluster.join("state/db"), cluster.join("state/removed"));
    if database.exists() {
        gone_is_fine(fs::remove_dir_all(&aside))?;
        fs::rename(database, aside)?;
    }
    gone_is_fine(fs::remove_file(cluster.join(JOINING_FILE)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controllers_are_found_by_number() {
        let dir = tempfile::tempdir().unwrap();
        assert!(other_controllers(dir.path()).is_empty());
        for name in ["3", "2", "x", "0", "102"] {
            std::fs::create_dir_all(dir.path().join(OTHERS).join(name)).unwrap();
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
