//! `gpun controller backup` and `restore`: all that a cluster knows, in one file with a sum of each part.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{BufWriter, Read, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Component, Path, PathBuf},
};

use anyhow::{Context, bail, ensure};
use gpun_proto::{
    file::gone_is_fine,
    folders::{self, CLUSTER_KEY_FILE, NUMBER_FILE, RESTORED_FILE, other_controllers},
    pb,
    quick::Quick,
    trust::Authority,
};

use crate::{
    cluster, controller,
    out::{Out, complain},
};

/// The last entry: a line for each other one, its sum and its name.
const SUMS: &str = "sums";

/// What of the cluster's folder goes along, where it is there.
const FILES: [&str; 3] = [cluster::CONFIG_FILE, "gpund.toml", CLUSTER_KEY_FILE];

/// A restored controller's number is the next after a multiple of this. Controllers that the backup does not know may still run, and
/// must not take it for one of theirs.
const NUMBERS_APART: u64 = 100;

/// The database, below the cluster's folder.
const STATE: &str = "state";

/// Writes a backup of the running cluster.
///
/// # Errors
/// The controller can't be reached or the file can't be written.
pub fn save(to: &Path, out: &mut Out) -> anyhow::Result<u8> {
    let dir = cluster::dir();
    let mut quick = controller::connect().inspect_err(controller::hint)?;
    let is_here = folders::peers(&dir).is_empty() && !dir.join(folders::JOINED_FILE).exists();
    let (folder, copied) = if is_here {
        (PathBuf::from(quick.backup(&pb::BackupRequest {})?.folder), Ok(()))
    } else {
        ensure!(
            dir.join(CLUSTER_KEY_FILE).exists(),
            "a backup needs the cluster's key: make it on a controller's machine"
        );
        let folder = dir.join(format!("{STATE}/backup/fetched-{}", std::process::id()));
        let fetched = fetch(&mut quick, &folder);
        (folder, fetched)
    };
    let written = copied.and_then(|()| pack(&dir, &folder, to));
    let _ = fs::remove_dir_all(&folder);
    let (parts, bytes) = written.with_context(|| format!("cannot write {}", to.display()))?;
    out.line(&format!("{} has the cluster in {}: {parts} files, {} MiB.", to.display(), dir.display(), bytes >> 20));
    Ok(0)
}

/// Copies the state of a leader that may be on another machine into a folder.
fn fetch(quick: &mut Quick, folder: &Path) -> anyhow::Result<()> {
    let _ = fs::remove_dir_all(folder);
    fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let keep = |part: pb::BackupPart| {
        let name = Path::new(&part.name).file_name().context("the controller sends a file without a name")?;
        Ok(fs::OpenOptions::new().create(true).append(true).open(folder.join(name))?.write_all(&part.bytes)?)
    };
    let mut kept = Ok(());
    quick.fetch_backup(|part| {
        if kept.is_ok() {
            kept = keep(part);
        }
    })?;
    kept
}

fn pack(dir: &Path, folder: &Path, to: &Path) -> anyhow::Result<(usize, u64)> {
    let new = to.with_extension("part");
    // One that is there may be open to others, and the key goes in.
    let _ = fs::remove_file(&new);
    let file = fs::OpenOptions::new().create_new(true).write(true).mode(0o600).open(&new)?;
    let mut archive = tar::Builder::new(BufWriter::new(file));
    let mut parts: Vec<(String, PathBuf)> = FILES
        .iter()
        .chain([&NUMBER_FILE])
        .map(|name| ((*name).to_owned(), dir.join(name)))
        .filter(|(_, path)| path.is_file())
        .collect();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        parts.push((format!("{STATE}/db/{}", entry.file_name().to_string_lossy()), entry.path()));
    }
    let (mut sums, mut bytes) = (String::new(), 0);
    for (name, path) in &parts {
        let mut file = File::open(path)?;
        let mut hasher = blake3::Hasher::new();
        std::io::copy(&mut file, &mut hasher)?;
        sums.push_str(&format!("{} {name}\n", hasher.finalize().to_hex()));
        bytes += file.metadata()?.len();
        archive.append_path_with_name(path, name)?;
    }
    let mut head = tar::Header::new_gnu();
    head.set_size(sums.len() as u64);
    head.set_mode(0o600);
    archive.append_data(&mut head, SUMS, sums.as_bytes())?;
    let mut file = archive.into_inner()?;
    file.flush()?;
    file.get_ref().sync_all()?;
    fs::rename(&new, to)?;
    Ok((parts.len(), bytes))
}

