//! Implements `gpun controller backup` and `gpun controller restore`.
//!
//! A backup is a tar archive with the controller's database, the cluster's key and configuration, and a checksum for
//! each file. The checksums come last, so a truncated archive is recognised too. It has none of the depot's files.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{BufWriter, Read, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Component, Path, PathBuf},
};

use anyhow::{Context, bail, ensure};
use gpun_host::{
    file::ignore_not_found,
    folders::{self, CLUSTER_KEY_FILE, NUMBER_FILE, RESTORED_FILE, other_controllers},
};
use gpun_proto::{pb, quick::BlockingClient, trust::Authority};

use super::depot_state;
use crate::{
    cluster, controller,
    out::{Out, complain},
};

/// The name of the archive's last entry, which has a line with the BLAKE3 sum and the name of each other entry.
const CHECKSUMS_ENTRY: &str = "sums";

/// The files of the cluster's folder that are saved and restored, if they exist.
const CLUSTER_FILES: [&str; 3] = [cluster::CONFIG_FILE, "gpund.toml", CLUSTER_KEY_FILE];

/// A restored controller gets the number that follows the next multiple of this. Controllers that were added after the
/// backup may still be running, and must not mistake it for a member of their cluster.
const RESTORED_NUMBER_STEP: u64 = 100;

/// The name of the controller's state folder in the cluster's folder.
const STATE_FOLDER: &str = "state";

/// Neither a node, a user's folder nor a registry can send these files to the depot again.
const ONLY_IN_DEPOT: &str = "the checkpoints of sealed jobs that wait, and results that have not come home";

/// The contents of an archive, without its checksums.
struct ArchiveSize {
    files: usize,
    bytes: u64,
}

/// Writes a backup of the running cluster to the file `destination`, and returns the exit status.
pub(crate) fn save(destination: &Path, out: &mut Out) -> anyhow::Result<u8> {
    let dir = cluster::dir();
    let mut client = controller::connect().inspect_err(controller::hint)?;
    let is_leader_local = folders::peers(&dir).is_empty() && !dir.join(folders::JOINED_FILE).exists();
    // An error in fetching is kept until the partial copy has been removed.
    let (database_copy, copied) = if is_leader_local {
        (PathBuf::from(client.backup(&pb::BackupRequest {})?.folder), Ok(()))
    } else {
        ensure!(nix::unistd::geteuid().is_root(), "only root can make a backup: run the same command with `sudo`");
        ensure!(
            dir.join(CLUSTER_KEY_FILE).exists(),
            "a backup needs the cluster's key: make it on a controller's machine"
        );
        let folder = dir.join(format!("{STATE_FOLDER}/backup/fetched-{}", std::process::id()));
        let fetched = fetch_database(&mut client, &folder);
        (folder, fetched)
    };
    let packed = copied.and_then(|()| pack(&dir, &database_copy, destination));
    #[expect(clippy::let_underscore_must_use, reason = "a temporary file that stays does no harm")]
    let _ = fs::remove_dir_all(&database_copy);
    let destination = destination.display();
    let ArchiveSize { files, bytes } = packed.with_context(|| format!("cannot write {destination}"))?;
    out.line(&format!(
        "{destination} holds a backup of the cluster in {}: {files} files, {} MiB.",
        dir.display(),
        bytes >> 20
    ));
    match depot_state::protection(&dir) {
        Some(protection) => out.line(&format!("It holds none of the depot's files; {protection}.")),
        None => out.line(&format!(
            "It holds none of the depot's files. Only `store` in [depot] of gpunion.toml protects {ONLY_IN_DEPOT}."
        )),
    }
    Ok(0)
}

/// Copies the database of the leader, which may be on another machine, into `folder`.
fn fetch_database(client: &mut BlockingClient, folder: &Path) -> anyhow::Result<()> {
    #[expect(clippy::let_underscore_must_use, reason = "a temporary file that stays does no harm")]
    let _ = fs::remove_dir_all(folder);
    fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let mut result = Ok(());
    client.fetch_backup(|part| {
        if result.is_ok() {
            result = append_part(folder, &part);
        }
    })?;
    result
}

