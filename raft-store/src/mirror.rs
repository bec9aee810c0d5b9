//! The mirror: the application's records on disk, as tables of keys and values. It always reflects one applied index.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};

use crate::error::MirrorError;

/// The number of a table in the mirror, which the application chooses. A table's keys are adjacent on disk and sorted.
pub type Table = u8;

/// Read access to the mirror.
pub trait MirrorRead {
    /// Returns the value under `key`, if there is one.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, MirrorError>;

    /// Calls `each` with the keys and values between the bounds, in ascending order, until it returns false.
    ///
    /// The scan sees the records of one moment, regardless of concurrent writes.
    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        each: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MirrorError>;

    /// Scans as [`MirrorRead::scan`] does, but in descending order.
    fn scan_back(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        each: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MirrorError>;

    /// Scans a whole table in ascending order.
    fn scan_all(&self, table: Table, each: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<(), MirrorError> {
        self.scan(table, Bound::Unbounded, Bound::Unbounded, each)
    }
}

/// The insertion, replacement or deletion of one record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub table: Table,
    pub key: Vec<u8>,
    /// The new value. `None` deletes the record.
    pub value: Option<Vec<u8>>,
}

/// The changes that applied entries make to the mirror. They reach the disk in one atomic write, together with the
/// applied index.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MirrorBatch {
    changes: Vec<Change>,
}

impl MirrorBatch {
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the record under `key`.
    pub fn put(&mut self, table: Table, key: &[u8], value: Vec<u8>) {
        self.changes.push(Change { table, key: key.to_vec(), value: Some(value) });
    }

    /// Deletes the record under `key`, if there is one.
    pub fn delete(&mut self, table: Table, key: &[u8]) {
        self.changes.push(Change { table, key: key.to_vec(), value: None });
    }

    /// Returns the changes in the order in which they were made.
    pub fn changes(&self) -> &[Change] {
        &self.changes
    }

    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    pub fn clear(&mut self) {
        self.changes.clear();
    }
}

/// A mirror in memory, for tests and simulations of an [`crate::Apply`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemMirror {
    records: BTreeMap<(Table, Vec<u8>), Vec<u8>>,
}

impl MemMirror {
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies a batch, as a write to the disk would.
    pub fn write(&mut self, batch: &MirrorBatch) {
        for change in batch.changes() {
            let key = (change.table, change.key.clone());
            match &change.value {
                Some(value) => self.records.insert(key, value.clone()),
                None => self.records.remove(&key),
            };
        }
    }

    /// Returns the number of records in all tables.
    pub fn len(&self) -> usize {
        self.records.len()
    }

    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns the keys and values of a table between the bounds, in ascending order.
    fn between(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Vec<(&[u8], &[u8])> {
        let mut records = Vec::new();
        for ((record_table, key), value) in self.records.range((table, Vec::new())..) {
            if *record_table != table {
                break;
            }
            if RangeBounds::<[u8]>::contains(&(from, to), key.as_slice()) {
                records.push((key.as_slice(), value.as_slice()));
            }
        }
        records
    }
}

impl MirrorRead for MemMirror {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, MirrorError> {
        Ok(self.records.get(&(table, key.to_vec())).cloned())
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        each: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MirrorError> {
        for (key, value) in self.between(table, from, to) {
            if !each(key, value) {
                break;
            }
        }
        Ok(())
    }

    fn scan_back(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        each: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MirrorError> {
        for (key, value) in self.between(table, from, to).into_iter().rev() {
            if !each(key, value) {
                break;
            }
        }
        Ok(())
    }
}