/// Puts a backup into the cluster's folder, which has no state yet.
///
/// # Errors
/// The file is damaged, or the folder has a state.
pub fn restore(from: &Path, out: &mut Out) -> anyhow::Result<u8> {
    let dir = cluster::dir();
    let state = dir.join(STATE);
    ensure!(
        !state.exists(),
        "{} has a state already: `gpun down`, and move {} away first",
        dir.display(),
        state.display()
    );
    if let Some((_, other)) = other_controllers(&dir).first() {
        bail!(
            "{} is of another controller, which knows another state: `gpun down`, and move it away too",
            other.display()
        );
    }
    fs::DirBuilder::new().recursive(true).mode(0o755).create(&dir)?;
    let aside = dir.join("restoring");
    let _ = fs::remove_dir_all(&aside);
    fs::DirBuilder::new().mode(0o700).create(&aside)?;
    let unpacked = unpack(from, &aside).with_context(|| format!("{} is not a complete backup", from.display()));
    if let Err(error) = unpacked {
        let _ = fs::remove_dir_all(&aside);
        return Err(error);
    }
    put_files(&aside, &dir)?;
    let highest = folders::first_controller(&aside).max(folders::first_controller(&dir)).unwrap_or(1);
    let number = (highest / NUMBERS_APART + 1).saturating_mul(NUMBERS_APART).saturating_add(1);
    folders::set_first_controller(&dir, Some(number))?;
    folders::set_peers(&dir, &[])?;
    for mark in [folders::JOINED_FILE, folders::JOINING_FILE] {
        gone_is_fine(fs::remove_file(dir.join(mark)))?;
    }
    // The copy may be of any controller, and begins a cluster of one.
    File::create(aside.join(STATE).join(RESTORED_FILE))?.sync_all()?;
    // Last: with it the cluster is there.
    fs::rename(aside.join(STATE), &state)?;
    fs::remove_dir_all(&aside)?;
    File::open(&dir)?.sync_all()?;
    out.line(&format!("The cluster is in {} again; `gpun up` starts it.", dir.display()));
    out.line(&format!(
        "It has one controller, number {number}. Stop all others that the cluster has had before you start it."
    ));
    Ok(0)
}

/// Puts the key and the settings of a backup in place. Those that are there stay if they are the same cluster's: they are newer.
fn put_files(backup: &Path, dir: &Path) -> anyhow::Result<()> {
    let key = |folder: &Path| Authority::read(&folder.join(CLUSTER_KEY_FILE)).ok();
    let is_same = key(backup).is_none_or(|saved| {
        key(dir).is_some_and(|here| here.public() == saved.public() || here.has_replaced(saved.public()))
    });
    let had_key = key(dir).is_some();
    for name in FILES.iter().filter(|name| backup.join(name).exists()) {
        let path = dir.join(name);
        if path.exists() {
            // Without a cluster here, settings were written for this machine.
            if is_same || (!had_key && *name != CLUSTER_KEY_FILE) {
                continue;
            }
            let kept = path.with_added_extension("before-restore");
            fs::rename(&path, &kept)?;
            complain(&format!("gpun controller: {name} was another cluster's, and is {} now", kept.display()));
        }
        if *name == cluster::CONFIG_FILE {
            // The file in a backup may be older than the settings in its state.
            folders::forget_settings_base(dir)?;
        }
        fs::rename(backup.join(name), path)?;
    }
    Ok(())
}

/// Unpacks an archive and compares all sums.
fn unpack(from: &Path, to: &Path) -> anyhow::Result<()> {
    let (mut found, mut sums) = (BTreeMap::new(), String::new());
    for entry in tar::Archive::new(File::open(from)?).entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        if name == Path::new(SUMS) {
            entry.read_to_string(&mut sums)?;
            continue;
        }
        if !name.components().all(|part| matches!(part, Component::Normal(_))) {
            bail!("{} leads out of it", name.display());
        }
        let path = to.join(&name);
        if let Some(parent) = path.parent() {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
        }
        let mut file =
            fs::OpenOptions::new().create_new(true).write(true).mode(entry.header().mode()? & 0o777).open(&path)?;
        let mut hasher = blake3::Hasher::new();
        let mut buffer = vec![0; 1 << 16];
        loop {
            let count = entry.read(&mut buffer)?;
            let Some(read) = buffer.get(..count).filter(|read| !read.is_empty()) else { break };
            hasher.update(read);
            file.write_all(read)?;
        }
        file.sync_all()?;
        found.insert(name.to_string_lossy().into_owned(), hasher.finalize().to_hex().to_string());
    }
    ensure!(!sums.is_empty(), "its end is missing");
    for line in sums.lines() {
        let (sum, name) = line.split_once(' ').context("its list of sums is damaged")?;
        ensure!(found.get(name).is_some_and(|found| found == sum), "{name} is missing or damaged");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_whole_or_refused() {
        let temp = tempfile::tempdir().unwrap();
        let (dir, copy, file) = (temp.path().join("c"), temp.path().join("copy"), temp.path().join("backup"));
        for folder in [&dir, &copy] {
            fs::create_dir(folder).unwrap();
        }
        fs::write(dir.join(cluster::CONFIG_FILE), "[cluster]\n").unwrap();
        fs::write(copy.join("CURRENT"), "MANIFEST-000001\n").unwrap();
        fs::write(copy.join("000007.sst"), vec![7; 200_000]).unwrap();
        assert_eq!(pack(&dir, &copy, &file).unwrap().0, 3);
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
        let (other, [_, later]) =
            (Authority::open(&temp.path().join("other")).unwrap(), saved.steps_to_new_key().unwrap());
        let rows = [(Some(&other), &saved, "backup"), (Some(&later), &later, "here"), (None, &saved, "here")];
        for (row, (before, after, settings)) in rows.into_iter().enumerate() {
            let [backup, here] = [("backup", Some(&saved)), ("here", before)].map(|(name, key)| {
                let folder = temp.path().join(format!("{name}{row}"));
                fs::create_dir(&folder).unwrap();
                fs::write(folder.join(cluster::CONFIG_FILE), name).unwrap();
                key.inspect(|key| key.write(&folder.join(CLUSTER_KEY_FILE)).unwrap());
                folder
            });
            put_files(&backup, &here).unwrap();
            assert_eq!(Authority::read(&here.join(CLUSTER_KEY_FILE)).unwrap().public(), after.public(), "row {row}");
            assert_eq!(fs::read_to_string(here.join(cluster::CONFIG_FILE)).unwrap(), settings, "row {row}");
        }
    }
}
