//! Checks the cookie in the first message of an X11 connection, and replaces it.
//!
//! The message has a header of 12 bytes, the name of the kind of authorization padded to 20 bytes, and the cookie.

use std::ops::Range;

use gpun_proto::x11::{COOKIE_KIND, Cookie};

const HEADER_BYTES: usize = 12;

/// The position in the header of the lengths of the name and of the cookie.
const LENGTHS: Range<usize> = 6..10;

const COOKIE: Range<usize> = 32..48;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum SetupVerdict {
    Incomplete,
    Refused,
    Admitted,
}

/// Judges the first bytes of a connection. If they present the cookie `fake`, it is replaced by `real`.
pub(super) fn replace_cookie(bytes: &mut [u8], fake: &Cookie, real: &Cookie) -> SetupVerdict {
    if bytes.len() < HEADER_BYTES {
        return SetupVerdict::Incomplete;
    }
    let kind_length = COOKIE_KIND.len() as u8;
    let cookie_length = COOKIE.len() as u8;
    // The first byte names the byte order.
    let lengths = match bytes[0] {
        b'B' => [0, kind_length, 0, cookie_length],
        b'l' => [kind_length, 0, cookie_length, 0],
        _ => return SetupVerdict::Refused,
    };
    if bytes[LENGTHS] != lengths {
        return SetupVerdict::Refused;
    }
    let Some(presented) = bytes.get(COOKIE) else { return SetupVerdict::Incomplete };
    // Hashes are compared in constant time.
    if !bytes[HEADER_BYTES..].starts_with(COOKIE_KIND) || blake3::hash(presented) != blake3::hash(fake) {
        return SetupVerdict::Refused;
    }
    bytes[COOKIE].copy_from_slice(real);
    SetupVerdict::Admitted
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAKE: Cookie = [1; 16];
    const REAL: Cookie = [2; 16];
    const LITTLE_ENDIAN: &[u8] = b"l\0\x0b\0\0\0\x12\0\x10\0\0\0MIT-MAGIC-COOKIE-1\0\0";
    const BIG_ENDIAN: &[u8] = b"B\0\0\x0b\0\0\0\x12\0\x10\0\0MIT-MAGIC-COOKIE-1\0\0";

    fn setup(start: &[u8], cookie: &Cookie) -> Vec<u8> {
        [start, cookie.as_slice(), b"more".as_slice()].concat()
    }

    #[test]
    fn the_steps_cookie_is_replaced_once_it_is_complete() {
        for start in [LITTLE_ENDIAN, BIG_ENDIAN] {
            let mut bytes = setup(start, &FAKE);
            for length in 0..COOKIE.end {
                assert_eq!(replace_cookie(&mut bytes[..length], &FAKE, &REAL), SetupVerdict::Incomplete);
            }
            assert_eq!(replace_cookie(&mut bytes, &FAKE, &REAL), SetupVerdict::Admitted);
            assert_eq!(bytes, setup(start, &REAL));
        }
    }

    #[test]
    fn anything_else_is_refused() {
        let rows = [
            setup(LITTLE_ENDIAN, &REAL),
            setup(b"l\0\x0b\0\0\0\x12\0\x10\0\0\0MIT-MAGIC-COOKIE-2\0\0", &FAKE),
            setup(b"B\0\x0b\0\0\0\x12\0\x10\0\0\0MIT-MAGIC-COOKIE-1\0\0", &FAKE),
            b"l\0\x0b\0\0\0\0\0\0\0\0\0".to_vec(),
            b"GET / HTTP/1.1".to_vec(),
        ];
        for mut bytes in rows {
            assert_eq!(replace_cookie(&mut bytes, &FAKE, &REAL), SetupVerdict::Refused, "{bytes:?}");
        }
    }
}
