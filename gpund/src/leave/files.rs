//! CRIU's list of open and mapped files (`files.img`), as far as a restore needs it changed.
//!
//! What the job wrote to after the checkpoint is longer by then than CRIU remembers, and it would refuse it. Its sizes are taken out;
//! what they were is given back, so that standard output can be cut there and no line stands twice. Programs that an upgrade has
//! replaced get a path in the job's own folder.
//!
//! The format is that of CRIU 4: eight bytes that say what the file is, then each record behind its length, in protobuf. Records are
//! copied as they are but for those fields.

use std::collections::BTreeSet;
use std::io;

use gpun_init::RUN_DIR;

/// Fields of a record, and of the part of it that is about a plain file.
mod field {
    pub const FILE: u64 = 3;
    pub const ID: u64 = 1;
    pub const FLAGS: u64 = 2;
    pub const NAME: u64 = 6;
    pub const MOUNT: u64 = 7;
    pub const SIZE: u64 = 8;
    /// Of a record in `remap-fpath.img`, whose first is the file's id too.
    pub const REMAP_KIND: u64 = 3;
}

/// The kind of a file that was deleted, and whose content is in the checkpoint.
const GHOST: u64 = 1;

/// What the list says of a plain file.
#[derive(Debug, Default)]
pub struct Listed<'a> {
    /// Its number in the checkpoint.
    pub id: u64,
    /// Its path in the container.
    pub name: &'a [u8],
    /// How long it was.
    pub size: Option<u64>,
    flags: u64,
    mount: Option<u64>,
    /// The message.
    all: &'a [u8],
}

/// A file that was open for writing.
#[derive(Debug, PartialEq, Eq)]
pub struct Written {
    /// Its path in the container.
    pub name: Vec<u8>,
    /// How long it was.
    pub size: u64,
}

/// The list without the sizes of what was open for writing, and these.
///
/// # Errors
/// It is no such list.
pub fn without_sizes(image: &[u8]) -> io::Result<(Vec<u8>, Vec<Written>)> {
    let mut written = Vec::new();
    let out = rewrite(image, |file| {
        let size = file.size.filter(|_| file.flags & libc::O_ACCMODE as u64 != libc::O_RDONLY as u64)?;
        written.push(Written { name: file.name.to_vec(), size });
        Some(without(file.all, &[field::SIZE]))
    })?;
    Ok((out, written))
}

/// The list in which those files lie in the job's run folder for which `name_there` returns a name.
///
/// # Errors
/// It is no such list.
pub fn relocated(image: &[u8], mut name_there: impl FnMut(&Listed<'_>) -> Option<String>) -> io::Result<Vec<u8>> {
    // The program of process 1 is always in the list, and lies in that folder.
    let (init, mut mount) = (format!("{RUN_DIR}/init"), None);
    rewrite(image, |file| {
        mount = mount.or(file.mount.filter(|_| file.name == init.as_bytes()));
        None
    })?;
    rewrite(image, |file| {
        let (mount, name) = (mount?, name_there(file)?);
        let mut new = without(file.all, &[field::NAME, field::MOUNT]);
        put_bytes(&mut new, field::NAME, format!("{RUN_DIR}/{name}").as_bytes());
        put_varint(&mut new, field::MOUNT << 3);
        put_varint(&mut new, mount);
        Some(new)
    })
}

/// The ids of the deleted files that `remap-fpath.img` names.
///
/// # Errors
/// It is no such list.
pub fn deleted(remaps: &[u8]) -> io::Result<BTreeSet<u64>> {
    let ghosts = records(remaps)?.into_iter().filter(|record| number(record, field::REMAP_KIND) == Some(GHOST));
    Ok(ghosts.filter_map(|record| number(record, field::ID)).collect())
}

fn bad() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "files.img is not as CRIU 4 writes it")
}

const HEAD_BYTES: usize = 8;

fn records(image: &[u8]) -> io::Result<Vec<&[u8]>> {
    let (mut rest, mut records) = (image.get(HEAD_BYTES..).ok_or_else(bad)?, Vec::new());
    while !rest.is_empty() {
        let (length, behind) = rest.split_first_chunk::<4>().ok_or_else(bad)?;
        let (record, behind) = behind.split_at_checked(u32::from_le_bytes(*length) as usize).ok_or_else(bad)?;
        records.push(record);
        rest = behind;
    }
    Ok(records)
}

/// Copies the list; a plain file for which `change` returns a message gets that instead of its own.
fn rewrite(image: &[u8], mut change: impl FnMut(&Listed<'_>) -> Option<Vec<u8>>) -> io::Result<Vec<u8>> {
    let mut out = image.get(..HEAD_BYTES).ok_or_else(bad)?.to_vec();
    for record in records(image)? {
        let mut new = Vec::with_capacity(record.len());
        for field in fields(record) {
            let field = field.ok_or_else(bad)?;
            let changed = match field.value {
                Value::Bytes(file) if field.number == field::FILE => change(&listed(file).ok_or_else(bad)?),
                _ => None,
            };
            match changed {
                Some(file) => put_bytes(&mut new, field::FILE, &file),
                None => new.extend_from_slice(field.all),
            }
        }
        out.extend_from_slice(&(new.len() as u32).to_le_bytes());
        out.extend_from_slice(&new);
    }
    Ok(out)
}

fn listed(all: &[u8]) -> Option<Listed<'_>> {
    let mut file = Listed { all, ..Listed::default() };
    for field in fields(all) {
        let Field { number, value, .. } = field?;
        match (number, value) {
            (field::ID, Value::Number(id)) => file.id = id,
            (field::FLAGS, Value::Number(flags)) => file.flags = flags,
            (field::MOUNT, Value::Number(mount)) => file.mount = Some(mount),
            (field::SIZE, Value::Number(size)) => file.size = Some(size),
            (field::NAME, Value::Bytes(name)) => file.name = name,
            _ => {}
        }
    }
    Some(file)
}