fn append_part(folder: &Path, part: &pb::BackupPart) -> anyhow::Result<()> {
    // Only the last component is used, so that a name from the network cannot lead out of `folder`.
    let name = Path::new(&part.name).file_name().context("the controller sent a file without a name")?;
    let mut file = fs::OpenOptions::new().create(true).append(true).open(folder.join(name))?;
    Ok(file.write_all(&part.bytes)?)
}

/// Writes the archive. It only appears at `destination` once it is complete.
fn pack(dir: &Path, database_copy: &Path, destination: &Path) -> anyhow::Result<ArchiveSize> {
    let partial = destination.with_extension("part");
    // An existing file may be readable by others, and the archive contains the cluster's key.
    #[expect(clippy::let_underscore_must_use, reason = "usually there is none")]
    let _ = fs::remove_file(&partial);
    let file = fs::OpenOptions::new().create_new(true).write(true).mode(0o600).open(&partial)?;
    let mut archive = tar::Builder::new(BufWriter::new(file));
    let entries = list_entries(dir, database_copy)?;
    let mut checksums = String::new();
    let mut bytes = 0;
    for (name, path) in &entries {
        let mut file = File::open(path)?;
        let mut hasher = blake3::Hasher::new();
        std::io::copy(&mut file, &mut hasher)?;
        checksums.push_str(&format!("{} {name}\n", hasher.finalize().to_hex()));
        bytes += file.metadata()?.len();
        archive.append_path_with_name(path, name)?;
    }
    let mut header = tar::Header::new_gnu();
    header.set_size(checksums.len() as u64);
    header.set_mode(0o600);
    archive.append_data(&mut header, CHECKSUMS_ENTRY, checksums.as_bytes())?;
    let mut file = archive.into_inner()?;
    file.flush()?;
    file.get_ref().sync_all()?;
    fs::rename(&partial, destination)?;
    Ok(ArchiveSize { files: entries.len(), bytes })
}

/// Returns the name in the archive and the path on disk of each file that is saved.
fn list_entries(dir: &Path, database_copy: &Path) -> anyhow::Result<Vec<(String, PathBuf)>> {
    let mut entries = Vec::new();
    for name in CLUSTER_FILES.into_iter().chain([NUMBER_FILE]) {
        let path = dir.join(name);
        if path.is_file() {
            entries.push((name.to_owned(), path));
        }
    }
    for entry in fs::read_dir(database_copy)? {
        let entry = entry?;
        entries.push((format!("{STATE_FOLDER}/db/{}", entry.file_name().to_string_lossy()), entry.path()));
    }
    Ok(entries)
}

