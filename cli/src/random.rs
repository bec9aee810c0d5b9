//! Request ids and secrets.

use std::io;

use rand::{TryRngCore, rngs::OsRng};

/// Bytes from the kernel's generator.
pub fn bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    let filled = OsRng.try_fill_bytes(&mut bytes);
    filled.map(|()| bytes).map_err(|error| io::Error::other(format!("the system gives no random bytes: {error}")))
}
