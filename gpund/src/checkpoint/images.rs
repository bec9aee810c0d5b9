//! CRIU's image files, as far as a restore needs them changed.
//!
//! The format is that of CRIU 4: eight bytes that say what the file is, then each record behind its length, in protobuf. Fields that
//! are not known here are copied as they are.

use std::path::Path;
use std::{fs, io};

/// Fields of a record of `files.img`. A record of `fdinfo-N.img` repeats the kind of the file that it names.
pub mod file {
    pub const KIND: u64 = 1;
    pub const ID: u64 = 2;
    pub const PLAIN: u64 = 3;
    pub const INET: u64 = 4;
    /// The value of [`KIND`] for a record with [`PLAIN`].
    pub const KIND_PLAIN: u64 = 1;
}

/// Fields of [`file::PLAIN`].
pub mod plain {
    pub const ID: u64 = 1;
    pub const FLAGS: u64 = 2;
    pub const POSITION: u64 = 3;
    pub const SIGNALS: u64 = 5;
    pub const NAME: u64 = 6;
    pub const MOUNT: u64 = 7;
    pub const SIZE: u64 = 8;
    pub const MODE: u64 = 10;
}

/// Fields of [`file::INET`].
pub mod inet {
    pub const INODE: u64 = 2;
    pub const STATE: u64 = 6;
    pub const PORT: u64 = 7;
    pub const ADDRESS: u64 = 11;
    pub const SIGNALS: u64 = 13;
}

/// Fields of a record of `fdinfo-N.img`.
pub mod descriptor {
    pub const ID: u64 = 1;
    pub const KIND: u64 = 3;
}

/// Fields of a record of `remap-fpath.img`: a file that has lost its name.
pub mod remap {
    pub const ID: u64 = 1;
    pub const KIND: u64 = 3;
    /// It has another name, and its content is not in CRIU's images. The default.
    pub const LINKED: u64 = 0;
    /// Its content is in CRIU's images.
    pub const GHOST: u64 = 1;
}

const HEAD_BYTES: usize = 8;

/// One image file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Image {
    head: Vec<u8>,
    pub records: Vec<Message>,
}

impl Image {
    /// Reads it. One that CRIU did not write has no records.
    pub fn read(path: &Path) -> io::Result<Self> {
        // That one has half a head.
        let head = if path.ends_with("inventory.img") { HEAD_BYTES / 2 } else { HEAD_BYTES };
        let bad = || io::Error::new(io::ErrorKind::InvalidData, format!("{} is not of CRIU 4", path.display()));
        match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            bytes => Self::behind(head, &bytes?).ok_or_else(bad),
        }
    }

    /// Writes it, if it was there.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        if self.head.is_empty() { Ok(()) } else { fs::write(path, self.encode()) }
    }

    fn behind(head: usize, bytes: &[u8]) -> Option<Self> {
        let ((head, mut rest), mut records) = (bytes.split_at_checked(head)?, Vec::new());
        while !rest.is_empty() {
            let (length, behind) = rest.split_first_chunk::<4>()?;
            let (record, behind) = behind.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            records.push(Message::parse(record)?);
            rest = behind;
        }
        Some(Self { head: head.to_vec(), records })
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = self.head.clone();
        for record in self.records.iter().map(Message::encode) {
            out.extend((record.len() as u32).to_le_bytes().into_iter().chain(record));
        }
        out
    }

    /// That part of each record that has it.
    pub fn parts(&self, field: u64) -> impl Iterator<Item = Message> {
        self.records.iter().filter_map(move |record| record.part(field))
    }

    /// Changes that part of each record that has it.
    pub fn edit(&mut self, field: u64, mut change: impl FnMut(&mut Message) -> io::Result<()>) -> io::Result<()> {
        for record in &mut self.records {
            if let Some(mut part) = record.part(field) {
                change(&mut part)?;
                record.set_bytes(field, part.encode());
            }
        }
        Ok(())
    }
}

/// A protobuf message: its fields by number, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message(Vec<(u64, Value)>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Value {
    Number(u64),
    Bytes(Vec<u8>),
    /// Its wire type, and four or eight bytes.
    Fixed(u64, Vec<u8>),
}