/// Restores the backup in `archive` as a cluster with one controller, and returns the exit status.
///
/// The cluster's folder must not have a controller's state.
pub(crate) fn restore(archive: &Path, out: &mut Out) -> anyhow::Result<u8> {
    let dir = cluster::dir();
    check_has_no_state(&dir)?;
    fs::DirBuilder::new().recursive(true).mode(0o755).create(&dir)?;
    let staging = dir.join("restoring");
    #[expect(clippy::let_underscore_must_use, reason = "a temporary file that stays does no harm")]
    let _ = fs::remove_dir_all(&staging);
    fs::DirBuilder::new().mode(0o700).create(&staging)?;
    if let Err(error) = unpack(archive, &staging) {
        #[expect(clippy::let_underscore_must_use, reason = "a temporary file that stays does no harm")]
        let _ = fs::remove_dir_all(&staging);
        return Err(error.context(format!("{} is not a complete backup", archive.display())));
    }
    install_cluster_files(&staging, &dir)?;
    let highest = folders::first_controller(&staging).max(folders::first_controller(&dir)).unwrap_or(1);
    let number = (highest / RESTORED_NUMBER_STEP + 1).saturating_mul(RESTORED_NUMBER_STEP).saturating_add(1);
    folders::set_first_controller(&dir, Some(number))?;
    folders::set_peers(&dir, &[])?;
    for marker in [folders::JOINED_FILE, folders::JOINING_FILE] {
        ignore_not_found(fs::remove_file(dir.join(marker)))?;
    }
    // The database may be that of any member. This marker makes the controller start a cluster of one from it.
    File::create(staging.join(STATE_FOLDER).join(RESTORED_FILE))?.sync_all()?;
    // The state is moved last, because the cluster exists as soon as it is in place.
    fs::rename(staging.join(STATE_FOLDER), dir.join(STATE_FOLDER))?;
    fs::remove_dir_all(&staging)?;
    File::open(&dir)?.sync_all()?;
    out.line(&format!("The cluster has been restored in {}; start it with `gpun up`.", dir.display()));
    out.line(&format!(
        "It has one controller, number {number}. Stop all of the cluster's other controllers before you start it."
    ));
    out.line("Rights are as they were at the backup: repeat later bars, revocations and removals of machines.");
    out.line(&format!(
        "The backup has none of the depot's files. Workspaces, data and images are sent again. Unless the depot still \
         has its folder, or its `store` in [depot] of gpunion.toml, it lacks {ONLY_IN_DEPOT}."
    ));
    Ok(0)
}

fn check_has_no_state(dir: &Path) -> anyhow::Result<()> {
    let state = dir.join(STATE_FOLDER);
    ensure!(
        !state.exists(),
        "{} already holds a cluster's state: run `gpun down` and move {} away first",
        dir.display(),
        state.display()
    );
    if let Some((_, other)) = other_controllers(dir).first() {
        bail!(
            "{} belongs to another controller with a different state: run `gpun down` and move it away too",
            other.display()
        );
    }
    Ok(())
}

/// Moves the key and the settings of an unpacked backup into the cluster's folder.
///
/// Existing files of the same cluster are kept, because they are newer. Those of another cluster are renamed.
fn install_cluster_files(backup: &Path, dir: &Path) -> anyhow::Result<()> {
    let saved_key = Authority::read(&backup.join(CLUSTER_KEY_FILE)).ok();
    let current_key = Authority::read(&dir.join(CLUSTER_KEY_FILE)).ok();
    let is_same_cluster = match (&saved_key, &current_key) {
        (None, _) => true,
        (Some(_), None) => false,
        // A backup from before `gpun controller rekey` has a former key of the same cluster.
        (Some(saved), Some(current)) => current.public() == saved.public() || current.has_replaced(saved.public()),
    };
    for name in CLUSTER_FILES {
        if !backup.join(name).exists() {
            continue;
        }
        let path = dir.join(name);
        if path.exists() {
            // Settings in a folder without a cluster's key were written for this machine.
            let is_local_setting = current_key.is_none() && name != CLUSTER_KEY_FILE;
            if is_same_cluster || is_local_setting {
                continue;
            }
            let renamed = path.with_added_extension("before-restore");
            fs::rename(&path, &renamed)?;
            complain(&format!(
                "gpun controller: {name} belonged to another cluster, and was renamed to {}",
                renamed.display()
            ));
        }
        if name == cluster::CONFIG_FILE {
            // The file in a backup may be older than the settings in the backup's state.
            folders::forget_settings_base(dir)?;
        }
        fs::rename(backup.join(name), path)?;
    }
    Ok(())
}

/// Unpacks `archive` into `folder`, and verifies every file that its checksums list.
fn unpack(archive: &Path, folder: &Path) -> anyhow::Result<()> {
    let mut actual_sums = BTreeMap::new();
    let mut checksums = String::new();
    for entry in tar::Archive::new(File::open(archive)?).entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        if name == Path::new(CHECKSUMS_ENTRY) {
            entry.read_to_string(&mut checksums)?;
            continue;
        }
        if !name.components().all(|component| matches!(component, Component::Normal(_))) {
            bail!("the path {} points outside the backup", name.display());
        }
        let sum = extract(&mut entry, &folder.join(&name))?;
        actual_sums.insert(name.to_string_lossy().into_owned(), sum);
    }
    ensure!(!checksums.is_empty(), "it is truncated: the list of checksums is missing");
    for line in checksums.lines() {
        let (sum, name) = line.split_once(' ').context("its list of checksums is damaged")?;
        ensure!(actual_sums.get(name).is_some_and(|actual| actual == sum), "{name} is missing or damaged");
    }
    Ok(())
}

