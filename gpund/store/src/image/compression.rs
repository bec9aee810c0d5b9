//! Detects the compression of blobs and archives by their first bytes, because media types are often wrong.

use std::io::{self, BufRead, BufReader, Read};

use flate2::bufread::MultiGzDecoder;
use gpun_depot::client::BUFFER;
use gpun_depot::image_file::{is_gzip, is_zstd};

/// A stream's compression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    None,
    /// gzip (RFC 1952), of one or more members.
    Gzip,
    /// Zstandard (RFC 8878), of one or more frames.
    Zstd,
}

impl Compression {
    /// Detects the compression from the first four bytes of a stream.
    pub fn of(start: &[u8]) -> Self {
        if is_gzip(start) {
            Self::Gzip
        } else if is_zstd(start) {
            Self::Zstd
        } else {
            Self::None
        }
    }

    /// Returns a reader of the stream's decompressed content.
    pub fn decoder<'a>(self, stream: impl BufRead + 'a) -> io::Result<Box<dyn Read + 'a>> {
        Ok(match self {
            Self::None => Box::new(stream),
            Self::Gzip => Box::new(MultiGzDecoder::new(stream)),
            Self::Zstd => Box::new(zstd::stream::read::Decoder::with_buffer(stream)?),
        })
    }
}

/// Detects a stream's compression, and returns it with a reader of the decompressed content.
pub(super) fn decompress<'a>(mut stream: impl Read + 'a) -> io::Result<(Compression, Box<dyn Read + 'a>)> {
    let mut start = Vec::new();
    stream.by_ref().take(4).read_to_end(&mut start)?;
    let compression = Compression::of(&start);
    let whole = BufReader::with_capacity(BUFFER, io::Cursor::new(start).chain(stream));
    Ok((compression, compression.decoder(whole)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_bytes_tell_and_frames_are_joined() {
        let text = b"to be read again".repeat(100);
        let gzip = {
            let mut gz = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            io::Write::write_all(&mut gz, &text).unwrap();
            gz.finish().unwrap()
        };
        let zstd = zstd::encode_all(&text[..], 1).unwrap();
        let skipped = [&[0x50, 0x2a, 0x4d, 0x18, 2, 0, 0, 0, 7, 7], &zstd[..]].concat();
        let rows: [(&str, Vec<u8>, Compression); 6] = [
            ("plain", text.clone(), Compression::None),
            ("gzip", gzip.clone(), Compression::Gzip),
            ("two gzip members", [&gzip[..], &gzip[..]].concat(), Compression::Gzip),
            ("zstd", zstd.clone(), Compression::Zstd),
            ("two zstd frames", [&zstd[..], &zstd[..]].concat(), Compression::Zstd),
            ("a frame to skip", skipped, Compression::Zstd),
        ];
        for (what, bytes, expected) in rows {
            assert_eq!(Compression::of(&bytes), expected, "{what}");
            let mut plain = Vec::new();
            expected.decoder(&bytes[..]).unwrap().read_to_end(&mut plain).unwrap();
            let times = if what.starts_with("two") { 2 } else { 1 };
            assert_eq!(plain, text.repeat(times), "{what}");
        }
        assert_eq!(Compression::of(b""), Compression::None);
        assert_eq!(Compression::of(&[0x1f]), Compression::None);
    }
}
