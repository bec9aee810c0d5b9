//! The implementation of [`Sys`] that makes real system calls.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown, fchown, lchown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime};

use gpun_host::log::Discard as _;
use gpun_init::Order;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::unistd::{Group, User};

use super::budget::Budget;
use super::device::Device;
use super::identity::Identity;
use super::raw::{self, ProcessHandle, descriptor_path};
use super::{AttachPoint, FileKind, Overlay, Owner, Sys, overlay};

/// At most this much of a file is read, because a job may have made it as large as its disk.
const READ_MAX_BYTES: u64 = 16 << 20;

/// How long process 1 may take from its start until it accepts orders.
const INIT_READY_TIMEOUT: Duration = Duration::from_secs(2);

/// An unused argument of `mount`.
const UNUSED: Option<&str> = None;

/// The machine that this process runs on.
#[derive(Clone, Copy, Debug, Default)]
pub struct Linux;

impl Sys for Linux {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        // Root also reads a job's files with this, so it follows no link and waits for no pipe.
        let file = OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?;
        // An empty buffer would begin with reads of 32 bytes.
        let mut bytes = Vec::with_capacity(8192);
        file.take(READ_MAX_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn read_in_root(&self, root: &Path, path: &Path) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        raw::open_in_root(root, path)?.take(READ_MAX_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn open_as(&self, path: &Path, who: &Identity) -> io::Result<File> {
        // Without `O_NONBLOCK`, opening a FIFO would wait for a writer.
        let file = open_as_user(path, libc::O_NONBLOCK | libc::O_NOCTTY, who)?;
        let kind = file.metadata()?.file_type();
        if kind.is_file() || kind.is_dir() {
            Ok(file)
        } else {
            Err(io::Error::other("it is neither a file nor a folder"))
        }
    }

    fn unnamed_file(&self, dir: &Path) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).mode(0o600).custom_flags(libc::O_TMPFILE).open(dir)
    }

    fn lock_file(&self, path: &Path) -> io::Result<File> {
        loop {
            let file = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(path)?;
            file.lock()?;
            // The previous holder may have removed the file.
            if fs::metadata(path).is_ok_and(|at_path| file.metadata().is_ok_and(|locked| locked.ino() == at_path.ino()))
            {
                return Ok(file);
            }
        }
    }

    fn hold_layer(&self, used: &Path) -> io::Result<()> {
        // The lock ends with the process, which ends with the job.
        std::mem::forget(super::layer::hold(used)?);
        Ok(())
    }

    fn unpack(&self, layer: &mut dyn Read, into: &Path, budget: &Budget) -> io::Result<()> {
        super::layer::unpack(layer, into, budget)
    }

    fn copy_layer(&self, layer: &Path, onto: &Path) -> io::Result<()> {
        super::layer::copy_layer(layer, onto)
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        OpenOptions::new().write(true).open(path)?.write_all(bytes)
    }

