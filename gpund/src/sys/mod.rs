//! The machine: system calls, control groups, clocks and devices. What a container needs is one trait, [`Sys`]. [`Linux`] is the real
//! one; tests use a double that records the calls and lets any of them fail.

pub mod budget;
pub mod cgroup;
pub mod clock;
pub(crate) mod confine;
pub mod cuda;
pub mod device;
pub mod firewall;
pub mod identity;
pub mod layer;
mod linux;
pub mod pmix;
pub mod probe;
pub mod process;
pub(crate) mod processor;
pub(crate) mod raw;
#[cfg(test)]
pub mod record;
pub mod slot;
pub mod text;
pub mod tree;

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

use gpun_init::Order;

use budget::Budget;
use device::Device;
use identity::Identity;

pub use confine::reset_cpu_affinity;
pub use linux::{Linux, OWNED_LAYERS, wait_for_orders};
pub use raw::{
    Held, Reaped, as_user, become_session_leader, become_subreaper, child_signal_fd, has_xattr, reap, set_xattr,
};

/// User and group id that a new file or folder gets.
pub type Owner = Option<(u32, u32)>;

/// What a path is; links are not followed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A folder.
    Dir,
    /// A symbolic link and where it leads.
    Link(PathBuf),
    /// Anything else.
    File,
}

/// An overlay mount. The lower folders are names in `layers`, topmost first: relative names keep the option string
/// below the kernel's one page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overlay {
    /// The folder that holds the lower folders.
    pub layers: PathBuf,
    /// Their names, topmost first.
    pub lower: Vec<String>,
    /// Takes the writes.
    pub upper: PathBuf,
    /// The kernel's own, beside `upper`.
    pub work: PathBuf,
    /// Where it appears.
    pub target: PathBuf,
    /// User and group to whom what is root's below appears to belong.
    pub owner: Option<(u32, u32)>,
    /// Instead: the numbers to which all owners are shifted.
    pub slot: Option<slot::Slot>,
}

/// Where a mount is attached.
#[derive(Clone, Copy, Debug)]
pub struct Place<'a> {
    /// A folder of the node's choice.
    pub base: &'a Path,
    /// Below it.
    pub path: &'a Path,
    /// File mode creation mask for what has to be made.
    pub umask: u32,
}

