//! Mounts a file system from a file, through a loop device.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use nix::mount::MsFlags;

use super::check;

const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4c82;
const LOOP_CONFIGURE: libc::Ioctl = 0x4c0a;
const LO_FLAGS_READ_ONLY: u32 = 1;
const LO_FLAGS_AUTOCLEAR: u32 = 4;

/// How often another process may take the free device first.
const TRIES: u32 = 100;

/// The kernel's `struct loop_config`, with the unused fields of its `struct loop_info64` as bytes.
#[repr(C, align(8))]
struct LoopConfig {
    file: u32,
    block_size: u32,
    before_flags: [u8; 52],
    flags: u32,
    after_flags: [u8; 240],
}

/// Mounts `image` read-only. Its loop device is freed with the last use of the mount.
pub fn mount_image(image: &Path, file_system: &str, target: &Path) -> io::Result<()> {
    let image = File::open(image)?;
    let control = File::open("/dev/loop-control")?;
    let config = LoopConfig {
        file: image.as_raw_fd() as u32,
        block_size: 0,
        before_flags: [0; 52],
        flags: LO_FLAGS_READ_ONLY | LO_FLAGS_AUTOCLEAR,
        after_flags: [0; 240],
    };
    for _ in 0..TRIES {
        // SAFETY: the call takes no argument.
        let number = check(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) })?;
        let path = format!("/dev/loop{number}");
        let device = File::open(&path)?;
        // SAFETY: the call reads a `struct loop_config`, whose size and layout `config` has.
        match check(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, &raw const config) }) {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => continue,
            configured => configured?,
        };
        let flags = MsFlags::MS_RDONLY | MsFlags::MS_NODEV | MsFlags::MS_NOSUID;
        return Ok(nix::mount::mount(Some(path.as_str()), target, Some(file_system), flags, None::<&str>)?);
    }
    Err(io::Error::other("no loop device stays free"))
}
