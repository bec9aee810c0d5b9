//! Installs the static `gpun-init` that is embedded in this build.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use crate::sys::text::to_hex;

static INIT: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/gpun-init"));

/// Users may execute the program but not read it. The kernel then lets none of them trace a job's process 1 or write to
/// its memory, so a job cannot change what the node finds through that process, such as the container's root folder.
const MODE: u32 = 0o111;

/// Writes `gpun-init` into `dir` unless it is there already, and returns its path. The name is derived from the
/// content, so jobs that another version of gpund has started keep theirs.
pub fn install_init(dir: &Path) -> io::Result<PathBuf> {
    let path = dir.join(format!("gpun-init-{}", &to_hex(&Sha256::digest(INIT))[..16]));
    if fs::read(&path).is_ok_and(|found| found == INIT) {
        // An earlier version of gpund may have installed it readable.
        fs::set_permissions(&path, fs::Permissions::from_mode(MODE))?;
        return Ok(path);
    }
    DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
    gpun_host::file::replace(&path, INIT, MODE)?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A program that needs a loader names it in a header of this kind.
    const PT_INTERP: u32 = 3;

    fn program_headers(elf: &[u8]) -> Vec<u32> {
        assert!(elf.starts_with(b"\x7fELF\x02\x01"), "64-bit little-endian ELF");
        let start = u64::from_le_bytes(elf[0x20..0x28].try_into().unwrap()) as usize;
        let size = usize::from(elf[0x36]);
        let count = usize::from(elf[0x38]);
        assert!(count > 0);
        (0..count).map(|i| u32::from_le_bytes(elf[start + i * size..][..4].try_into().unwrap())).collect()
    }

    #[test]
    fn it_is_static_and_installed_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = install_init(dir.path()).unwrap();
        assert_eq!(install_init(dir.path()).unwrap(), path);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert_eq!(program_headers(&fs::read(&path).unwrap()).into_iter().filter(|&t| t == PT_INTERP).count(), 0);
        fs::write(&path, b"torn").unwrap();
        install_init(dir.path()).unwrap();
        assert_eq!(fs::read(&path).unwrap(), INIT);
    }
}
