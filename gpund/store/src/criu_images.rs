//! Reads and edits CRIU's image files, as far as a restore needs them changed and the vault needs to know them.
//!
//! The format is that of CRIU 4: a header of eight bytes that identifies the file, then protobuf records, each preceded
//! by its length. Fields that are not known here are copied as they are. The submodules name the known field numbers.

use std::path::Path;
use std::{fs, io};

/// CRIU's list of the files that are open or mapped.
pub const FILES_IMAGE: &str = "files.img";

/// CRIU's list of those files in [`FILES_IMAGE`] that have been deleted.
pub const REMAPS_IMAGE: &str = "remap-fpath.img";

/// Fields of a record of `files.img`. A record of `fdinfo-N.img` repeats the kind of the file that it names.
pub mod file {
    pub const KIND: u64 = 1;
    pub const ID: u64 = 2;
    pub const PLAIN: u64 = 3;
    pub const INET: u64 = 4;
    pub const UNIX: u64 = 16;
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

/// Fields of [`file::UNIX`].
pub mod unix {
    pub const INODE: u64 = 2;
    pub const TYPE: u64 = 3;
    pub const FLAGS: u64 = 5;
    pub const CRIU_FLAGS: u64 = 6;
    /// The inode of the other end, or 0.
    pub const PEER: u64 = 8;
    pub const SIGNALS: u64 = 9;
    pub const NAME: u64 = 11;
    /// The bit of [`CRIU_FLAGS`] that marks a socket which the job does not hold.
    pub const EXTERNAL: u64 = 1;
}

/// Fields of a record of `fdinfo-N.img`.
pub mod descriptor {
    pub const ID: u64 = 1;
    pub const KIND: u64 = 3;
}

/// Fields of a record of `remap-fpath.img`, which describes a file that was deleted while open.
pub mod remap {
    pub const ID: u64 = 1;
    pub const KIND: u64 = 3;
    /// The file has another name, and its content is not in CRIU's images. This is the default.
    pub const LINKED: u64 = 0;
    /// The file's content is in CRIU's images.
    pub const GHOST: u64 = 1;
}

/// Fields of the records of `pagemap-*.img`. The first names the file of pages, and each other is a run of pages.
pub mod pagemap {
    /// The two magic numbers with which the file begins.
    pub const HEADER: [u32; 2] = [0x5456_4319, 0x5608_4025];
    pub const PAGES_ID: u64 = 1;
    pub const ADDRESS: u64 = 1;
    pub const PAGES_BEFORE_4_2: u64 = 2;
    pub const FLAGS: u64 = 4;
    pub(crate) const PAGES: u64 = 5;
    /// The bit of [`FLAGS`] that says that the run is in the file of pages.
    pub const PRESENT: u64 = 4;
}

const HEADER_BYTES: usize = 8;

// The wire types of protobuf, which fill the low three bits of a field's key.
const WIRE_VARINT: u64 = 0;
const WIRE_FIXED64: u64 = 1;
const WIRE_BYTES: u64 = 2;
const WIRE_FIXED32: u64 = 5;

/// The contents of an image file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Image {
    /// Empty if the file was missing.
    header: Vec<u8>,
    pub records: Vec<Message>,
}

impl Image {
    /// Reads an image. A file that CRIU did not write counts as an image without records.
    pub fn read(path: &Path) -> io::Result<Self> {
        let bytes = match fs::read(path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(error),
        };
        // The inventory has only one magic number, and the other images have two.
        let header_bytes = if path.ends_with("inventory.img") { HEADER_BYTES / 2 } else { HEADER_BYTES };
        Self::parse(header_bytes, &bytes).ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidData, format!("{} is not a CRIU 4 image", path.display()))
        })
    }

    /// Writes the image, unless it was read from a missing file.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        if self.header.is_empty() { Ok(()) } else { fs::write(path, self.encode()) }
    }

    fn parse(header_bytes: usize, bytes: &[u8]) -> Option<Self> {
        let (header, mut rest) = bytes.split_at_checked(header_bytes)?;
        let mut records = Vec::new();
        while !rest.is_empty() {
            let (length, after_length) = rest.split_first_chunk::<4>()?;
            let (record, after_record) = after_length.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            records.push(Message::parse(record)?);
            rest = after_record;
        }
        Some(Self { header: header.to_vec(), records })
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = self.header.clone();
        for record in &self.records {
            record.append_as_record(&mut out);
        }
        out
    }

    /// Returns the nested message in `field` of each record that has one.
    pub fn parts(&self, field: u64) -> impl Iterator<Item = Message> {
        self.records.iter().filter_map(move |record| record.part(field))
    }

    /// Applies `change` to the nested message in `field` of each record that has one.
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

/// A protobuf message without a schema: its field numbers and values, in their original order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message(Vec<(u64, FieldValue)>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum FieldValue {
    Number(u64),
    Bytes(Vec<u8>),
    /// The wire type, and a value of four or eight bytes.
    Fixed(u64, Vec<u8>),
}