    fn create(&self, path: &Path, bytes: &[u8], mode: u32, owner: Owner) -> io::Result<()> {
        let mut options = OpenOptions::new();
        options.create_new(true).write(true).mode(mode);
        let mut file = match options.open(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                fs::remove_file(path)?;
                options.open(path)?
            }
            other => other?,
        };
        file.write_all(bytes)?;
        if let Some((uid, gid)) = owner {
            fchown(&file, Some(uid), Some(gid))?;
        }
        Ok(())
    }

    fn make_dir(&self, path: &Path, mode: u32, owner: Owner) -> io::Result<()> {
        fs::DirBuilder::new().mode(mode & 0o755).create(path)?;
        if let Some((uid, gid)) = owner {
            lchown(path, Some(uid), Some(gid))?;
        }
        // The umask would clear the write bits of group and others in `mkdir`, so further bits are set afterwards.
        if mode & !0o755 != 0 {
            fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
        }
        Ok(())
    }

    fn symlink(&self, to: &Path, at: &Path) -> io::Result<()> {
        std::os::unix::fs::symlink(to, at)
    }

    fn link(&self, from: &Path, at: &Path) -> io::Result<()> {
        match fs::hard_link(from, at) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EXDEV | libc::EMLINK | libc::EPERM)) => {
                fs::copy(from, at).map(drop)
            }
            other => other,
        }
    }

    fn own(&self, path: &Path, mode: u32, owner: (u32, u32)) -> io::Result<()> {
        chown(path, Some(owner.0), Some(owner.1))?;
        fs::set_permissions(path, fs::Permissions::from_mode(mode))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn kind(&self, path: &Path) -> io::Result<FileKind> {
        let meta = fs::symlink_metadata(path)?;
        Ok(if meta.is_dir() {
            FileKind::Dir
        } else if meta.is_symlink() {
            FileKind::Link(fs::read_link(path)?)
        } else {
            FileKind::File
        })
    }

    fn kind_as(&self, path: &Path, who: &Identity) -> io::Result<FileKind> {
        act_as(who, || self.kind(path))
    }

    fn passwd_line(&self, uid: u32) -> Option<String> {
        let User { name, gid, gecos, dir, shell, .. } = User::from_uid(uid.into()).ok()??;
        Some(format!("{name}:x:{uid}:{gid}:{}:{}:{}", gecos.to_string_lossy(), dir.display(), shell.display()))
    }

    fn group_name(&self, gid: u32) -> Option<String> {
        Some(Group::from_gid(gid.into()).ok()??.name)
    }

    fn device(&self, path: &Path) -> io::Result<Device> {
        Device::find(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort();
        Ok(names)
    }

    fn list_dirs(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        Ok(names)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir(path)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_tree(&self, path: &Path) -> io::Result<()> {
        super::tree::remove(path)
    }

    fn reach(&self, path: &Path, who: &Identity) -> io::Result<PathBuf> {
        if who.uid == 0 {
            return fs::canonicalize(path);
        }
        act_as(who, || fs::canonicalize(path))
    }

    fn private_mounts(&self) -> io::Result<()> {
        unshare(CloneFlags::CLONE_NEWNS)?;
        Ok(mount(UNUSED, "/", UNUSED, MsFlags::MS_REC | MsFlags::MS_SLAVE, UNUSED)?)
    }

    fn pin(&self, path: &Path, who: &Identity, at: &Path, recursive: bool) -> io::Result<()> {
        let file = open_as_user(path, libc::O_PATH | libc::O_NOFOLLOW, who)?;
        // `O_NOFOLLOW` covers only the last part. A link in an earlier one shows as a different path in `/proc`.
        let opened = descriptor_path(&file);
        if fs::read_link(&opened)? != path {
            return Err(io::Error::other("a folder in the path was replaced while it was being mounted"));
        }
        let flags = if recursive { MsFlags::MS_BIND | MsFlags::MS_REC } else { MsFlags::MS_BIND };
        Ok(mount(Some(&opened), at, UNUSED, flags, UNUSED)?)
    }

    fn bind(&self, path: &Path, at: &Path) -> io::Result<()> {
        Ok(mount(Some(path), at, UNUSED, MsFlags::MS_BIND, UNUSED)?)
    }

    fn make_read_only(&self, at: &Path) -> io::Result<()> {
        raw::make_read_only(at)
    }

    fn mount_memory(&self, at: &Path) -> io::Result<()> {
        Ok(mount(Some("tmpfs"), at, Some("tmpfs"), MsFlags::empty(), Some("mode=700"))?)
    }

    fn make_device(&self, at: &Path, device: &Device) -> io::Result<()> {
        let kind = if device.is_block { SFlag::S_IFBLK } else { SFlag::S_IFCHR };
        mknod(at, kind, Mode::empty(), makedev(u64::from(device.major), u64::from(device.minor)))?;
        // Unlike `mknod`, this ignores the umask.
        fs::set_permissions(at, fs::Permissions::from_mode(0o666))
    }

    fn attach(&self, source: &Path, read_only: bool, point: &AttachPoint<'_>, who: &Identity) -> io::Result<()> {
        if read_only {
            raw::make_read_only(source)?;
        }
        let is_dir = fs::metadata(source)?.is_dir();
        let base = OpenOptions::new().read(true).custom_flags(libc::O_PATH).open(point.base)?;
        let target = act_as(who, || raw::open_or_make(&base, point.path, is_dir, point.umask))?;
        Ok(mount(Some(source), &descriptor_path(&target), UNUSED, MsFlags::MS_BIND | MsFlags::MS_REC, UNUSED)?)
    }

    fn create_as(&self, path: &Path, mode: u32, who: &Identity) -> io::Result<()> {
        act_as(who, || OpenOptions::new().create_new(true).write(true).mode(mode).open(path).map(drop))
    }

    fn make_dir_as(&self, path: &Path, mode: u32, who: &Identity) -> io::Result<()> {
        act_as(who, || {
            fs::DirBuilder::new().mode(mode).create(path)?;
            // The folder may have inherited the set-group-ID bit, which has to stay.
            let created = fs::metadata(path)?.mode();
            if created & mode == mode { Ok(()) } else { self.set_mode(path, created | mode) }
        })
    }

    fn only_root_changes(&self, path: &Path) -> io::Result<bool> {
        let mut entry = fs::symlink_metadata(path)?;
        let mut is_protected = !entry.is_symlink();
        for ancestor in path.ancestors().skip(1) {
            let folder = fs::symlink_metadata(ancestor)?;
            let others_may_write = folder.mode() & (libc::S_IWGRP | libc::S_IWOTH) != 0;
            // In a folder with the sticky bit, others cannot remove an entry of root's.
            let is_kept_by_sticky_bit = folder.mode() & libc::S_ISVTX != 0 && entry.uid() == 0;
            is_protected &= folder.uid() == 0 && !folder.is_symlink() && (!others_may_write || is_kept_by_sticky_bit);
            entry = folder;
        }
        Ok(is_protected)
    }

    fn mount_together(&self, folders: &[&Path], target: &Path) -> io::Result<()> {
        let folders: Vec<String> = folders.iter().map(|folder| overlay::escape(folder)).collect();
        let options = format!("lowerdir={}", folders.join(":"));
        Ok(mount(Some("overlay"), target, Some("overlay"), MsFlags::MS_RDONLY, Some(options.as_str()))?)
    }

    fn mount_overlay(&self, overlay: &Overlay) -> io::Result<()> {
        overlay::mount(overlay)
    }

    fn unmount(&self, path: &Path) -> io::Result<()> {
        Ok(umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?)
    }

    fn spawn(&self, program: &Path, args: &[String]) -> io::Result<i32> {
        let mut command = Command::new(program);
        let log = io::stderr().as_fd().try_clone_to_owned()?;
        command.args(args).stdin(Stdio::null()).stdout(Stdio::from(log));
        raw::die_with_parent(&mut command);
        let child = command.spawn()?;
        i32::try_from(child.id()).map_err(io::Error::other)
    }

    fn run(&self, program: &Path, args: &[String]) -> io::Result<(bool, String)> {
        let output = Command::new(program).args(args).stdin(Stdio::null()).output()?;
        Ok((output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned()))
    }

    fn kill(&self, pid: i32, signal: i32) -> io::Result<()> {
        let signal = Signal::try_from(signal)?;
        Ok(nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), signal)?)
    }

    fn kill_all(&self, list: &dyn Fn() -> Vec<i32>) {
        /// Limits the number of descriptors that are open at once.
        const BATCH_SIZE: usize = 256;
        for batch in list().chunks(BATCH_SIZE) {
            let opened: Vec<_> = batch.iter().filter_map(|pid| Some((*pid, ProcessHandle::open(*pid).ok()?))).collect();
            // If a pid is still listed, it belongs to the opened process, or that one has ended and gets no signal.
            let still_listed: BTreeSet<i32> = list().into_iter().collect();
            for (pid, process) in &opened {
                if still_listed.contains(pid) {
                    process.signal(libc::SIGKILL).log_err();
                }
            }
        }
    }

    fn order(&self, pid: i32, order: Order) -> io::Result<()> {
        wait_for_orders(pid);
        ProcessHandle::open(pid)?.order(order)
    }

    fn pause(&self, time: Duration) {
        std::thread::sleep(time);
    }

    fn now_ms(&self) -> u64 {
        static START: OnceLock<(SystemTime, Instant)> = OnceLock::new();
        let (wall_time, instant) = START.get_or_init(|| (SystemTime::now(), Instant::now()));
        let since = wall_time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default() + instant.elapsed();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }
}

