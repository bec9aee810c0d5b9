//! The real system.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, chown, fchown, lchown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime};

use gpun_init::Order;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;
use nix::unistd::{Group, User};

use super::budget::Budget;
use super::device::Device;
use super::identity::Identity;
use super::{Kind, Overlay, Owner, Place, Sys, raw};

/// The most that is read of one file: a job may have made it as large as its disk.
const READ_MAX: u64 = 16 << 20;

/// The real system.
#[derive(Clone, Copy, Debug, Default)]
pub struct Linux;

impl Sys for Linux {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?;
        // An empty buffer would begin with reads of 32 bytes.
        let mut bytes = Vec::with_capacity(8192);
        file.take(READ_MAX).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn read_in_root(&self, root: &Path, path: &Path) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        raw::open_in_root(root, path)?.take(READ_MAX).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn open_as(&self, path: &Path, who: &Identity) -> io::Result<File> {
        // A FIFO would make the open wait for a writer.
        let open = || OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path);
        let file = if who.uid == 0 { open() } else { raw::as_user(who.uid, who.gid, &who.groups, open) }?;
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
            // Whoever held it before may have removed it.
            use std::os::unix::fs::MetadataExt;
            let same = fs::metadata(path).is_ok_and(|m| file.metadata().is_ok_and(|f| f.ino() == m.ino()));
            if same {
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
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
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
            Err(e) if matches!(e.raw_os_error(), Some(libc::EXDEV | libc::EMLINK | libc::EPERM)) => {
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

    fn kind(&self, path: &Path) -> io::Result<Kind> {
        let meta = fs::symlink_metadata(path)?;
        Ok(if meta.is_dir() {
            Kind::Dir
        } else if meta.is_symlink() {
            Kind::Link(fs::read_link(path)?)
        } else {
            Kind::File
        })
    }

    fn kind_as(&self, path: &Path, who: &Identity) -> io::Result<Kind> {
        raw::as_user(who.uid, who.gid, &who.groups, || self.kind(path))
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
        raw::as_user(who.uid, who.gid, &who.groups, || fs::canonicalize(path))
    }

    fn private_mounts(&self) -> io::Result<()> {
        unshare(CloneFlags::CLONE_NEWNS)?;
        let none: Option<&str> = None;
        Ok(mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?)
    }

    fn pin(&self, path: &Path, who: &Identity, at: &Path, recursive: bool) -> io::Result<()> {
        let open = || OpenOptions::new().read(true).custom_flags(libc::O_PATH | libc::O_NOFOLLOW).open(path);
        let file = if who.uid == 0 { open() } else { raw::as_user(who.uid, who.gid, &who.groups, open) }?;
        let held = PathBuf::from(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file)));
        if fs::read_link(&held)? != path {
            return Err(io::Error::other("a folder on the way was exchanged meanwhile"));
        }
        let none: Option<&str> = None;
        let flags = if recursive { MsFlags::MS_BIND | MsFlags::MS_REC } else { MsFlags::MS_BIND };
        Ok(mount(Some(&held), at, none, flags, none)?)
    }

    fn bind(&self, path: &Path, at: &Path) -> io::Result<()> {
        let none: Option<&str> = None;
        Ok(mount(Some(path), at, none, MsFlags::MS_BIND, none)?)
    }

    fn make_read_only(&self, at: &Path) -> io::Result<()> {
        raw::make_read_only(at)
    }

    fn mount_memory(&self, at: &Path) -> io::Result<()> {
        Ok(mount(Some("tmpfs"), at, Some("tmpfs"), MsFlags::empty(), Some("mode=700"))?)
    }

    fn make_device(&self, at: &Path, device: &Device) -> io::Result<()> {
        use nix::sys::stat::{Mode, SFlag, makedev, mknod};
        let kind = if device.is_block { SFlag::S_IFBLK } else { SFlag::S_IFCHR };
        mknod(at, kind, Mode::empty(), makedev(u64::from(device.major), u64::from(device.minor)))?;
        // The umask has no say here.
        fs::set_permissions(at, fs::Permissions::from_mode(0o666))
    }

