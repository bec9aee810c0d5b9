//! Allocates the uids and gids of sealed jobs on this machine. Each job gets a *slot* of 65,536 ids that nobody else
//! has.
//!
//! A slot is taken by making the link `/run/gpunion-slot-N` to the job's folder. All nodes of a machine see these
//! links.
//!
//! The job's ids from 0 to 65,534 map to the slot's ids in order. The slot's last id is for the job's own uid or gid,
//! if that is higher.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gpun_host::log::Discard as _;
use serde::{Deserialize, Serialize};

/// The first id of slot 0. All slots are above the ids of systemd's containers and of sssd's mapping, and below 2^31.
/// Slot 0 is reserved for the programs that carry the jobs' networks.
const FIRST_ID: u32 = 0x7800_0000;
const SLOT_SIZE: u32 = 1 << 16;
/// The number of slots for jobs. They are numbered from 1.
const JOB_SLOTS: u32 = 2045;

/// The job's `nobody`, which is the highest id that is mapped in order.
const NOBODY: u32 = SLOT_SIZE - 2;

/// A link that is older than this and leads nowhere was left by a node that no longer exists.
const STALE_LINK_AGE: Duration = Duration::from_secs(3600);

const LINK_FOLDER: &str = "/run";
const LINK_PREFIX: &str = "gpunion-slot-";

/// The ids of one sealed job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    /// The slot's first id, which the job's root has on this machine.
    pub first: u32,
    /// The job's uid in the cluster and in its container.
    pub uid: u32,
    /// The job's gid in the cluster and in its container.
    pub gid: u32,
}

/// A line of a user namespace's map: the first id inside, the first id outside, and the number of ids.
pub type Extent = (u32, u32, u32);

/// Returns the path of the link for the slot that contains `id`.
fn link_path(id: u32) -> PathBuf {
    Path::new(LINK_FOLDER).join(format!("{LINK_PREFIX}{}", (id - FIRST_ID) / SLOT_SIZE))
}

/// Returns true if the text of `/etc/subuid` grants somebody an id of the slot that begins at `first`.
///
/// That user could act as the job's ids in a user namespace, so such a slot is not used.
fn overlaps_subordinate_ids(first: u32, subordinate_ids: &str) -> bool {
    let slot = u64::from(first)..u64::from(first + SLOT_SIZE);
    let mut ranges = subordinate_ids.lines().filter_map(parse_subordinate_range);
    ranges.any(|range| range.start < slot.end && slot.start < range.end)
}

/// Parses a line of the form `NAME:START:COUNT`.
fn parse_subordinate_range(line: &str) -> Option<std::ops::Range<u64>> {
    let mut fields = line.trim().split(':').skip(1);
    let start: u64 = fields.next()?.parse().ok()?;
    let count = fields.next()?.parse().ok()?;
    Some(start..start.saturating_add(count))
}

/// Returns the uid of the programs that carry the networks of a node's jobs.
///
/// It is derived from the node's folder, because each node of a machine has its own firewall rules for that uid.
pub fn of_network(node_dir: &Path) -> u32 {
    let [high, low, ..] = *blake3::hash(node_dir.as_os_str().as_encoded_bytes()).as_bytes();
    FIRST_ID + u32::from(u16::from_be_bytes([high, low]))
}

/// Returns the folder of the job whose slot contains this id of the machine.
///
/// The daemon learns from it which sealed job is calling on one of its sockets.
pub fn holder(id: u32) -> Option<PathBuf> {
    if id < FIRST_ID {
        return None;
    }
    fs::read_link(link_path(id)).ok()
}

/// Frees the slots of all jobs for whose folder `is_gone` returns true.
pub fn release(is_gone: impl Fn(&Path) -> bool) {
    let Ok(entries) = fs::read_dir(LINK_FOLDER) else { return };
    for entry in entries.flatten() {
        let is_slot = entry.file_name().as_encoded_bytes().starts_with(LINK_PREFIX.as_bytes());
        if is_slot && fs::read_link(entry.path()).is_ok_and(|job_dir| is_gone(&job_dir)) {
            fs::remove_file(entry.path()).log_err();
        }
    }
}

fn is_stale(link: &Path) -> bool {
    let Ok(made) = fs::symlink_metadata(link).and_then(|meta| meta.modified()) else { return false };
    made.elapsed().is_ok_and(|age| age > STALE_LINK_AGE) && !link.exists()
}

