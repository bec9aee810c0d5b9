//! Checks the images of a sealed job before they are restored.
//!
//! Such a checkpoint comes from another lab, and CRIU reads it as root. So the node writes the map of user ids itself,
//! and refuses images that would leave the job in a namespace of the machine or give it a mount that its container
//! lacks.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::checkpoint::files::view::ContainerView;
use crate::checkpoint::images::{Image, Message};
use crate::sys::slot::Slot;

/// The field of a record of `inventory.img` with the namespaces of the machine on which the dump was taken.
const HOST_NAMESPACES: u64 = 3;
/// The fields of [`HOST_NAMESPACES`], and of a record of `ids-PID.img`, with the ids of the PID, IPC, UTS, mount and
/// user namespaces.
const NAMESPACES: [u64; 5] = [5, 7, 8, 9, USER_NAMESPACE];
const USER_NAMESPACE: u64 = 10;
/// The field of a record of `pstree.img` with the process's id.
const PID: u64 = 1;
/// The field of a record of `pstree.img` with the parent's id, which is 0 for the root of the tree.
const PARENT: u64 = 2;
/// The field of a record of `mountpoints-N.img` with the mount's path.
pub(crate) const MOUNT_POINT: u64 = 7;

/// Checks that the images are those of a sealed job, and maps the job's users and groups to `slot`.
pub(crate) fn check_and_remap(images: &Path, slot: &Slot, view: &ContainerView) -> io::Result<()> {
    let user_namespace =
        own_user_namespace(images)?.ok_or_else(|| refusal("it shares a namespace with its machine"))?;
    check_mounts(images, view)?;
    let id_maps = encode_id_maps(slot);
    let path = images.join(format!("userns-{user_namespace}.img"));
    let mut image = Image::read(&path)?;
    // All maps that came with the checkpoint are removed, so that CRIU can find only the one that is written here.
    for file in files_with_prefix(images, "userns-")? {
        fs::remove_file(file)?;
    }
    image.records = vec![id_maps];
    image.write(&path)
}

pub(super) fn refusal(why: &str) -> io::Error {
    io::Error::other(format!("its checkpoint is not valid for a sealed job: {why}"))
}

/// Returns the id of the job's user namespace, or `None` unless its process 1 shares no namespace with the machine.
fn own_user_namespace(images: &Path) -> io::Result<Option<u64>> {
    let inventory = Image::read(&images.join("inventory.img"))?;
    let process_tree = Image::read(&images.join("pstree.img"))?;
    let Some(host) = host_namespaces(&inventory) else { return Ok(None) };
    if only_root_pid(&process_tree) != Some(1) {
        return Ok(None);
    }
    let ids = Image::read(&images.join("ids-1.img"))?;
    let Some(job) = ids.records.first() else { return Ok(None) };
    for namespace in NAMESPACES {
        match (unique_number(job, namespace), unique_number(&host, namespace)) {
            // CRIU reads only the low 32 bits.
            (Some(job_id), Some(host_id)) if job_id as u32 != host_id as u32 => {}
            _ => return Ok(None),
        }
    }
    Ok(unique_number(job, USER_NAMESPACE))
}

fn host_namespaces(inventory: &Image) -> Option<Message> {
    let record = inventory.records.first()?;
    if record.count(HOST_NAMESPACES) != 1 {
        return None;
    }
    record.part(HOST_NAMESPACES)
}

/// Returns the id of the process without a parent, or `None` unless there is exactly one.
fn only_root_pid(process_tree: &Image) -> Option<u64> {
    let mut roots = process_tree.records.iter().filter(|process| unique_number(process, PARENT).unwrap_or(0) == 0);
    let root = roots.next()?;
    if roots.next().is_some() {
        return None;
    }
    unique_number(root, PID)
}

/// Returns the number in a field that occurs exactly once. Of a repeated field, CRIU would read another value than the
/// one that was checked.
fn unique_number(message: &Message, field: u64) -> Option<u64> {
    if message.count(field) == 1 { message.number(field) } else { None }
}

fn check_mounts(images: &Path, view: &ContainerView) -> io::Result<()> {
    for file in files_with_prefix(images, "mountpoints-")? {
        for mount in Image::read(&file)?.records {
            let path = Path::new(OsStr::from_bytes(mount.bytes(MOUNT_POINT)));
            // The runtime hides some files of `/proc`, and binds devices.
            let is_from_runtime = ["/proc", "/dev"].iter().any(|folder| path.parent() == Some(Path::new(folder)));
            let is_known = path == Path::new("/") || is_from_runtime || view.has_mount(path);
            if !is_known || mount.count(MOUNT_POINT) != 1 {
                return Err(refusal(&format!("it has a mount at {}, which is not allowed here", path.display())));
            }
        }
    }
    Ok(())
}