    fn attach(&self, source: &Path, read_only: bool, place: &Place<'_>, who: &Identity) -> io::Result<()> {
        if read_only {
            raw::make_read_only(source)?;
        }
        let is_dir = fs::metadata(source)?.is_dir();
        let base = OpenOptions::new().read(true).custom_flags(libc::O_PATH).open(place.base)?;
        let open = || raw::open_or_make(&base, place.path, is_dir, place.umask);
        let at = raw::as_user(who.uid, who.gid, &who.groups, open)?;
        let at = PathBuf::from(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&at)));
        let none: Option<&str> = None;
        Ok(mount(Some(source), &at, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?)
    }

    fn create_as(&self, path: &Path, mode: u32, who: &Identity) -> io::Result<()> {
        let make = || OpenOptions::new().create_new(true).write(true).mode(mode).open(path).map(drop);
        raw::as_user(who.uid, who.gid, &who.groups, make)
    }

    fn only_root_changes(&self, path: &Path) -> io::Result<bool> {
        use std::os::unix::fs::MetadataExt;
        let mut at = fs::symlink_metadata(path)?;
        let mut is_roots = !at.is_symlink();
        for folder in path.ancestors().skip(1) {
            let above = fs::symlink_metadata(folder)?;
            // From a folder with the sticky bit others can't remove what is root's.
            let is_closed = above.mode() & 0o022 == 0 || (above.mode() & 0o1000 != 0 && at.uid() == 0);
            is_roots &= above.uid() == 0 && is_closed && !above.is_symlink();
            at = above;
        }
        Ok(is_roots)
    }

    fn mount_together(&self, folders: &[&Path], target: &Path) -> io::Result<()> {
        let folders: Vec<String> = folders.iter().map(|folder| escaped(folder)).collect();
        let options = format!("lowerdir={}", folders.join(":"));
        Ok(mount(Some("overlay"), target, Some("overlay"), MsFlags::MS_RDONLY, Some(options.as_str()))?)
    }

    fn mount_overlay(&self, o: &Overlay) -> io::Result<()> {
        let (space, (uid, gid)) = match (o.slot, o.owner) {
            (Some(slot), _) => (raw::new_spaces(&slot.maps(), false).map(|[user, _]| user)?, slot.root()),
            (_, Some((uid, gid))) => (raw::user_space(uid, gid)?, (uid, gid)),
            _ => return overlay(o, &o.layers, &o.lower),
        };
        chown(&o.upper, Some(uid), Some(gid))?;
        let folder = o.upper.with_file_name(OWNED_LAYERS);
        let show = |(at, name): (usize, &String)| {
            let layer = folder.join(at.to_string());
            fs::create_dir_all(&layer)?;
            raw::mount_mapped(&o.layers.join(name), &layer, &space).map(|()| at.to_string())
        };
        let shown = o.lower.iter().enumerate().map(show).collect::<io::Result<Vec<_>>>();
        let mounted = shown.and_then(|lower| overlay(o, &folder, &lower));
        // The overlay holds them by itself, and the job's folder is removed with all that is seen in it.
        (0..o.lower.len()).for_each(|at| drop(self.unmount(&folder.join(at.to_string()))));
        let (Err(_), Some(slot)) = (&mounted, o.slot) else { return mounted };
        // Linux before 5.19 has no overlay over such mounts.
        let copy = folder.join("copy");
        fs::create_dir_all(&copy)?;
        o.lower.iter().rev().try_for_each(|name| self.copy_layer(&o.layers.join(name), &copy))?;
        slot.shift(&copy).and_then(|()| overlay(o, &folder, &["copy".to_owned()]))
    }

    fn unmount(&self, path: &Path) -> io::Result<()> {
        Ok(umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?)
    }

    fn spawn(&self, program: &Path, args: &[String]) -> io::Result<i32> {
        let mut command = Command::new(program);
        let log = io::stderr();
        let log: File = std::os::fd::AsFd::as_fd(&log).try_clone_to_owned()?.into();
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
        /// Held at the same time, as each takes a descriptor.
        const TOGETHER: usize = 256;
        for pids in list().chunks(TOGETHER) {
            let held: Vec<_> = pids.iter().filter_map(|pid| Some((*pid, raw::Held::open(*pid).ok()?))).collect();
            // A number that is still listed is that of the process that is held, or the signal goes nowhere.
            let still: BTreeSet<i32> = list().into_iter().collect();
            for (_, process) in held.iter().filter(|(pid, _)| still.contains(pid)) {
                let _ = process.signal(libc::SIGKILL);
            }
        }
    }

    fn order(&self, pid: i32, order: Order) -> io::Result<()> {
        wait_for_orders(pid);
        raw::Held::open(pid)?.order(order)
    }

    fn pause(&self, time: Duration) {
        std::thread::sleep(time);
    }

    fn now_ms(&self) -> u64 {
        static START: OnceLock<(SystemTime, Instant)> = OnceLock::new();
        let (wall, at) = START.get_or_init(|| (SystemTime::now(), Instant::now()));
        let since = wall.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default() + at.elapsed();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }
}

/// Mounts an overlay of these folders in `folder`.
fn overlay(o: &Overlay, folder: &Path, lower: &[String]) -> io::Result<()> {
    let options = format!("lowerdir={},upperdir={},workdir={}", lower.join(":"), escaped(&o.upper), escaped(&o.work));
    std::env::set_current_dir(folder)?;
    let result = mount(Some("overlay"), &o.target, Some("overlay"), MsFlags::empty(), Some(options.as_str()));
    std::env::set_current_dir("/")?;
    Ok(result?)
}

/// In a job's folder: the layers of its image with other owners.
pub const OWNED_LAYERS: &str = "layers";

/// How long process 1 may take from its start until it takes orders.
const ORDER_WAIT: Duration = Duration::from_secs(2);

/// Waits until process 1 of a container waits for signals: before that, the kernel drops them for it.
pub fn wait_for_orders(pid: i32) {
    let until = Instant::now() + ORDER_WAIT;
    while !takes_orders(pid) && Instant::now() < until {
        std::thread::sleep(Duration::from_micros(200));
    }
}

/// Whether process 1 of a container has begun its work; also true once it is gone, or the job wrote over what it says.
fn takes_orders(pid: i32) -> bool {
    let mut first = [0];
    let (root, file) = (format!("/proc/{pid}/root"), format!("{}/exit", gpun_init::RUN_DIR));
    let read = raw::open_in_root(Path::new(&root), Path::new(&file)).and_then(|mut file| file.read(&mut first));
    !matches!(read, Ok(1)) || first != [0]
}

/// The option string's own separators, escaped as overlayfs reads them.
fn escaped(path: &Path) -> String {
    let mut out = String::new();
    for c in path.to_string_lossy().chars() {
        if matches!(c, ',' | ':' | '\\') {
            out.push('\\');
        }
        out.push(c);
    }
    out
}
