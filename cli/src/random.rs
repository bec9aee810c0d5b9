//! Generates request ids and secrets.

use std::io;

use rand::{TryRng, rngs::SysRng};

/// Returns bytes from the kernel's random number generator.
pub(crate) fn bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    SysRng.try_fill_bytes(&mut bytes).map_err(|error| io::Error::other(format!("cannot get random bytes: {error}")))?;
    Ok(bytes)
}
