//! The user and group numbers of a sealed job on this machine. Each job has a slot of 65,536, which nobody else has.
//!
//! A slot is taken by a link `/run/gpunion-slot-N` to the job's folder, which all nodes of a machine see.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The first number: above those of systemd's containers and of sssd's mapping, and below 2^31. The slot that begins there is for the
/// programs that carry jobs' networks.
const FIRST: u32 = 0x7800_0000;
const SIZE: u32 = 1 << 16;
const SLOTS: u32 = 2046;

/// The job's `nobody`. All numbers up to this one are the job's, and one above it: that of its user.
const NOBODY: u32 = SIZE - 2;

/// A link that has led nowhere for so long was left by a node that is gone.
const STALE: Duration = Duration::from_secs(3600);

const LINKS: &str = "/run";
const PREFIX: &str = "gpunion-slot-";

/// The numbers of one job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    /// What the job's root is on this machine.
    pub first: u32,
    /// Its user, as the job and the cluster count.
    pub uid: u32,
    /// Its group, likewise.
    pub gid: u32,
}

/// A line of a map: the first number inside, the first outside, and how many.
pub type Extent = (u32, u32, u32);

fn link(first: u32) -> PathBuf {
    Path::new(LINKS).join(format!("{PREFIX}{}", (first - FIRST) / SIZE))
}

/// True if a line of `/etc/subuid` has a number of the slot.
fn is_given(first: u32, subordinate: &str) -> bool {
    let range = |line: &str| {
        let mut numbers = line.trim().split(':').skip(1).map(|number| number.parse::<u64>().ok());
        Some((numbers.next()??, numbers.next()??))
    };
    let (from, to) = (u64::from(first), u64::from(first + SIZE));
    subordinate.lines().filter_map(range).any(|(start, count)| start < to && from < start.saturating_add(count))
}

/// The number under which the programs run that carry the networks of a node's jobs.
pub fn of_network(node_dir: &Path) -> u32 {
    let [high, low, ..] = *blake3::hash(node_dir.as_os_str().as_encoded_bytes()).as_bytes();
    FIRST + u32::from(u16::from_be_bytes([high, low]))
}

/// The folder of the job that has this number of the machine.
pub fn holder(number: u32) -> Option<PathBuf> {
    fs::read_link(link(Some(number).filter(|number| *number >= FIRST)?)).ok()
}

/// Frees the slots of these job folders.
pub fn release(is_gone: impl Fn(&Path) -> bool) {
    let links = fs::read_dir(LINKS).into_iter().flatten().flatten();
    let links = links.filter(|link| link.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes()));
    for link in links.filter(|link| fs::read_link(link.path()).is_ok_and(|to| is_gone(&to))) {
        let _ = fs::remove_file(link.path());
    }
}

