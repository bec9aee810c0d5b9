//! Targets for data on disk or in the log, which may be torn, old, or written by a job.

use std::fmt::Debug;

use gpun_core::{
    State,
    command::Entry,
    desired::Desired,
    mirror::{Table, decode},
    spec::JobSpec,
};
use gpun_init::{Order, ScriptExit, Task};
use gpun_node::{
    ledger::Record,
    phase::{ExitRecord, Running},
};
use minicbor::{Decode, Encode};

/// Checks that a value which decodes from `data` is the same after it is encoded and decoded again.
fn check_round_trip<T: PartialEq + Debug + Encode<()> + for<'b> Decode<'b, ()>>(data: &[u8]) {
    let Ok(value) = decode::<T>(data) else { return };
    let mut bytes = Vec::new();
    assert!(minicbor::encode(&value, &mut bytes).is_ok());
    assert_eq!(decode::<T>(&bytes).ok().as_ref(), Some(&value));
}

/// Decodes log entries, job specifications and desired documents.
pub(crate) fn cbor(data: &[u8]) {
    check_round_trip::<Entry>(data);
    check_round_trip::<JobSpec>(data);
    check_round_trip::<Desired>(data);
}

/// Loads a whole state from a sequence of mirror records, and runs the state's own check on it.
pub(crate) fn state(data: &[u8]) {
    let mut state = State::default();
    let mut rest = data;
    while let Some(MirrorRecord { table, key, value }) = take_record(&mut rest) {
        if state.load_record(table, key, value).is_err() {
            return;
        }
    }
    state.index();
    let _ = state.check();
}

struct MirrorRecord<'a> {
    table: Table,
    key: &'a [u8],
    value: &'a [u8],
}

/// Removes a record from the front of `data`. Returns `None` if the record is incomplete or its table is unknown.
///
/// A record consists of the table's index (one byte), the key's length (one byte), the value's length (two bytes,
/// little endian), the key and the value.
fn take_record<'a>(data: &mut &'a [u8]) -> Option<MirrorRecord<'a>> {
    let (&[table, key_length, low, high], rest) = data.split_first_chunk()?;
    let table = *Table::LOADED.get(usize::from(table))?;
    let (key, rest) = rest.split_at_checked(usize::from(key_length))?;
    let (value, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes([low, high])))?;
    *data = rest;
    Some(MirrorRecord { table, key, value })
}

/// Decodes the records of a supervisor and of a container's process 1, which the job may have overwritten.
pub(crate) fn shim(data: &[u8]) {
    if let Some(end) = ScriptExit::decode(data) {
        // The first encoding may truncate the reason to the file's size, but a second one must change nothing.
        let written = end.encode();
        assert_eq!(ScriptExit::decode(&written).map(|again| again.encode()), Some(written));
    }
    if let Ok(task) = Task::decode(data) {
        assert_eq!(Task::decode(&task.encode()), Ok(task));
    }
    if let Some(value) = data.first_chunk() {
        let value = i32::from_le_bytes(*value);
        assert!(Order::decode(value).is_none_or(|order| Order::decode(order.encode()) == Some(order)));
    }
    let _ = serde_json::from_slice::<Record>(data);
    let _ = serde_json::from_slice::<Running>(data);
    if let Ok(exit) = serde_json::from_slice::<ExitRecord>(data) {
        let _ = gpun_node::ledger::ended(&exit, &Default::default(), &[]);
    }
}