/// Writes an entry to a new file at `path`, and returns its checksum in hexadecimal.
fn extract(entry: &mut tar::Entry<'_, File>, path: &Path) -> anyhow::Result<String> {
    if let Some(parent) = path.parent() {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
    }
    let mode = entry.header().mode()? & 0o777;
    let mut file = fs::OpenOptions::new().create_new(true).write(true).mode(mode).open(path)?;
    let mut hasher = blake3::Hasher::new();
    let mut buffer = vec![0; 1 << 16];
    loop {
        let length = entry.read(&mut buffer)?;
        if length == 0 {
            break;
        }
        hasher.update(&buffer[..length]);
        file.write_all(&buffer[..length])?;
    }
    file.sync_all()?;
    Ok(hasher.finalize().to_hex().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_whole_or_refused() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("c");
        let copy = temp.path().join("copy");
        let file = temp.path().join("backup");
        for folder in [&dir, &copy] {
            fs::create_dir(folder).unwrap();
        }
        fs::write(dir.join(cluster::CONFIG_FILE), "[cluster]\n").unwrap();
        fs::write(copy.join("CURRENT"), "MANIFEST-000001\n").unwrap();
        fs::write(copy.join("000007.sst"), vec![7; 200_000]).unwrap();
        assert_eq!(pack(&dir, &copy, &file).unwrap().files, 3);
        let to = temp.path().join("to");
        fs::create_dir(&to).unwrap();
        unpack(&file, &to).unwrap();
        assert_eq!(fs::read(to.join("state/db/000007.sst")).unwrap(), vec![7; 200_000]);
        let whole = fs::read(&file).unwrap();
        for (damage, words) in [(vec![8; 1], "damaged"), (Vec::new(), "missing")] {
            let mut text = whole.clone();
            if damage.is_empty() {
                text.truncate(1024)
            } else {
                text[100_000] = damage[0]
            }
            fs::write(&file, &text).unwrap();
            let again = temp.path().join(words);
            fs::create_dir(&again).unwrap();
            assert!(format!("{:#}", unpack(&file, &again).unwrap_err()).contains(words));
        }
    }

    #[test]
    fn another_clusters_files_give_way_and_the_same_clusters_stay() {
        let temp = tempfile::tempdir().unwrap();
        let saved = Authority::open(&temp.path().join("saved")).unwrap();
        let other = Authority::open(&temp.path().join("other")).unwrap();
        let [_, later] = saved.steps_to_new_key().unwrap();
        let rows = [(Some(&other), &saved, "backup"), (Some(&later), &later, "here"), (None, &saved, "here")];
        for (row, (before, after, settings)) in rows.into_iter().enumerate() {
            let [backup, here] = [("backup", Some(&saved)), ("here", before)].map(|(name, key)| {
                let folder = temp.path().join(format!("{name}{row}"));
                fs::create_dir(&folder).unwrap();
                fs::write(folder.join(cluster::CONFIG_FILE), name).unwrap();
                key.inspect(|key| key.write(&folder.join(CLUSTER_KEY_FILE)).unwrap());
                folder
            });
            install_cluster_files(&backup, &here).unwrap();
            assert_eq!(Authority::read(&here.join(CLUSTER_KEY_FILE)).unwrap().public(), after.public(), "row {row}");
            assert_eq!(fs::read_to_string(here.join(cluster::CONFIG_FILE)).unwrap(), settings, "row {row}");
        }
    }
}