impl Slot {
    /// Takes a free slot for the job in `job_dir`. The search begins at a random slot.
    pub fn take(job_dir: &Path, uid: u32, gid: u32) -> io::Result<Self> {
        let subordinate_ids =
            ["/etc/subuid", "/etc/subgid"].map(|path| fs::read_to_string(path).unwrap_or_default()).join("\n");
        let start = rand::random_range(0..JOB_SLOTS);
        for step in 0..JOB_SLOTS {
            let number = 1 + (start + step) % JOB_SLOTS;
            let first = FIRST_ID + SLOT_SIZE * number;
            if overlaps_subordinate_ids(first, &subordinate_ids) {
                continue;
            }
            let link = link_path(first);
            if is_stale(&link) {
                fs::remove_file(&link).log_err();
            }
            match symlink(job_dir, link) {
                Ok(()) => return Ok(Self { first, uid, gid }),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
        Err(io::Error::other(format!("all user ids from {FIRST_ID} upwards are in use, by jobs or in /etc/subuid")))
    }

    /// Returns the maps of uids and of gids for the job's user namespace.
    pub fn maps(&self) -> [Vec<Extent>; 2] {
        [self.id_map(self.uid), self.id_map(self.gid)]
    }

    fn id_map(&self, own_id: u32) -> Vec<Extent> {
        let mut map = vec![(0, self.first, NOBODY + 1)];
        if own_id > NOBODY {
            map.push((own_id, self.first + NOBODY + 1, 1));
        }
        map
    }

    /// Translates a uid and a gid in the container to the machine's. An id that is not mapped becomes the job's
    /// `nobody`, so the results are always in the slot.
    pub fn outside(&self, (uid, gid): (u32, u32)) -> (u32, u32) {
        (self.id_outside(uid, self.uid), self.id_outside(gid, self.gid))
    }

    fn id_outside(&self, id: u32, own_id: u32) -> u32 {
        let offset = if id > NOBODY && id == own_id { NOBODY + 1 } else { id.min(NOBODY) };
        self.first + offset
    }

    /// Translates a uid and a gid of the machine to the container's. An id outside the slot becomes `None`.
    pub fn inside(&self, (uid, gid): (u32, u32)) -> (Option<u32>, Option<u32>) {
        (self.id_inside(uid, self.uid), self.id_inside(gid, self.gid))
    }

    fn id_inside(&self, id: u32, own_id: u32) -> Option<u32> {
        match id.checked_sub(self.first)? {
            offset @ 0..=NOBODY => Some(offset),
            offset if offset < SLOT_SIZE => Some(own_id),
            _ => None,
        }
    }

    /// Returns the uid and gid that the job's user has on this machine.
    pub fn user(&self) -> (u32, u32) {
        self.outside((self.uid, self.gid))
    }

    /// Returns the uid and gid that the job's root has on this machine.
    pub fn root(&self) -> (u32, u32) {
        (self.first, self.first)
    }

    /// Changes the owners of all files in a copy of an image to their ids in the slot.
    pub fn shift(&self, root: &Path) -> io::Result<()> {
        super::overlay::change_owners(root, |owner| self.outside(owner))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, lchown};

    use super::*;

    #[test]
    fn every_number_stays_in_the_slot_and_the_users_come_back() {
        let first = FIRST_ID + SLOT_SIZE;
        for own in [0, 1000, NOBODY, NOBODY + 1, 1_500_000_000] {
            let slot = Slot { first, uid: own, gid: 100 };
            for id in [0, 33, NOBODY, NOBODY + 1, own, u32::MAX] {
                let outside = slot.outside((id, id));
                assert!([outside.0, outside.1].iter().all(|id| (first..first + SLOT_SIZE).contains(id)));
                assert_eq!(slot.inside(outside).0, Some(if id == own { id } else { id.min(NOBODY) }));
            }
            let has_user = |(inside, outside, count): &Extent| {
                own.checked_sub(*inside).is_some_and(|at| at < *count && outside + at == slot.user().0)
            };
            assert_eq!(slot.maps()[0].iter().filter(|extent| has_user(extent)).count(), 1, "{own}");
            assert_eq!(slot.inside((0, first + SLOT_SIZE)), (None, None));
        }
    }

    #[test]
    fn numbers_of_the_labs_own_containers_are_left_alone() {
        for (start, count, right) in [
            (100_000, SLOT_SIZE, false),
            (FIRST_ID - 1, 1, false),
            (FIRST_ID - 1, 2, true),
            (FIRST_ID + SLOT_SIZE, 9, false),
        ] {
            assert_eq!(
                overlaps_subordinate_ids(FIRST_ID, &format!("# x\r\n\r\ncarol:{start}:{count}\r\n")),
                right,
                "{start}"
            );
        }
    }

    #[test]
    fn a_copy_is_shifted_without_following_links() {
        let temp = tempfile::tempdir().unwrap();
        let slot = Slot { first: FIRST_ID, uid: 5, gid: 5 };
        let at = |name: &str| temp.path().join(name);
        fs::create_dir(at("root")).and(fs::write(at("root/file"), "")).and(fs::write(at("outside"), "")).unwrap();
        lchown(at("root/file"), Some(33), None).and(symlink(at("outside"), at("root/link"))).unwrap();
        slot.shift(&at("root")).unwrap();
        let owners =
            ["root", "root/file", "root/link", "outside"].map(|name| fs::symlink_metadata(at(name)).unwrap().uid());
        assert_eq!(owners, [FIRST_ID, FIRST_ID + 33, FIRST_ID, 0]);
    }
}
