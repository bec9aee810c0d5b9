//! A member's RocksDB database: its layout, how it is created and opened, and how writes handle a full disk.
//!
//! | column family | keys | values |
//! | --- | --- | --- |
//! | `meta` | `identity`, `vote`, `purged` | records of [`codec`] |
//! | `log` | an entry's index, as 8 bytes in big-endian order | entries |
//! | `state` | a zero byte, then `slot`, `applied`, `membership` or `snapshot` | records of [`codec`] |
//! | `state` | the slot (1 or 2), the table, then the application's key | the application's records |
//! | all three | see [`marks`] | empty |
//!
//! All families share one write-ahead log, so writes reach the disk in the order in which they were made. When a vote
//! is synced, so is every earlier entry and every earlier change of the mirror. `atomic_flush` preserves that in the
//! table files that later replace the log, and keeps a rarely written family from retaining old logs.
//!
//! The live mirror is in one of two *slots*. A leader's snapshot is written into the other slot as it arrives, and
//! becomes live in a single write. A crash before that write leaves only garbage, which the next start removes.

use std::fs;
use std::io;
use std::ops::Bound;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rocksdb::{
    BlockBasedOptions, ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType, DBRecoveryMode, ErrorKind,
    IteratorMode, Options, Range, ReadOptions, WriteBatch, WriteOptions,
};
use tokio::time::Instant;

use crate::codec::{self, FORMAT, Kind};
use crate::config::Config;
use crate::error::{MirrorError, OpenError};
use crate::marks;
use crate::mirror::{MirrorBatch, MirrorRead, Table};
use crate::recovery::check_files;
use crate::space::DiskSpace;
use crate::types;

const META: &str = "meta";
const LOG: &str = "log";
const STATE: &str = "state";

pub(crate) const IDENTITY: &[u8] = b"identity";
pub(crate) const VOTE: &[u8] = b"vote";
pub(crate) const PURGED: &[u8] = b"purged";
pub(crate) const SLOT: &[u8] = b"\0slot";
pub(crate) const APPLIED: &[u8] = b"\0applied";
pub(crate) const MEMBERSHIP: &[u8] = b"\0membership";
pub(crate) const SNAPSHOT: &[u8] = b"\0snapshot";

/// The exclusive upper bound of the entries' keys in the `log` family. The marks come after it.
const ENTRY_KEYS_END: [u8; 1] = [0xff];

/// The pause before a write is retried on a full disk.
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The pause before a write is retried while RocksDB flushes.
const FLUSH_RETRY_INTERVAL: Duration = Duration::from_millis(2);
/// A write that has waited this long for a flush checks whether the disk is full.
const FLUSH_EXPECTED_MAX: Duration = Duration::from_secs(1);
/// If RocksDB holds back a write for this long although there is space, it counts as broken.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Durability {
    /// The write and all earlier ones are on disk when it returns.
    Synced,
    /// A power cut may undo the write.
    Unsynced,
}

/// The reaction of a write to a full disk.
#[derive(Clone, Copy)]
pub(crate) enum OnFullDisk<'a> {
    Fail,
    /// Retries until the write succeeds or the flag is set.
    WaitUntil(&'a AtomicBool),
}

