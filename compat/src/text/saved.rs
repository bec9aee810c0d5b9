//! Text files as editors on different systems save them.

/// Reads UTF-8, UTF-16 behind its byte order mark, and Latin-1 wherever bytes are not UTF-8. The result has no mark, and all its
/// lines end in a line feed alone.
pub fn decode(bytes: &[u8]) -> String {
    let wide = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&bytes.as_chunks().0.iter().copied().map(unit).collect::<Vec<_>>())
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => wide(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => wide(rest, u16::from_be_bytes),
        _ => {
            let chunks = bytes.utf8_chunks();
            chunks
                .flat_map(|chunk| chunk.valid().chars().chain(chunk.invalid().iter().copied().map(char::from)))
                .collect()
        }
    };
    // Files that were joined have marks in the middle.
    text.replace('\u{feff}', "").replace("\r\n", "\n").replace('\r', "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_ways_to_save_a_text_give_the_same() {
        let saved: [&[u8]; 6] = [
            b"\xc3\xa9\na\n",
            b"\xe9\na\n",
            b"\xef\xbb\xbf\xc3\xa9\r\n\xef\xbb\xbfa\r\n",
            b"\xe9\ra\r",
            b"\xff\xfe\xe9\0\r\0\n\0a\0\n\0",
            b"\xfe\xff\0\xe9\0\n\0a\0\n",
        ];
        for bytes in saved {
            assert_eq!(decode(bytes), "\u{e9}\na\n", "{bytes:?}");
        }
    }
}