impl Message {
    fn parse(mut rest: &[u8]) -> Option<Self> {
        let mut fields = Vec::new();
        while !rest.is_empty() {
            let key = take_varint(&mut rest)?;
            let value = match key & 7 {
                WIRE_VARINT => FieldValue::Number(take_varint(&mut rest)?),
                WIRE_BYTES => {
                    let length = usize::try_from(take_varint(&mut rest)?).ok()?;
                    FieldValue::Bytes(rest.split_off(..length)?.to_vec())
                }
                WIRE_FIXED64 => FieldValue::Fixed(WIRE_FIXED64, rest.split_off(..8)?.to_vec()),
                WIRE_FIXED32 => FieldValue::Fixed(WIRE_FIXED32, rest.split_off(..4)?.to_vec()),
                _ => return None,
            };
            fields.push((key >> 3, value));
        }
        Some(Self(fields))
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (field, value) in &self.0 {
            match value {
                FieldValue::Number(number) => {
                    put_varint(&mut out, field << 3 | WIRE_VARINT);
                    put_varint(&mut out, *number);
                }
                FieldValue::Bytes(bytes) => {
                    put_varint(&mut out, field << 3 | WIRE_BYTES);
                    put_varint(&mut out, bytes.len() as u64);
                    out.extend_from_slice(bytes);
                }
                FieldValue::Fixed(wire_type, bytes) => {
                    put_varint(&mut out, field << 3 | wire_type);
                    out.extend_from_slice(bytes);
                }
            }
        }
        out
    }

    /// Appends the message to the contents of an image file.
    pub fn append_as_record(&self, image: &mut Vec<u8>) {
        let record = self.encode();
        image.extend((record.len() as u32).to_le_bytes());
        image.extend(record);
    }

    fn values(&self, field: u64) -> impl Iterator<Item = &FieldValue> {
        self.0.iter().filter(move |(number, _)| *number == field).map(|(_, value)| value)
    }

    pub fn numbers(&self, field: u64) -> impl Iterator<Item = u64> {
        self.values(field).filter_map(|value| if let FieldValue::Number(number) = value { Some(*number) } else { None })
    }

    pub fn number(&self, field: u64) -> Option<u64> {
        self.numbers(field).next()
    }

    /// Returns the first value of a field of bytes, which is empty if the field is missing.
    pub fn bytes(&self, field: u64) -> &[u8] {
        if let Some(FieldValue::Bytes(bytes)) = self.values(field).next() { bytes } else { &[] }
    }

    /// Returns the nested message in a field, or `None` if it is missing, empty or malformed.
    pub fn part(&self, field: u64) -> Option<Self> {
        Self::parse_nested(self.values(field).next()?)
    }

    /// Returns the nested messages in a repeated field, without those that are empty or malformed.
    pub fn parts(&self, field: u64) -> impl Iterator<Item = Self> {
        self.values(field).filter_map(Self::parse_nested)
    }

    fn parse_nested(value: &FieldValue) -> Option<Self> {
        match value {
            FieldValue::Bytes(bytes) if !bytes.is_empty() => Self::parse(bytes),
            _ => None,
        }
    }

    /// Returns how often a field occurs. Of a field that is wrongly repeated, CRIU takes the last value, and this
    /// module the first.
    pub fn count(&self, field: u64) -> usize {
        self.values(field).count()
    }

    /// Appends a value to a repeated field.
    pub fn add_bytes(&mut self, field: u64, bytes: Vec<u8>) {
        self.0.push((field, FieldValue::Bytes(bytes)));
    }

    pub fn remove(&mut self, field: u64) {
        self.0.retain(|(number, _)| *number != field);
    }

    pub fn set_numbers(&mut self, field: u64, numbers: impl IntoIterator<Item = u64>) {
        self.remove(field);
        self.0.extend(numbers.into_iter().map(|number| (field, FieldValue::Number(number))));
    }

    pub fn set_bytes(&mut self, field: u64, bytes: impl Into<Vec<u8>>) {
        self.remove(field);
        self.0.push((field, FieldValue::Bytes(bytes.into())));
    }
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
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

    /// Returns an image of one regular file, as CRIU writes it: flags, position, signals, name, mount, perhaps a size
    /// of 300, and a mode.
    fn image(has_size: bool) -> Vec<u8> {
        let size: &[u8] = if has_size { &[8 << 3, 0xac, 2] } else { &[] };
        let start = [1 << 3, 9, 2 << 3, 1, 3 << 3, 4, 5 << 3 | 2, 2, 1 << 3, 0, 6 << 3 | 2, 2, b'/', b'x', 7 << 3, 3];
        let file = [&start, size, &[10 << 3, 0xa4, 0x83, 2, 15 << 3 | 5, 1, 2, 3, 4]].concat();
        let record = [&[1 << 3, 1, 2 << 3, 9, 3 << 3 | 2, file.len() as u8], file.as_slice()].concat();
        [b"headhead", &(record.len() as u32).to_le_bytes()[..], &record].concat()
    }

    #[test]
    fn only_what_is_changed_changes() {
        let mut read = Image::parse(HEADER_BYTES, &image(true)).unwrap();
        assert_eq!(read.encode(), image(true));
        let file = read.parts(file::PLAIN).next().unwrap();
        assert_eq!((file.bytes(plain::NAME), file.number(plain::SIZE)), (&b"/x"[..], Some(300)));
        let without_size = |file: &mut Message| {
            file.remove(plain::SIZE);
            Ok(())
        };
        read.edit(file::PLAIN, without_size).unwrap();
        assert_eq!(read.encode(), image(false));
        for cut in (0..image(true).len()).filter(|cut| *cut != HEADER_BYTES) {
            assert_eq!(Image::parse(HEADER_BYTES, &image(true)[..cut]), None, "cut at {cut}");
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