impl OnFullDisk<'_> {
    fn keeps_waiting(self) -> bool {
        match self {
            Self::Fail => false,
            Self::WaitUntil(stop) => !stop.load(Ordering::Relaxed),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OpenMode {
    Create,
    Existing,
    /// Opens an existing database on a full disk. See [`Db::compactions_paused`].
    WithoutCompactions,
}

/// The open database.
pub(crate) struct Db {
    db: DB,
    /// Tests read RocksDB's statistics from these.
    #[cfg(test)]
    pub options: Options,
    /// The slot of the live mirror, which is 1 or 2.
    slot: AtomicU8,
    next_mark: AtomicU64,
    /// Set after a start on a full disk, where a compaction would use up the space that the reserve freed for the log.
    compactions_paused: AtomicBool,
    /// When the write of the log began that is in progress.
    pub syncing_since: Mutex<Option<Instant>>,
    pub space: DiskSpace,
}

/// Converts RocksDB's error. Callers rely on the kinds `StorageFull`, `WouldBlock` and `InvalidData`.
pub(crate) fn io_error(error: rocksdb::Error) -> io::Error {
    let kind = match error.kind() {
        _ if says_no_space(error.as_ref()) => io::ErrorKind::StorageFull,
        ErrorKind::Incomplete => io::ErrorKind::WouldBlock,
        ErrorKind::Corruption => io::ErrorKind::InvalidData,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, error.into_string())
}

fn says_no_space(message: &str) -> bool {
    // RocksDB reports the subcode only as text. These are the system's wording and both of its own.
    message.contains("No space left on device")
        || message.contains("NoSpace")
        || message.contains("Space limit reached")
}

pub(crate) fn damaged(path: &Path, detail: impl ToString) -> OpenError {
    OpenError::Damaged { path: path.to_owned(), detail: detail.to_string() }
}

pub(crate) fn directory_error(path: &Path, source: io::Error) -> OpenError {
    OpenError::Directory { path: path.to_owned(), source }
}

fn database_error(path: &Path, detail: impl ToString) -> OpenError {
    OpenError::Database { path: path.to_owned(), detail: detail.to_string() }
}

impl Db {
    /// Opens the database in `config.dir`, or creates it, and checks that it is complete and belongs to this member.
    pub(crate) fn open(config: &Config) -> Result<Self, OpenError> {
        fs::create_dir_all(&config.dir).map_err(|error| directory_error(&config.dir, error))?;
        // This comes first, because on a full disk it frees the space that a start needs.
        let space = DiskSpace::new(config);
        let path = config.dir.join("db");
        if !path.exists() {
            create(config, &path)?;
        }
        if !path.join("CURRENT").exists() {
            // RocksDB would take the folder for a new, empty database.
            return Err(damaged(&path, "the file CURRENT is missing"));
        }
        check_files(&path, config.on_damage)?;
        let mode = if space.began_full { OpenMode::WithoutCompactions } else { OpenMode::Existing };
        let (db, _options) = open_rocksdb(config, &path, mode)?;
        let db = Self {
            db,
            #[cfg(test)]
            options: _options,
            slot: AtomicU8::new(1),
            next_mark: AtomicU64::new(0),
            compactions_paused: AtomicBool::new(space.began_full),
            syncing_since: Mutex::default(),
            space,
        };
        db.check_identity(config, &path)?;
        db.check_log().map_err(|error| damaged(&path, error))?;
        db.finish_open().map_err(|error| match error.kind() {
            io::ErrorKind::StorageFull => OpenError::DiskFull { path: path.clone() },
            io::ErrorKind::InvalidData => damaged(&path, error),
            _ => database_error(&path, error),
        })?;
        Ok(db)
    }

    /// Checks the marks, finds the live slot, and writes the mark of this start.
    fn finish_open(&self) -> io::Result<()> {
        self.next_mark.store(marks::check(self)?, Ordering::Relaxed);
        self.load_slot()?;
        let mut batch = WriteBatch::default();
        self.add_mark(&mut batch)?;
        self.write(batch, Durability::Synced, OnFullDisk::Fail)
    }

    /// Lets RocksDB compact again after a start on a full disk, if there is enough space now.
    pub(crate) fn resume_compactions(&self) -> io::Result<()> {
        if self.compactions_paused.load(Ordering::Relaxed) && self.space.has_room_to_compact() {
            for name in [META, LOG, STATE] {
                self.db.set_options_cf(self.cf(name)?, &[("disable_auto_compactions", "false")]).map_err(io_error)?;
            }
            self.compactions_paused.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Copies the current database into `folder`, using hard links if that is on the same file system.
    pub(crate) fn copy_to(&self, folder: &Path) -> io::Result<()> {
        let copy = rocksdb::checkpoint::Checkpoint::new(&self.db).map_err(io_error)?;
        copy.create_checkpoint(folder).map_err(io_error)
    }

    /// Returns the approximate size on disk of a table of the live mirror. Data that is only in memory is not counted.
    pub(crate) fn size_of(&self, table: Table) -> io::Result<u64> {
        let slot = self.slot();
        let end = table_end(slot, table);
        let sizes = self.db.get_approximate_sizes_cf(self.state()?, &[Range::new(&[slot, table], &end)]);
        Ok(sizes.iter().sum())
    }

    /// Opens one of the database's files for writing, and fails if the file system is read-only or broken.
    ///
    /// The file must not be `LOCK`: closing that would release the process's lock.
    pub(crate) fn check_disk(&self) -> io::Result<()> {
        match fs::OpenOptions::new().write(true).open(self.db.path().join("IDENTITY")) {
            Err(error) if matches!(error.raw_os_error(), Some(nix::libc::EROFS | nix::libc::EIO)) => Err(error),
            _ => Ok(()),
        }
    }

    /// Adds the next of the [`marks`] to `batch`. Calls never overlap: one is at the start, and the others are the
    /// writer's.
    pub(crate) fn add_mark(&self, batch: &mut WriteBatch) -> io::Result<()> {
        marks::add(self, batch, self.next_mark.fetch_add(1, Ordering::Relaxed))
    }

    fn cf(&self, name: &str) -> io::Result<&ColumnFamily> {
        self.db.cf_handle(name).ok_or_else(|| io::Error::other(format!("the column family {name} is missing")))
    }

    pub(crate) fn meta(&self) -> io::Result<&ColumnFamily> {
        self.cf(META)
    }

    pub(crate) fn log(&self) -> io::Result<&ColumnFamily> {
        self.cf(LOG)
    }

    pub(crate) fn state(&self) -> io::Result<&ColumnFamily> {
        self.cf(STATE)
    }

    pub(crate) fn raw(&self) -> &DB {
        &self.db
    }

    /// Reads and decodes a record of the `meta` or `state` family.
    pub(crate) fn record<M: prost::Message + Default>(
        &self,
        cf: &ColumnFamily,
        key: &[u8],
        kind: Kind,
    ) -> io::Result<Option<M>> {
        codec::decode_optional(kind, self.db.get_cf(cf, key).map_err(io_error)?)
    }

    /// Returns the id of the last applied entry and the last applied membership.
    pub(crate) fn applied(&self) -> io::Result<(Option<types::LogId>, types::StoredMembership)> {
        let state = self.state()?;
        // Both are read at once, so that a concurrent write is seen whole or not at all.
        let mut values = self.db.multi_get_cf([(state, APPLIED), (state, MEMBERSHIP)]).into_iter();
        let applied = values.next().transpose().map_err(io_error)?.flatten();
        let membership = values.next().transpose().map_err(io_error)?.flatten();
        decode_applied(applied, membership)
    }

    /// Tries once to write a batch.
    ///
    /// If RocksDB is behind with its flushes, this fails with `WouldBlock` instead of waiting. On a full disk, that
    /// wait would never end.
    pub(crate) fn write_once(&self, batch: WriteBatch, durability: Durability) -> io::Result<()> {
        let mut options = WriteOptions::default();
        options.set_sync(durability == Durability::Synced);
        options.set_no_slowdown(true);
        self.db.write_opt(batch, &options).map_err(io_error)?;
        if let (Some(disk), Durability::Synced) = (&self.space.simulated, durability) {
            disk.note_sync();
        }
        Ok(())
    }

    /// Returns the pause before the next try of a write that has failed with `error`, or the error if it is final.
    ///
    /// `first_try` is when the write began. If the write waits for disk space, proposals are refused from now on.
    pub(crate) fn retry_delay(
        &self,
        error: io::Error,
        first_try: Instant,
        on_full_disk: OnFullDisk<'_>,
    ) -> io::Result<Duration> {
        match error.kind() {
            // RocksDB reports a flush in progress in the same way as one that has no space.
            io::ErrorKind::WouldBlock
                if first_try.elapsed() < FLUSH_EXPECTED_MAX || !self.space.is_too_small_to_flush() =>
            {
                if first_try.elapsed() > STALL_TIMEOUT {
                    let waited_s = STALL_TIMEOUT.as_secs();
                    return Err(io::Error::other(format!("writes have waited for {waited_s} s: {error}")));
                }
                Ok(FLUSH_RETRY_INTERVAL)
            }
            io::ErrorKind::WouldBlock | io::ErrorKind::StorageFull => {
                if !on_full_disk.keeps_waiting() {
                    return Err(io::Error::new(io::ErrorKind::StorageFull, error));
                }
                tracing::warn!(%error, "the disk of the store is full; retrying the write and refusing proposals");
                self.space.note_failed_write();
                Ok(FULL_DISK_RETRY_INTERVAL)
            }
            _ => Err(error),
        }
    }

    /// Writes a batch, and retries while RocksDB flushes or, depending on `on_full_disk`, while the disk is full.
    ///
    /// openraft treats every storage error as fatal, but a full disk is temporary. RocksDB stops all writes after such
    /// an error, and resumes some seconds after it finds space. [`DiskSpace`] has proposals refused meanwhile.
    ///
    /// This blocks the thread, so it must not be called directly from an async task.
    pub(crate) fn write(
        &self,
        mut batch: WriteBatch,
        durability: Durability,
        on_full_disk: OnFullDisk<'_>,
    ) -> io::Result<()> {
        // Even a failed write consumes its batch.
        let copy = batch.data().to_vec();
        let first_try = Instant::now();
        while let Err(error) = self.write_once(batch, durability) {
            std::thread::sleep(self.retry_delay(error, first_try, on_full_disk)?);
            batch = WriteBatch::from_data(&copy);
        }
        self.space.note_successful_write();
        Ok(())
    }

    /// Syncs all earlier writes to the disk.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.db.flush_wal(true).map_err(io_error)
    }

    pub(crate) fn slot(&self) -> u8 {
        self.slot.load(Ordering::Acquire)
    }

    pub(crate) fn set_slot(&self, slot: u8) {
        self.slot.store(slot, Ordering::Release);
    }

    /// Adds the application's changes of the live mirror to `batch`.
    pub(crate) fn add_changes(&self, batch: &mut WriteBatch, changes: &MirrorBatch) -> io::Result<()> {
        let state = self.state()?;
        let slot = self.slot();
        for change in changes.changes() {
            let key = mirror_key(slot, change.table, &change.key);
            match &change.value {
                Some(value) => batch.put_cf(state, key, value),
                None => batch.delete_cf(state, key),
            }
        }
        Ok(())
    }

    /// Checks the store's format, and that it belongs to the configured member and cluster.
    fn check_identity(&self, config: &Config, path: &Path) -> Result<(), OpenError> {
        let meta = self.meta().map_err(|error| damaged(path, error))?;
        let value = self.db.get_cf(meta, IDENTITY).map_err(|error| damaged(path, error))?;
        let Some(value) = value else { return Err(damaged(path, "its identity is missing")) };
        if let Some(&format) = value.first()
            && format != FORMAT
        {
            return Err(OpenError::Format { path: path.to_owned(), found: format.into(), supported: FORMAT.into() });
        }
        let found: codec::Identity =
            codec::decode(Kind::Identity, value.into()).map_err(|error| damaged(path, error))?;
        // A store that is being adopted may be the copy of any member's.
        let is_own = found.node_id == config.node_id || config.adopt_at.is_some();
        if !is_own || found.cluster != config.cluster {
            return Err(OpenError::Identity {
                path: path.to_owned(),
                found: format!("member {} of cluster {}", found.node_id, found.cluster),
                expected: format!("member {} of cluster {}", config.node_id, config.cluster),
            });
        }
        Ok(())
    }

    /// Checks that the log begins right after the purged entries, and includes all entries that were applied from it.
    fn check_log(&self) -> io::Result<()> {
        let purged = self.purged()?.map(|id| id.index);
        let (applied, membership) = self.applied()?;
        let applied = applied.map(|id| id.index);
        let snapshot: Option<codec::LogId> = self.record(self.state()?, SNAPSHOT, Kind::LogId)?;
        let first = self.first_index()?;
        let last = self.last_index()?;

        let expected = purged.map_or(0, |index| index + 1);
        if let Some(first) = first
            && first != expected
        {
            return Err(codec::invalid_data(format!("the log begins at entry {first}, entry {expected} is missing")));
        }

        // The state may be ahead of the log in two cases. A leader's snapshot is ahead until the log is purged up to
        // it. And a member may apply entries that only the others have on disk; openraft then purges the log up to
        // there.
        let is_from_snapshot = applied == snapshot.map(|id| id.index);
        let has_other_members = membership.nodes().count() > 1;
        let log_end = last.max(purged);
        if applied > log_end && !is_from_snapshot && !has_other_members {
            return Err(codec::invalid_data(format!(
                "the log ends at entry {log_end:?}, but entries up to {applied:?} were applied from it"
            )));
        }
        Ok(())
    }

    /// Returns the id of the last purged entry.
    pub(crate) fn purged(&self) -> io::Result<Option<types::LogId>> {
        let found: Option<codec::LogId> = self.record(self.meta()?, PURGED, Kind::LogId)?;
        Ok(found.as_ref().map(types::LogId::from))
    }

    /// Returns the index of the first entry on disk. The seek starts after the purged entries, to skip their range
    /// tombstones.
    pub(crate) fn first_index(&self) -> io::Result<Option<u64>> {
        let from = self.purged()?.map_or(0, |id| id.index + 1);
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(from.to_be_bytes());
        self.seek_index(options, IteratorMode::Start)
    }

    /// Returns the index of the last entry on disk.
    pub(crate) fn last_index(&self) -> io::Result<Option<u64>> {
        self.seek_index(ReadOptions::default(), IteratorMode::End)
    }

    /// Returns the index of the first entry that an iterator over the log finds.
    fn seek_index(&self, mut options: ReadOptions, mode: IteratorMode<'_>) -> io::Result<Option<u64>> {
        options.set_iterate_upper_bound(ENTRY_KEYS_END);
        let Some(item) = self.db.iterator_cf_opt(self.log()?, options, mode).next() else { return Ok(None) };
        let (key, _) = item.map_err(io_error)?;
        Ok(Some(index_of(&key)?))
    }

    /// Reads which slot is live, and removes what an interrupted snapshot transfer has left in the other one.
    fn load_slot(&self) -> io::Result<()> {
        let state = self.state()?;
        let found: Option<codec::Slot> = self.record(state, SLOT, Kind::Slot)?;
        let slot = match found.map_or(1, |found| found.slot) {
            1 => 1,
            2 => 2,
            other => return Err(codec::invalid_data(format!("the live slot is {other}, it must be 1 or 2"))),
        };
        self.set_slot(slot);
        self.clear_slot(other_slot(slot))
    }

    /// Deletes everything in a slot.
    pub(crate) fn clear_slot(&self, slot: u8) -> io::Result<()> {
        let state = self.state()?;
        let mut options = ReadOptions::default();
        options.set_iterate_range([slot].as_slice()..[slot + 1].as_slice());
        let first_record =
            self.db.iterator_cf_opt(state, options, IteratorMode::Start).next().transpose().map_err(io_error)?;
        // This runs at every start, and a range deletion leaves a tombstone even if the slot is empty.
        if first_record.is_some() {
            let mut batch = WriteBatch::default();
            batch.delete_range_cf(state, [slot], [slot + 1]);
            self.write(batch, Durability::Unsynced, OnFullDisk::Fail)?;
        }
        Ok(())
    }

    /// Calls `each` for the records of a table within `range`, from the end that `mode` names, until it returns false.
    fn read_mirror(
        &self,
        table: Table,
        (from, to): (Bound<&[u8]>, Bound<&[u8]>),
        mode: IteratorMode<'_>,
        each: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        let slot = self.slot();
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(match from {
            Bound::Included(key) => mirror_key(slot, table, key),
            Bound::Excluded(key) => successor(mirror_key(slot, table, key)),
            Bound::Unbounded => vec![slot, table],
        });
        options.set_iterate_upper_bound(match to {
            Bound::Included(key) => successor(mirror_key(slot, table, key)),
            Bound::Excluded(key) => mirror_key(slot, table, key),
            Bound::Unbounded => table_end(slot, table),
        });
        for item in self.db.iterator_cf_opt(self.state()?, options, mode) {
            let (key, value) = item.map_err(io_error)?;
            if !each(key.get(2..).unwrap_or_default(), &value) {
                break;
            }
        }
        Ok(())
    }
}

impl MirrorRead for Db {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, MirrorError> {
        let state = self.state().map_err(mirror_error)?;
        self.db.get_cf(state, mirror_key(self.slot(), table, key)).map_err(mirror_error)
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        each: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MirrorError> {
        self.read_mirror(table, (from, to), IteratorMode::Start, each).map_err(mirror_error)
    }

    fn scan_back(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        each: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MirrorError> {
        self.read_mirror(table, (from, to), IteratorMode::End, each).map_err(mirror_error)
    }
}

fn mirror_error(error: impl ToString) -> MirrorError {
    MirrorError(error.to_string())
}

pub(crate) fn other_slot(slot: u8) -> u8 {
    3 - slot
}

/// Returns the key under which the `state` family holds a record of the application.
pub(crate) fn mirror_key(slot: u8, table: Table, key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(2 + key.len());
    out.extend_from_slice(&[slot, table]);
    out.extend_from_slice(key);
    out
}

/// Returns the exclusive upper bound of a table's keys.
fn table_end(slot: u8, table: Table) -> Vec<u8> {
    match table.checked_add(1) {
        Some(next_table) => vec![slot, next_table],
        None => vec![slot + 1],
    }
}

/// Returns the smallest key that is greater than `key`.
fn successor(mut key: Vec<u8>) -> Vec<u8> {
    key.push(0);
    key
}

/// Returns the index that a key of the `log` family encodes.
pub(crate) fn index_of(key: &[u8]) -> io::Result<u64> {
    let key = <[u8; 8]>::try_from(key)
        .map_err(|_| codec::invalid_data(format!("a key of the log has {} bytes", key.len())))?;
    Ok(u64::from_be_bytes(key))
}

/// Decodes the values of the keys [`APPLIED`] and [`MEMBERSHIP`].
pub(crate) fn decode_applied(
    applied: Option<Vec<u8>>,
    membership: Option<Vec<u8>>,
) -> io::Result<(Option<types::LogId>, types::StoredMembership)> {
    let applied: Option<codec::LogId> = codec::decode_optional(Kind::LogId, applied)?;
    let membership = match codec::decode_optional::<codec::Membership>(Kind::Membership, membership)? {
        Some(membership) => types::StoredMembership::try_from(&membership)?,
        None => types::StoredMembership::default(),
    };
    Ok((applied.as_ref().map(types::LogId::from), membership))
}

/// Creates a database beside `path`, and moves it there when it is complete. So a crash leaves no database rather than
/// a broken one.
fn create(config: &Config, path: &Path) -> Result<(), OpenError> {
    let new = path.with_extension("new");
    if new.exists() {
        fs::remove_dir_all(&new).map_err(|error| directory_error(&new, error))?;
    }
    let (db, _) = open_rocksdb(config, &new, OpenMode::Create)?;
    let identity = codec::Identity { node_id: config.node_id, cluster: config.cluster.clone() };
    let meta = db.cf_handle(META).ok_or_else(|| database_error(&new, "the column family meta was not created"))?;
    let mut options = WriteOptions::default();
    options.set_sync(true);
    db.put_cf_opt(meta, IDENTITY, codec::encode(Kind::Identity, &identity), &options)
        .map_err(|error| database_error(&new, error))?;
    drop(db);
    fs::rename(&new, path).map_err(|error| directory_error(&new, error))?;
    // The rename itself must survive a power cut.
    fs::File::open(&config.dir).and_then(|dir| dir.sync_all()).map_err(|error| directory_error(&new, error))
}

fn open_rocksdb(config: &Config, path: &Path, mode: OpenMode) -> Result<(DB, Options), OpenError> {
    let mut options = Options::default();
    options.create_if_missing(mode == OpenMode::Create);
    options.create_missing_column_families(mode == OpenMode::Create);
    // `recovery` has removed the harmless torn ends, so RocksDB must refuse every remaining flaw.
    options.set_wal_recovery_mode(DBRecoveryMode::AbsoluteConsistency);
    options.set_track_and_verify_wals_in_manifest(true);
    options.set_paranoid_checks(true);
    options.set_atomic_flush(true);
    // A recycled log has old records after its end, which could not be told from damage.
    options.set_recycle_log_file_num(0);
    // The write-ahead logs may grow to twice the size of the write buffers.
    options.set_max_total_wal_size((config.write_buffer_mib as u64) << 21);
    options.set_db_write_buffer_size(config.write_buffer_mib << 20);
    options.set_max_background_jobs(2);
    options.set_keep_log_file_num(4);
    options.set_max_log_file_size(4 << 20);
    options.set_stats_dump_period_sec(0);
    options.set_max_open_files(512);
    #[cfg(test)]
    options.enable_statistics();
    // RocksDB always has the family `default`, which is unused here. But its buffer, 64 MiB unless configured, counts
    // towards the free space that RocksDB needs to resume after a full disk.
    let families = ["default", META, LOG, STATE].map(|name| {
        let mut family = Options::default();
        family.set_write_buffer_size(config.write_buffer_mib << 20);
        family.set_disable_auto_compactions(mode == OpenMode::WithoutCompactions && name != "default");
        family.set_level_compaction_dynamic_level_bytes(true);
        family.set_compression_type(if name == STATE { DBCompressionType::Lz4 } else { DBCompressionType::None });
        if name == STATE {
            // Each flush spans all tables, so without a filter a read of one key searches every recent file.
            let mut table = BlockBasedOptions::default();
            table.set_bloom_filter(10.0, false);
            family.set_block_based_table_factory(&table);
        }
        ColumnFamilyDescriptor::new(name, family)
    });
    let db = DB::open_cf_descriptors(&options, path, families).map_err(|error| open_error(path, error))?;
    Ok((db, options))
}

/// Classifies the error with which RocksDB has refused to open a database.
fn open_error(path: &Path, error: rocksdb::Error) -> OpenError {
    let path = path.to_owned();
    let kind = error.kind();
    let detail = error.into_string();
    if detail.contains("lock") && (detail.contains("/LOCK") || detail.contains("lock hold")) {
        return OpenError::InUse { path };
    }
    if says_no_space(&detail) {
        return OpenError::DiskFull { path };
    }
    match kind {
        ErrorKind::Corruption => OpenError::Damaged { path, detail },
        // A missing file that the MANIFEST names is reported as an I/O error.
        ErrorKind::IOError if detail.contains("No such file") => OpenError::Damaged { path, detail },
        _ => OpenError::Database { path, detail },
    }
}
