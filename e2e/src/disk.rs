//! Mounts an ext4 file system from a file, and makes it fail as real disks do.

use std::{
    fs::{self, File},
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    process::Command,
};

use crate::wait_until;

/// A loop-mounted file system. After a failure it has all synced data, and an arbitrary part of the rest.
pub struct Disk {
    file: PathBuf,
    mount_point: PathBuf,
}

impl Disk {
    /// Creates a file system of `mib` MiB, and mounts it on the new folder `at`. It is backed by a sparse file beside
    /// that folder.
    pub fn mount(at: &Path, mib: u64) -> Self {
        let disk = Self { file: at.with_extension("disk"), mount_point: at.to_owned() };
        File::create(&disk.file).and_then(|file| file.set_len(mib << 20)).expect("a file");
        fs::create_dir(at).expect("a folder");
        assert!(Command::new("mkfs.ext4").arg("-q").arg(&disk.file).status().expect("mkfs.ext4").success());
        disk.mount_file();
        disk
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mount_point
    }

    fn mount_file(&self) {
        let options = ["-o", "loop,errors=remount-ro"];
        let mounted = Command::new("mount").args(options).arg(&self.file).arg(&self.mount_point).status();
        assert!(mounted.expect("mount").success());
    }

    /// Triggers an error in the file system, which makes it read-only.
    pub fn die(&self) {
        let source =
            Command::new("findmnt").args(["-no", "SOURCE"]).arg(&self.mount_point).output().expect("findmnt").stdout;
        let device = String::from_utf8_lossy(&source).trim().trim_start_matches("/dev/").to_owned();
        fs::write(format!("/sys/fs/ext4/{device}/trigger_fs_error"), "1").expect("ext4 takes errors");
    }

    /// Simulates a power cut: nothing more reaches the disk, not even the part of the journal that is in memory.
    pub fn cut(&self) {
        /// `EXT4_IOC_SHUTDOWN`.
        const SHUTDOWN: libc::c_ulong = 0x8004_587d;
        /// `EXT4_GOING_FLAGS_NOLOGFLUSH`.
        const NO_LOG_FLUSH: u32 = 2;
        let flags = NO_LOG_FLUSH;
        let root = File::open(&self.mount_point).expect("it is mounted");
        // SAFETY: the call reads four bytes behind the pointer.
        #[allow(unsafe_code)] // No library wraps this ioctl.
        let cut = unsafe { libc::ioctl(root.as_raw_fd(), SHUTDOWN, &raw const flags) };
        assert_eq!(cut, 0, "{}", std::io::Error::last_os_error());
    }

    /// Waits until nothing uses the failed file system, and mounts it again.
    pub fn mend(&self) {
        // Killed containers keep it mounted in their own namespaces, which disappear a little later. Until the last one
        // has, mounting it again would return the same failed file system.
        wait_until("nobody uses the disk any more", || {
            let _ = Command::new("umount").arg(&self.mount_point).output();
            let devices = Command::new("losetup").arg("-j").arg(&self.file).output().expect("losetup");
            devices.stdout.is_empty().then_some(())
        });
        self.mount_file();
    }

    fn unmount(&self) {
        let _ = Command::new("umount").arg("-l").arg(&self.mount_point).status();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.unmount();
        let _ = fs::remove_file(&self.file);
    }
}
