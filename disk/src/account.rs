//! Decides how much a writer may take of a disk, and what gives way to it.

use std::io;

const RESERVE_MAX_BYTES: u64 = 2 << 30;

/// A writer that can wait leaves the room divided by this to the jobs that have to leave.
const LEAVING_SHARE_DIVISOR: u64 = 5;

/// Returns how many bytes of a disk of this size are kept free for the machine's owner.
pub fn reserve_of(size: u64) -> u64 {
    (size / 20).min(RESERVE_MAX_BYTES)
}

/// Why a writer wants room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// It works ahead of a move, which only saves time.
    Ahead,
    /// It brings a job's image, data or checkpoint, without which the job waits.
    Start,
    /// It saves a job that runs on.
    Checkpoint,
    /// It saves a job that has to leave, and whose work is lost otherwise.
    Leave,
    /// It dumps a job that leaves because the reserve is no longer whole. The dump is removed together with the job's
    /// files, so it may take half of what is free.
    Vacate,
}

/// What can be removed without the loss of anybody's work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expendable {
    /// Chunks that belong to no checkpoint.
    Leftover,
    /// What no running job uses, and can be fetched again.
    Cache,
    /// The older of a job's two checkpoints.
    OlderCheckpoint,
}

impl Need {
    /// Returns what gives way, in this order. Any user can start jobs with large images, so those cost no checkpoint.
    pub(crate) fn displaces(self) -> &'static [Expendable] {
        match self {
            Self::Ahead => &[],
            Self::Start => &[Expendable::Leftover, Expendable::Cache],
            Self::Checkpoint | Self::Leave | Self::Vacate => {
                &[Expendable::Leftover, Expendable::Cache, Expendable::OlderCheckpoint]
            }
        }
    }
}

/// A disk as one writer finds it, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Account {
    pub size: u64,
    /// The space that users other than root may still write.
    pub free: u64,
    /// The space that other writers have been promised, and have not written yet.
    pub promised: u64,
}

impl Account {
    /// Returns how much a writer may take while nothing gives way.
    pub fn room(self, need: Need) -> u64 {
        let room = self.free.saturating_sub(reserve_of(self.size)).saturating_sub(self.promised);
        match need {
            Need::Ahead | Need::Checkpoint => room - room / LEAVING_SHARE_DIVISOR,
            Need::Start | Need::Leave => room,
            Need::Vacate => room.max((self.free / 2).saturating_sub(self.promised)),
        }
    }
}

/// A request does not fit, although all that may give way to it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("about {} MiB, but the node's disk only has room for {} MiB beside its reserve", needed.div_ceil(1 << 20), room >> 20)]
pub struct NoRoom {
    pub needed: u64,
    pub room: u64,
}

impl NoRoom {
    /// Returns the refusal that an error of [`make_room`] holds.
    pub fn of(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().copied()
    }
}

/// The operations that [`make_room`] needs of a disk.
pub trait Disk {
    /// Passes the account to `grant`, and promises the bytes that it returns. No other writer decides meanwhile.
    fn promise(&mut self, grant: &dyn Fn(Account) -> Option<u64>) -> io::Result<(Account, Option<u64>)>;

    /// Removes some of one kind. Returns false if none of it is left.
    fn remove(&mut self, kind: Expendable) -> bool;
}

/// Has the disk promise at least `needed` bytes, and up to `wanted` if they are there anyway. Returns how many.
///
/// # Errors
/// `StorageFull` with a [`NoRoom`].
pub fn make_room(disk: &mut impl Disk, need: Need, needed: u64, wanted: u64) -> io::Result<u64> {
    let grant = |account: Account| Some(account.room(need).min(wanted.max(needed))).filter(|bytes| *bytes >= needed);
    let mut kinds = need.displaces();
    loop {
        let (account, granted) = disk.promise(&grant)?;
        if let Some(bytes) = granted {
            return Ok(bytes);
        }
        // Nothing is removed for a request that would not fit on the empty disk.
        if kinds.is_empty() || needed > (Account { free: account.size, promised: 0, ..account }).room(need) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, NoRoom { needed, room: account.room(need) }));
        }
        // The disk is asked again even if nothing is left, because another writer may just have removed it.
        kinds = &kinds[kinds.iter().position(|kind| disk.remove(*kind)).unwrap_or(kinds.len())..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn the_dumps_of_jobs_that_leave_a_full_disk_share_half_of_what_is_free() {
        for (free, promised, room) in [(40, 0, 20), (40, 15, 5), (0, 0, 0), (500, 0, 450)] {
            assert_eq!(Account { size: 1000, free, promised }.room(Need::Vacate), room);
        }
    }

    #[test]
    fn the_room_is_what_the_reserve_and_the_promises_leave() {
        // In GiB: the disk's size, what is free and promised; the room of a job that leaves, and of one that stays.
        let rows = [(100, 52, 0, 50, 40), (20, 11, 0, 10, 8), (100, 52, 40, 10, 8), (100, 1, 0, 0, 0)];
        for (size, free, promised, leaving, staying) in rows {
            let account = Account { size: size * GIB, free: free * GIB, promised: promised * GIB };
            assert_eq!([account.room(Need::Leave), account.room(Need::Checkpoint)], [leaving * GIB, staying * GIB]);
        }
    }
}