impl Message {
    fn parse(mut rest: &[u8]) -> Option<Self> {
        let mut fields = Vec::new();
        while !rest.is_empty() {
            let key = varint(&mut rest)?;
            let value = match key & 7 {
                0 => Value::Number(varint(&mut rest)?),
                2 => {
                    let length = usize::try_from(varint(&mut rest)?).ok()?;
                    Value::Bytes(rest.split_off(..length)?.to_vec())
                }
                wire @ (1 | 5) => Value::Fixed(wire, rest.split_off(..if wire == 1 { 8 } else { 4 })?.to_vec()),
                _ => return None,
            };
            fields.push((key >> 3, value));
        }
        Some(Self(fields))
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (field, value) in &self.0 {
            let (wire, number, bytes) = match value {
                Value::Number(number) => (0, Some(*number), &[][..]),
                Value::Bytes(bytes) => (2, Some(bytes.len() as u64), bytes.as_slice()),
                Value::Fixed(wire, bytes) => (*wire, None, bytes.as_slice()),
            };
            std::iter::once(field << 3 | wire).chain(number).for_each(|number| put_varint(&mut out, number));
            out.extend_from_slice(bytes);
        }
        out
    }

    fn values(&self, field: u64) -> impl Iterator<Item = &Value> {
        self.0.iter().filter(move |(have, _)| *have == field).map(|(_, value)| value)
    }

    pub fn numbers(&self, field: u64) -> impl Iterator<Item = u64> {
        self.values(field).filter_map(|value| if let Value::Number(number) = value { Some(*number) } else { None })
    }

    pub fn number(&self, field: u64) -> Option<u64> {
        self.numbers(field).next()
    }

    /// Empty where it is missing.
    pub fn bytes(&self, field: u64) -> &[u8] {
        if let Some(Value::Bytes(bytes)) = self.values(field).next() { bytes } else { &[] }
    }

    pub fn part(&self, field: u64) -> Option<Self> {
        Self::parse(Some(self.bytes(field)).filter(|bytes| !bytes.is_empty())?)
    }

    /// Those of a repeated field.
    pub fn parts(&self, field: u64) -> impl Iterator<Item = Self> {
        let one = |entry: &(u64, Value)| Self(vec![entry.clone()]).part(entry.0);
        self.0.iter().filter(move |(number, _)| *number == field).filter_map(one)
    }

    /// How often it has that field. CRIU takes the last, and this module the first.
    pub fn count(&self, field: u64) -> usize {
        self.values(field).count()
    }

    /// Adds one more of a repeated field.
    pub fn add_bytes(&mut self, field: u64, bytes: Vec<u8>) {
        self.0.push((field, Value::Bytes(bytes)));
    }

    pub fn remove(&mut self, field: u64) {
        self.0.retain(|(have, _)| *have != field);
    }

    pub fn set_numbers(&mut self, field: u64, numbers: impl IntoIterator<Item = u64>) {
        self.remove(field);
        self.0.extend(numbers.into_iter().map(|number| (field, Value::Number(number))));
    }

    pub fn set_bytes(&mut self, field: u64, bytes: impl Into<Vec<u8>>) {
        self.remove(field);
        self.0.push((field, Value::Bytes(bytes.into())));
    }
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = bytes.split_off_first()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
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
    use proptest::prelude::*;

    use super::*;

    /// An image as CRIU writes it, of one plain file: flags, position, signals, name, mount, a mode, and perhaps a size of 300.
    fn image(has_size: bool) -> Vec<u8> {
        let size: &[u8] = if has_size { &[8 << 3, 0xac, 2] } else { &[] };
        let start = [1 << 3, 9, 2 << 3, 1, 3 << 3, 4, 5 << 3 | 2, 2, 1 << 3, 0, 6 << 3 | 2, 2, b'/', b'x', 7 << 3, 3];
        let file = [&start, size, &[10 << 3, 0xa4, 0x83, 2, 15 << 3 | 5, 1, 2, 3, 4]].concat();
        let record = [&[1 << 3, 1, 2 << 3, 9, 3 << 3 | 2, file.len() as u8], file.as_slice()].concat();
        [b"headhead", &(record.len() as u32).to_le_bytes()[..], &record].concat()
    }

    #[test]
    fn only_what_is_changed_changes() {
        let mut read = Image::behind(HEAD_BYTES, &image(true)).unwrap();
        assert_eq!(read.encode(), image(true));
        let file = read.parts(file::PLAIN).next().unwrap();
        assert_eq!((file.bytes(plain::NAME), file.number(plain::SIZE)), (&b"/x"[..], Some(300)));
        let without_size = |file: &mut Message| {
            file.remove(plain::SIZE);
            Ok(())
        };
        read.edit(file::PLAIN, without_size).unwrap();
        assert_eq!(read.encode(), image(false));
        for cut in (0..image(true).len()).filter(|cut| *cut != HEAD_BYTES) {
            assert_eq!(Image::behind(HEAD_BYTES, &image(true)[..cut]), None, "cut at {cut}");
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_refused_or_keep_their_meaning(bytes in proptest::collection::vec(any::<u8>(), 0..24)) {
            if let Some(message) = Message::parse(&bytes) {
                prop_assert_eq!(Message::parse(&message.encode()), Some(message));
            }
        }
    }
}