fn number(message: &[u8], wanted: u64) -> Option<u64> {
    fields(message).flatten().find_map(|field| match field.value {
        Value::Number(value) if field.number == wanted => Some(value),
        _ => None,
    })
}

fn without(message: &[u8], numbers: &[u64]) -> Vec<u8> {
    let kept = fields(message).flatten().filter(|field| !numbers.contains(&field.number));
    kept.flat_map(|field| field.all).copied().collect()
}

fn put_bytes(out: &mut Vec<u8>, number: u64, bytes: &[u8]) {
    put_varint(out, number << 3 | 2);
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

struct Field<'a> {
    number: u64,
    value: Value<'a>,
    /// The field with its number, as it stands.
    all: &'a [u8],
}

enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// The fields of a message, in order. `None`: what follows is no field.
fn fields(mut message: &[u8]) -> impl Iterator<Item = Option<Field<'_>>> {
    std::iter::from_fn(move || {
        if message.is_empty() {
            return None;
        }
        let field = next_field(message);
        message = field.as_ref().and_then(|field| message.get(field.all.len()..)).unwrap_or_default();
        Some(field)
    })
}

fn next_field(message: &[u8]) -> Option<Field<'_>> {
    let (key, rest) = varint(message)?;
    let (value, rest) = match key & 7 {
        0 => varint(rest).map(|(number, rest)| (Value::Number(number), rest))?,
        1 => rest.split_at_checked(8).map(|(bytes, rest)| (Value::Bytes(bytes), rest))?,
        2 => {
            let (length, rest) = varint(rest)?;
            rest.split_at_checked(usize::try_from(length).ok()?).map(|(bytes, rest)| (Value::Bytes(bytes), rest))?
        }
        5 => rest.split_at_checked(4).map(|(bytes, rest)| (Value::Bytes(bytes), rest))?,
        _ => return None,
    };
    Some(Field { number: key >> 3, value, all: message.get(..message.len() - rest.len())? })
}

fn varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut value = 0u64;
    for (at, byte) in bytes.iter().enumerate().take(10) {
        value |= u64::from(byte & 0x7f).checked_shl(7 * at as u32)?;
        if byte & 0x80 == 0 {
            return Some((value, bytes.get(at + 1..)?));
        }
    }
    None
}

fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A record as CRIU writes it: type, number, and a plain file with flags, place, owner, name, mount and perhaps a size.
    fn record(flags: u8, name: &str, size: Option<u64>) -> Vec<u8> {
        let mut file =
            vec![1 << 3, 9, 2 << 3, flags, 3 << 3, 4, 5 << 3 | 2, 2, 1 << 3, 0, 6 << 3 | 2, name.len() as u8];
        file.extend_from_slice(name.as_bytes());
        file.extend_from_slice(&[7 << 3, 3]);
        if let Some(size) = size {
            file.push(8 << 3);
            put_varint(&mut file, size);
        }
        file.extend_from_slice(&[10 << 3, 0xa4, 0x83, 2]);
        let mut record = vec![1 << 3, 1, 2 << 3, 7, 3 << 3 | 2];
        put_varint(&mut record, file.len() as u64);
        record.extend_from_slice(&file);
        let mut out = (record.len() as u32).to_le_bytes().to_vec();
        out.extend_from_slice(&record);
        out
    }

    #[test]
    fn only_what_is_written_loses_its_size() {
        let image = |records: &[Vec<u8>]| [b"headhead".to_vec(), records.concat()].concat();
        let long = "x".repeat(100);
        let before = image(&[
            record(0, "usr/bin/python3", Some(70_000)),
            record(1, "work/out", Some(300)),
            record(2, &long, Some(0)),
            record(1, "dev/null", None),
        ]);
        let after = image(&[
            record(0, "usr/bin/python3", Some(70_000)),
            record(1, "work/out", None),
            record(2, &long, None),
            record(1, "dev/null", None),
        ]);
        let (out, written) = without_sizes(&before).unwrap();
        assert_eq!(out, after);
        let written: Vec<_> = written.into_iter().map(|file| (file.name, file.size)).collect();
        assert_eq!(written, [(b"work/out".to_vec(), 300), (long.into_bytes(), 0)]);
        for cut in 0..before.len() {
            // Never a panic; what ends between two records is a shorter list.
            let _ = without_sizes(&before[..cut]);
        }
        assert!(without_sizes(b"headhead\xff\xff\xff\xff").is_err());
    }
}
