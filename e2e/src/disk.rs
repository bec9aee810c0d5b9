//! A file system of its own, in a file, that fails as real ones do.

use std::{
    fs::{self, File},
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    process::Command,
};

use crate::wait_until;

/// A file system in a file. It keeps what was synced, and of the rest what it happens to have written.
pub struct Disk {
    file: PathBuf,
    at: PathBuf,
}

impl Disk {
    /// Makes it and mounts it on a new folder `at`; its file stands beside that. It has room for this many MiB, and takes as much as
    /// is written.
    pub fn mount(at: &Path, mib: u64) -> Self {
        let disk = Self { file: at.with_extension("disk"), at: at.to_owned() };
        File::create(&disk.file).and_then(|file| file.set_len(mib << 20)).expect("a file");
        fs::create_dir(at).expect("a folder");
        assert!(Command::new("mkfs.ext4").arg("-q").arg(&disk.file).status().expect("mkfs.ext4").success());
        disk.again();
        disk
    }

    /// Where it is mounted.
    pub fn path(&self) -> &Path {
        &self.at
    }

    fn again(&self) {
        let options = ["-o", "loop,errors=remount-ro"];
        let mounted = Command::new("mount").args(options).arg(&self.file).arg(&self.at).status();
        assert!(mounted.expect("mount").success());
    }

    /// It finds an error in itself, and is read-only from now on.
    pub fn die(&self) {
        let source = Command::new("findmnt").args(["-no", "SOURCE"]).arg(&self.at).output().expect("findmnt").stdout;
        let device = String::from_utf8_lossy(&source).trim().trim_start_matches("/dev/").to_owned();
        fs::write(format!("/sys/fs/ext4/{device}/trigger_fs_error"), "1").expect("ext4 takes errors");
    }

    /// The power is cut: nothing more reaches the disk, not even what is in the journal's memory.
    pub fn cut(&self) {
        /// `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`.
        const SHUTDOWN: libc::c_ulong = 0x8004_587d;
        let how: u32 = 2;
        let root = File::open(&self.at).expect("it is mounted");
        // SAFETY: the call reads four bytes behind the pointer.
        #[allow(unsafe_code)] // The kernel's way to test this, for which no library has a name.
        let cut = unsafe { libc::ioctl(root.as_raw_fd(), SHUTDOWN, &raw const how) };
        assert_eq!(cut, 0, "{}", std::io::Error::last_os_error());
    }

    /// Mounts it again, after all who used it are gone.
    pub fn mend(&self) {
        // Containers that were killed have it in name spaces of their own, which go a little later. Until the last has left, another
        // mount would be the same dead file system.
        wait_until("nobody uses the disk any more", || {
            let _ = Command::new("umount").arg(&self.at).output();
            let devices = Command::new("losetup").arg("-j").arg(&self.file).output().expect("losetup");
            devices.stdout.is_empty().then_some(())
        });
        self.again();
    }

    fn unmount(&self) {
        let _ = Command::new("umount").arg("-l").arg(&self.at).status();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.unmount();
        let _ = fs::remove_file(&self.file);
    }
}
