//! Cuts those of CRIU's images into chunks that hold a job's files: the tar archive of `/dev/shm`, and the *ghost* of
//! each deleted file that the job still has open or mapped.
//!
//! Both leave holes out, so a new file or a filled hole shifts all that follows. They are therefore cut by their
//! contents: a chunk ends where a rolling hash is highest within the second half of its greatest length. A few chunks
//! after a change, the cuts are those of the last checkpoint again. Nothing that the job has written is parsed.

use std::fs::{self, File};
use std::io::{self, BufRead, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::draft::ImageId;
use super::pagemap::files_with_prefix;
use super::received::{ChunkIntake, ReceivedFile};
use super::stored_gzip::{self, CONTENT_BYTES_MAX};
use super::tree::PACKED_BELOW;

const ARCHIVE_PREFIX: &str = "tmpfs-dev-";

/// The contents of an archive shift only by whole blocks, so no other places have to be tried.
const TAR_BLOCK_BYTES: usize = 512;

/// A ghost shifts by any number of bytes, and is cut only after this one, which occurs in numbers and in text. A hash at
/// every place would take a second for each GiB.
const ANCHOR: u8 = b'7';

const CHUNK_BYTES_MIN: usize = 512 << 10;

/// Returns the length of the first chunk of `bytes`. Unless it is the last, that is a multiple of `step`.
fn first_cut(bytes: &[u8], step: usize) -> usize {
    if bytes.len() < CONTENT_BYTES_MAX {
        return bytes.len();
    }
    let mut rolling: u64 = 0;
    let mut highest = 0;
    let mut cut = CHUNK_BYTES_MIN;
    let mut offset = CHUNK_BYTES_MIN;
    while let Some(word) = bytes[offset..].first_chunk() {
        rolling = (rolling << 4).wrapping_add(u64::from_le_bytes(*word));
        let hash = rolling.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        if hash >= highest {
            highest = hash;
            cut = offset;
        }
        offset += step;
        if step == 1 {
            offset += (&bytes[offset..]).skip_until(ANCHOR).unwrap_or(0);
        }
    }
    cut
}

struct ImageCutter<R> {
    source: R,
    step: usize,
    /// The bytes that have been read, and are in no chunk yet.
    pending: Vec<u8>,
}

impl<R: Read> ImageCutter<R> {
    fn fill(&mut self) -> io::Result<()> {
        let missing = CONTENT_BYTES_MAX - self.pending.len();
        self.pending.reserve_exact(missing);
        (&mut self.source).take(missing as u64).read_to_end(&mut self.pending).map(drop)
    }

    fn next_chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.fill()?;
        let cut = first_cut(&self.pending, self.step);
        let mut chunk = std::mem::replace(&mut self.pending, Vec::with_capacity(CONTENT_BYTES_MAX));
        self.pending.extend_from_slice(&chunk[cut..]);
        chunk.truncate(cut);
        Ok((cut > 0).then_some(chunk))
    }
}

/// Reads the image `name` into the intake. A small one is written among the `images` instead, so that it goes into a
/// pack, and `None` is returned.
pub fn receive(
    source: impl Read + Send,
    name: &str,
    intake: &ChunkIntake,
    images: &Path,
    is_sealed: bool,
) -> io::Result<Option<ReceivedFile>> {
    let is_archive = name.starts_with(ARCHIVE_PREFIX);
    let mut cutter = ImageCutter { source, step: if is_archive { TAR_BLOCK_BYTES } else { 1 }, pending: Vec::new() };
    cutter.fill()?;
    if (cutter.pending.len() as u64) < PACKED_BELOW {
        fs::write(images.join(name), cutter.pending)?;
        return Ok(None);
    }
    let wrap = |chunk: Vec<u8>| Ok(if is_archive && is_sealed { stored_gzip::member(&chunk) } else { chunk });
    let taken = intake.take_all(|| Ok(cutter.next_chunk()?.map(|chunk| (Some(ImageId::of(name)), chunk))), wrap)?;
    let (lengths, chunks) = taken.into_iter().map(|chunk| (chunk.length, chunk.name)).unzip();
    Ok(Some(ReceivedFile { name: name.to_owned(), lengths, chunks }))
}

/// Gives the archives that lie among a sealed job's images the form that all versions restore (see `stored_gzip`).
pub fn wrap_archives(images: &Path) -> io::Result<()> {
    change_archives(images, stored_gzip::wrap_in_place)
}

/// Turns the wrapped archives among fetched images into plain ones.
pub fn unwrap_archives(images: &Path) -> io::Result<()> {
    change_archives(images, stored_gzip::unwrap_in_place)
}

fn change_archives(images: &Path, change: fn(&File) -> io::Result<()>) -> io::Result<()> {
    for path in files_with_prefix(images, ARCHIVE_PREFIX) {
        let opened = File::options().read(true).write(true).custom_flags(libc::O_NOFOLLOW).open(path);
        opened.and_then(|file| change(&file)).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot convert the archive of its /dev/shm: {error}"))
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vault::tests::noise;

    fn chunks_of(image: &[u8], step: usize) -> Vec<Vec<u8>> {
        let mut cutter = ImageCutter { source: image, step, pending: Vec::new() };
        let chunks: Vec<_> = std::iter::from_fn(|| cutter.next_chunk().unwrap()).collect();
        assert!(chunks.concat() == image);
        assert!(chunks.iter().all(|chunk| (1..=CONTENT_BYTES_MAX).contains(&chunk.len())));
        assert!(chunks.len() <= image.len().div_ceil(CHUNK_BYTES_MIN));
        chunks
    }

    #[test]
    fn any_image_is_cut_whole_into_few_chunks() {
        for length in [0, 1, CONTENT_BYTES_MAX - 1, CONTENT_BYTES_MAX, CONTENT_BYTES_MAX + 1, 2 << 20] {
            for step in [1, TAR_BLOCK_BYTES] {
                chunks_of(&noise(1, length), step);
                chunks_of(&vec![0; length], step);
            }
        }
    }

    #[test]
    fn shifted_contents_keep_most_of_their_chunks() {
        let image = noise(1, 16 << 20);
        for (step, shift) in [(1, 1), (1, 4099), (TAR_BLOCK_BYTES, 1536), (TAR_BLOCK_BYTES, 300 << 10)] {
            let before = chunks_of(&image, step);
            let after = chunks_of(&[&noise(2, shift)[..], &image].concat(), step);
            let new = after.iter().filter(|chunk| !before.contains(chunk)).count();
            assert!((1..=before.len() / 3).contains(&new), "{new} new chunks after a shift by {shift}");
        }
    }
}
