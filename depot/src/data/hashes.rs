//! The hashes of a data folder's files, which the depot keeps so that no upload reads a file twice.
//!
//! They are a sequence of records, to which an upload appends as it reads. A record is the name of a file's contents,
//! followed by a key that changes whenever the file does. The key is masked with the name, so a record that a
//! power cut has torn matches no file.

use std::collections::{HashMap, HashSet};

use gpun_core::Digest;
use gpun_proto::pb::{FileEntry, FileList};
use prost::Message;

use crate::list;

const NAME_BYTES: usize = 32;

pub const RECORD_BYTES: usize = 48;

type Key = [u8; RECORD_BYTES - NAME_BYTES];

/// Returns the key of a scanned file. A stamp alone is not unique where a file system's times are whole seconds.
fn key_of(file: &FileEntry) -> Key {
    let mut key = [0; RECORD_BYTES - NAME_BYTES];
    key.copy_from_slice(&blake3::hash(&file.encode_to_vec()).as_bytes()[..RECORD_BYTES - NAME_BYTES]);
    key
}

/// Masks a key with a name, or removes that mask.
fn toggle_mask(key: &[u8], name: Digest) -> Key {
    std::array::from_fn(|index| key[index] ^ name.0[index] ^ name.0[index + key.len()])
}

fn records(hashes: &[u8]) -> &[[u8; RECORD_BYTES]] {
    hashes.as_chunks().0
}

fn name_in(record: &[u8; RECORD_BYTES]) -> Digest {
    let mut name = [0; NAME_BYTES];
    name.copy_from_slice(&record[..NAME_BYTES]);
    Digest(name)
}

pub(super) fn append(hashes: &mut Vec<u8>, file: &FileEntry, name: Digest) {
    hashes.extend_from_slice(&name.0);
    hashes.extend_from_slice(&toggle_mask(&key_of(file), name));
}

/// Returns, for each entry of a scan, the name of its contents if a record has it.
pub(super) fn look_up(hashes: &[u8], scanned: &FileList) -> Vec<Option<Digest>> {
    let by_key: HashMap<Key, &[u8; RECORD_BYTES]> =
        records(hashes).iter().map(|record| (toggle_mask(&record[NAME_BYTES..], name_in(record)), record)).collect();
    scanned.entries.iter().map(|entry| by_key.get(&key_of(entry)).copied().map(name_in)).collect()
}

/// Returns the names of the contents in all records.
pub fn contents(hashes: &[u8]) -> impl Iterator<Item = Digest> {
    records(hashes).iter().map(name_in)
}

/// Returns the records that may still be of use for a folder with this list.
///
/// A file that is only touched gets a second record for the same contents, and the list does not say which is current.
/// So the oldest records are dropped beyond two for each file.
pub fn compact(hashes: &[u8], list: &FileList) -> Vec<u8> {
    let in_list: HashSet<Digest> = list::contents(list).collect();
    let useful: Vec<&[u8; RECORD_BYTES]> =
        records(hashes).iter().filter(|record| in_list.contains(&name_in(record))).collect();
    let surplus = useful.len().saturating_sub(2 * list::files(list).count());
    useful.into_iter().skip(surplus).flatten().copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::list::tests::list;

    #[test]
    fn a_record_names_a_file_until_it_changes() {
        let file = FileEntry { path: b"a".to_vec(), size: 1, stamp: 7, ..FileEntry::default() };
        let mut hashes = Vec::new();
        append(&mut hashes, &file, Digest([1; 32]));
        let entries = vec![
            file.clone(),
            FileEntry { stamp: 8, ..file.clone() },
            FileEntry { size: 2, ..file.clone() },
            FileEntry { path: b"b".to_vec(), ..file },
        ];
        let scanned = FileList { entries };
        assert_eq!(look_up(&hashes, &scanned), [Some(Digest([1; 32])), None, None, None]);
        assert_eq!(look_up(&hashes[..RECORD_BYTES - 1], &scanned), [None; 4]);
        // A power cut has lost the page in which the record begins.
        hashes[..8].fill(0);
        assert_eq!(look_up(&hashes, &scanned), [None; 4]);
    }

    #[test]
    fn only_the_latest_records_of_a_lists_contents_are_kept() {
        let current = list("a=new");
        let name = list::contents(&current).next().unwrap();
        let mut hashes = Vec::new();
        for (stamp, name) in [(1, name), (2, name), (3, name), (4, Digest([1; 32]))] {
            append(&mut hashes, &FileEntry { stamp, ..FileEntry::default() }, name);
        }
        assert_eq!(compact(&hashes, &current), &hashes[RECORD_BYTES..3 * RECORD_BYTES]);
    }
}
