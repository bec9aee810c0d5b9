//! Packs an object's contents into a Zstandard frame, which is compressed only if a sample promises a gain.
//!
//! Most of a training's memory is numbers that shrink by a few percent, at the price of much of the time of a move.
//! Their frames have raw blocks (RFC 8878), so every version reads them.

use std::io::{self, Read};

use super::CHUNK_BYTES;

const LEVEL: i32 = 1;

/// The sample has this many parts, at equal distances.
const SAMPLE_PARTS: usize = 16;
const SAMPLE_PART_BYTES: usize = 1024;

/// Shorter contents are compressed without a sample.
const SAMPLED_FROM_BYTES: usize = 4 * SAMPLE_PARTS * SAMPLE_PART_BYTES;

/// Compression has to save more than the size divided by this.
const GAIN_DIVISOR: usize = 8;

/// The magic number, and a descriptor that announces a single segment whose size follows in four bytes.
const RAW_FRAME_START: [u8; 5] = [0x28, 0xb5, 0x2f, 0xfd, 0xa0];
const BLOCK_BYTES_MAX: usize = 128 << 10;

/// Returns the size of the longest frame for contents of this length.
pub(super) fn frame_bound(length: usize) -> usize {
    zstd::zstd_safe::compress_bound(length)
}

pub(super) fn append_frame(out: &mut Vec<u8>, contents: &[u8]) -> io::Result<()> {
    out.reserve(frame_bound(contents.len()));
    let mut compressor = zstd::bulk::Compressor::new(LEVEL)?;
    if (SAMPLED_FROM_BYTES..=CHUNK_BYTES).contains(&contents.len()) {
        let sample = sample_of(contents);
        if compressor.compress(&sample)?.len() >= sample.len() - sample.len() / GAIN_DIVISOR {
            append_raw_frame(out, contents);
            return Ok(());
        }
    }
    let start = out.len() as u64;
    let mut cursor = io::Cursor::new(std::mem::take(out));
    cursor.set_position(start);
    compressor.compress_to_buffer(contents, &mut cursor)?;
    *out = cursor.into_inner();
    Ok(())
}

fn sample_of(contents: &[u8]) -> Vec<u8> {
    let mut sample = Vec::with_capacity(SAMPLE_PARTS * SAMPLE_PART_BYTES);
    for stretch in contents.chunks_exact(contents.len() / SAMPLE_PARTS) {
        sample.extend_from_slice(&stretch[..SAMPLE_PART_BYTES]);
    }
    sample
}

/// `contents` must not be empty, nor longer than a chunk.
fn append_raw_frame(out: &mut Vec<u8>, contents: &[u8]) {
    out.extend(RAW_FRAME_START);
    out.extend((contents.len() as u32).to_le_bytes());
    let mut blocks = contents.chunks(BLOCK_BYTES_MAX).peekable();
    while let Some(block) = blocks.next() {
        // The header has three bytes. Bit 0 marks the last block, and the next two are 0 for a raw one.
        let header = ((block.len() as u32) << 3) | u32::from(blocks.peek().is_none());
        out.extend_from_slice(&header.to_le_bytes()[..3]);
        out.extend_from_slice(block);
    }
}

/// Returns at most `limit` bytes of a frame's contents.
pub(super) fn read_frame(frame: &[u8], limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(CHUNK_BYTES);
    // Contents that fit into a chunk are decompressed in one call, which saves a copy.
    if zstd::bulk::Decompressor::new()?.decompress_to_buffer(frame, &mut bytes).is_err() {
        bytes.clear();
        zstd::stream::read::Decoder::new(frame)?.take(limit).read_to_end(&mut bytes)?;
    }
    bytes.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pack::tests::noise;

    fn frame_of(contents: &[u8]) -> Vec<u8> {
        let mut frame = Vec::new();
        append_frame(&mut frame, contents).unwrap();
        assert!(frame.len() <= frame_bound(contents.len()));
        assert!(zstd::decode_all(frame.as_slice()).unwrap() == contents, "any decoder must read it");
        assert!(read_frame(&frame, u64::MAX).unwrap() == contents);
        frame
    }

    #[test]
    fn frames_of_all_lengths_are_plain_zstandard() {
        for length in [0, 1, SAMPLED_FROM_BYTES, BLOCK_BYTES_MAX, BLOCK_BYTES_MAX + 1, CHUNK_BYTES, CHUNK_BYTES + 1] {
            frame_of(&noise(1, length));
            frame_of(&vec![7; length]);
        }
    }

    #[test]
    fn only_what_shrinks_by_more_than_an_eighth_is_compressed() {
        for (zeros, is_compressed) in [(0, false), (CHUNK_BYTES / 16, false), (CHUNK_BYTES / 4, true)] {
            let mut contents = noise(1, CHUNK_BYTES);
            contents[..zeros].fill(0);
            assert_eq!(frame_of(&contents).len() < CHUNK_BYTES, is_compressed, "{zeros}");
        }
    }
}