impl Slot {
    /// Takes a free one for the job in that folder.
    ///
    /// # Errors
    /// There is none.
    pub fn take(job_dir: &Path, uid: u32, gid: u32) -> io::Result<Self> {
        let given = ["/etc/subuid", "/etc/subgid"].map(|path| fs::read_to_string(path).unwrap_or_default()).join("\n");
        let start = rand::random_range(0..SLOTS - 1);
        let all = (0..SLOTS - 1).map(|step| FIRST + SIZE * (1 + (start + step) % (SLOTS - 1)));
        for first in all.filter(|first| !is_given(*first, &given)) {
            let at = link(first);
            let age = fs::symlink_metadata(&at).and_then(|meta| meta.modified()).ok().and_then(|at| at.elapsed().ok());
            if age.is_some_and(|age| age > STALE) && !at.exists() {
                let _ = fs::remove_file(&at);
            }
            match symlink(job_dir, at) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                made => return made.map(|()| Self { first, uid, gid }),
            }
        }
        Err(io::Error::other(format!("all user numbers from {FIRST} on are taken, by jobs or in /etc/subuid")))
    }

    /// The maps of users and of groups.
    pub fn maps(&self) -> [Vec<Extent>; 2] {
        let high = |own: u32| (own > NOBODY).then_some((own, self.first + NOBODY + 1, 1));
        [self.uid, self.gid].map(|own| [(0, self.first, NOBODY + 1)].into_iter().chain(high(own)).collect())
    }

    /// What a user and a group of the job are on this machine. Always numbers of the slot.
    pub fn outside(&self, (uid, gid): (u32, u32)) -> (u32, u32) {
        let map = |id: u32, own: u32| self.first + if id > NOBODY && id == own { NOBODY + 1 } else { id.min(NOBODY) };
        (map(uid, self.uid), map(gid, self.gid))
    }

    /// The other way; none: it is nobody of the job.
    pub fn inside(&self, (uid, gid): (u32, u32)) -> (Option<u32>, Option<u32>) {
        let map = |id: u32, own| {
            id.checked_sub(self.first).filter(|id| *id < SIZE).map(|id| if id > NOBODY { own } else { id })
        };
        (map(uid, self.uid), map(gid, self.gid))
    }

    /// The job's user and group on this machine.
    pub fn user(&self) -> (u32, u32) {
        self.outside((self.uid, self.gid))
    }

    /// Its root on this machine.
    pub fn root(&self) -> (u32, u32) {
        (self.first, self.first)
    }

    /// Gives a copy of an image to the slot, where the kernel cannot show the image itself with other owners.
    ///
    /// # Errors
    /// A file cannot be changed.
    pub fn shift(&self, root: &Path) -> io::Result<()> {
        let mut left = vec![root.to_owned()];
        while let Some(at) = left.pop() {
            let meta = fs::symlink_metadata(&at)?;
            let (uid, gid) = self.outside((meta.uid(), meta.gid()));
            lchown(&at, Some(uid), Some(gid))?;
            if meta.is_dir() {
                left.extend(fs::read_dir(&at)?.flatten().map(|entry| entry.path()));
            } else if meta.is_file() && meta.mode() & 0o6000 != 0 {
                // A change of owner clears these bits.
                fs::set_permissions(&at, fs::Permissions::from_mode(meta.mode()))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_number_stays_in_the_slot_and_the_users_come_back() {
        let first = FIRST + SIZE;
        for own in [0, 1000, NOBODY, NOBODY + 1, 1_500_000_000] {
            let slot = Slot { first, uid: own, gid: 100 };
            for id in [0, 33, NOBODY, NOBODY + 1, own, u32::MAX] {
                let outside = slot.outside((id, id));
                assert!([outside.0, outside.1].iter().all(|id| (first..first + SIZE).contains(id)));
                assert_eq!(slot.inside(outside).0, Some(if id == own { id } else { id.min(NOBODY) }));
            }
            let has_user = |(inside, outside, count): &Extent| {
                own.checked_sub(*inside).is_some_and(|at| at < *count && outside + at == slot.user().0)
            };
            assert_eq!(slot.maps()[0].iter().filter(|extent| has_user(extent)).count(), 1, "{own}");
            assert_eq!(slot.inside((0, first + SIZE)), (None, None));
        }
    }

    #[test]
    fn numbers_of_the_labs_own_containers_are_left_alone() {
        for (start, count, right) in
            [(100_000, SIZE, false), (FIRST - 1, 1, false), (FIRST - 1, 2, true), (FIRST + SIZE, 9, false)]
        {
            assert_eq!(is_given(FIRST, &format!("# x\r\n\r\ncarol:{start}:{count}\r\n")), right, "{start}");
        }
    }

    #[test]
    fn a_copy_is_shifted_without_following_links() {
        let (temp, slot) = (tempfile::tempdir().unwrap(), Slot { first: FIRST, uid: 5, gid: 5 });
        let at = |name: &str| temp.path().join(name);
        fs::create_dir(at("root")).and(fs::write(at("root/file"), "")).and(fs::write(at("outside"), "")).unwrap();
        lchown(at("root/file"), Some(33), None).and(symlink(at("outside"), at("root/link"))).unwrap();
        slot.shift(&at("root")).unwrap();
        let owners =
            ["root", "root/file", "root/link", "outside"].map(|name| fs::symlink_metadata(at(name)).unwrap().uid());
        assert_eq!(owners, [FIRST, FIRST + 33, FIRST, 0]);
    }
}
