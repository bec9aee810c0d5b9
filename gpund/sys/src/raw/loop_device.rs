//! Makes a file a block device, so that a file system in it can be mounted.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::mount::MsFlags;

use super::check;

const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4c82;
const LOOP_GET_STATUS64: libc::Ioctl = 0x4c05;
const LOOP_CONFIGURE: libc::Ioctl = 0x4c0a;
const LO_FLAGS_AUTOCLEAR: u32 = 4;

/// How often another process may take the free device first.
const TRIES: u32 = 1000;

/// The kernel's `struct loop_info64`.
#[derive(Default)]
#[repr(C)]
struct LoopInfo {
    file_device: u64,
    file_inode: u64,
    before_flags: [u32; 9],
    flags: u32,
    after_flags: [u64; 22],
}

/// The kernel's `struct loop_config`.
#[derive(Default)]
#[repr(C)]
struct LoopConfig {
    file: u32,
    block_size: u32,
    info: LoopInfo,
    reserved: [u64; 8],
}

/// An open loop device. The kernel frees it when it is neither open nor mounted.
pub struct LoopDevice {
    path: PathBuf,
    device: File,
}

impl LoopDevice {
    /// Attaches a free device, which keeps `file` open. It is writable, and bypasses the page cache, if `file` does.
    pub fn attach(file: &File) -> io::Result<Self> {
        let control = File::open("/dev/loop-control")?;
        let info = LoopInfo { flags: LO_FLAGS_AUTOCLEAR, ..LoopInfo::default() };
        let config = LoopConfig { file: file.as_raw_fd() as u32, info, ..LoopConfig::default() };
        for _ in 0..TRIES {
            // SAFETY: the call takes no argument.
            let number = check(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) })?;
            let path = PathBuf::from(format!("/dev/loop{number}"));
            let attached = File::options().read(true).write(true).open(&path).and_then(|device| {
                // SAFETY: the call reads a `struct loop_config`, whose size and layout `config` has.
                check(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, &raw const config) })?;
                Ok(Self { path, device })
            });
            if !attached.as_ref().is_err_and(|error| matches!(error.raw_os_error(), Some(libc::EBUSY | libc::ENXIO))) {
                return attached;
            }
        }
        Err(io::Error::other("no loop device stays free"))
    }

    /// Returns the device to which `file` is attached, if there is one.
    pub fn find(file: &File) -> io::Result<Option<Self>> {
        let file = file.metadata()?;
        for entry in fs::read_dir("/sys/block")? {
            let entry = entry?;
            let path = Path::new("/dev").join(entry.file_name());
            // Only an attached loop device has this folder. It may be freed at any moment.
            if entry.path().join("loop").exists()
                && let Ok(device) = File::open(&path)
            {
                let found = Self { path, device };
                if found.info().is_ok_and(|info| info.file_device == file.dev() && info.file_inode == file.ino()) {
                    return Ok(Some(found));
                }
            }
        }
        Ok(None)
    }

    fn info(&self) -> io::Result<LoopInfo> {
        let mut info = LoopInfo::default();
        // SAFETY: the call writes a `struct loop_info64`, whose size and layout `info` has.
        check(unsafe { libc::ioctl(self.device.as_raw_fd(), LOOP_GET_STATUS64, &raw mut info) })?;
        Ok(info)
    }

    pub fn mount(self, file_system: &str, target: &Path, flags: MsFlags, options: &str) -> io::Result<()> {
        Ok(nix::mount::mount(Some(&self.path), target, Some(file_system), flags, Some(options))?)
    }
}

/// Mounts `image` read-only.
pub fn mount_image(image: &Path, file_system: &str, target: &Path) -> io::Result<()> {
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NODEV | MsFlags::MS_NOSUID;
    LoopDevice::attach(&File::open(image)?)?.mount(file_system, target, flags, "")
}
