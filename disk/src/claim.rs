//! Applies the account to a real disk.

use std::fmt::Debug;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use parking_lot::Mutex;

use crate::account::{Account, Disk, Expendable, Need, make_room};
use crate::promises::{self, LockedFolder, OwnPromise, Promise};

/// The most that [`Claim::take`] is promised before it looks at the disk again.
const STEP_BYTES: u64 = 16 << 20;

/// What a node keeps on its disks.
pub trait Stores: Debug + Send + Sync {
    /// Removes some of one kind from the disk of `place`. Returns false if none of it is left there.
    fn remove(&self, kind: Expendable, place: &Path) -> bool;

    /// Returns the space that everything in a folder takes.
    fn measure(&self, folder: &Path) -> u64;
}

/// Returns the account of the disk that holds `place`, without the promises.
pub fn account_of(place: &Path) -> io::Result<Account> {
    let disk = nix::sys::statvfs::statvfs(place)?;
    let size = disk.blocks().saturating_mul(disk.fragment_size());
    Ok(Account { size, free: disk.blocks_available().saturating_mul(disk.fragment_size()), promised: 0 })
}

/// Returns whether two paths exist, and are on one file system.
pub fn is_same_disk(first: &Path, second: &Path) -> bool {
    matches!((fs::metadata(first), fs::metadata(second)), (Ok(first), Ok(second)) if first.dev() == second.dev())
}

/// One writer's share of a disk, which ends when this is dropped. It begins with no bytes.
#[derive(Debug)]
pub struct Claim {
    place: PathBuf,
    owner: String,
    need: Need,
    stores: Arc<dyn Stores>,
    fills: Option<PathBuf>,
    promises_folder: PathBuf,
    share: Mutex<Share>,
}

#[derive(Debug, Default)]
struct Share {
    /// The bytes that have been promised, and not taken yet.
    bytes: u64,
    promise: Option<OwnPromise>,
}

impl Claim {
    /// Returns a claim on the disk that holds `place`. `owner` says for whom it is, and must suit a file's name.
    pub fn new(place: &Path, owner: &str, need: Need, stores: Arc<dyn Stores>) -> Self {
        Self {
            place: place.to_owned(),
            owner: owner.to_owned(),
            need,
            stores,
            fills: None,
            promises_folder: PathBuf::from(promises::FOLDER),
            share: Mutex::default(),
        }
    }

    /// Makes what is in `folder` count as the written part of the claim, for a program that cannot call [`Claim::take`].
    #[must_use]
    pub fn filling(self, folder: &Path) -> Self {
        Self { fills: Some(folder.to_owned()), ..self }
    }

    /// Returns how much could be claimed while nothing gives way.
    pub fn room(&self) -> io::Result<u64> {
        let (account, _) = ClaimedDisk { claim: self, share: &mut self.share.lock() }.promise(&|_| None)?;
        Ok(account.room(self.need))
    }

    /// Claims `bytes` in place of what is left of the claim. Errors are those of [`make_room`].
    pub fn reserve(&self, bytes: u64) -> io::Result<()> {
        make_room(&mut ClaimedDisk { claim: self, share: &mut self.share.lock() }, self.need, bytes, bytes).map(drop)
    }

    /// Works like [`Claim::reserve`] for bytes that will be written whether they fit or not.
    pub fn impose(&self, bytes: u64) -> io::Result<()> {
        ClaimedDisk { claim: self, share: &mut self.share.lock() }.promise(&|_| Some(bytes)).map(drop)
    }

    /// Takes room for `bytes` that are about to be written, and enlarges the claim if it lacks them. Errors are those
    /// of [`make_room`].
    pub fn take(&self, bytes: u64) -> io::Result<()> {
        let mut share = self.share.lock();
        if share.bytes < bytes {
            make_room(&mut ClaimedDisk { claim: self, share: &mut share }, self.need, bytes, STEP_BYTES)?;
        }
        share.bytes -= bytes;
        share.promise.as_ref().map_or(Ok(()), |promise| promise.set(share.bytes))
    }

    /// Keeps the claim for a short while after this process, so that another can call [`Claim::take_over`].
    pub fn hand_over(self) -> io::Result<()> {
        self.share.into_inner().promise.map_or(Ok(()), OwnPromise::hand_over)
    }

    /// Continues the claim that its owner has handed over on this disk, if there is one.
    pub fn take_over(&self) -> io::Result<()> {
        let mut share = self.share.lock();
        let device = fs::metadata(&self.place)?.dev();
        let Some(folder) = self.lock_promises() else { return Ok(()) };
        let promises = folder.promises()?;
        let earlier = promises.iter().find(|promise| promise.device == device && self.succeeds(promise));
        earlier.map_or(Ok(()), |earlier| self.record(&mut share, &folder, &promises, earlier.bytes))
    }

    /// Only root can keep promises. Without them the reserve still holds, because each writer looks at the free space.
    fn lock_promises(&self) -> Option<LockedFolder<'_>> {
        LockedFolder::open(&self.promises_folder)
            .inspect_err(|error| tracing::debug!(%error, "cannot read the promises of disk space; ignoring them"))
            .ok()
    }

    fn succeeds(&self, promise: &Promise) -> bool {
        promise.is_handed_over && promise.owner == self.owner
    }

    /// Shows the other processes that this claim has `bytes`, in place of what its owner has handed over.
    fn record(&self, share: &mut Share, folder: &LockedFolder<'_>, others: &[Promise], bytes: u64) -> io::Result<()> {
        let promise = match share.promise.take() {
            Some(promise) => promise,
            None => folder.add(fs::metadata(&self.place)?.dev(), &self.owner, self.fills.as_deref())?,
        };
        promise.set(bytes)?;
        *share = Share { bytes, promise: Some(promise) };
        for earlier in others.iter().filter(|promise| self.succeeds(promise)) {
            promises::remove(&earlier.path);
        }
        Ok(())
    }
}