/// Returns the record of `userns-N.img` for a slot. Field 1 holds the extents of user ids, field 2 those of group ids.
fn encode_id_maps(slot: &Slot) -> Message {
    let mut record = Message::default();
    for (field, map) in (1..).zip(slot.maps()) {
        for (inside, outside, count) in map {
            let mut extent = Message::default();
            extent.set_numbers(1, [inside.into()]);
            extent.set_numbers(2, [outside.into()]);
            extent.set_numbers(3, [count.into()]);
            record.add_bytes(field, extent.encode());
        }
    }
    record
}

pub(crate) fn files_with_prefix(folder: &Path, prefix: &str) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(folder)?.flatten();
    let matching = entries.filter(|entry| entry.file_name().as_bytes().starts_with(prefix.as_bytes()));
    Ok(matching.map(|entry| entry.path()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launch::folder::JobDir;

    fn message(numbers: &[(u64, u64)]) -> Message {
        let mut message = Message::default();
        for &(field, number) in numbers {
            let values: Vec<u64> = message.numbers(field).chain([number]).collect();
            message.set_numbers(field, values);
        }
        message
    }

    fn image(head: usize, records: &[Message]) -> Vec<u8> {
        let framed = records
            .iter()
            .map(Message::encode)
            .map(|record| [(record.len() as u32).to_le_bytes().to_vec(), record].concat());
        [vec![7; head], framed.collect::<Vec<_>>().concat()].concat()
    }

    #[test]
    fn a_forged_checkpoint_gets_no_more_than_the_slot() {
        let own: Vec<(u64, u64)> = NAMESPACES.map(|space| (space, 20 + space)).into();
        let with =
            |field, number| own.iter().copied().filter(|(have, _)| *have != field).chain([(field, number)]).collect();
        // Each row has the namespaces of process 1, a second process, a mount, and words of the expected refusal.
        let rows: [(Vec<_>, &[(u64, u64)], &str, &str); 7] = [
            (own.clone(), &[(PID, 2), (PARENT, 1)], "/w", ""),
            (with(USER_NAMESPACE, USER_NAMESPACE), &[(PID, 2), (PARENT, 1)], "/w", "shares a namespace"),
            (with(9, (1 << 32) + 9), &[(PID, 2), (PARENT, 1)], "/w", "shares a namespace"),
            (
                [&own[..], &[(USER_NAMESPACE, USER_NAMESPACE)]].concat(),
                &[(PID, 2), (PARENT, 1)],
                "/w",
                "shares a namespace",
            ),
            (own[..4].to_vec(), &[(PID, 2), (PARENT, 1)], "/w", "shares a namespace"),
            (own.clone(), &[(PID, 2), (PARENT, 0)], "/w", "shares a namespace"),
            (own.clone(), &[(PID, 2), (PARENT, 1)], "/host", "a mount at /host"),
        ];
        for (spaces, other, at, words) in rows {
            let temp = tempfile::tempdir().unwrap();
            let dir = JobDir::new(temp.path());
            let images = temp.path();
            fs::create_dir(dir.bundle()).unwrap();
            fs::write(dir.bundle().join("config.json"), r#"{"mounts": [{"destination": "/w", "source": "/s"}]}"#)
                .unwrap();
            let mut inventory = Message::default();
            let mut mount = Message::default();
            let mut map = Message::default();
            inventory.set_bytes(HOST_NAMESPACES, message(&NAMESPACES.map(|space| (space, space))).encode());
            mount.set_bytes(MOUNT_POINT, at);
            map.set_bytes(1, message(&[(1, 0), (2, 0), (3, 1000)]).encode());
            let files = [
                ("inventory", image(4, &[inventory])),
                ("pstree", image(8, &[message(&[(PID, 1), (PARENT, 0)]), message(other)])),
                ("ids-1", image(8, &[message(&spaces)])),
                ("mountpoints-29", image(8, &[mount])),
                ("userns-30", image(8, &[map])),
            ];
            for (name, bytes) in files {
                fs::write(images.join(format!("{name}.img")), bytes).unwrap();
            }
            let view = ContainerView::read(&dir, &crate::container::tests::spec()).unwrap();
            match check_and_remap(images, &Slot { first: 1 << 30, uid: 5, gid: 5 }, &view) {
                Err(error) => assert!(error.to_string().contains(words) && !words.is_empty(), "{error}"),
                Ok(()) => {
                    let maps = Image::read(&images.join("userns-30.img")).unwrap();
                    let outside: Vec<_> =
                        [1, 2].iter().flat_map(|field| maps.parts(*field)).map(|map| map.number(2)).collect();
                    assert_eq!((outside, words), (vec![Some(1 << 30); 2], ""));
                }
            }
        }
    }
}
