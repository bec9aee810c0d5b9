//! A sealed job's checkpoint comes from another lab, and CRIU reads it as root. The node writes the map of users itself, and refuses
//! images that would leave the job in a namespace of the machine, or give it a mount that its container lacks.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::images::{Image, Message};
use super::view::View;
use crate::sys::slot::Slot;

/// Of a record of `inventory.img`: the namespaces of the machine on which it was taken.
const MACHINES_SPACES: u64 = 3;
/// Of that, and of a record of `ids-PID.img`: the numbers of the namespaces of processes, IPC, host names, mounts and users.
const SPACES: [u64; 5] = [5, 7, 8, 9, 10];
const USERS: u64 = 10;
/// Of a record of `pstree.img`.
const PID: u64 = 1;
const PARENT: u64 = 2;
/// Of a record of `mountpoints-N.img`.
const MOUNT_POINT: u64 = 7;

fn refused(why: &str) -> io::Error {
    io::Error::other(format!("its checkpoint is not that of a sealed job: {why}"))
}

/// The number in a field that stands once.
fn one(message: &Message, field: u64) -> Option<u64> {
    message.number(field).filter(|_| message.count(field) == 1)
}

fn named(images: &Path, start: &str) -> io::Result<Vec<PathBuf>> {
    let all = fs::read_dir(images)?.flatten();
    Ok(all.filter(|file| file.file_name().as_bytes().starts_with(start.as_bytes())).map(|file| file.path()).collect())
}

/// The number of the job's user namespace, if its first process has all its namespaces to itself.
fn own_users(images: &Path) -> io::Result<Option<u64>> {
    let (inventory, tree) = (Image::read(&images.join("inventory.img"))?, Image::read(&images.join("pstree.img"))?);
    let machines = inventory.records.first().filter(|first| first.count(MACHINES_SPACES) == 1);
    let mut roots = tree.records.iter().filter(|process| one(process, PARENT).is_none_or(|parent| parent == 0));
    let (Some(machines), Some(1), None) = (
        machines.and_then(|first| first.part(MACHINES_SPACES)),
        roots.next().and_then(|root| one(root, PID)),
        roots.next(),
    ) else {
        return Ok(None);
    };
    let ids = Image::read(&images.join("ids-1.img"))?;
    let is_own = |own: &Message, space| {
        one(own, space).zip(one(&machines, space)).is_some_and(|(own, other)| own as u32 != other as u32)
    };
    Ok(ids.records.first().filter(|own| SPACES.iter().all(|space| is_own(own, *space))).and_then(|own| one(own, USERS)))
}

/// Checks the images, and gives them this slot.
///
/// # Errors
/// They are not those of a sealed job.
pub fn fit(images: &Path, slot: &Slot, view: &View) -> io::Result<()> {
    let users = own_users(images)?.ok_or_else(|| refused("it shares a namespace with its machine"))?;
    for file in named(images, "mountpoints-")? {
        for mount in Image::read(&file)?.records {
            let at = Path::new(OsStr::from_bytes(mount.bytes(MOUNT_POINT)));
            // The runtime hides some files of `/proc`, and binds devices.
            let is_runtimes = ["/proc", "/dev"].iter().any(|folder| at.parent() == Some(Path::new(folder)));
            let is_known = at == Path::new("/") || is_runtimes || view.has_mount(at);
            if !is_known || mount.count(MOUNT_POINT) != 1 {
                return Err(refused(&format!("it has a mount at {}, which it cannot have here", at.display())));
            }
        }
    }
    let mut maps = Message::default();
    for (field, map) in (1..).zip(slot.maps()) {
        for (inside, outside, count) in map {
            let mut extent = Message::default();
            (1..).zip([inside, outside, count]).for_each(|(field, number)| extent.set_numbers(field, [number.into()]));
            maps.add_bytes(field, extent.encode());
        }
    }
    let own = images.join(format!("userns-{users}.img"));
    let mut image = Image::read(&own)?;
    named(images, "userns-")?.into_iter().try_for_each(fs::remove_file)?;
    image.records = vec![maps];
    image.write(&own)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launch::folder::JobDir;

    fn message(numbers: &[(u64, u64)]) -> Message {
        let mut message = Message::default();
        numbers.iter().for_each(|(field, number)| {
            message.set_numbers(*field, message.numbers(*field).chain([*number]).collect::<Vec<_>>())
        });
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
        let own: Vec<(u64, u64)> = SPACES.map(|space| (space, 20 + space)).into();
        let with =
            |field, number| own.iter().copied().filter(|(have, _)| *have != field).chain([(field, number)]).collect();
        // The first process's namespaces, other processes, a mount → the words of the refusal.
        let rows: [(Vec<_>, &[(u64, u64)], &str, &str); 7] = [
            (own.clone(), &[(PID, 2), (PARENT, 1)], "/w", ""),
            (with(USERS, USERS), &[(PID, 2), (PARENT, 1)], "/w", "shares a namespace"),
            (with(9, (1 << 32) + 9), &[(PID, 2), (PARENT, 1)], "/w", "shares a namespace"),
            ([&own[..], &[(USERS, USERS)]].concat(), &[(PID, 2), (PARENT, 1)], "/w", "shares a namespace"),
            (own[..4].to_vec(), &[(PID, 2), (PARENT, 1)], "/w", "shares a namespace"),
            (own.clone(), &[(PID, 2), (PARENT, 0)], "/w", "shares a namespace"),
            (own.clone(), &[(PID, 2), (PARENT, 1)], "/host", "a mount at /host"),
        ];
        for (spaces, other, at, words) in rows {
            let temp = tempfile::tempdir().unwrap();
            let (dir, images) = (JobDir::new(temp.path()), temp.path());
            fs::create_dir(dir.bundle()).unwrap();
            fs::write(dir.bundle().join("config.json"), r#"{"mounts": [{"destination": "/w", "source": "/s"}]}"#)
                .unwrap();
            let (mut inventory, mut mount, mut map) = (Message::default(), Message::default(), Message::default());
            inventory.set_bytes(MACHINES_SPACES, message(&SPACES.map(|space| (space, space))).encode());
            mount.set_bytes(MOUNT_POINT, at);
            map.set_bytes(1, message(&[(1, 0), (2, 0), (3, 1000)]).encode());
            let files = [
                ("inventory", image(4, &[inventory])),
                ("pstree", image(8, &[message(&[(PID, 1), (PARENT, 0)]), message(other)])),
                ("ids-1", image(8, &[message(&spaces)])),
                ("mountpoints-29", image(8, &[mount])),
                ("userns-30", image(8, &[map])),
            ];
            files.iter().for_each(|(name, bytes)| fs::write(images.join(format!("{name}.img")), bytes).unwrap());
            let view = View::of(&dir, &crate::container::tests::spec()).unwrap();
            match fit(images, &Slot { first: 1 << 30, uid: 5, gid: 5 }, &view) {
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