/// Runs `action` with the user's rights over files.
fn act_as<T>(user: &Identity, action: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    raw::as_user(user.uid, user.gid, &user.groups, action)
}

/// Opens a path for reading with the user's rights. For root, this thread's own rights apply.
fn open_as_user(path: &Path, flags: libc::c_int, user: &Identity) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).custom_flags(flags);
    if user.uid == 0 { options.open(path) } else { act_as(user, || options.open(path)) }
}

/// Waits up to two seconds for a container's process 1 to accept orders. Before that, the kernel would drop the
/// signals.
pub fn wait_for_orders(pid: i32) {
    let deadline = Instant::now() + INIT_READY_TIMEOUT;
    while is_starting(pid) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_micros(200));
    }
}

/// Returns true while the first byte of the container's exit file is 0. Process 1 changes it when it is ready. The
/// answer is also false once the process has exited, or if the job has overwritten the file.
fn is_starting(pid: i32) -> bool {
    let root = format!("/proc/{pid}/root");
    let exit_file = format!("{}/exit", gpun_init::RUN_DIR);
    let Ok(mut file) = raw::open_in_root(Path::new(&root), Path::new(&exit_file)) else { return false };
    let mut first_byte = [0];
    matches!(file.read(&mut first_byte), Ok(1)) && first_byte == [0]
}
