//! Wraps an archive in gzip's format without compressing it, and unwraps it.
//!
//! Nodes of 69059f5 pass a sealed job's `/dev/shm` through gzip when they restore it. So each chunk of that archive is a
//! gzip member (RFC 1952) of stored blocks (RFC 1951). gzip reads even those slowly, so later nodes unwrap them first.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;

use super::CHUNK_BYTES;

/// The most contents whose member fits into a chunk. It is a multiple of tar's blocks.
pub(super) const CONTENT_BYTES_MAX: usize = CHUNK_BYTES - 512;

/// The last byte names an unknown system, where gzip itself names Unix.
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
const MAGIC_BYTES: usize = 2;
const BLOCK_HEADER_BYTES: usize = 5;
const BLOCK_BYTES_MAX: usize = u16::MAX as usize;
const TRAILER_BYTES: usize = 8;

fn member_bytes(content_bytes: usize) -> usize {
    HEADER.len() + content_bytes.div_ceil(BLOCK_BYTES_MAX) * BLOCK_HEADER_BYTES + content_bytes + TRAILER_BYTES
}

/// `contents` must not be empty.
pub(super) fn member(contents: &[u8]) -> Vec<u8> {
    let mut member = Vec::with_capacity(member_bytes(contents.len()));
    member.extend(HEADER);
    let mut blocks = contents.chunks(BLOCK_BYTES_MAX).peekable();
    while let Some(block) = blocks.next() {
        let length = block.len() as u16;
        member.push(u8::from(blocks.peek().is_none()));
        member.extend(length.to_le_bytes());
        member.extend((!length).to_le_bytes());
        member.extend_from_slice(block);
    }
    let mut checksum = flate2::Crc::new();
    checksum.update(contents);
    member.extend(checksum.sum().to_le_bytes());
    member.extend(checksum.amount().to_le_bytes());
    member
}

fn starts_with(file: &File, prefix: &[u8]) -> io::Result<bool> {
    let mut start = [0; HEADER.len()];
    let length = file.read_at(&mut start, 0)?;
    Ok(start[..length].starts_with(prefix))
}

/// Wraps a file, unless it is in gzip's format already. It works from the end, so it needs no room for a copy.
pub(super) fn wrap_in_place(file: &File) -> io::Result<()> {
    if starts_with(file, &HEADER[..MAGIC_BYTES])? {
        return Ok(());
    }
    let size = file.metadata()?.len() as usize;
    for index in (0..size.div_ceil(CONTENT_BYTES_MAX)).rev() {
        let offset = index * CONTENT_BYTES_MAX;
        let mut contents = vec![0; (size - offset).min(CONTENT_BYTES_MAX)];
        file.read_exact_at(&mut contents, offset as u64)?;
        file.write_all_at(&member(&contents), (index * member_bytes(CONTENT_BYTES_MAX)) as u64)?;
    }
    Ok(())
}

/// Unwraps a newly opened file, if this module has wrapped it. The file only shrinks, whatever it holds.
pub(super) fn unwrap_in_place(mut file: &File) -> io::Result<()> {
    if !starts_with(file, &HEADER)? {
        return Ok(());
    }
    let mut block = vec![0; BLOCK_BYTES_MAX];
    let mut unwrapped_bytes = 0;
    let mut header = [0; HEADER.len()];
    while file.read(&mut header)? > 0 {
        let mut is_last = false;
        while !is_last {
            let mut block_header = [0; BLOCK_HEADER_BYTES];
            file.read_exact(&mut block_header)?;
            let [kind, low, high, inverse @ ..] = block_header;
            if header != HEADER || kind > 1 || inverse != [!low, !high] {
                return Err(super::damaged());
            }
            is_last = kind == 1;
            let contents = &mut block[..usize::from(u16::from_le_bytes([low, high]))];
            file.read_exact(contents)?;
            file.write_all_at(contents, unwrapped_bytes)?;
            unwrapped_bytes += contents.len() as u64;
        }
        // The checksum is skipped, because the vault has verified each chunk.
        file.read_exact(&mut [0; TRAILER_BYTES])?;
    }
    file.set_len(unwrapped_bytes)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use super::*;
    use crate::vault::tests::noise;

    fn after(change: fn(&File) -> io::Result<()>, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let file = tempfile::NamedTempFile::new()?;
        fs::write(&file, bytes)?;
        change(file.as_file())?;
        fs::read(&file)
    }

    fn gzip(option: &str, bytes: &[u8]) -> Vec<u8> {
        let input = tempfile::tempfile().unwrap();
        input.write_all_at(bytes, 0).unwrap();
        let ran = Command::new("gzip").arg(option).stdin(input).output().unwrap();
        assert!(ran.status.success());
        ran.stdout
    }

    #[test]
    fn gzip_reads_what_is_wrapped() {
        assert!(member_bytes(CONTENT_BYTES_MAX) <= CHUNK_BYTES);
        for length in [1, BLOCK_BYTES_MAX, BLOCK_BYTES_MAX + 1, CONTENT_BYTES_MAX, 2 * CONTENT_BYTES_MAX + 1] {
            let contents = noise(1, length);
            let wrapped = after(wrap_in_place, &contents).unwrap();
            assert!(gzip("-d", &wrapped) == contents, "{length}");
            assert!(after(unwrap_in_place, &wrapped).unwrap() == contents, "{length}");
        }
    }

    #[test]
    fn other_archives_stay_as_they_are_and_damaged_ones_are_refused() {
        let compressed = gzip("-n", b"contents");
        assert_eq!(after(wrap_in_place, &compressed).unwrap(), compressed);
        assert_eq!(after(unwrap_in_place, &compressed).unwrap(), compressed);
        assert_eq!(after(unwrap_in_place, b"./plain").unwrap(), b"./plain");

        let whole = member(b"contents");
        for length in HEADER.len()..whole.len() {
            assert!(after(unwrap_in_place, &whole[..length]).is_err(), "{length}");
        }
        assert!(after(unwrap_in_place, &[whole, vec![0; 100]].concat()).is_err());
    }
}
