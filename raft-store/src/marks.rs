//! Detects lost table files by means of *marks*: small, consecutively numbered records in every column family.
//!
//! RocksDB knows its table files only from its MANIFEST. If the end of a MANIFEST is lost, RocksDB forgets some files,
//! the logs that they replaced are long deleted, and the rest still opens.
//!
//! So a mark is written to all column families, atomically, at each start and after every few MiB of entries. A lost
//! file takes marks of one family or of all with it, and a later mark reveals the gap.

use std::io;

use rocksdb::{ColumnFamily, IteratorMode, ReadOptions, WriteBatch};

use crate::codec::invalid_data;
use crate::db::{Db, io_error};

/// A mark is written after this many bytes of entries, so each write buffer that becomes a table file has several.
pub(crate) const INTERVAL_BYTES: usize = 2 << 20;
/// The number of marks that are kept. It exceeds the number that are ever written between two flushes.
const KEPT: u64 = 256;

// The prefixes of the marks' keys. They collide with no other key, and in the log they sort after all entries.
const META_PREFIX: &[u8] = b"mark";
const LOG_PREFIX: &[u8] = &[0xff];
const STATE_PREFIX: &[u8] = b"\0mark";

fn key(prefix: &[u8], number: u64) -> Vec<u8> {
    [prefix, &number.to_be_bytes()].concat()
}

/// Adds the mark `number` to `batch` for every family, and deletes the oldest mark once there are more than [`KEPT`].
pub(crate) fn add(db: &Db, batch: &mut WriteBatch, number: u64) -> io::Result<()> {
    for (family, prefix) in [(db.meta()?, META_PREFIX), (db.log()?, LOG_PREFIX), (db.state()?, STATE_PREFIX)] {
        batch.put_cf(family, key(prefix, number), b"");
        if let Some(oldest) = number.checked_sub(KEPT) {
            batch.delete_cf(family, key(prefix, oldest));
        }
    }
    Ok(())
}

/// Checks the marks of all families, and returns the number of the next mark.
///
/// Fails with `InvalidData` if marks are missing, because everything else in the same files is missing too.
pub(crate) fn check(db: &Db) -> io::Result<u64> {
    let marks = read(db, db.meta()?, META_PREFIX)?;
    let log_marks = read(db, db.log()?, LOG_PREFIX)?;
    let state_marks = read(db, db.state()?, STATE_PREFIX)?;
    if marks != log_marks || marks != state_marks {
        return Err(invalid_data(format!(
            "the column families do not match, a table file is lost (marks meta {}, log {}, state {})",
            describe(&marks),
            describe(&log_marks),
            describe(&state_marks)
        )));
    }
    for (&mark, &next) in marks.iter().zip(marks.iter().skip(1)) {
        if mark + 1 != next {
            return Err(invalid_data(format!("a table file is lost (no marks between {mark} and {next})")));
        }
    }
    // Old marks are deleted one by one as new ones are added. So either the first mark exists, or the last `KEPT` do.
    if marks.first().is_some_and(|first| *first != 0) && (marks.len() as u64) < KEPT {
        return Err(invalid_data(format!("a table file is lost (marks {})", describe(&marks))));
    }
    Ok(marks.last().map_or(0, |last| last + 1))
}

fn describe(marks: &[u64]) -> String {
    match (marks.first(), marks.last()) {
        (Some(first), Some(last)) => format!("{first} to {last}, {} in all", marks.len()),
        _ => "none".into(),
    }
}

/// Returns the numbers of a family's marks in ascending order.
fn read(db: &Db, family: &ColumnFamily, prefix: &[u8]) -> io::Result<Vec<u64>> {
    let mut options = ReadOptions::default();
    options.set_iterate_range(prefix.to_vec()..[prefix, &[0xff; 9]].concat());
    let mut marks = Vec::new();
    for item in db.raw().iterator_cf_opt(family, options, IteratorMode::Start) {
        let (key, _) = item.map_err(io_error)?;
        let Some(Ok(number)) = key.strip_prefix(prefix).map(<[u8; 8]>::try_from) else {
            return Err(invalid_data("a mark has no number"));
        };
        marks.push(u64::from_be_bytes(number));
    }
    Ok(marks)
}
