//! The owner of the depot's disk. Each writer reserves its bytes here, so the part that is left to the cluster's state
//! holds however many write at once.
//!
//! [`account`] has the rules, and [`eviction`] applies them to the depot's files. [`usage`] says who holds the room.

pub(crate) mod account;
mod eviction;
#[cfg(test)]
mod tests;
mod usage;

use std::{
    io::{self, ErrorKind, Read},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::{Duration, Instant},
};

use gpun_proto::pb::DepotDisk;
use nix::{errno::Errno, sys::statvfs::statvfs};
use parking_lot::Mutex;

use self::account::{Balance, Demand};

pub(crate) const DISK_FULL: &str = "the depot's disk is full: tell the cluster's operators";

/// For this long after a demand has found no room, the disk counts as full unless that room appears.
const SHORTAGE_LIFETIME: Duration = Duration::from_secs(600);

/// The file system of the depot's folder.
pub(crate) struct Disk {
    /// `None` for a store, which has room until it refuses an object.
    folder: Option<PathBuf>,
    reserve: u64,
    /// See [`Balance::promised`].
    promised: AtomicU64,
    /// Is held while things give way. It comes before the locks of users and jobs.
    eviction: Mutex<()>,
    shortage: Mutex<Option<Shortage>>,
    is_logged_full: AtomicBool,
}

/// The last demand that did not fit although all had given way that could.
#[derive(Clone, Copy)]
struct Shortage {
    demand: Demand,
    since: Instant,
    /// For this long, demands that would fail likewise are refused without another look at the files.
    pause: Duration,
}

/// Room that a writer has been granted. What it has not written is given back when this is dropped.
pub(crate) struct Reservation<'a> {
    disk: &'a Disk,
    left: u64,
}

impl<'a> Reservation<'a> {
    /// Notes that bytes have been written, so that they do not count twice.
    pub(crate) fn consume(&mut self, bytes: u64) {
        let bytes = bytes.min(self.left);
        self.left -= bytes;
        self.disk.promised.fetch_sub(bytes, Ordering::SeqCst);
    }

    /// Returns a reader of the bytes that are to be written, which consumes the reservation as they pass.
    pub(crate) fn reader<R: Read>(self, from: R) -> ReservedReader<'a, R> {
        ReservedReader { from, reservation: self }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.consume(self.left);
    }
}

/// See [`Reservation::reader`].
pub(crate) struct ReservedReader<'a, R> {
    from: R,
    reservation: Reservation<'a>,
}

impl<R: Read> Read for ReservedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(buffer)?;
        self.reservation.consume(count as u64);
        Ok(count)
    }
}

/// Measures the file system on which a folder is, or will be once it is created.
fn measure(folder: &Path) -> io::Result<Balance> {
    let disk = match (statvfs(folder), folder.parent()) {
        (Err(Errno::ENOENT), Some(parent)) if parent.as_os_str().is_empty() => statvfs(".")?,
        (Err(Errno::ENOENT), Some(parent)) => return measure(parent),
        (measured, _) => measured?,
    };
    Ok(Balance {
        size: disk.blocks().saturating_mul(disk.fragment_size()),
        free: disk.blocks_available().saturating_mul(disk.fragment_size()),
        promised: 0,
        reserve: 0,
    })
}

impl Disk {
    /// `reserve` bytes are left to the cluster's state.
    pub(crate) fn new(folder: Option<PathBuf>, reserve: u64) -> Self {
        Self {
            folder,
            reserve,
            promised: AtomicU64::new(0),
            eviction: Mutex::default(),
            shortage: Mutex::default(),
            is_logged_full: AtomicBool::new(false),
        }
    }

    pub(crate) fn balance(&self) -> io::Result<Balance> {
        let promised = self.promised.load(Ordering::SeqCst);
        Ok(Balance { promised, reserve: self.reserve, ..self.measure()? })
    }

    fn measure(&self) -> io::Result<Balance> {
        self.folder.as_deref().map_or(Ok(Balance { size: 0, free: u64::MAX / 2, promised: 0, reserve: 0 }), measure)
    }

    /// Grants room that is free now, or fails with `StorageFull`. Nothing gives way, so the caller may hold any lock.
    pub(crate) fn reserve(&self, bytes: u64) -> io::Result<Reservation<'_>> {
        self.reserve_beside(bytes, self.reserve)
    }

    /// Like [`Disk::reserve`], but lists and hashes may take half of the reserve. Without them, nobody would learn
    /// which files lack room.
    pub(crate) fn reserve_for_list(&self, bytes: u64) -> io::Result<Reservation<'_>> {
        self.reserve_beside(bytes, self.reserve / 2)
    }

    fn reserve_beside(&self, bytes: u64, reserve: u64) -> io::Result<Reservation<'_>> {
        let measured = self.measure()?;
        let grant =
            |promised| (Balance { promised, reserve, ..measured }.shortfall(bytes) == 0).then(|| promised + bytes);
        match self.promised.try_update(Ordering::SeqCst, Ordering::SeqCst, grant) {
            Ok(_) => Ok(Reservation { disk: self, left: bytes }),
            Err(_) => Err(io::Error::new(ErrorKind::StorageFull, DISK_FULL)),
        }
    }

    /// Returns what `gpun status` and the metrics show. Caches fill a disk in the normal course, so little room alone
    /// does not make it full.
    pub(crate) fn describe(&self) -> io::Result<Option<DepotDisk>> {
        let balance = self.balance()?;
        let shortage = self.shortage.lock().filter(|shortage| shortage.since.elapsed() < SHORTAGE_LIFETIME);
        let is_full = shortage.is_some_and(|shortage| balance.shortfall(shortage.demand.bytes()) > 0);
        Ok(self.folder.is_some().then_some(DepotDisk { size: balance.size, room: balance.room(), is_full }))
    }

    /// Logs that the disk has become full, or has room again.
    fn log_change(&self) -> io::Result<()> {
        let (Some(DepotDisk { room, is_full, .. }), Some(folder)) = (self.describe()?, &self.folder) else {
            return Ok(());
        };
        let folder = folder.display();
        match (self.is_logged_full.swap(is_full, Ordering::SeqCst), is_full) {
            (false, true) => tracing::error!(
                %folder,
                room,
                "the depot's disk is full; `gpun workspace usage --all` shows who holds the room"
            ),
            (true, false) => tracing::info!(%folder, room, "the depot's disk no longer counts as full"),
            _ => {}
        }
        Ok(())
    }
}