/// The disk as one claim sees it.
struct ClaimedDisk<'a> {
    claim: &'a Claim,
    share: &'a mut Share,
}

impl Disk for ClaimedDisk<'_> {
    fn promise(&mut self, grant: &dyn Fn(Account) -> Option<u64>) -> io::Result<(Account, Option<u64>)> {
        let Self { claim, share } = self;
        // A file server may hang. It is first asked without the lock, so that it delays no writer of another disk.
        let device = fs::metadata(&claim.place)?.dev();
        account_of(&claim.place)?;
        let folder = claim.lock_promises();
        let promises = folder.as_ref().map_or(Ok(Vec::new()), LockedFolder::promises)?;
        let is_own = |promise: &Promise| share.promise.as_ref().is_some_and(|own| own.path == promise.path);
        let others = promises.iter().filter(|other| other.device == device && !is_own(other) && !claim.succeeds(other));

        let promised = others.clone().map(|other| other.bytes).fold(0, u64::saturating_add);
        // The free space is read last, so that what others write meanwhile counts twice rather than not at all.
        let mut account = Account { promised, ..account_of(&claim.place)? };
        // Measuring can take long, so what others have written of their promises counts only if it matters.
        if grant(account).is_none() && others.clone().any(|other| other.fills.is_some()) {
            let written = |other: &Promise| other.fills.as_ref().map_or(0, |folder| claim.stores.measure(folder));
            let promised = others.map(|other| other.bytes.saturating_sub(written(other))).fold(0, u64::saturating_add);
            account = Account { promised, ..account_of(&claim.place)? };
        }
        let granted = grant(account);
        if let Some(bytes) = granted {
            share.bytes = bytes;
            if let Some(Err(error)) = folder.map(|folder| claim.record(share, &folder, &promises, bytes)) {
                tracing::warn!(%error, "cannot record a promise of disk space; other writers may take that room");
            }
        }
        Ok((account, granted))
    }

    fn remove(&mut self, kind: Expendable) -> bool {
        self.claim.stores.remove(kind, &self.claim.place)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NoRoom;

    /// Has nothing to remove, and finds this much in every folder.
    #[derive(Debug)]
    struct Written(u64);

    impl Stores for Written {
        fn remove(&self, _: Expendable, _: &Path) -> bool {
            false
        }

        fn measure(&self, _: &Path) -> u64 {
            self.0
        }
    }

    fn claim_in(dir: &Path, owner: &str, written: u64) -> Claim {
        Claim {
            promises_folder: dir.join("promises"),
            ..Claim::new(dir, owner, Need::Leave, Arc::new(Written(written)))
        }
    }

    /// Returns the bytes that a new claim finds promised to others.
    fn promised(dir: &Path, owner: &str, written: u64) -> u64 {
        let claim = claim_in(dir, owner, written);
        ClaimedDisk { claim: &claim, share: &mut Share::default() }.promise(&|_| None).unwrap().0.promised
    }

    #[test]
    fn others_see_what_is_left_of_a_claim_until_it_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let claim = claim_in(dir.path(), "a", 0);
        assert_eq!(NoRoom::of(&claim.reserve(u64::MAX).unwrap_err()).unwrap().needed, u64::MAX);
        assert_eq!(promised(dir.path(), "b", 0), 0);
        claim.reserve(9000).unwrap();
        claim.take(1000).unwrap();
        assert_eq!(promised(dir.path(), "b", 500), 8000);
        claim.take(9000).unwrap();
        assert_eq!(promised(dir.path(), "b", 0), STEP_BYTES - 9000);
        drop(claim);
        assert_eq!(promised(dir.path(), "b", 0), 0);
    }

    #[test]
    fn what_a_program_has_written_into_its_folder_is_no_longer_promised() {
        let dir = tempfile::tempdir().unwrap();
        let claim = claim_in(dir.path(), "a", 0).filling(Path::new("/dump"));
        claim.reserve(9000).unwrap();
        assert_eq!([promised(dir.path(), "b", 500), promised(dir.path(), "b", 10_000)], [8500, 0]);
    }

    #[test]
    fn only_a_claim_that_is_handed_over_outlasts_its_process() {
        let dir = tempfile::tempdir().unwrap();
        let first = claim_in(dir.path(), "a", 0);
        first.reserve(9000).unwrap();
        first.hand_over().unwrap();
        assert_eq!([promised(dir.path(), "a", 0), promised(dir.path(), "b", 0)], [0, 9000]);
        claim_in(dir.path(), "b", 0).take_over().unwrap();

        let second = claim_in(dir.path(), "a", 0);
        second.take_over().unwrap();
        assert_eq!(second.share.lock().bytes, 9000);
        assert_eq!(promised(dir.path(), "b", 0), 9000);
        // A process that is killed leaves such a file.
        let own = second.share.lock().promise.as_ref().unwrap().path.clone();
        fs::copy(&own, own.with_extension("killed")).unwrap();
        drop(second);
        assert_eq!(promised(dir.path(), "b", 0), 0);
        assert_eq!(fs::read_dir(dir.path().join("promises")).unwrap().count(), 0);
    }
}