/// The acts. Errors are the system's own.
pub trait Sys {
    /// A file, up to 16 MiB. A link is an error.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;
    /// Writes to a file that exists, in one call (control files of the kernel).
    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()>;
    /// A file below `root` as if `root` were `/`, up to 16 MiB.
    fn read_in_root(&self, root: &Path, path: &Path) -> io::Result<Vec<u8>>;
    /// Opens a file or folder for reading, if that user may.
    fn open_as(&self, path: &Path, who: &Identity) -> io::Result<File>;
    /// A new file in that folder that has no name and is gone when it is closed.
    fn unnamed_file(&self, dir: &Path) -> io::Result<File>;
    /// Waits until the lock file is this process's; it is until the file is closed.
    fn lock_file(&self, path: &Path) -> io::Result<File>;
    /// Holds a layer for as long as this process lives, see [`crate::container::image::collect`].
    fn hold_layer(&self, used: &Path) -> io::Result<()>;
    /// Unpacks a layer into an empty folder, see [`crate::sys::layer`].
    fn unpack(&self, layer: &mut dyn Read, into: &Path, budget: &Budget) -> io::Result<()>;
    /// Copies an unpacked layer onto a folder, see [`layer::copy_layer`].
    fn copy_layer(&self, layer: &Path, onto: &Path) -> io::Result<()>;
    /// Makes a new file; one that is there already is replaced, never followed or written into.
    fn create(&self, path: &Path, bytes: &[u8], mode: u32, owner: Owner) -> io::Result<()>;
    /// Makes a folder with exactly that mode; `AlreadyExists` is an error.
    fn make_dir(&self, path: &Path, mode: u32, owner: Owner) -> io::Result<()>;
    /// Makes a symbolic link.
    fn symlink(&self, to: &Path, at: &Path) -> io::Result<()>;
    /// A second name for a file, or a copy where the file system allows none.
    fn link(&self, from: &Path, at: &Path) -> io::Result<()>;
    /// Changes owner and mode.
    fn own(&self, path: &Path, mode: u32, owner: (u32, u32)) -> io::Result<()>;
    /// Changes the mode. A link is followed.
    fn set_mode(&self, path: &Path, mode: u32) -> io::Result<()> {
        std::fs::set_permissions(path, PermissionsExt::from_mode(mode))
    }
    /// Moves.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// What a path is.
    fn kind(&self, path: &Path) -> io::Result<Kind>;
    /// What a path is to that user. A file server may show root less (`root_squash`).
    fn kind_as(&self, path: &Path, _who: &Identity) -> io::Result<Kind> {
        self.kind(path)
    }
    /// What the machine's directory has for a user's number, as a line of `/etc/passwd`.
    fn passwd_line(&self, _uid: u32) -> Option<String> {
        None
    }
    /// The name that the machine's directory has for a group's number.
    fn group_name(&self, _gid: u32) -> Option<String> {
        None
    }
    /// See [`Device::find`].
    fn device(&self, path: &Path) -> io::Result<Device>;
    /// The names in a folder, sorted.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// The names of the folders in a folder.
    fn list_dirs(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Removes an empty folder (also a cgroup).
    fn remove_dir(&self, path: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes a folder and all below it, following no link. A missing one is no error.
    fn remove_tree(&self, path: &Path) -> io::Result<()>;
    /// The canonical path, if that user may reach it; permissions are checked as the user's.
    fn reach(&self, path: &Path, who: &Identity) -> io::Result<PathBuf>;
    /// Leaves the host's mount namespace for one of its own, into which the host's mounts and unmounts still propagate.
    fn private_mounts(&self) -> io::Result<()>;
    /// Opens a path without following a link at its end, if that user may reach it, and binds what was opened to `at`.
    /// A path that leads elsewhere by now than its own words say is an error.
    fn pin(&self, path: &Path, who: &Identity, at: &Path, recursive: bool) -> io::Result<()>;
    /// Binds a path to `at`, without what is mounted below it.
    fn bind(&self, path: &Path, at: &Path) -> io::Result<()>;
    /// Makes a mount read-only, with all below it.
    fn make_read_only(&self, at: &Path) -> io::Result<()>;
    /// Mounts an empty file system in memory that only root can enter.
    fn mount_memory(&self, at: &Path) -> io::Result<()>;
    /// Makes a device file that everybody may open.
    fn make_device(&self, at: &Path, device: &Device) -> io::Result<()>;
    /// Mounts what is at `source` on a place that is opened, or made, as that user and through no link.
    fn attach(&self, source: &Path, read_only: bool, place: &Place<'_>, who: &Identity) -> io::Result<()>;
    /// Makes an empty file as that user; `AlreadyExists` is an error.
    fn create_as(&self, path: &Path, mode: u32, who: &Identity) -> io::Result<()>;
    /// True if nobody but root can put something else at that path, which must be there.
    fn only_root_changes(&self, path: &Path) -> io::Result<bool>;
    /// Shows what is in several folders at one place, read-only. Of files with the same name the first folder's counts.
    fn mount_together(&self, folders: &[&Path], target: &Path) -> io::Result<()>;
    /// Mounts an overlay.
    fn mount_overlay(&self, overlay: &Overlay) -> io::Result<()>;
    /// Detaches what is mounted there.
    fn unmount(&self, path: &Path) -> io::Result<()>;
    /// Starts a program that dies with this process; its output goes to this process's standard error.
    fn spawn(&self, program: &Path, args: &[String]) -> io::Result<i32>;
    /// Runs a program to its end; gives whether it succeeded and what it said on standard error.
    fn run(&self, program: &Path, args: &[String]) -> io::Result<(bool, String)>;
    /// Sends a signal to a child that was not collected yet: else the number may be another's.
    fn kill(&self, pid: i32, signal: i32) -> io::Result<()>;
    /// SIGKILL to every process that `list` names, but to no other that has its number by then: it is asked twice.
    fn kill_all(&self, list: &dyn Fn() -> Vec<i32>);
    /// Sends an order to a container's process 1.
    fn order(&self, pid: i32, order: Order) -> io::Result<()>;
    /// Sleeps.
    fn pause(&self, time: Duration);
    /// Unix milliseconds, by the wall clock as it was when this process first asked: a clock that is set meanwhile changes no duration.
    fn now_ms(&self) -> u64;
}

/// Waits for a child. `None`: it was still there at that time and is killed. It is not waited for then: it may hang in the kernel.
pub(crate) fn wait_until(child: &mut Child, until: Instant) -> io::Result<Option<ExitStatus>> {
    loop {
        match child.try_wait()? {
            None if Instant::now() >= until => return child.kill().map(|()| None),
            None => std::thread::sleep(Duration::from_millis(2)),
            ended => return Ok(ended),
        }
    }
}

pub use gpun_proto::file::gone_is_fine;

/// Makes a folder unless it is there.
pub fn ensure_dir(sys: &dyn Sys, path: &Path, mode: u32, owner: Owner) -> io::Result<()> {
    match sys.make_dir(path, mode, owner) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}

/// Makes a folder and those above it, unless they are there; root's, mode 0755.
pub fn ensure_dirs(sys: &dyn Sys, path: &Path) -> io::Result<()> {
    match sys.make_dir(path, 0o755, None) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => match path.parent() {
            Some(parent) => {
                ensure_dirs(sys, parent)?;
                ensure_dir(sys, path, 0o755, None)
            }
            None => Err(e),
        },
        other => other,
    }
}

/// What a path leads to, by up to 16 links in its last part.
pub fn behind_links(sys: &dyn Sys, path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..16 {
        match sys.kind(&path) {
            Ok(Kind::Link(to)) => path = path.parent().map_or_else(|| to.clone(), |p| p.join(&to)),
            _ => break,
        }
    }
    path
}

/// A program from the usual folders.
pub(crate) fn program(name: &str) -> Option<PathBuf> {
    let usual = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];
    usual.iter().map(|dir| Path::new(dir).join(name)).find(|path| path.is_file())
}
